use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_runtime::BoxFuture;

use crate::{Peer, Refusal};

/// What is recorded about a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Known {
    /// `host:port`, tried in this order and resolved at each dial.
    pub addresses: Vec<String>,
    /// SHA-256 of the SubjectPublicKeyInfo its certificate must have.
    pub spki: [u8; 32],
    /// It is neither let in nor dialled.
    pub gone: Option<Gone>,
}

/// Why a node is no member any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gone {
    /// It was silent for too long. With its pinned key it may come back as another one.
    Lost,
    /// For good.
    Removed,
}

impl From<Gone> for Refusal {
    fn from(gone: Gone) -> Self {
        match gone {
            Gone::Lost => Self::Lost,
            Gone::Removed => Self::Removed,
        }
    }
}

/// Who is a member. Asked at each handshake and about the caller of each exchange: it reads what is in memory.
pub trait Directory: Send + Sync + 'static {
    /// `None` for an id that this node has not heard of.
    fn lookup(&self, node: NodeId) -> Option<Known>;

    /// Catches up with the cluster, because a node came that is not known here: it may have joined a moment ago. Called
    /// at most once a second, and dropped after 2 s.
    fn refresh(&self) -> BoxFuture<'_, ()>;
}

/// What opens every connection, both ways, beside the names: what a node remembers of the log (`protocols.md` §2.5).
pub trait Greeting: Send + Sync + 'static {
    /// At most 1 KiB.
    fn own(&self) -> Bytes;

    /// Holds `marks` of `from` against what is known of it.
    ///
    /// # Errors
    /// The [`Refusal`] ends the connection, and is told to the other side.
    fn check(&self, from: Peer, marks: &[u8]) -> Result<(), Refusal>;

    /// `by`, which proved to be that member, did not let this node in.
    fn refused(&self, by: NodeId, why: Refusal) {
        let _ = (by, why);
    }
}

/// Says nothing and accepts everything.
#[cfg(any(test, feature = "test-support"))]
pub struct NoMarks;

#[cfg(any(test, feature = "test-support"))]
impl Greeting for NoMarks {
    fn own(&self) -> Bytes {
        Bytes::new()
    }

    fn check(&self, _: Peer, _: &[u8]) -> Result<(), Refusal> {
        Ok(())
    }
}
