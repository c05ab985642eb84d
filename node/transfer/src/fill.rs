use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::Drain;
use flotilla_upstream::{Class, Download, Turn};
use tokio::sync::watch;

use crate::{Supplier, TransferError, failures::Failures, metrics::Passing};

/// How long a fill with followers continues after the node begins to stop. The listeners drain first, so a fill that is
/// still running is either nearly done or stuck.
const DRAIN_GRACE: Duration = Duration::from_secs(10);

/// Maximum number of other nodes' partial copies that a fill remembers.
const OFFERS_MOST: usize = 16;

/// The state of a running blob download, shared between the task that runs it and its followers. Followers watch its
/// progress and contribute their origins.
///
/// Invariant: no follower can join a closed fill. Otherwise it could wait for an origin that is never tried.
pub(crate) struct Fill {
    pub digest: Digest,
    /// The blob's length, if it was known when the fill started, for example from a link.
    pub len: Option<ByteLen>,
    /// The untrusted origin that this fill is restricted to, if any. That origin must prove that it has the blob by
    /// sending all of it. The fill then uses no other bytes, not even a partial file from an earlier fill.
    pub only: Option<Origin>,
    /// The rate in bytes per second at which other nodes should send the blob while no client is waiting for it.
    slowly: Option<ByteLen>,
    /// The highest priority of any follower so far.
    class: watch::Sender<Class>,
    stage: watch::Sender<Stage>,
    followers: watch::Sender<usize>,
    paused: watch::Sender<bool>,
    /// Whether this node must fetch the blob itself at full speed, because another node or a waiting client relies on
    /// it.
    leads: watch::Sender<bool>,
    standing: watch::Sender<Standing>,
    /// The nodes that requested the rest of the blob, each with the length of the partial copy it already has.
    offers: Mutex<Vec<(NodeId, u64)>>,
    /// An unread download that there was no room to store. The first follower with the same origin takes it.
    handed: Mutex<Option<(Origin, Download)>>,
    shared: Mutex<Shared>,
}

/// Whether a fill holds the lease. Other nodes use this to decide if they can follow the fill without a deadlock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Undecided,
    /// The fill holds the lease, so its followers do not depend on any other node's fill.
    Rooted,
    /// The fill gets its bytes from another node, without a lease.
    Fed,
}

#[derive(Clone, Debug)]
pub(crate) enum Stage {
    /// No source has answered yet.
    Deciding,
    /// The store has a partial file of known length, which followers can read.
    Flowing,
    Sealed,
    /// The blob cannot be stored, so each follower streams it separately.
    Pass(Passing),
    /// The fill failed. `Some` is the error for all followers. With `None`, each follower gets the error of its own
    /// origin.
    Failed(Option<TransferError>),
    /// The fill was stopped early, usually because it had no followers. Its partial file is kept.
    Paused,
}

struct Shared {
    sources: Vec<(Origin, Answer)>,
    supplier: Supplier,
    closed: bool,
    yielded: bool,
}

enum Answer {
    Untried,
    /// The origin took too long to answer, so untried origins are preferred.
    Late,
    Delivers,
    /// The origin is sending the blob, but too slowly to be the first choice.
    Crawls,
    Failed(TransferError),
}

/// The reason why a fill is stopped early.
pub(crate) enum Stop {
    Paused,
    Draining,
}

impl Fill {
    pub(crate) fn new(digest: Digest, len: Option<ByteLen>, only: Option<Origin>) -> Self {
        Self {
            digest,
            len,
            only,
            slowly: None,
            class: watch::Sender::new(Class::Background),
            stage: watch::Sender::new(Stage::Deciding),
            followers: watch::Sender::new(0),
            paused: watch::Sender::new(false),
            leads: watch::Sender::new(false),
            standing: watch::Sender::new(Standing::Undecided),
            offers: Mutex::default(),
            handed: Mutex::default(),
            shared: Mutex::new(Shared {
                sources: Vec::new(),
                supplier: Supplier::default(),
                closed: false,
                yielded: false,
            }),
        }
    }

    #[must_use]
    pub(crate) fn slowly(self, bytes_per_second: Option<ByteLen>) -> Self {
        Self { slowly: bytes_per_second, ..self }
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        // Ignoring poisoning is safe: each holder of the lock makes a single change.
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a follower and adds its origins. Returns `false` if the fill is about to end.
    pub(crate) fn attach(&self, origins: &[Origin], class: Class) -> bool {
        let mut shared = self.lock();
        if shared.closed {
            return false;
        }
        for origin in origins {
            if self.only.as_ref().is_none_or(|only| only == origin)
                && !shared.sources.iter().any(|(known, _)| known == origin)
            {
                shared.sources.push((origin.clone(), Answer::Untried));
            }
        }
        self.followers.send_modify(|followers| *followers += 1);
        self.raise(class);
        true
    }

    pub(crate) fn raise(&self, class: Class) {
        self.class.send_if_modified(|best| {
            let rises = class > *best;
            *best = class.max(*best);
            rises
        });
    }

    /// Makes this node fetch the blob itself from now on, instead of waiting for its current source.
    pub(crate) fn lead(&self) {
        self.leads.send_if_modified(|leads| !std::mem::replace(leads, true));
    }

    /// Resolves when [`Fill::take_over`] has been called. Cancel safe.
    pub(crate) async fn led(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.leads.subscribe().wait_for(|leads| *leads).await;
    }

    pub(crate) fn leads(&self) -> bool {
        *self.leads.borrow()
    }

    /// Returns the current rate limit in bytes per second. Returns `None` if there is no limit, or once a client or
    /// node is waiting for the blob.
    pub(crate) fn rate(&self) -> Option<ByteLen> {
        self.slowly.filter(|_| !self.leads())
    }

    /// Records that `node` has the first `prefix` bytes of the blob.
    pub(crate) fn offer(&self, node: NodeId, prefix: u64) {
        let mut offers = self.offers.lock().unwrap_or_else(PoisonError::into_inner);
        offers.retain(|(known, _)| *known != node);
        if prefix > 0 && offers.len() < OFFERS_MOST {
            offers.push((node, prefix));
        }
    }

    pub(crate) fn offers(&self) -> Vec<(NodeId, u64)> {
        self.offers.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Records where the next bytes come from.
    pub(crate) fn turn_to(&self, supplier: Supplier) {
        self.lock().supplier = supplier;
    }

    pub(crate) fn supplier(&self) -> Supplier {
        self.lock().supplier
    }

    pub(crate) fn stand(&self, standing: Standing) {
        self.standing.send_replace(standing);
    }

    pub(crate) fn standing(&self) -> watch::Receiver<Standing> {
        self.standing.subscribe()
    }

    /// Returns up to `limit` of the followers' origins, with the failed ones last.
    pub(crate) fn origins(&self, most: usize) -> Vec<Origin> {
        let shared = self.lock();
        let (failed, open): (Vec<_>, Vec<_>) =
            shared.sources.iter().partition(|(_, answer)| matches!(answer, Answer::Failed(_)));
        open.into_iter().chain(failed).map(|(origin, _)| origin.clone()).take(most).collect()
    }

    pub(crate) fn has_origins(&self) -> bool {
        !self.lock().sources.is_empty()
    }

    pub(crate) fn class(&self) -> Class {
        *self.class.borrow()
    }

    /// Resolves when a client is waiting for the fill, so that it is no longer just a prefetch. Cancel safe.
    pub(crate) async fn awaited(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.class.subscribe().wait_for(|class| *class > Class::Background).await;
    }

    /// Returns the fill's priority in the upstream's queue. It rises when a follower with a higher priority joins.
    pub(crate) fn turn(&self) -> Turn {
        Turn::rising(&self.class)
    }

    #[cfg(test)]
    pub(crate) async fn followed_by(&self, count: usize) {
        self.followers.subscribe().wait_for(|followers| *followers == count).await.unwrap();
    }

    pub(crate) fn follow_again(&self) {
        self.followers.send_modify(|followers| *followers += 1);
    }

    /// Unregisters a follower. Returns `true` if that leaves a running fill without followers.
    pub(crate) fn detach(&self) -> bool {
        let shared = self.lock();
        self.followers.send_modify(|followers| *followers = followers.saturating_sub(1));
        !shared.closed && *self.followers.borrow() == 0
    }

    /// Returns whether the fill is running without followers.
    pub(crate) fn is_orphan(&self) -> bool {
        !self.lock().closed && *self.followers.borrow() == 0
    }

    /// Asks a fill without followers to stop. Returns `false` if it has a follower again or is already closed.
    pub(crate) fn pause(&self) -> bool {
        let mut shared = self.lock();
        if shared.closed || *self.followers.borrow() > 0 {
            return false;
        }
        shared.closed = true;
        self.paused.send_replace(true);
        true
    }

    /// Stops a fill from an untrusted origin, in favour of a requester that may not use its bytes. Its followers
    /// continue with their own downloads.
    pub(crate) fn give_way(&self) {
        let mut shared = self.lock();
        shared.closed = true;
        shared.yielded = true;
        self.paused.send_replace(true);
    }

    pub(crate) fn gave_way(&self) -> bool {
        self.lock().yielded
    }

    /// Resolves when the fill must stop early, because it was paused or the node is stopping. Cancel safe.
    pub(crate) async fn stopped(&self, drain: Drain) -> Stop {
        let (mut paused, mut followers) = (self.paused.subscribe(), self.followers.subscribe());
        let drained = async {
            drain.begun().await;
            // The fill stops whether the followers left or the grace period ran out. The wait cannot fail, because
            // `self` holds the sender.
            let _ = tokio::time::timeout(DRAIN_GRACE, followers.wait_for(|followers| *followers == 0)).await;
        };
        tokio::select! {
            _ = paused.wait_for(|paused| *paused) => Stop::Paused,
            () = drained => Stop::Draining,
        }
    }

    /// Returns the first origin that has not failed, preferring origins that are not slow.
    pub(crate) fn open_origin(&self, failures: &Failures) -> Option<Origin> {
        self.first_open(&mut self.lock(), failures)
    }

    /// Like [`Fill::usable_origin`], but closes the fill if no origin is left.
    pub(crate) fn next_origin(&self, failures: &Failures) -> Option<Origin> {
        let mut shared = self.lock();
        let next = self.first_open(&mut shared, failures);
        shared.closed |= next.is_none();
        next
    }

    fn first_open(&self, shared: &mut Shared, failures: &Failures) -> Option<Origin> {
        for (origin, answer) in &mut shared.sources {
            if matches!(answer, Answer::Untried | Answer::Late)
                && let Some(error) = failures.of(&self.digest, origin)
            {
                *answer = Answer::Failed(error);
            }
        }
        let first = |is: fn(&Answer) -> bool| shared.sources.iter().find(|(_, answer)| is(answer));
        let next = first(|answer| matches!(answer, Answer::Untried | Answer::Delivers));
        let next = next.or_else(|| first(|answer| matches!(answer, Answer::Crawls | Answer::Late)));
        next.map(|(origin, _)| origin.clone())
    }

    fn answer(&self, origin: &Origin, is: Answer) {
        if let Some((_, answer)) = self.lock().sources.iter_mut().find(|(known, _)| known == origin) {
            *answer = is;
        }
    }

    pub(crate) fn delivers(&self, origin: &Origin) {
        self.answer(origin, Answer::Delivers);
    }

    /// Marks an origin as slow, so that an untried origin is used next. Returns `false`, and changes nothing, if there
    /// is no untried origin.
    pub(crate) fn pass_over(&self, slow: &Origin) -> bool {
        let mut shared = self.lock();
        let other = shared.sources.iter().any(|(known, answer)| known != slow && matches!(answer, Answer::Untried));
        if other && let Some((_, answer)) = shared.sources.iter_mut().find(|(known, _)| known == slow) {
            *answer = if matches!(answer, Answer::Untried | Answer::Late) { Answer::Late } else { Answer::Crawls };
        }
        other
    }

    pub(crate) fn failed(&self, origin: &Origin, error: TransferError) {
        self.answer(origin, Answer::Failed(error));
    }

    /// Returns whether `origin` has confirmed that it has the blob, and has not failed since.
    pub(crate) fn is_delivered_by(&self, origin: &Origin) -> bool {
        let delivers = |answer: &Answer| matches!(answer, Answer::Delivers | Answer::Crawls);
        self.lock().sources.iter().any(|(known, answer)| known == origin && delivers(answer))
    }

    pub(crate) fn enter(&self, stage: Stage) {
        self.stage.send_replace(stage);
    }

    /// Returns the pass-through reason for this fill's followers. For an untrusted origin it is always `Unproven`,
    /// which keeps them from getting bytes from any other source.
    pub(crate) fn passing(&self, reason: Passing) -> Passing {
        if self.only.is_some() { Passing::Unproven } else { reason }
    }

    /// Returns whether a fill for an untrusted origin has ended without the blob. Any bytes in the store are then from another
    /// source, and its followers must not read them.
    pub(crate) fn is_abandoned_proof(&self) -> bool {
        self.only.is_some() && matches!(*self.stage.borrow(), Stage::Pass(_) | Stage::Failed(_) | Stage::Paused)
    }

    /// Sets the final stage and closes the fill to new followers.
    pub(crate) fn end(&self, stage: Stage) {
        self.lock().closed = true;
        self.stage.send_replace(stage);
    }

    pub(crate) fn hand_over(&self, origin: &Origin, download: Download) {
        *self.handed.lock().unwrap_or_else(PoisonError::into_inner) = Some((origin.clone(), download));
    }

    pub(crate) fn handed_over(&self, origin: Option<&Origin>) -> Option<Download> {
        let mut handed = self.handed.lock().unwrap_or_else(PoisonError::into_inner);
        handed.take_if(|(of, _)| Some(&*of) == origin).map(|(_, download)| download)
    }

    pub(crate) fn stage(&self) -> watch::Receiver<Stage> {
        self.stage.subscribe()
    }

    /// Waits until the fill leaves [`FillStage::Deciding`] and returns the new stage. Returns `None` if the fill's task
    /// ends first, which closes `flight`.
    pub(crate) async fn decided(&self, mut flight: watch::Receiver<Option<Arc<Self>>>) -> Option<Stage> {
        let mut stage = self.stage();
        let gone = async { while flight.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            stage = stage.wait_for(|stage| !matches!(stage, Stage::Deciding)) => stage.ok().map(|stage| stage.clone()),
            () = gone => None,
        }
    }

    /// Returns a failed fill's error for a follower with this origin. Returns `None` if the origin was not tried, in
    /// which case the follower should retry.
    pub(crate) fn failure_for(&self, origin: Option<&Origin>) -> Option<TransferError> {
        let Some(origin) = origin else { return Some(TransferError::Nowhere(self.digest)) };
        self.lock().sources.iter().find_map(|(known, answer)| match answer {
            Answer::Failed(error) if known == origin => Some(error.clone()),
            _ => None,
        })
    }
}

/// A guard that registers a client or another node as a follower of a fill.
pub(crate) struct Follow {
    fill: Arc<Fill>,
    orphanage: Arc<Orphans>,
}

impl Follow {
    /// Registers a follower. Returns `None` if the fill is about to end.
    pub(crate) fn attach(fill: Arc<Fill>, origins: &[Origin], class: Class, orphanage: Arc<Orphans>) -> Option<Self> {
        fill.attach(origins, class).then_some(Self { fill, orphanage })
    }

    pub(crate) fn fill(&self) -> &Arc<Fill> {
        &self.fill
    }
}

impl Clone for Follow {
    fn clone(&self) -> Self {
        self.fill.follow_again();
        Self { fill: self.fill.clone(), orphanage: self.orphanage.clone() }
    }
}

impl Drop for Follow {
    fn drop(&mut self) {
        if self.fill.detach() {
            self.orphanage.take(&self.fill);
        }
    }
}

/// The fills that are running without followers. They continue because the blob may be requested again soon, but their
/// number is limited so that they do not crowd out other work.
pub(crate) struct Orphans {
    most: usize,
    fills: Mutex<Vec<Arc<Fill>>>,
    paused: prometheus_client::metrics::counter::Counter,
}

impl Orphans {
    pub(crate) fn new(most: usize, paused: prometheus_client::metrics::counter::Counter) -> Self {
        Self { most, fills: Mutex::default(), paused }
    }

    /// Adds a fill, and pauses the oldest one if there are too many.
    fn take(&self, fill: &Arc<Fill>) {
        let mut fills = self.fills.lock().unwrap_or_else(PoisonError::into_inner);
        fills.retain(|known| !Arc::ptr_eq(known, fill) && known.is_orphan());
        fills.push(fill.clone());
        if fills.len() > self.most {
            let oldest = fills.remove(0);
            if oldest.pause() {
                self.paused.inc();
                tracing::info!(digest = %oldest.digest, "paused a fill that has no clients");
            }
        }
    }
}
