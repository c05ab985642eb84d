//! Tests of the ways to install and run Flotilla: containers, Compose, Kubernetes, packages and monitoring.

mod command_line;
mod compose;
mod container;
mod documented;
mod helm;
mod helm_cluster;
mod monitoring;
mod packages;
