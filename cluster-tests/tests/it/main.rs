//! Tests that run real processes, in one binary with a folder for each topic. `support` has the shared fixtures.

mod access;
mod api;
mod clients;
mod cluster;
mod durability;
mod node;
mod project;
mod pull;
mod regions;
mod support;
mod upstream_faults;
mod upstreams;

/// The binary under test.
pub const FLOTILLA: &str = env!("CARGO_BIN_EXE_flotilla-under-test");

/// The one before it, whose nodes are upgraded.
pub const FLOTILLA_OF_BEFORE: &str = env!("CARGO_BIN_EXE_flotilla-of-before");
