//! The `flotilla` program: its command line and configuration, the assembly of a node from the other crates, and the
//! order of startup and shutdown. Start reading at `node.rs`, then `member.rs` and `assemble.rs`.
//!
//! [`main`] lives in this library so that tests can build their own binary, and so that the simulation can assemble the
//! same node on a simulated host.

mod agent;
mod args;
mod assemble;
mod chart;
mod config;
mod dev;
mod help;
mod keyring;
mod member;
mod node;
mod passphrase;
mod peer_check;
mod process;
mod serve;
mod start_error;

pub use args::{main, main_with_max_level, program};
pub use assemble::{AssembledNode, ProcessContext, StartOptions, assemble, peer_port::PeerPort};
pub use config::{Config, ConfigError, reload::LIVE_KEYS};
pub use flotilla_upstream::EnvironmentProxies;
pub use member::{Addresses, MemberError, Membership};
pub use start_error::StartError;

/// glibc's allocator keeps freed memory in each of its arenas, so that a node would grow to several times what it uses.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
