//! Certificate authorities, join tokens and join requests: how a node joins the cluster and proves its membership
//! (`docs/protocols.md#joining`).

use bytes::Bytes;
use flotilla_base::Timestamp;
use flotilla_registry::{Encrypted, Member, NodeRecord};
use serde::{Deserialize, Serialize};

/// A certificate authority that issues node certificates. During a rotation, both the old and the new one are trusted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    pub id: u64,
    /// The authority's certificate, in DER.
    pub certificate: Bytes,
    /// The private key, encrypted with the cluster's key, so that any node can issue certificates.
    pub key: Encrypted,
    pub not_after: Timestamp,
    /// Whether the authority is retired: it issues no certificates, and those that it issued are not trusted.
    pub retired: bool,
}

/// A token that admits nodes to the cluster. Only the hash of its secret is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The public identifier shown to operators.
    pub id: String,
    /// SHA-256 of the secret.
    pub hash: [u8; 32],
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
    pub uses_left: u32,
    /// If set, only a node with this name may use the token.
    pub name: Option<String>,
    /// If set, the token may only be used from this network, given in CIDR form. The node that receives the join
    /// request checks this. The state machine does not.
    pub network: Option<String>,
    /// Whether an operator must approve each node that uses the token.
    pub approve: bool,
}

/// A node's request to join, waiting for an operator's approval.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// SHA-256 of the secret of the token that the node presented.
    pub token: [u8; 32],
    /// SHA-256 of the node's SubjectPublicKeyInfo.
    pub spki: [u8; 32],
    /// The node's PKCS #10 certificate request, in DER.
    pub certificate_request: Bytes,
    pub name: String,
    pub region: String,
    pub zone: String,
    pub peer_addresses: Vec<String>,
    pub http_addresses: Vec<String>,
    pub max_level: u16,
    /// The address from which the request came.
    pub source: String,
    /// When the request was recorded. This is filled in when the operation is applied, with the leader's time from the
    /// Raft log.
    pub at: Timestamp,
}

/// A node to admit to the cluster.
///
/// The values given for the node's state, join time, maintenance time and `member.placed` are ignored. Admission sets
/// them to their initial values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// The SHA-256 of the join token's secret. `None` if the node is admitted because an operator approved its join
    /// request.
    pub token: Option<[u8; 32]>,
    pub record: NodeRecord,
    pub member: Member,
}
