//! Tests that run real processes, in one binary with a folder for each topic. `support` has the shared fixtures.

mod access;
mod agents;
mod api;
mod bucket;
mod clients;
mod cluster;
mod console;
mod deploy;
mod durability;
mod encryption;
mod model;
mod node;
mod project;
mod pull;
mod regions;
mod registries;
mod scanning;
mod signing;
mod support;
mod upstream_faults;
mod upstreams;

/// The binary under test.
pub const FLOTILLA: &str = env!("CARGO_BIN_EXE_flotilla-under-test");

/// A binary that acts as an older release, from which upgrade tests start.
pub const FLOTILLA_PREVIOUS: &str = env!("CARGO_BIN_EXE_flotilla-of-before");
