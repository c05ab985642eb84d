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
    /// Downloading a blob from an untrusted host, to verify that the host really has it. Only nodes that support
    /// cluster version 6 or later can decode this variant.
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

/// A cluster-wide lock that keeps several nodes from fetching the same thing from an upstream.
///
/// The lock only saves work. If two nodes fetch anyway, the result is still correct, because blob digests and tag
/// versions are checked separately.
pub trait Lease: Send + Sync + 'static {
    /// Tries to acquire the lease for `key`. Returns a guard on success, or [`HeldBy`] if another node holds the lease.
    ///
    /// Cancel safe: dropping the future withdraws the request from the nodes that have already granted it.
    fn claim<'a>(&'a self, key: &'a LeaseKey) -> BoxFuture<'a, Result<Box<dyn LeaseGuard>, HeldBy>>;
}

/// A lease held by this node. Dropping the guard releases it.
pub trait LeaseGuard: Send + Sync {
    /// Returns whether the lease is still valid. On a single-node cluster it never expires.
    ///
    /// The holder checks this before each upstream request and while it reads the response. A process that was
    /// suspended for too long thus notices that it has lost the lease, and stops.
    fn is_valid(&self) -> bool;

    /// Returns whether a majority of the voting nodes granted the lease. When no majority is available, a node does the
    /// work anyway, with a guard for which this returns `false`.
    fn has_majority(&self) -> bool {
        true
    }

    /// Returns the previous holder of this lease, if it is another node and has recently finished the work. The result
    /// can then be fetched from that node.
    fn last_holder(&self) -> Option<NodeId> {
        None
    }

    /// Marks the work under this lease as finished, so that other nodes need not repeat it. The next node that gets the
    /// lease is told that it can fetch the result from this node.
    fn mark_done(&self) {}
}

/// The other node that holds the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldBy(pub NodeId);
