//! `flotilla agent`: serves pulls to the engine on its machine, and exchanges their blobs with other agents. See
//! `docs/design/agents.md`.
//!
//! Start reading at [`Agent`], then at `fill.rs` and `serve.rs`. Those reach other machines only through [`Nodes`] and
//! [`Network`], which the simulator replaces. [`RunningAgent`] adds the real ports.
//!
//! Invariants:
//! - A local client gets a blob only after a node has allowed that very request.
//! - Another agent gets a blob only with a ticket that a node made for this agent.
//! - No byte is stored or forwarded before it has matched a hash from a node.
//! - A growing blob is forwarded only to a higher rank, so waiting cannot form a cycle.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the agent's environment"))]

mod agent;
mod cache;
mod children;
mod fill;
mod http;
mod metrics;
mod network;
mod port;
mod running;
mod serve;

pub use agent::{Agent, AgentParts, Opening};
pub use network::{AskError, Connection, KEPT_WAYS, Network, NodeReply, Nodes, ParentReply, Purpose, Request};
pub use running::{AgentConfig, AgentError, DEFAULT_PEER_PORT, RunningAgent};
