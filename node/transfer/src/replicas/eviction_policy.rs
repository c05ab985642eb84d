use std::sync::Arc;

use flotilla_base::{NodeId, store::StoreError};
use flotilla_oci::Digest;
use flotilla_registry::NodeState;
use flotilla_runtime::{BoxFuture, Published};
use flotilla_state::View;
use flotilla_storage::Evictable;

use super::{blobs_in_use::BlobsInUse, refetch::Refetch};
use crate::{
    BucketStanding, Handovers, OBJECT_PATIENCE,
    cluster::{
        COPIES, blob_key,
        replica_requirement::{is_kept_by_bucket, is_kept_elsewhere},
    },
};

/// Decides which blobs may be evicted from this node's disk.
///
/// A blob that is still needed may be evicted only if it can be fetched again:
/// - A durable blob must have an object that the bucket delivers at that moment, or verified copies on its keepers.
/// - For a cached blob, every repository that caches it must still have an upstream.
pub struct EvictionPolicy {
    view: Published<View>,
    /// This node's id, which identifies its edge copies. Those are evicted first.
    node: Option<NodeId>,
    refetch: Refetch,
    in_use: BlobsInUse,
    handovers: Arc<Handovers>,
    /// Whether the node has caught up with the log since it started. `None` if there is no cluster to catch up with.
    caught_up: Option<Published<bool>>,
}

impl EvictionPolicy {
    pub fn new(view: Published<View>) -> Self {
        Self {
            view,
            node: None,
            refetch: Refetch::default(),
            in_use: BlobsInUse::default(),
            handovers: Arc::default(),
            caught_up: None,
        }
    }

    /// Sets the node whose disk this policy applies to. The policy then prefers to evict edge copies, and allows no
    /// eviction until the node has joined the cluster.
    #[must_use]
    pub fn for_node(self, node: NodeId) -> Self {
        Self { node: Some(node), ..self }
    }

    /// Prevents the eviction of blobs that have no record in the state, until `caught_up` is `true`.
    ///
    /// After a restart, this node may not have applied the latest log entries yet. A blob that was just pushed would
    /// then seem to have no record.
    #[must_use]
    pub fn with_caught_up(self, caught_up: Published<bool>) -> Self {
        Self { caught_up: Some(caught_up), ..self }
    }

    /// Returns the queue of blobs that are waiting to become evictable. Other nodes must first verify their own copies
    /// of these blobs.
    ///
    /// Pass the queue to [`crate::Transfer::confirm_handovers`], which asks them to do so. Without that call, no pushed
    /// blob is ever evicted.
    pub fn handovers(&self) -> Arc<Handovers> {
        self.handovers.clone()
    }

    fn is_evictable(&self, view: &View, is_current: bool, digest: &Digest) -> Result<bool, StoreError> {
        let awaits_link = || self.handovers.transfer().is_some_and(|it| it.core.awaiting_link.get(digest).is_some());
        let Some(record) = view.tables().blob(digest)? else { return Ok(is_current && !awaits_link()) };
        if record.object().is_some() {
            // A node that has not caught up may not know yet that the object is damaged, or the bucket is off.
            let is_kept = is_current && self.node.is_some_and(|node| is_kept_by_bucket(view, node, digest, &record));
            let standing = self.handovers.transfer().map(|transfer| transfer.bucket_standing());
            return Ok(is_kept && standing == Some(BucketStanding::Trusted));
        }
        if record.is_durable() {
            let is_elsewhere =
                self.node.is_some_and(|node| is_kept_elsewhere(&view.cluster.map, node, digest, &record));
            return Ok(is_elsewhere && self.handovers.is_confirmed(digest, view.cluster.map.epoch()));
        }
        if record.links == 0 {
            return Ok(is_current && !awaits_link());
        }
        Ok(!self.refetch.is_irreplaceable(view, digest, &record)?)
    }
}

impl Evictable for EvictionPolicy {
    fn evictable(&self, digests: &[Digest]) -> Vec<bool> {
        let is_current = self.caught_up.as_ref().is_none_or(|caught_up| *caught_up.load());
        let view = self.view.load();
        // Evict nothing while this node is joining the cluster. A node that joins again may hold the only copy of some
        // blobs. It cannot tell which ones until it has received the current state.
        let has_joined = |node| view.cluster.get(node).is_some_and(|known| known.record.state != NodeState::Joining);
        if !self.node.is_none_or(has_joined) {
            return vec![false; digests.len()];
        }
        let answers: Result<_, _> = digests.iter().map(|digest| self.is_evictable(&view, is_current, digest)).collect();
        answers.unwrap_or_else(|error| {
            tracing::error!(error = %error, "failed to read the replicated state, evicting nothing");
            vec![false; digests.len()]
        })
    }

    fn in_use(&self, digests: &[Digest]) -> Vec<bool> {
        let in_use = self.in_use.get(&self.view.load());
        let in_use = in_use.inspect_err(|error| tracing::error!(%error, "failed to read which images are in use"));
        digests.iter().map(|digest| in_use.as_ref().map_or(true, |in_use| in_use.contains(digest))).collect()
    }

    fn needs_confirmation(&self, digest: &Digest) -> bool {
        let view = self.view.load();
        let has_object = || view.tables().blob(digest).map(|record| record.is_some_and(|it| it.object().is_some()));
        view.bucket().is_some() && has_object().unwrap_or(true)
    }

    fn confirm<'a>(&'a self, digests: &'a [Digest]) -> BoxFuture<'a, Vec<bool>> {
        Box::pin(async move {
            match self.handovers.transfer().filter(|transfer| transfer.bucket_standing() == BucketStanding::Trusted) {
                Some(transfer) => transfer.are_objects_present(digests, OBJECT_PATIENCE).await,
                None => Vec::new(),
            }
        })
    }

    fn is_deciding(&self) -> bool {
        self.handovers.is_busy()
    }

    fn expects_room(&self) -> bool {
        self.view.load().is_bucket_on() || self.handovers.may_free_room()
    }

    fn edge_copies(&self, digests: &[Digest]) -> Option<Vec<bool>> {
        let (view, node) = (self.view.load(), self.node?);
        let map = &view.cluster.map;
        let spare = |digest: &Digest| !map.is_owner(node, blob_key(digest), COPIES);
        (map.nodes().len() > 1).then(|| digests.iter().map(spare).collect())
    }
}
