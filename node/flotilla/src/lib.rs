//! The binary: command line, configuration, assembly, the order of starting and stopping. [`main`] is here so that the
//! tests have a binary of their own and the simulation can assemble the same node from other parts.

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
