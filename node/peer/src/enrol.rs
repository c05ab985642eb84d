//! The enrolment protocol, by which a new node joins the cluster or a member renews an expired certificate. See
//! `docs/protocols.md#joining`.
//!
//! An enrolment is one request and one response, whose content this crate does not interpret. The connection has its
//! own TLS protocol name (ALPN), so it cannot be used for requests that only members may send.
//!
//! Both sides authenticate each other:
//! - A new node checks the server's certificate authority against the fingerprint in its join token.
//! - A member checks the server's public key, which it already knows.
//! - A node with a bootstrap secret first probes the server, and so learns that fingerprint.
//! - The server checks that the client owns its key pair, so a stolen request is useless.

mod client;
mod responder;
mod server;

use std::net::SocketAddr;

use bytes::Bytes;
pub use client::{EnrolError, introduce, join, probe, renew, renew_or_introduce, resolve};
use flotilla_base::{ByteLen, NodeId, codec};
use flotilla_runtime::BoxFuture;
pub use responder::Responder;
pub(crate) use server::{JoinRateLimiter, answer};

use crate::Fault;

/// Maximum size of a request, and of a response.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 64 << 10;

/// The first byte of a response says whether an answer or a fault follows.
const ANSWER: u8 = 0;
const FAULT: u8 = 1;
const FAULT_FORMAT: u8 = 1;
const MESSAGE_LIMIT: usize = 4 << 10;

/// The client's identity, as established by the TLS handshake: the hash of its public key, and its node id if it has
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProvenIdentity {
    /// The id of the node that owns the client's key. That node may be a current member, or may have been declared
    /// lost. `None` for a client that is new to the cluster.
    pub node: Option<NodeId>,
    pub spki: [u8; 32],
}

/// The handler for enrolment requests. It is called at most a few times a second, and cancelled after 10 s.
pub trait Enrol: Send + Sync + 'static {
    /// Handles one request, such as a member's request to renew its certificate. An unknown node may only ask to join,
    /// and needs a join token for that.
    fn enrol(&self, from: SocketAddr, proven: ProvenIdentity, request: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>>;
}

fn encode_fault(mut fault: Fault) -> Bytes {
    let end = fault.message.floor_char_boundary(MESSAGE_LIMIT);
    fault.message.truncate(end);
    // Serializing a `Fault` cannot fail.
    codec::encode(FAULT_FORMAT, &fault).unwrap_or_default().into()
}

fn decode_fault(bytes: &[u8]) -> Option<Fault> {
    codec::decode_version(FAULT_FORMAT, ByteLen(MAX_PAYLOAD_BYTES as u64), bytes).ok()
}
