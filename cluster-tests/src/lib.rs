//! The harness for the scenario tests, the real-client tests and the benchmark. It provides the server as a child
//! process ([`Flotilla`], [`Cluster`], [`Agent`]), an upstream with scripted faults ([`Upstream`]), images generated
//! from a seed ([`Image`]), and an HTTP client that verifies every byte ([`Client`]).
//!
//! Rules:
//! - Blobs are generated as they are read and never kept in memory, so a test may use 1 GiB layers.
//! - Nothing uses a fixed port or a path outside a temporary folder, and no process outlives its handle.
//! - Tests do not sleep and then assert. They use [`wait_for`], which polls a condition until a deadline.
//! - Tests download nothing and reach no other machine. They skip only through [`clients::required`].

pub mod agent;
pub mod aws;
pub mod clients;
pub mod cluster;
pub mod container;
pub mod content;
pub mod http;
pub mod image;
pub mod kubernetes;
pub mod ports;
pub mod process;
pub mod relay;
pub mod rng;
pub mod scanning;
pub mod shaper;
mod skip;
pub mod upstream;
mod wait;
pub mod wire;

pub use agent::Agent;
pub use cluster::Cluster;
pub use content::Content;
pub use http::Client;
pub use image::Image;
pub use process::Flotilla;
pub use relay::Relay;
pub use rng::Rng;
pub use shaper::Shaper;
pub use upstream::Upstream;
pub use wait::{wait_for, wait_for_some};
pub use wire::Wire;
