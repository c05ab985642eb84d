use std::sync::Arc;

use flotilla_base::{NodeId, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{NodeState, Repository, Settings, cache_rule::CacheRules, document::Documents};
use flotilla_runtime::{BoxFuture, Published};
use flotilla_state::View;
use flotilla_storage::Evictable;
use parking_lot::Mutex;

use super::blobs_in_use::BlobsInUse;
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
/// - A durable blob must have an object that the bucket delivers at that moment, or verified copies in other regions.
/// - For a cached blob, every repository that caches it must still have an upstream.
///
/// A repository loses its upstream when its cache rule is deleted, goes offline or excludes it by a filter. The state
/// knows whose images name a blob, but has no index of other links. For those, the policy keeps a list of the caches
/// without an upstream, and rebuilds it only when the cluster's configuration changes. Pulls cannot make the list
/// outdated, because they add cached blobs only to repositories that have an upstream.
pub struct EvictionPolicy {
    view: Published<View>,
    /// This node's id, which identifies its edge copies. Those are evicted first.
    node: Option<NodeId>,
    without_upstream: Mutex<Option<RepositoriesWithoutUpstream>>,
    in_use: BlobsInUse,
    handovers: Arc<Handovers>,
    /// Whether the node has caught up with the log since it started. `None` if there is no cluster to catch up with.
    caught_up: Option<Published<bool>>,
}

/// The cached list of repositories that have no upstream, with the inputs that it was computed from.
#[derive(Clone)]
struct RepositoriesWithoutUpstream {
    rules: Arc<CacheRules>,
    documents: Arc<Documents>,
    settings: Arc<Settings>,
    repositories: Arc<[Name]>,
}

impl RepositoriesWithoutUpstream {
    fn is_current_for(&self, view: &View) -> bool {
        Arc::ptr_eq(&self.rules, &view.rules)
            && Arc::ptr_eq(&self.documents, &view.documents)
            && Arc::ptr_eq(&self.settings, &view.settings)
    }
}

/// Number of repositories read per page.
const PAGE_SIZE: usize = 1_000;

impl EvictionPolicy {
    pub fn new(view: Published<View>) -> Self {
        Self {
            view,
            node: None,
            without_upstream: Mutex::default(),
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

    fn without_upstream(&self, view: &View) -> Result<Arc<[Name]>, StoreError> {
        let mut without_upstream = self.without_upstream.lock();
        if let Some(known) = without_upstream.as_ref().filter(|known| known.is_current_for(view)) {
            return Ok(known.repositories.clone());
        }
        // Below level 14, the list must also stand in for the missing index of images.
        let is_cache = |it: &Repository| {
            it.cached_by.is_some() || view.rules.rule_of(&it.name).is_some() || !view.meta.knows_teams()
        };
        let mut repositories = Vec::new();
        let mut after: Option<Name> = None;
        loop {
            let page = view.tables().repositories(after.as_ref(), PAGE_SIZE)?;
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());
            let names = page.into_iter().filter(is_cache).map(|repository| repository.name);
            repositories.extend(names.filter(|name| !has_upstream(view, name)));
        }
        let repositories: Arc<[Name]> = repositories.into();
        *without_upstream = Some(RepositoriesWithoutUpstream {
            rules: view.rules.clone(),
            documents: view.documents.clone(),
            settings: view.settings.clone(),
            repositories: repositories.clone(),
        });
        Ok(repositories)
    }

    fn is_evictable(&self, view: &View, is_current: bool, digest: &Digest) -> Result<bool, StoreError> {
        let tables = view.tables();
        let awaits_link = || self.handovers.transfer().is_some_and(|it| it.core.awaiting_link.get(digest).is_some());
        let Some(record) = tables.blob(digest)? else { return Ok(is_current && !awaits_link()) };
        if record.object().is_some() {
            // A node that has not caught up may not know yet that the object is damaged, or the bucket is off.
            let is_kept = is_current && self.node.is_some_and(|node| is_kept_by_bucket(view, node, digest, &record));
            let standing = self.handovers.transfer().map(|transfer| transfer.bucket_standing());
            return Ok(is_kept && standing == Some(BucketStanding::Trusted));
        }
        if record.is_durable() {
            let is_elsewhere = self.node.is_some_and(|node| is_kept_elsewhere(&view.cluster.map, node, &record));
            return Ok(is_elsewhere && self.handovers.is_confirmed(digest));
        }
        if record.links == 0 || view.settings.is_offline() {
            return Ok(record.links == 0 && is_current && !awaits_link());
        }
        let caching = tables.repositories_caching(digest)?;
        let can_fetch = caching.iter().all(|repository| has_upstream(view, repository));
        if !can_fetch || caching.len() as u64 == record.links {
            return Ok(can_fetch);
        }
        for repository in &*self.without_upstream(view)? {
            if tables.link(repository, digest)?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn has_upstream(view: &View, repository: &Name) -> bool {
    let origin = view.rules.resolve(repository).origin;
    origin.is_some_and(|origin| !view.is_offline(&origin.rule))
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
