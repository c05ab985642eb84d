//! The messages of the enrolment protocol. Different releases exchange them, so variants may only be appended, and
//! fields must never be added.

use std::fmt;

use bytes::Bytes;
use flotilla_base::{
    ByteLen, ClusterId, Epoch, NodeId, Timestamp,
    codec::{self, CodecError},
};
use flotilla_registry::{Encrypted, Refusal};
use flotilla_state::{ClusterNode, Promotion};
use flotilla_storage::ExportedKeys;
use serde::{Deserialize, Serialize};

use crate::NodeCredentials;

const FORMAT: u8 = 1;

/// Maximum size of a request or response that the transport accepts.
const MAX_MESSAGE_SIZE: ByteLen = ByteLen::kib(64);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EnrolRequest {
    /// A request to join. The node repeats it after a lost response, and while it waits for approval.
    Join(Box<JoinParams>),
    /// A member's request for a new certificate. It is accepted even if the old certificate has expired. The member may
    /// also switch to a new key with it.
    Renew { certificate_request: Bytes },
    /// A member's request to join again, with a new id but the same key. It is sent by a member that has lost
    /// entries of its Raft log.
    Rejoin(Box<RejoinParams>),
    /// Like `Rejoin`, but used when the sender has heard from another node that it is lost and may not resume.
    ///
    /// The receiver refuses if it still admits the sender. That shows that the receiver was cut off from the
    /// cluster too, and that its state is out of date.
    Return(Box<RejoinParams>),
    /// A notice that another node was promoted for disaster recovery, and continues the cluster without the
    /// receiver (see `docs/protocols.md#losing-the-majority`).
    Promoted(Box<Promotion>),
    /// Asks whether the receiver belongs to a cluster. The sender's TLS key must be that of the bootstrap secret.
    Probe { nonce: [u8; 16] },
    /// The request of a member that is out of contact with the leader, or lost. It renews the certificate and records
    /// the addresses. A lost node that the receiver can then reach is joining again, under the same id. Release 0.3.0
    /// does not understand this request.
    Resume(Box<RejoinParams>),
    /// The request of a member without a leader to another that it cannot connect to. It needs no majority. Release
    /// 0.3.0 does not understand it.
    Introduce(Box<Introduction>),
    /// Asks whether a promotion has ended the sender's epoch. The promoted node tells only the nodes that it knows.
    /// Release 0.3.0 does not understand this request, nor the following ones.
    Inquire { cluster: ClusterId, epoch: Epoch },
    /// Like `Return`, for a sender that joined while the promoted node was away, so that the receiver does not know it.
    Reapply(Box<Reapplication>),
    /// Like `Promoted`, from a sender that may have joined after the promotion, so that the receiver does not know it.
    PromotedAndIntroduce(Box<Promotion>, Box<Introduction>),
    /// Like `Introduce`, from a voter that has a leader. `promotion` began the sender's epoch, and
    /// `retired_keys` has a proof of each former cluster key.
    IntroduceMajority { promotion: Option<Box<Promotion>>, sender: Box<Introduction>, retired_keys: Vec<Encrypted> },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reapplication {
    /// The epoch of the sender's state.
    pub epoch: Epoch,
    /// The hash of the sender's public key, encrypted with the cluster key.
    pub proof: Encrypted,
    /// The sender's description under a new id, with a random secret.
    pub params: JoinParams,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    pub node: NodeId,
    pub joined_at: Timestamp,
    pub peer_addresses: Vec<String>,
    /// The id of the authority that issued the sender's last recorded certificate.
    pub authority: u64,
    /// The certificate request: PKCS #10 in DER.
    pub certificate_request: Bytes,
    /// The hash of the sender's public key, encrypted with the cluster key.
    pub proof: Encrypted,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinParams {
    /// The secret of the join token.
    pub secret: Bytes,
    /// The id that the joining node proposes for itself. It must adopt the id in the response if that differs.
    pub node: NodeId,
    pub name: String,
    pub region: String,
    pub zone: String,
    /// The certificate request: PKCS #10 in DER.
    pub certificate_request: Bytes,
    pub peer_addresses: Vec<String>,
    pub http_addresses: Vec<String>,
    pub max_level: u16,
    pub weight: u32,
    pub dr: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejoinParams {
    pub node: NodeId,
    /// The certificate request: PKCS #10 in DER.
    pub certificate_request: Bytes,
    pub peer_addresses: Vec<String>,
    pub http_addresses: Vec<String>,
    pub max_level: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EnrolAnswer {
    Admitted(Box<Admitted>),
    /// An operator must first approve the key with this fingerprint (SHA-256 of its SubjectPublicKeyInfo). The node
    /// should retry later.
    Waiting {
        fingerprint: [u8; 32],
    },
    Refused(Refusal),
    /// The sender failed to prove its identity on this connection. Depending on the request, it must hold a certain
    /// private key or be a member of the cluster.
    Unproven,
    /// The answer to a `Promoted` request. The node accepts that the cluster has continued without it, and will rejoin
    /// under a new id.
    LeftBehind,
    /// The answer to a `Probe` request. `proof` shows that the sender of the answer has the bootstrap secret.
    Seed {
        proof: [u8; 32],
        status: SeedStatus,
    },
    /// The answer to an `Introduce` request. It has credentials if the receiver knows a newer authority.
    Introduced(Option<NodeCredentials>),
    /// The answer to an `Inquire` request: the latest promotion, if it has begun a later epoch than the sender's.
    Promotion(Option<Box<Promotion>>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeedStatus {
    /// The node has never belonged to a cluster. `seeds` is a hash of its list of seeds, and `founder` is the node that
    /// answered at the first of them in its last round of probes.
    Empty { node: NodeId, seeds: [u8; 32], founder: Option<NodeId> },
    /// The node belongs to the cluster whose certificate authority has this fingerprint.
    Member { authority: [u8; 32] },
}

/// Everything that an admitted node needs to act as a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
    pub cluster: ClusterId,
    /// The id that the node must use.
    pub node: NodeId,
    pub level: u16,
    pub account_id: String,
    pub home_region: String,
    /// The node's certificate, in DER.
    pub certificate: Bytes,
    /// The certificates of the trusted authorities, in DER. The newest comes first and is the issuer of `certificate`.
    pub authorities: Vec<Bytes>,
    /// The members to contact first. The node learns of the rest from the replicated state.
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
    /// `TooLong` if the message exceeds the transport's limit.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        encode(self)
    }

    /// # Errors
    /// Fails if the message is too long, is malformed, or has an unknown format version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode_version(FORMAT, MAX_MESSAGE_SIZE, bytes)
    }
}

impl EnrolAnswer {
    /// # Errors
    /// `TooLong` if the message exceeds the transport's limit.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        encode(self)
    }

    /// Decodes a message that another node sent.
    ///
    /// # Errors
    /// Fails if the message is too long, is malformed, or has an unknown format version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode_version(FORMAT, MAX_MESSAGE_SIZE, bytes)
    }
}

impl EnrolledMember {
    /// Maximum number of members listed in a response. It keeps the response far below the size limit for messages. A
    /// joining node needs only some members, and learns about the others from them.
    pub(super) const MAX: usize = 64;
    pub(super) const MAX_ADDRESSES: usize = 2;

    /// Returns `None` for a node without a peer address.
    pub(super) fn of(node: &ClusterNode) -> Option<Self> {
        let member = node.member.as_ref().filter(|member| !member.peer_addresses.is_empty())?;
        let peer_addresses = member.peer_addresses.iter().take(Self::MAX_ADDRESSES).cloned().collect();
        Some(Self { node: node.id(), peer_addresses, spki: member.spki })
    }
}

impl fmt::Debug for JoinParams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, name, region, zone, peer_addresses, .. } = self;
        f.debug_struct("JoinParams")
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
    if len > MAX_MESSAGE_SIZE {
        return Err(CodecError::TooLong { len, limit: MAX_MESSAGE_SIZE });
    }
    Ok(bytes.into())
}
