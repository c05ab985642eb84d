//! Node-to-node communication: typed requests over QUIC, node identities, failure detection and joining a cluster.
//! Tests replace the network through [`PeerNetwork`].
//!
//! An *exchange* is one request and its response. Each direction has a small typed *head*, followed by an optional body
//! of raw bytes. This crate defines no application messages. A [`Protocol`] is declared next to its [`Serve`]
//! implementation, in the crate that handles it. At startup, all protocols are mounted on the [`Router`] before the
//! network starts accepting. Start reading at [`Peers`] and [`Router`], and see `docs/protocols.md#connections`.
//!
//! Invariants (numbered as in `docs/invariants.md`):
//! - After a forced promotion, requests from the nodes that it excluded are never dispatched (invariant 15).
//! - Before a request is served, this node has applied as much of the log as the caller had, unless the protocol opts
//!   out (invariant 13).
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
    ClusterAuthority, IDENTITY_FOLDER, IdentityError, IssuedCertificate, NodeIdentity, NodeKey, ServerAuthority,
    ServerCertificate, certificate_pem, fingerprint, is_signed, request_pin, spki_pin,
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
