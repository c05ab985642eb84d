//! Node to node: typed exchanges, who the other is, whether it lives, and the seam under which a simulated network fits.
//!
//! This crate knows no message. A [`Protocol`] is declared in the crate that answers it, beside its [`Serve`]; assembly
//! mounts each on the [`Router`], and only then does the network begin to accept.
//!
//! Invariants: nothing is dispatched for a caller of an older cluster epoch (15); what a caller had seen when it asked is
//! applied here before it is answered, unless the protocol says otherwise (13); a head is bounded before it is decoded.

mod detector;
mod directory;
pub mod enrol;
mod error;
mod health;
#[cfg(any(test, feature = "test-support"))]
mod hub;
mod identity;
mod metrics;
mod network;
mod peers;
mod protocol;
mod quic;
mod refusal;
mod router;

#[cfg(test)]
mod tests;

pub use detector::{Detector, Own, Ping, PingRequest};
#[cfg(any(test, feature = "test-support"))]
pub use directory::NoMarks;
pub use directory::{Directory, Gone, Greeting, Known};
pub use enrol::{Enrol, EnrolError, Proven};
pub use error::{Fault, FaultKind, PeerError};
pub use health::{Health, PAUSES_MOST, PeerHealth, Sample};
#[cfg(any(test, feature = "test-support"))]
pub use hub::Hub;
pub use identity::{
    ClusterAuthority, IDENTITY_FOLDER, IdentityError, Issued, NodeIdentity, NodeKey, ServerAuthority,
    ServerCertificate, certificate_pem, fingerprint, is_signed, request_pin, spki_pin,
};
pub use metrics::PeerMetrics;
pub use network::{PeerNetwork, Request, Response};
pub use peers::Peers;
pub use protocol::{Answer, Class, Kind, Peer, Protocol, Serve};
#[cfg(any(test, feature = "test-support"))]
pub use quic::rewrite_frames;
pub use quic::{BindError, CheckError, Checked, PeerConfig, Quic, QuicParts};
pub use refusal::Refusal;
pub use router::Router;
