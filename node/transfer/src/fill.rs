pub(crate) mod join;
pub(crate) mod plan;
pub(crate) mod proof_origin;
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
use tokio::{sync::watch, time::Instant};

use self::{plan::Origins, urgency::Urgency};
use crate::{
    Meter, Supplier, TransferError, metrics::PassThroughReason, origins::failure_cache::FailureCache,
    reader::piece_hashes::HeadHashes,
};

/// How long a request waits for a fill to record its outcome.
const END_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a stopping node lets a fill with followers continue. A short time is enough: the node has already waited
/// for its clients, so any remaining fill is nearly done or stuck.
const DRAIN_GRACE: Duration = Duration::from_secs(10);

/// Maximum number of nodes in [`Fill::offers`].
const MAX_OFFERS: usize = 16;

/// A *fill* is the download of one blob into this node's store, from other nodes or an upstream. A node runs at most
/// one per digest. This type is the state that the fill's task shares with its followers.
///
/// *Followers* are the clients and nodes that read the blob while it arrives. Each names the origins that it may use,
/// and the task tries these as sources.
///
/// A *proof fill* takes every byte from one origin on an operator-added host, so that its completion is that origin's
/// proof. `BlobProver` in `flotilla-service` defines proofs.
///
/// Invariant: no follower can join after the fill has stopped trying sources (is *closed*). A late follower's origins
/// would never be tried.
pub(crate) struct Fill {
    pub digest: Digest,
    /// The blob's length, if it was known when the fill started, for example from the replicated state.
    pub len: Option<ByteLen>,
    /// Set for a proof fill. It does not even reuse the bytes of an earlier partial file.
    pub proof_origin: Option<Origin>,
    /// Limits how fast other nodes send the blob, in bytes per second, while no client waits for it.
    rate_limit: Option<ByteLen>,
    /// The highest priority of any request that has joined so far.
    priority: watch::Sender<Priority>,
    urgency: watch::Sender<Urgency>,
    stage: watch::Sender<FillStage>,
    followers: watch::Sender<usize>,
    paused: watch::Sender<bool>,
    /// Whether the fill must stop relying on another node's fill, and ignore `rate_limit`. Set when a request needs
    /// this node to do the fetching, or starts to wait for a rate-limited fill.
    taken_over: watch::Sender<bool>,
    lease_status: watch::Sender<FillLeaseStatus>,
    /// Other nodes that have the start of the blob, with its length. A node reports that when it asks for the rest.
    offers: Mutex<Vec<(NodeId, u64)>>,
    /// The time at which another node last asked for a copy of the partial file.
    pub copied_at: Mutex<Option<Instant>>,
    /// The upstream's unread response, if the store has no room. One follower of that origin can pass it through.
    unstored_download: Mutex<Option<(Origin, Download)>>,
    pub head_hashes: HeadHashes,
    pub meter: Arc<Mutex<Meter>>,
    shared: Mutex<FillState>,
}

/// Whether a fill holds the lease.
///
/// A region head may wait only for a fill that does. Any other fill may itself be waiting for that head, which would be
/// a deadlock. The remaining nodes follow the ranks in `cluster::relay`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillLeaseStatus {
    Undecided,
    /// The fill asks the upstream itself, and never waits for a fill on another node.
    Holder,
    /// The fill gets its bytes from another node, without a lease.
    Follower,
}

#[derive(Clone, Debug)]
pub(crate) enum FillStage {
    /// No source has answered yet.
    Deciding,
    /// The store has a partial file of known length, which can be read while it grows.
    Streaming,
    Complete,
    /// The blob cannot be stored. Each follower must fetch it and pass it through to its client.
    PassThrough(PassThroughReason),
    /// With `Some`, every follower gets that error. With `None`, all sources have failed, and each follower gets the
    /// error of its own origin.
    Failed(Option<TransferError>),
    /// The fill was stopped early, usually because it had no followers. Its partial file is kept.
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
    /// The origin took too long to answer. It is used again only after the untried ones.
    Unresponsive,
    Confirmed,
    /// The origin is sending the blob, but too slowly to be the first choice.
    Slow,
    Failed(TransferError),
}

/// The reason why a fill is stopped early.
pub(crate) enum StopReason {
    Paused,
    Draining,
}

impl Fill {
    pub(crate) fn new(digest: Digest, len: Option<ByteLen>, proof_origin: Option<Origin>) -> Self {
        Self {
            digest,
            len,
            proof_origin,
            rate_limit: None,
            priority: watch::Sender::new(Priority::Background),
            urgency: watch::Sender::new(Urgency::Nobody),
            stage: watch::Sender::new(FillStage::Deciding),
            followers: watch::Sender::new(0),
            paused: watch::Sender::new(false),
            taken_over: watch::Sender::new(false),
            lease_status: watch::Sender::new(FillLeaseStatus::Undecided),
            offers: Mutex::default(),
            copied_at: Mutex::default(),
            unstored_download: Mutex::default(),
            head_hashes: HeadHashes::default(),
            meter: Arc::new(Mutex::new(Meter::start(len.map_or(0, |len| len.0)))),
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

    /// Adds a follower, whose `origins` become possible sources. Returns `false` if the fill is about to end.
    pub(crate) fn attach(&self, origins: &[Origin], priority: Priority) -> bool {
        let mut shared = self.lock();
        if shared.closed {
            return false;
        }
        for origin in origins {
            if self.proof_origin.as_ref().is_none_or(|proof_origin| proof_origin == origin)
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

    /// Returns the rate limit in bytes per second, if any. It is lifted once a client or another node waits.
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

    /// Returns this node's rank in the rollout. A fill that was taken over has none, even before its task notices.
    pub(crate) fn rank(&self) -> Option<Rank> {
        self.lock().rank.filter(|_| !self.taken_over())
    }

    pub(crate) fn raise_urgency(&self, urgency: Urgency) {
        self.urgency.send_if_modified(|highest| std::mem::replace(highest, urgency.max(*highest)) < urgency);
    }

    pub(crate) fn urgency(&self) -> Urgency {
        *self.urgency.borrow()
    }

    /// Resolves when the fill is at least this urgent. Cancel safe.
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

    /// Returns up to `limit` of the fill's origins. Those that have failed come last.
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

    /// Resolves when a client is waiting for the fill, so that it is no longer just a prefetch. Cancel safe.
    pub(crate) async fn wait_for_client(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.priority.subscribe().wait_for(|priority| *priority > Priority::Background).await;
    }

    /// Returns the fill's priority as a value that rises with it.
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

    /// Removes a follower. Returns `true` if the fill is still running and now has none.
    pub(crate) fn detach(&self) -> bool {
        let shared = self.lock();
        self.followers.send_modify(|followers| *followers = followers.saturating_sub(1));
        !shared.closed && *self.followers.borrow() == 0
    }

    /// Returns whether the fill is running without followers.
    pub(crate) fn is_orphan(&self) -> bool {
        !self.lock().closed && *self.followers.borrow() == 0
    }

    /// Asks a fill without followers to stop. Returns `false` if it has one again or is already ending.
    pub(crate) fn pause(&self) -> bool {
        let mut shared = self.lock();
        if shared.closed || *self.followers.borrow() > 0 {
            return false;
        }
        shared.closed = true;
        self.paused.send_replace(true);
        true
    }

    /// Stops this fill so that another one of the same blob can start. Its followers switch to downloads of their own.
    ///
    /// Use this when a request cannot join a proof fill, because it does not pull from that host.
    pub(crate) fn preempt(&self) {
        let mut shared = self.lock();
        shared.closed = true;
        shared.preempted = true;
        self.paused.send_replace(true);
    }

    pub(crate) fn is_preempted(&self) -> bool {
        self.lock().preempted
    }

    /// Resolves when the fill must stop early, because it was paused or the node is stopping. Cancel safe.
    pub(crate) async fn stopped(&self, drain: Drain) -> StopReason {
        let (mut paused, mut followers) = (self.paused.subscribe(), self.followers.subscribe());
        let drained = async {
            drain.begun().await;
            // Give the followers time to finish. The fill stops at the timeout even if they have not.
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

    /// Marks `slow` as slow, so that the fill switches to an untried origin. Returns `false`, and changes nothing, if
    /// there is none.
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

    /// Returns the reason that followers are given when the blob must pass through. For a proof fill that is always
    /// `Unproven`, which makes them accept bytes only from its origin.
    pub(crate) fn pass_through_reason(&self, reason: PassThroughReason) -> PassThroughReason {
        if self.proof_origin.is_some() { PassThroughReason::Unproven } else { reason }
    }

    /// Returns whether this is a proof fill that ended without storing the blob. Its followers must not fall back to a
    /// copy in the store, which would prove nothing.
    pub(crate) fn is_abandoned_proof(&self) -> bool {
        self.proof_origin.is_some()
            && matches!(*self.stage.borrow(), FillStage::PassThrough(_) | FillStage::Failed(_) | FillStage::Paused)
    }

    /// Sets the final stage, and keeps further requests from joining the fill.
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

    /// Waits until the fill leaves [`FillStage::Deciding`] and returns the new stage. Returns `None` if the fill's task
    /// ends first, which closes the channel `flight`.
    pub(crate) async fn wait_until_decided(&self, mut flight: watch::Receiver<Option<Arc<Self>>>) -> Option<FillStage> {
        let mut stage = self.stage();
        let gone = async { while flight.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            stage = stage.wait_for(|stage| !matches!(stage, FillStage::Deciding)) => stage.ok().map(|stage| stage.clone()),
            () = gone => None,
        }
    }

    /// Waits until the fill is no longer streaming, but at most for [`END_TIMEOUT`].
    ///
    /// The store completes or discards a blob shortly before the fill records its outcome, so call this before asking
    /// for that outcome. The wait is bounded because the fill may start over from another source instead.
    pub(crate) async fn wait_for_outcome(&self) {
        let mut stage = self.stage();
        let _ = tokio::time::timeout(END_TIMEOUT, stage.wait_for(|stage| !matches!(stage, FillStage::Streaming))).await;
    }

    /// Returns the error that this failed fill got from `origin`, or `NotFound` without an `origin`. Returns `None` if
    /// the fill never tried it, and the caller should retry.
    pub(crate) fn failure_for(&self, origin: Option<&Origin>) -> Option<TransferError> {
        let Some(origin) = origin else { return Some(TransferError::NotFound(self.digest)) };
        self.lock().sources.iter().find_map(|(known, status)| match status {
            OriginStatus::Failed(error) if known == origin => Some(error.clone()),
            _ => None,
        })
    }
}

/// A guard that makes a client or another node a follower of a fill.
pub(crate) struct Follower {
    fill: Arc<Fill>,
    orphans: Arc<OrphanedFills>,
}

impl Follower {
    /// Returns `None` if the fill is about to end.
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

/// The fills without followers. They continue because the blob may be requested again soon, but their number is limited
/// so that they do not crowd out other work.
pub(crate) struct OrphanedFills {
    limit: usize,
    fills: Mutex<Vec<Arc<Fill>>>,
    paused: prometheus_client::metrics::counter::Counter,
}

impl OrphanedFills {
    pub(crate) fn new(limit: usize, paused: prometheus_client::metrics::counter::Counter) -> Self {
        Self { limit, fills: Mutex::default(), paused }
    }

    /// Adds a fill that has lost its last follower, and pauses the oldest one if there are too many.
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
