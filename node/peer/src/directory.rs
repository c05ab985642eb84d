use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_runtime::BoxFuture;

use crate::{Peer, PeerRefusal};

/// The details needed to connect to a node and to authenticate it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryEntry {
    /// The node's `host:port` addresses. They are tried in order and resolved on every dial.
    pub addresses: Vec<String>,
    /// The SHA-256 of the SubjectPublicKeyInfo that the node's certificate must have.
    pub spki: [u8; 32],
    /// Set if the node is no longer a member. Connections to it and from it are then refused.
    pub gone: Option<Departure>,
}

/// The reason why a node is no longer a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// The node was unreachable for too long. It may rejoin under a new id if it proves that it still has its old
    /// private key.
    Lost,
    /// The node was removed permanently.
    Removed,
}

impl From<Departure> for PeerRefusal {
    fn from(gone: Departure) -> Self {
        match gone {
            Departure::Lost => Self::Lost,
            Departure::Removed => Self::Removed,
        }
    }
}

/// The list of cluster members. It is consulted for every handshake and every request, so it must only read from
/// memory.
pub trait Directory: Send + Sync + 'static {
    /// Returns the node's entry, or `None` if this node does not know the id.
    fn lookup(&self, node: NodeId) -> Option<DirectoryEntry>;

    /// Returns whether the key belongs to a member, or to a lost node that may still return, under any id.
    fn expects_key(&self, spki: &[u8; 32]) -> bool;

    /// Catches up with the cluster's log, because an unknown node has connected and may have just joined. This is
    /// called at most once a second, and cancelled after 2 s.
    fn refresh(&self) -> BoxFuture<'_, ()>;
}

/// Lets the application exchange a message with the other node when a connection opens.
///
/// Consensus uses it to send the position at which a node's Raft log ends. That reveals a node that has lost entries,
/// for example because its disk was restored from an older copy.
pub trait Greeting: Send + Sync + 'static {
    /// Returns this node's greeting, which must be at most 1 KiB.
    fn own(&self) -> Bytes;

    /// Checks the greeting `payload` from the node `from` against what is known about that node.
    ///
    /// # Errors
    /// The [`PeerRefusal`] closes the connection and is sent to the other side.
    fn check(&self, from: Peer, payload: &[u8]) -> Result<(), PeerRefusal>;

    /// Called when the authenticated member `by` has refused this node.
    fn refused(&self, by: NodeId, why: PeerRefusal) {
        let _ = (by, why);
    }
}

/// A [`Greeting`] that sends nothing and accepts everything.
#[cfg(any(test, feature = "test-support"))]
pub struct EmptyGreeting;

#[cfg(any(test, feature = "test-support"))]
impl Greeting for EmptyGreeting {
    fn own(&self) -> Bytes {
        Bytes::new()
    }

    fn check(&self, _: Peer, _: &[u8]) -> Result<(), PeerRefusal> {
        Ok(())
    }
}
