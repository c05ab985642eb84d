use bytes::Bytes;
use flotilla_base::{ClusterId, Epoch, LogIndex, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

/// The signed record of a disaster recovery in which one node was promoted to continue without the others. It begins a
/// new cluster epoch (`docs/protocols.md#losing-the-majority`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    pub cluster: ClusterId,
    /// The cluster epoch that this promotion begins. Each promotion raises it by one.
    pub epoch: Epoch,
    /// The promoted node.
    pub node: NodeId,
    /// The index at which the promoted node's log ended when it took over the cluster. Later entries that only the
    /// other nodes had are discarded, even if they were committed.
    pub last: LogIndex,
    /// The term and leader of the entry at `last`. The index alone does not identify that entry, because the other
    /// nodes may have committed a different one at the same index.
    ///
    /// The cluster discards every entry that a later leader wrote on those nodes. It also discards the entries that
    /// this leader wrote after `last`.
    pub last_made: (u64, NodeId),
    /// When the promotion happened, by the promoted node's clock.
    pub at: Timestamp,
    /// The id of the certificate authority that signed [`Promotion::message`]. A node that trusts this authority can
    /// verify the promotion, whoever sends it.
    pub authority: u64,
    /// The signature, in ASN.1.
    pub signature: Bytes,
}

impl Promotion {
    /// Returns the bytes to sign: every field except `authority` and `signature`. The prefix distinguishes them from
    /// certificates, which the same keys sign.
    pub fn message(&self) -> Vec<u8> {
        let (term, leader) = self.last_made;
        let numbers = [self.cluster.0, self.epoch.0, self.node.0, self.last.0, term, leader.0, self.at.0];
        let mut message = b"flotilla promotion 1\n".to_vec();
        numbers.iter().for_each(|number| message.extend_from_slice(&number.to_be_bytes()));
        message
    }
}
