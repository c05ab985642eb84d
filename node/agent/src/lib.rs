//! `flotilla agent`: serves pulls to the engine on its machine, and exchanges their blobs with other agents. See
//! `docs/design/agents.md`.
//!
//! Start reading at [`Agent`], then at `fill.rs`, `plan.rs` and `exchange.rs`. Those reach other machines only through
//! [`Nodes`] and [`Network`], which the simulator replaces. [`RunningAgent`] adds the real ports.
//!
//! Invariants:
//! - A local client gets a blob only after a node has allowed that very request.
//! - Another agent gets a blob only with a ticket that a node made for this agent, or as a partner that a node has
//!   named.
//! - No byte is stored or forwarded before it has matched a hash from a node.
//! - Sharing never ends a response: if it fails, the rest comes from a node.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the agent's environment"))]

mod agent;
mod blob;
mod blobs;
mod buffers;
mod cache;
mod download;
mod exchange;
mod fill;
mod http;
mod input;
mod metrics;
mod network;
pub mod plan;
mod port;
mod reports;
mod retries;
mod running;

pub use agent::{Agent, AgentParts, Opening};
pub use download::Download;
pub use network::{AskError, Connection, Message, Network, NodeReply, Nodes, Note};
pub use running::{AgentConfig, AgentError, DEFAULT_PEER_PORT, RunningAgent};
