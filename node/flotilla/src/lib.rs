//! The `flotilla` program: its command line and configuration, the assembly of a node from the other crates, and the
//! order of startup and shutdown. Start reading at `node.rs`, then `member.rs` and `assemble.rs`.
//!
//! [`main`] lives in this library so that tests can build their own binary, and so that the simulation can assemble the
//! same node on a simulated host.

mod args;
mod assemble;
mod away;
mod budget;
mod config;
mod dev;
mod environment;
mod member;
mod node;
mod notify;
mod open_files;
mod passphrase;
mod peer_check;
mod port;
mod reload;
mod roots;
mod serve;
mod start_error;
mod telemetry;
mod toml_error;

pub use args::{main, main_speaking};
pub use assemble::{Assembled, Beginning, Surroundings, assemble};
pub use config::{Config, ConfigError};
pub use environment::EnvironmentProxies;
pub use member::{Addresses, MemberError, Standing};
pub use port::PeerPort;
pub use start_error::StartError;
