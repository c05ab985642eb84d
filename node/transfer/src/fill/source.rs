//! The kinds of source from which a fill gets bytes. See `docs/architecture.md#add-a-source-of-bytes`.

use flotilla_base::NodeId;
use flotilla_registry::cache_rule::Origin;

use crate::{
    TransferError,
    cluster::{have::Holder, protocol::WantMode, relay::RelayOptions, want::PeerDownloadError},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Peer(NodeId),
    Origin(Origin),
    Bucket,
}

/// A source that is believed to have the blob, or its start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KnownCopy {
    pub source: Source,
    /// The number of bytes that the source has, or `None` if it has all.
    pub prefix: Option<u64>,
}

impl KnownCopy {
    pub(crate) fn complete(source: Source) -> Self {
        Self { source, prefix: None }
    }

    /// Returns the first source among `copies` that has the whole blob and is not in `excluded`.
    pub(crate) fn first_complete<'a>(copies: &'a [Self], excluded: &[Source]) -> Option<&'a Source> {
        copies.iter().find(|copy| copy.prefix.is_none() && !excluded.contains(&copy.source)).map(|copy| &copy.source)
    }
}

impl From<Holder> for KnownCopy {
    fn from(holder: Holder) -> Self {
        Self { source: Source::Peer(holder.node), prefix: (!holder.is_complete()).then(|| holder.prefix_len()) }
    }
}

/// A request for the rest of the blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Read {
    pub source: Source,
    /// Used only if the source is a node.
    pub mode: WantMode,
    /// Set if the request takes part in the blob's rollout.
    pub rollout: Option<RelayOptions>,
}

impl Read {
    pub(crate) fn copy(source: Source) -> Self {
        Self { source, mode: WantMode::Copy, rollout: None }
    }

    pub(crate) fn peer(node: NodeId, mode: WantMode, rollout: Option<RelayOptions>) -> Self {
        Self { source: Source::Peer(node), mode, rollout }
    }
}

/// The reason why a read ended before the blob did.
#[derive(Debug)]
pub(crate) enum Interruption {
    /// The origin is slow, and another one has not been tried.
    SlowOrigin,
    SlowParent {
        faster: NodeId,
    },
    /// A neighbour has more of the blob than this download from another region, which had `own_rate` bytes a second.
    Overtaken {
        by: NodeId,
        own_rate: u64,
    },
    /// A guest may no longer wait for its parent.
    Stalled,
    TakenOver,
    LeaseExpired,
    /// The request must be sent again, with another offset or priority.
    Outdated,
    /// A background fill has become urgent. It needs a better rank, because its parent may make way at any time.
    BecameUrgent,
    /// The node that was asked to fetch the blob knows that this region head works.
    Redirected {
        head: NodeId,
    },
    /// The fills of clients need the network.
    Deferred,
    /// The blob must pass through, which a response in a rollout cannot do, because it can be redirected.
    NotStorable,
    /// The source has not started to send.
    Refused(SourceFailure),
    /// The source has announced another length than the blob's.
    WrongLength,
    /// The store has rejected the bytes, and deleted the partial file.
    Rejected,
    Failed(SourceFailure),
}

/// The reason why a source stopped sending.
#[derive(Debug)]
pub(crate) enum SourceFailure {
    Peer(PeerDownloadError),
    /// The failure of a source outside the cluster.
    External(TransferError),
}
