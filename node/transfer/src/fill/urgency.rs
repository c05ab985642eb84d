//! Lets fills that no client waits for make way for those of clients, because they all share this node's network.

use std::time::Duration;

use flotilla_base::ByteLen;
use flotilla_upstream::Priority;
use tokio::sync::watch;

/// The longest time for which one fill makes way, so that it also finishes on a node that is always busy.
pub(crate) const MAX_DEFERRAL: Duration = Duration::from_secs(30);
/// Fills of smaller blobs never pause. Copying them ahead of time saves the client more than their bytes cost.
pub(crate) const MIN_DEFERRED_LEN: ByteLen = ByteLen::kib(256);
/// The longest time for which a region head postpones the other owners' copies of a smaller blob.
pub(crate) const MAX_OWNER_DELAY: Duration = Duration::from_secs(1);

/// Says who waits for a fill, and so whether it makes way for others on the network, and how it ranks in a rollout.
///
/// Three other types rank the same work in the upstream's queue. A [`Priority`] belongs to one request. `WorkPriority`
/// in `flotilla-service` keeps the highest one among the requests that share a piece of work, as a fill does for its
/// followers. A [`flotilla_upstream::SharedPriority`] is a read-only view of that maximum, through which a queued
/// upstream request sees it rise. Urgency is separate because a priority cannot tell a client from the cluster's own
/// work. For a pull, it follows from the priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The fill is a prefetch, was opened for an agent's ask, or is an owner's copy of a blob that another node is fetching.
    Nobody,
    /// Repair or a push waits for it, or another node has asked this one to fetch it.
    Cluster,
    /// A client of this node waits for it.
    Client,
}

impl Urgency {
    /// Returns the urgency of a pull with this priority.
    pub(crate) fn of_pull(priority: Priority) -> Self {
        if priority > Priority::Background { Self::Client } else { Self::Nobody }
    }
}

/// Counts running fills of this node. Clones share the count.
#[derive(Clone, Default)]
pub(crate) struct FillCount(watch::Sender<usize>);

/// Counts one fill in [`FillCount`] until it is dropped.
pub(crate) struct CountedFill(FillCount);

impl FillCount {
    pub(crate) fn add(&self) -> CountedFill {
        self.0.send_modify(|count| *count += 1);
        CountedFill(self.clone())
    }

    /// Waits until there are fills, or with `false` until there are none. Cancel safe.
    pub(crate) async fn wait_until_any(&self, any: bool) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.0.subscribe().wait_for(|count| (*count > 0) == any).await;
    }
}

impl Drop for CountedFill {
    fn drop(&mut self) {
        self.0.0.send_modify(|count| *count -= 1);
    }
}
