use std::fmt;

use flotilla_base::NodeId;
use flotilla_oci::{Digest, Name, Tag};
use flotilla_runtime::BoxFuture;
use serde::{Deserialize, Serialize};

/// A piece of work that only one node of the cluster does at a time. See `docs/protocols.md#fills`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LeaseKey {
    /// Fetching a blob.
    Fill(Digest),
    /// Validating a tag, or importing it.
    Tag(Name, Tag),
    /// Importing a manifest by its digest.
    Manifest(Name, Digest),
    /// Downloading a blob from an untrusted host, to prove that the host has it. Older nodes, which do not support
    /// cluster version 6, do not know this variant.
    Delivery(String, Digest),
}

impl fmt::Display for LeaseKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fill(digest) => write!(f, "fill/{digest}"),
            Self::Tag(repository, tag) => write!(f, "tag/{repository}:{tag}"),
            Self::Manifest(repository, digest) => write!(f, "man/{repository}@{digest}"),
            Self::Delivery(host, digest) => write!(f, "delivery/{host}@{digest}"),
        }
    }
}

/// A cluster-wide lock on upstream fetches. It only prevents duplicate work. Correctness depends on digests and
/// versions, never on the lease.
pub trait Lease: Send + Sync + 'static {
    /// Waits until this node holds the lease, or another node is known to hold it. Cancel safe: dropping the future
    /// releases any votes that it has received.
    fn claim<'a>(&'a self, key: &'a LeaseKey) -> BoxFuture<'a, Result<Box<dyn LeaseGuard>, HeldBy>>;
}

/// A lease held by this node. Dropping the guard releases it.
pub trait LeaseGuard: Send + Sync {
    /// Returns whether the lease is still valid. The holder checks this before each upstream request and each piece of
    /// a body, so a process that was suspended stops by itself. On a single-node cluster the lease never expires.
    fn is_valid(&self) -> bool;

    /// Returns whether a majority granted the lease. If no majority was available, the work goes ahead anyway and this
    /// returns `false`.
    fn has_majority(&self) -> bool {
        true
    }

    /// Returns the previous holder of this lease, if it is another node and has recently finished the work. The result
    /// can then be fetched from that node.
    fn last_holder(&self) -> Option<NodeId> {
        None
    }

    /// Marks the work under this lease as finished, so that the next holder can use this node's result. Releasing the
    /// lease reports this to the nodes that granted it, and they tell the next holder.
    fn mark_done(&self) {}
}

/// The other node that holds the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldBy(pub NodeId);
