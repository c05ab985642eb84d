//! Node-to-node communication: typed requests over QUIC, node identities, failure detection and joining a cluster.
//! Start reading at [`Peers`] and [`Router`], and see `docs/protocols.md#connections`. Tests replace the network
//! through [`PeerNetwork`].
//!
//! An *exchange* is one request and its response. Both consist of a small typed message, the *head*, and an optional
//! body of raw bytes.
//!
//! This crate defines no application messages. The crate that handles a message declares a [`Protocol`] for it and
//! implements [`Serve`]. At startup, all protocols are added to the [`Router`] before any connection is accepted.
//!
//! Invariants (numbered as in `docs/invariants.md`):
//! - When one node takes over the cluster after a disaster, requests from the nodes left behind are never served
//!   (invariant 15).
//! - This node serves a request only after applying as much of the Raft log as the caller had. A protocol can opt out
//!   of this (invariant 13).
//! - The size of a head is checked before it is decoded.

mod detector;
mod directory;
pub mod enrol;
mod error;
mod health;
mod identity;
#[cfg(any(test, feature = "test-support"))]
mod memory_network;
mod metrics;
mod network;
mod peers;
mod protocol;
mod quic;
mod refusal;
mod router;

#[cfg(test)]
mod tests;

pub use detector::{FailureDetector, Ping, PingRequest, SampleFn};
#[cfg(any(test, feature = "test-support"))]
pub use directory::EmptyGreeting;
pub use directory::{Departure, Directory, DirectoryEntry, Greeting};
pub use enrol::{Enrol, EnrolError, ProvenIdentity};
pub use error::{Fault, FaultKind, PeerError};
pub use health::{Health, HealthSample, MAX_PAUSES, PeerHealth};
pub use identity::{
    BootstrapSecret, ClusterAuthority, IDENTITY_FOLDER, IdentityError, IssuedCertificate, NodeIdentity, NodeKey,
    ServerAuthority, ServerCertificate, certificate_pem, fingerprint, request_pin, spki_pin,
};
#[cfg(any(test, feature = "test-support"))]
pub use memory_network::MemoryNetwork;
pub use metrics::PeerMetrics;
pub use network::{PeerNetwork, Request, Response};
pub use peers::Peers;
pub use protocol::{Answer, Class, Kind, Peer, Protocol, Serve};
#[cfg(any(test, feature = "test-support"))]
pub use quic::rewrite_frames;
pub use quic::{BindError, CheckError, ConnectivityReport, PeerConfig, Quic, QuicParts};
pub use refusal::PeerRefusal;
pub use router::Router;
