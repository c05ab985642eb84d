pub(crate) mod bound_origin;
pub(crate) mod join;
pub(crate) mod plan;
pub(crate) mod source;
pub(crate) mod source_body;
pub(crate) mod supplier;
pub(crate) mod task;
pub(crate) mod urgency;

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_placement::Rank;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::Drain;
use flotilla_upstream::{Download, Priority, SharedPriority};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use self::{plan::Origins, urgency::Urgency};
use crate::{Supplier, TransferError, metrics::PassThroughReason, origins::failure_cache::FailureCache};

/// How long a request from another node waits for a download to record its outcome.
const END_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a stopping node lets a download continue if it still has readers. A short time is enough: the node has
/// already waited for its clients to finish, so any remaining download is nearly done or stuck.
const DRAIN_GRACE: Duration = Duration::from_secs(10);

/// A download remembers which other nodes have part of its blob, so that it can copy from them. This is the maximum
/// number of such nodes.
const MAX_OFFERS: usize = 16;

/// The shared state of a *fill*, which is a running download of a blob into the store.
///
/// One task runs the download. Clients and other nodes can read the blob meanwhile, and are called *followers*. When a
/// follower joins, it names the upstream repositories that it may use, its *origins*. The task tries these as sources.
///
/// Invariant: no follower can join after the fill has stopped trying sources (is *closed*). A late follower's origins
/// would never be tried.
pub(crate) struct Fill {
    pub digest: Digest,
    /// The blob's length, if it was known when the download started, for example from the replicated state.
    pub len: Option<ByteLen>,
    /// If set, every byte must come from this upstream repository. The upstream is not trusted, so it has to prove that
    /// it has the blob by sending all of it. Even bytes from an earlier partial download are not reused.
    pub bound_origin: Option<Origin>,
    /// Limits how fast other nodes send the blob to this one, in bytes per second. It applies only while no client is
    /// waiting for the blob.
    rate_limit: Option<ByteLen>,
    /// The highest priority of any request that has joined this download so far.
    priority: watch::Sender<Priority>,
    urgency: watch::Sender<Urgency>,
    stage: watch::Sender<FillStage>,
    followers: watch::Sender<usize>,
    paused: watch::Sender<bool>,
    /// Whether this download must stop relying on another node's download, and must ignore `rate_limit`.
    ///
    /// It is set in two cases:
    /// - A request requires this node to do the fetching, for example because another node relies on it.
    /// - The download is rate-limited, and someone has started to wait for it.
    taken_over: watch::Sender<bool>,
    lease_status: watch::Sender<FillLeaseStatus>,
    /// Other nodes that already have the first part of this blob, each with the length of that part. A node reports its
    /// part when it asks this node for the rest.
    offers: Mutex<Vec<(NodeId, u64)>>,
    /// Holds the upstream's response, with its body still unread, if the store has no room for the blob. One waiting
    /// request can take it and stream it directly to its client. That request must be for the same upstream repository.
    unstored_download: Mutex<Option<(Origin, Download)>>,
    shared: Mutex<FillState>,
}

/// Whether a download holds the lease, which is the right to ask the upstream on behalf of the cluster.
///
/// A node that fetches for its region may wait only for a download that holds the lease. Any other download may itself
/// be waiting for that node, which would be a deadlock. The remaining nodes follow the ranks in `cluster::relay`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillLeaseStatus {
    Undecided,
    /// The download holds the lease. It asks the upstream itself, and never waits for a download on another node.
    Holder,
    /// The download gets its bytes from another node, without a lease.
    Follower,
}

#[derive(Clone, Debug)]
pub(crate) enum FillStage {
    /// No source has answered yet.
    Deciding,
    /// The store has a partial file of known length, which can be read while it grows.
    Streaming,
    Complete,
    /// The blob cannot be stored. Each waiting request must fetch the blob itself, and stream it straight to its
    /// client.
    PassThrough(PassThroughReason),
    /// The download failed:
    /// - With `Some`, every waiting request gets that error.
    /// - With `None`, all sources were tried without success. The waiting requests may use different upstreams, so each
    ///   gets the error that its own upstream returned.
    Failed(Option<TransferError>),
    /// The download was stopped early, usually because nobody was reading it. Its partial file is kept.
    Paused,
}

struct FillState {
    sources: Vec<(Origin, OriginStatus)>,
    supplier: Supplier,
    /// This node's place among the nodes that forward the blob to each other. `None` while it waits for none of them.
    rank: Option<Rank>,
    closed: bool,
    preempted: bool,
}

enum OriginStatus {
    Untried,
    /// This upstream repository took too long to answer. It is used again only after the untried ones.
    Unresponsive,
    Confirmed,
    /// The origin is sending the blob, but too slowly to be the first choice.
    Slow,
    Failed(TransferError),
}

/// The reason why a download is stopped early.
pub(crate) enum StopReason {
    Paused,
    Draining,
}

impl Fill {
    pub(crate) fn new(digest: Digest, len: Option<ByteLen>, bound_origin: Option<Origin>) -> Self {
        Self {
            digest,
            len,
            bound_origin,
            rate_limit: None,
            priority: watch::Sender::new(Priority::Background),
            urgency: watch::Sender::new(Urgency::Nobody),
            stage: watch::Sender::new(FillStage::Deciding),
            followers: watch::Sender::new(0),
            paused: watch::Sender::new(false),
            taken_over: watch::Sender::new(false),
            lease_status: watch::Sender::new(FillLeaseStatus::Undecided),
            offers: Mutex::default(),
            unstored_download: Mutex::default(),
            shared: Mutex::new(FillState {
                sources: Vec::new(),
                supplier: Supplier::default(),
                rank: None,
                closed: false,
                preempted: false,
            }),
        }
    }

    #[must_use]
    pub(crate) fn rate_limit(self, bytes_per_second: Option<ByteLen>) -> Self {
        Self { rate_limit: bytes_per_second, ..self }
    }

    fn lock(&self) -> MutexGuard<'_, FillState> {
        self.shared.lock()
    }

    /// Registers a new reader of this download. Returns `false` if the download is about to end.
    ///
    /// `origins` are the upstream repositories that this reader may pull from. They become possible sources for the
    /// download.
    pub(crate) fn attach(&self, origins: &[Origin], priority: Priority) -> bool {
        let mut shared = self.lock();
        if shared.closed {
            return false;
        }
        for origin in origins {
            if self.bound_origin.as_ref().is_none_or(|bound_origin| bound_origin == origin)
                && !shared.sources.iter().any(|(known, _)| known == origin)
            {
                shared.sources.push((origin.clone(), OriginStatus::Untried));
            }
        }
        self.followers.send_modify(|followers| *followers += 1);
        self.raise_priority(priority);
        true
    }

    pub(crate) fn raise_priority(&self, priority: Priority) {
        self.priority.send_if_modified(|best| {
            let rises = priority > *best;
            *best = priority.max(*best);
            rises
        });
    }

    /// Makes this node fetch the blob itself from now on, instead of waiting for its current source.
    pub(crate) fn take_over(&self) {
        self.taken_over.send_if_modified(|taken_over| !std::mem::replace(taken_over, true));
    }

    /// Resolves when [`Fill::take_over`] has been called. Cancel safe.
    pub(crate) async fn wait_for_takeover(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.taken_over.subscribe().wait_for(|taken_over| *taken_over).await;
    }

    pub(crate) fn taken_over(&self) -> bool {
        *self.taken_over.borrow()
    }

    /// Returns the download's rate limit in bytes per second, if it has one. The limit is lifted as soon as a client or
    /// another node waits for the blob.
    pub(crate) fn rate(&self) -> Option<ByteLen> {
        self.rate_limit.filter(|_| !self.taken_over())
    }

    /// Records that `node` has the first `prefix` bytes of the blob.
    pub(crate) fn offer(&self, node: NodeId, prefix: u64) {
        let mut offers = self.offers.lock();
        offers.retain(|(known, _)| *known != node);
        if prefix > 0 && offers.len() < MAX_OFFERS {
            offers.push((node, prefix));
        }
    }

    pub(crate) fn offers(&self) -> Vec<(NodeId, u64)> {
        self.offers.lock().clone()
    }

    /// Records where the next bytes come from.
    pub(crate) fn set_supplier(&self, supplier: Supplier) {
        self.lock().supplier = supplier;
    }

    pub(crate) fn supplier(&self) -> Supplier {
        self.lock().supplier
    }

    pub(crate) fn set_rank(&self, rank: Option<Rank>) {
        self.lock().rank = rank;
    }

    /// Returns this node's rank in the blob's rollout. A download that was taken over has none, even if its task has
    /// not noticed that yet.
    pub(crate) fn rank(&self) -> Option<Rank> {
        self.lock().rank.filter(|_| !self.taken_over())
    }

    pub(crate) fn raise_urgency(&self, urgency: Urgency) {
        self.urgency.send_if_modified(|highest| std::mem::replace(highest, urgency.max(*highest)) < urgency);
    }

    pub(crate) fn urgency(&self) -> Urgency {
        *self.urgency.borrow()
    }

    /// Resolves when the download is at least this urgent. Cancel safe.
    pub(crate) async fn wait_for_urgency(&self, least: Urgency) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.urgency.subscribe().wait_for(|urgency| *urgency >= least).await;
    }

    pub(crate) fn is_streaming(&self) -> bool {
        matches!(*self.stage.borrow(), FillStage::Streaming)
    }

    pub(crate) fn set_lease_status(&self, status: FillLeaseStatus) {
        self.lease_status.send_replace(status);
    }

    pub(crate) fn lease_status(&self) -> watch::Receiver<FillLeaseStatus> {
        self.lease_status.subscribe()
    }

    /// Returns up to `limit` upstream repositories from which the blob may be fetched. Those that have failed come
    /// last.
    pub(crate) fn origins(&self, limit: usize) -> Vec<Origin> {
        let shared = self.lock();
        let (failed, open): (Vec<_>, Vec<_>) =
            shared.sources.iter().partition(|(_, status)| matches!(status, OriginStatus::Failed(_)));
        open.into_iter().chain(failed).map(|(origin, _)| origin.clone()).take(limit).collect()
    }

    pub(crate) fn has_origins(&self) -> bool {
        !self.lock().sources.is_empty()
    }

    pub(crate) fn priority(&self) -> Priority {
        *self.priority.borrow()
    }

    /// Resolves when a client is waiting for the download, so that it is no longer just a prefetch. Cancel safe.
    pub(crate) async fn wait_for_client(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.priority.subscribe().wait_for(|priority| *priority > Priority::Background).await;
    }

    /// Returns the download's priority in the queue for the upstream. It rises when a request with a higher priority
    /// joins.
    pub(crate) fn shared_priority(&self) -> SharedPriority {
        SharedPriority::following(&self.priority)
    }

    #[cfg(test)]
    pub(crate) async fn followed_by(&self, count: usize) {
        self.followers.subscribe().wait_for(|followers| *followers == count).await.unwrap();
    }

    pub(crate) fn add_follower(&self) {
        self.followers.send_modify(|followers| *followers += 1);
    }

    /// Unregisters a reader. Returns `true` if the download is still running and now has no readers.
    pub(crate) fn detach(&self) -> bool {
        let shared = self.lock();
        self.followers.send_modify(|followers| *followers = followers.saturating_sub(1));
        !shared.closed && *self.followers.borrow() == 0
    }

    /// Returns whether the download is running although nobody is reading it.
    pub(crate) fn is_orphan(&self) -> bool {
        !self.lock().closed && *self.followers.borrow() == 0
    }

    /// Asks a download without readers to stop. Returns `false` if it has a reader again or is already ending.
    pub(crate) fn pause(&self) -> bool {
        let mut shared = self.lock();
        if shared.closed || *self.followers.borrow() > 0 {
            return false;
        }
        shared.closed = true;
        self.paused.send_replace(true);
        true
    }

    /// Stops this download so that another download of the same blob can start. The current readers switch to downloads
    /// of their own.
    ///
    /// Use this when a new request cannot join the download, because the bytes come from an untrusted upstream that the
    /// request does not pull from. The request cannot simply start a second download, because a blob has only one
    /// shared download at a time.
    pub(crate) fn preempt(&self) {
        let mut shared = self.lock();
        shared.closed = true;
        shared.preempted = true;
        self.paused.send_replace(true);
    }

    pub(crate) fn is_preempted(&self) -> bool {
        self.lock().preempted
    }

    /// Resolves when the download must stop early, because it was paused or the node is stopping. Cancel safe.
    pub(crate) async fn stopped(&self, drain: Drain) -> StopReason {
        let (mut paused, mut followers) = (self.paused.subscribe(), self.followers.subscribe());
        let drained = async {
            drain.begun().await;
            // Give the readers time to finish. The result is ignored, because the download stops even if they have not
            // finished by the timeout.
            let _ = tokio::time::timeout(DRAIN_GRACE, followers.wait_for(|followers| *followers == 0)).await;
        };
        tokio::select! {
            _ = paused.wait_for(|paused| *paused) => StopReason::Paused,
            () = drained => StopReason::Draining,
        }
    }

    /// Returns the origin to try next, without changing anything. A slow one is picked only if there is no other.
    pub(crate) fn peek_origins(&self, failures: &FailureCache) -> Origins {
        let shared = self.lock();
        let usable = shared.sources.iter().filter(|(origin, status)| match status {
            OriginStatus::Untried | OriginStatus::Unresponsive => failures.get(&self.digest, origin).is_none(),
            OriginStatus::Confirmed | OriginStatus::Slow => true,
            OriginStatus::Failed(_) => false,
        });
        match usable.min_by_key(|(_, status)| matches!(status, OriginStatus::Slow | OriginStatus::Unresponsive)) {
            Some((origin, _)) => Origins::Next(origin.clone()),
            None if shared.sources.is_empty() => Origins::None,
            None => Origins::AllFailed,
        }
    }

    /// Closes the fill if no origin is left to try, and returns whether that is so.
    pub(crate) fn close_if_exhausted(&self, failures: &FailureCache) -> bool {
        self.adopt_cached_failures(failures);
        let mut shared = self.lock();
        let is_exhausted = shared.sources.iter().all(|(_, status)| matches!(status, OriginStatus::Failed(_)));
        shared.closed |= is_exhausted;
        is_exhausted
    }

    /// Marks the origins as failed that have not answered this fill, and have recently failed another one.
    pub(crate) fn adopt_cached_failures(&self, failures: &FailureCache) {
        for (origin, status) in &mut self.lock().sources {
            if matches!(status, OriginStatus::Untried | OriginStatus::Unresponsive)
                && let Some(error) = failures.get(&self.digest, origin)
            {
                *status = OriginStatus::Failed(error);
            }
        }
    }

    fn set_origin_status(&self, origin: &Origin, is: OriginStatus) {
        if let Some((_, status)) = self.lock().sources.iter_mut().find(|(known, _)| known == origin) {
            *status = is;
        }
    }

    pub(crate) fn mark_confirmed(&self, origin: &Origin) {
        self.set_origin_status(origin, OriginStatus::Confirmed);
    }

    /// Marks the upstream repository `slow` as slow, so that the download switches to a repository that it has not
    /// tried yet. If there is no such repository, changes nothing and returns `false`.
    pub(crate) fn demote_slow(&self, slow: &Origin) -> bool {
        let mut shared = self.lock();
        let other =
            shared.sources.iter().any(|(known, status)| known != slow && matches!(status, OriginStatus::Untried));
        if other && let Some((_, status)) = shared.sources.iter_mut().find(|(known, _)| known == slow) {
            *status = if matches!(status, OriginStatus::Untried | OriginStatus::Unresponsive) {
                OriginStatus::Unresponsive
            } else {
                OriginStatus::Slow
            };
        }
        other
    }

    pub(crate) fn mark_failed(&self, origin: &Origin, error: TransferError) {
        self.set_origin_status(origin, OriginStatus::Failed(error));
    }

    /// Returns whether `origin` has confirmed that it has the blob, and has not failed since.
    pub(crate) fn is_confirmed_by(&self, origin: &Origin) -> bool {
        let delivers = |status: &OriginStatus| matches!(status, OriginStatus::Confirmed | OriginStatus::Slow);
        self.lock().sources.iter().any(|(known, status)| known == origin && delivers(status))
    }

    pub(crate) fn set_stage(&self, stage: FillStage) {
        self.stage.send_replace(stage);
    }

    /// Returns the reason that readers are given when the blob cannot be stored and must be streamed instead.
    ///
    /// This is normally `reason` itself. The exception is a download that must come from one particular untrusted
    /// upstream. Its readers get `Unproven`, which tells them to accept bytes only from that upstream.
    pub(crate) fn pass_through_reason(&self, reason: PassThroughReason) -> PassThroughReason {
        if self.bound_origin.is_some() { PassThroughReason::Unproven } else { reason }
    }

    /// Returns whether this was a download from an untrusted upstream that ended without storing the blob.
    ///
    /// Such an upstream must send the blob to prove that it has it. So the readers must not fall back to a copy in the
    /// local store. That copy came from elsewhere, and proves nothing.
    pub(crate) fn is_abandoned_proof(&self) -> bool {
        self.bound_origin.is_some()
            && matches!(*self.stage.borrow(), FillStage::PassThrough(_) | FillStage::Failed(_) | FillStage::Paused)
    }

    /// Sets the final stage, and keeps further requests from joining the download.
    pub(crate) fn end(&self, stage: FillStage) {
        self.lock().closed = true;
        self.stage.send_replace(stage);
    }

    pub(crate) fn put_unstored_download(&self, origin: &Origin, download: Download) {
        *self.unstored_download.lock() = Some((origin.clone(), download));
    }

    pub(crate) fn take_unstored_download(&self, origin: Option<&Origin>) -> Option<Download> {
        let mut handed = self.unstored_download.lock();
        handed.take_if(|(of, _)| Some(&*of) == origin).map(|(_, download)| download)
    }

    pub(crate) fn stage(&self) -> watch::Receiver<FillStage> {
        self.stage.subscribe()
    }

    /// Waits until the download leaves [`FillStage::Deciding`] and returns the new stage. Returns `None` if the
    /// download's task ends first, which closes the channel `flight`.
    pub(crate) async fn wait_until_decided(&self, mut flight: watch::Receiver<Option<Arc<Self>>>) -> Option<FillStage> {
        let mut stage = self.stage();
        let gone = async { while flight.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            stage = stage.wait_for(|stage| !matches!(stage, FillStage::Deciding)) => stage.ok().map(|stage| stage.clone()),
            () = gone => None,
        }
    }

    /// Waits until the download is no longer streaming, but at most for [`END_TIMEOUT`].
    ///
    /// The store completes or discards a blob shortly before the download records its outcome, so call this before
    /// asking for that outcome. The wait is bounded because the download may start over from another source instead.
    pub(crate) async fn wait_for_outcome(&self) {
        let mut stage = self.stage();
        let _ = tokio::time::timeout(END_TIMEOUT, stage.wait_for(|stage| !matches!(stage, FillStage::Streaming))).await;
    }

    /// Returns the error that this failed download got from the upstream repository `origin`. Without an `origin`, the
    /// error is `NotFound`.
    ///
    /// Returns `None` if the download never tried `origin`. The caller should then retry.
    pub(crate) fn failure_for(&self, origin: Option<&Origin>) -> Option<TransferError> {
        let Some(origin) = origin else { return Some(TransferError::NotFound(self.digest)) };
        self.lock().sources.iter().find_map(|(known, status)| match status {
            OriginStatus::Failed(error) if known == origin => Some(error.clone()),
            _ => None,
        })
    }
}

/// A guard that registers a client or another node as a reader of a running download (a fill).
pub(crate) struct Follower {
    fill: Arc<Fill>,
    orphans: Arc<OrphanedFills>,
}

impl Follower {
    /// Registers a reader of the download. Returns `None` if the download is about to end.
    pub(crate) fn attach(
        fill: Arc<Fill>,
        origins: &[Origin],
        priority: Priority,
        orphans: Arc<OrphanedFills>,
    ) -> Option<Self> {
        fill.attach(origins, priority).then_some(Self { fill, orphans })
    }

    pub(crate) fn fill(&self) -> &Arc<Fill> {
        &self.fill
    }
}

impl Clone for Follower {
    fn clone(&self) -> Self {
        self.fill.add_follower();
        Self { fill: self.fill.clone(), orphans: self.orphans.clone() }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        if self.fill.detach() {
            self.orphans.add(&self.fill);
        }
    }
}

/// The downloads that are running although nobody is reading them. They continue because the blob may be requested
/// again soon, but their number is limited so that they do not crowd out other work.
pub(crate) struct OrphanedFills {
    limit: usize,
    fills: Mutex<Vec<Arc<Fill>>>,
    paused: prometheus_client::metrics::counter::Counter,
}

impl OrphanedFills {
    pub(crate) fn new(limit: usize, paused: prometheus_client::metrics::counter::Counter) -> Self {
        Self { limit, fills: Mutex::default(), paused }
    }

    /// Adds a download that has lost its last reader, and pauses the oldest one if there are too many.
    fn add(&self, fill: &Arc<Fill>) {
        let mut fills = self.fills.lock();
        fills.retain(|known| !Arc::ptr_eq(known, fill) && known.is_orphan());
        fills.push(fill.clone());
        if fills.len() > self.limit {
            let oldest = fills.remove(0);
            if oldest.pause() {
                self.paused.inc();
                tracing::info!(digest = %oldest.digest, "paused a fill that has no clients");
            }
        }
    }
}
