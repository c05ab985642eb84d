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
    /// The last index in the promoted node's log when it took over the cluster. The unreachable nodes may have had
    /// later entries. Those are discarded, even if they were committed.
    pub last: LogIndex,
    /// The Raft term and the leader that wrote the entry at index `last`. They identify that entry, because the
    /// unreachable nodes may have a different one at the same index.
    ///
    /// Those nodes lose two kinds of entries:
    /// - Entries that a later leader wrote.
    /// - Entries that the same leader wrote after index `last`.
    pub last_made: (u64, NodeId),
    /// When the promotion happened, by the promoted node's clock.
    pub at: Timestamp,
    /// The id of the certificate authority that signed [`Promotion::message`]. Only nodes up to 0.3.0 verify the
    /// signature.
    pub authority: u64,
    /// The signature, in ASN.1.
    pub signature: Bytes,
}

impl Promotion {
    /// Returns the bytes to sign. They cover every field except `authority` and `signature`.
    ///
    /// The signing key also signs certificates. So the bytes begin with a fixed text, which ensures that a signed
    /// promotion cannot be mistaken for a certificate.
    pub fn message(&self) -> Vec<u8> {
        let (term, leader) = self.last_made;
        let numbers = [self.cluster.0, self.epoch.0, self.node.0, self.last.0, term, leader.0, self.at.0];
        let mut message = b"flotilla promotion 1\n".to_vec();
        numbers.iter().for_each(|number| message.extend_from_slice(&number.to_be_bytes()));
        message
    }
}
