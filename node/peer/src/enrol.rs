//! The enrolment protocol, by which a new node becomes a member and a member renews an expired certificate. It is one
//! request and one response on a separate ALPN, so it gives no access to the members' protocols. See
//! `docs/protocols.md#joining`.
//!
//! A new node authenticates the server by the fingerprint of its certificate authority, which is in the join token. A
//! member authenticates the server by its known public key. The client proves that it owns its key pair, so a stolen
//! request is useless. The payloads are opaque to this crate.

mod client;
mod server;

use std::net::SocketAddr;

use bytes::Bytes;
pub use client::{EnrolError, join, renew};
use flotilla_base::{ByteLen, NodeId, codec};
use flotilla_runtime::BoxFuture;
pub(crate) use server::{JoinRateLimiter, answer};

use crate::Fault;

/// Maximum size of a request, and of a response.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 64 << 10;

/// The first byte of a response says whether an answer or a fault follows.
const ANSWER: u8 = 0;
const FAULT: u8 = 1;
const FAULT_FORMAT: u8 = 1;
const MESSAGE_LIMIT: usize = 4 << 10;

/// The id of the node that owns the client's key, or `None` if the client is a new node. The owner is either a current
/// member or a node that was declared lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProvenIdentity {
    /// The node to which the client's key belongs, or `None` if the client is new to the cluster. The node is either a
    /// current member or one that was declared lost.
    pub node: Option<NodeId>,
    pub spki: [u8; 32],
}

/// The handler for enrolment requests. It is called at most a few times a second, and cancelled after 10 s.
pub trait Enrol: Send + Sync + 'static {
    /// Handles one request. A member may renew its certificate, and an unknown node may only present a join token.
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
