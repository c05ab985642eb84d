//! Tests of the ways to install and run Flotilla: containers, Compose, Kubernetes, packages and monitoring.
