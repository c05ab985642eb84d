//! What a new node and the cluster say to each other. Programs of several versions speak it: variants are only appended,
//! fields never.

use std::fmt;

use bytes::Bytes;
use flotilla_base::{
    ByteLen, ClusterId, NodeId,
    codec::{self, CodecError},
};
use flotilla_registry::Refusal;
use flotilla_state::{ClusterNode, Promotion};
use flotilla_storage::ExportedKeys;
use serde::{Deserialize, Serialize};

const FORMAT: u8 = 1;

/// What the transport carries, either way.
const LIMIT: ByteLen = ByteLen::kib(64);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EnrolRequest {
    /// Also asks again: after a lost answer, and while it waits for an approval.
    Join(Box<JoinAsk>),
    /// New papers for a member, whose certificate may have ended. The request may be of a new key.
    Renew { certificate_request: Bytes },
    /// A member that lost its log, or was lost itself: another id, the key of before.
    Rejoin(Box<RejoinAsk>),
    /// As `Rejoin`, of a member that was told that it is lost: whoever still counts it in was left behind with it, and does not
    /// answer.
    Return(Box<RejoinAsk>),
    /// Others went on without the node that is asked, and whoever asks has their word (`protocols.md` §2.6).
    Promoted(Box<Promotion>),
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinAsk {
    /// Of the token.
    pub secret: Bytes,
    /// Minted by the newcomer. The answer may name another one, which it then takes.
    pub node: NodeId,
    pub name: String,
    pub region: String,
    pub zone: String,
    /// PKCS #10, DER.
    pub certificate_request: Bytes,
    pub peer_addresses: Vec<String>,
    pub http_addresses: Vec<String>,
    pub speaks: u16,
    pub weight: u32,
    pub dr: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejoinAsk {
    pub node: NodeId,
    /// PKCS #10, DER.
    pub certificate_request: Bytes,
    pub peer_addresses: Vec<String>,
    pub http_addresses: Vec<String>,
    pub speaks: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EnrolAnswer {
    Admitted(Box<Admitted>),
    /// An operator must approve the key of this fingerprint (SHA-256 of its SubjectPublicKeyInfo): ask again later.
    Waiting {
        fingerprint: [u8; 32],
    },
    Refused(Refusal),
    /// The connection did not prove the key pair, or the member, whose business this is.
    Unproven,
    /// To a `Promoted` that counts here: this node joins again under a new id.
    LeftBehind,
}

/// All that a member needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
    pub cluster: ClusterId,
    /// Its id from now on.
    pub node: NodeId,
    /// What the cluster is at.
    pub level: u16,
    pub account_id: String,
    pub home_region: String,
    /// DER.
    pub certificate: Bytes,
    /// DER, the newest first; it issued the certificate.
    pub authorities: Vec<Bytes>,
    /// Whom to meet first; the state names the others.
    pub members: Vec<EnrolledMember>,
    pub keys: ExportedKeys,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolledMember {
    pub node: NodeId,
    pub peer_addresses: Vec<String>,
    pub spki: [u8; 32],
}

impl EnrolRequest {
    /// # Errors
    /// `TooLong` for more than the transport carries.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        encode(self)
    }

    /// # Errors
    /// [`CodecError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode_version(FORMAT, LIMIT, bytes)
    }
}

impl EnrolAnswer {
    /// # Errors
    /// `TooLong` for more than the transport carries.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        encode(self)
    }

    /// # Errors
    /// [`CodecError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode_version(FORMAT, LIMIT, bytes)
    }
}

impl EnrolledMember {
    /// Enough to find the rest; an answer of this many stays far below the transport's limit.
    pub(super) const MOST: usize = 64;
    const ADDRESSES_MOST: usize = 2;

    /// `None` for one that cannot be met.
    pub(super) fn of(node: &ClusterNode) -> Option<Self> {
        let member = node.member.as_ref().filter(|member| !member.peer_addresses.is_empty())?;
        let peer_addresses = member.peer_addresses.iter().take(Self::ADDRESSES_MOST).cloned().collect();
        Some(Self { node: node.id(), peer_addresses, spki: member.spki })
    }
}

impl fmt::Debug for JoinAsk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, name, region, zone, peer_addresses, .. } = self;
        f.debug_struct("JoinAsk")
            .field("node", node)
            .field("name", name)
            .field("region", region)
            .field("zone", zone)
            .field("peer_addresses", peer_addresses)
            .finish_non_exhaustive()
    }
}

fn encode<T: Serialize>(value: &T) -> Result<Bytes, CodecError> {
    let bytes = codec::encode(FORMAT, value)?;
    let len = ByteLen(bytes.len() as u64);
    if len > LIMIT {
        return Err(CodecError::TooLong { len, limit: LIMIT });
    }
    Ok(bytes.into())
}
