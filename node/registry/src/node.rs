use std::fmt;

use flotilla_base::{NodeId, Timestamp};
use serde::{Deserialize, Serialize};

/// The cluster's record of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub id: NodeId,
    pub name: String,
    pub region: String,
    pub zone: String,
    /// The highest level whose commands this node can apply.
    pub max_level: u16,
    pub state: NodeState,
    pub joined_at: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    Joining,
    Active,
    Draining,
    /// Removed by an operator. Its id is never used again.
    Removed,
    /// Silent for too long, or left behind by a promotion. It has no share of the ring until it returns.
    Lost,
}

/// A node's addresses, certificate and weight in the hash ring. This is stored in addition to its [`NodeRecord`]. The
/// first node of a cluster gets its `Member` only when it announces its addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    /// The node's `host:port` addresses, in order of preference. Resolved on each connection attempt.
    pub peer_addresses: Vec<String>,
    /// The URLs at which clients reach the node.
    pub http_addresses: Vec<String>,
    /// The SHA-256 of the node's public key (SubjectPublicKeyInfo). A certificate with any other key is refused.
    pub spki: [u8; 32],
    /// The id of the authority that issued the node's certificate.
    pub authority: u64,
    pub serial: u64,
    pub certificate_not_after: Timestamp,
    /// The node's weight in the hash ring, which sets its share of the blobs. With 0 it is assigned none.
    pub weight: u32,
    /// Whether the node is in a disaster recovery region.
    pub dr: bool,
    /// Until this time, the node may be down without its blobs being re-replicated.
    pub maintenance_until: Option<Timestamp>,
    /// The latest version (epoch) of the hash ring for which the node has fetched all blobs that are assigned to it.
    /// For a draining node, the latest one in which it found that the other regions need none of its copies.
    pub placed: u64,
}

impl NodeState {
    /// Returns whether the node is removed or lost, and so takes no part in the cluster's work.
    pub fn is_gone(self) -> bool {
        matches!(self, Self::Removed | Self::Lost)
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Joining => "joining",
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Removed => "removed",
            Self::Lost => "lost",
        })
    }
}
