use std::fmt;

use flotilla_base::NodeId;
use flotilla_oci::{Digest, Name, Tag};
use flotilla_runtime::BoxFuture;
use serde::{Deserialize, Serialize};

/// The work that a [`Lease`] covers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LeaseKey {
    /// Fetching a blob.
    Fill(Digest),
    /// Validating a tag, or importing it.
    Tag(Name, Tag),
    /// Importing a manifest by its digest.
    Manifest(Name, Digest),
    /// Getting a proof from this operator-added host. Needs level 6.
    Delivery(String, Digest),
    /// Fetching the signatures of a cached image. Needs level 16.
    Signatures(Name, Digest),
}

impl fmt::Display for LeaseKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fill(digest) => write!(f, "fill/{digest}"),
            Self::Tag(repository, tag) => write!(f, "tag/{repository}:{tag}"),
            Self::Manifest(repository, digest) => write!(f, "man/{repository}@{digest}"),
            Self::Delivery(host, digest) => write!(f, "delivery/{host}@{digest}"),
            Self::Signatures(repository, digest) => write!(f, "signatures/{repository}@{digest}"),
        }
    }
}

/// A *lease* is the right to ask an upstream for one blob, tag or manifest on behalf of the cluster. It expires unless
/// its holder renews it. See `docs/protocols.md#fills`.
///
/// For each [`LeaseKey`], the hash ring picks a few nodes, the lease's *members*. A *claim* asks for their votes, and
/// wins with a majority.
///
/// A lease only saves work. If two nodes fetch anyway, the result is still correct, because blob digests and tag
/// versions are checked separately.
pub trait Lease: Send + Sync + 'static {
    /// Tries to acquire the lease for `key`. Returns a guard on success, or [`HeldBy`] if another node holds the lease.
    ///
    /// Cancel safe: dropping the future withdraws the request from the members that have already granted it.
    fn claim<'a>(&'a self, key: &'a LeaseKey) -> BoxFuture<'a, Result<Box<dyn LeaseGuard>, HeldBy>>;
}

/// A lease held by this node. Dropping the guard releases it.
pub trait LeaseGuard: Send + Sync {
    /// Returns whether the lease is still valid. On a single-node cluster it never expires.
    ///
    /// The holder checks this before each upstream request and while it reads the response. A process that was
    /// suspended for too long thus notices that it has lost the lease, and stops.
    fn is_valid(&self) -> bool;

    /// Returns whether a majority of the members granted the lease. Without one, a node does the work anyway.
    fn has_majority(&self) -> bool {
        true
    }

    /// Returns the previous holder, if it is another node that has recently finished the work and so has the result.
    fn last_holder(&self) -> Option<NodeId> {
        None
    }

    /// Marks the work as finished, so that the next holder fetches the result from this node.
    fn mark_done(&self) {}
}

/// The other node that holds the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldBy(pub NodeId);
