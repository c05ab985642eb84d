//! Acquires and renews [`Lease`]s. See `docs/protocols.md#fills`.
//!
//! A claim asks all members at once, which is called a *round*, and wins if a majority agrees within one round. A
//! background task then renews the lease until its guard is dropped.
//!
//! Invariant: the id of a claim that has ended is never used again.
//!
//! In a single-node cluster, the node grants leases to itself. They stay valid even if it renews them late.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_runtime::BoxFuture;
use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{
    ClusterHandle, ShutdownGuard,
    lease_votes::{Electorate, RoundResult, majority_of},
    protocol::{Claim, ClaimAnswer, ClaimId, ClaimRequest, Release, ReleaseRequest},
};
use crate::{
    HeldBy, Lease, LeaseGuard, LeaseKey,
    metrics::{LeaseResult, Metrics},
};

/// How long a node may use a lease, counted from when it sent the request that won or renewed the lease.
///
/// This is shorter than [`super::lease_table::LEASE_TTL`], after which the members may grant the lease to another node.
/// So the old holder has stopped before a new one starts.
pub(crate) const HOLDER_VALIDITY: Duration = Duration::from_millis(2_700);
const RENEW_EVERY: Duration = Duration::from_secs(1);
/// The delay before another round, for example after a split vote. Up to [`RETRY_JITTER`] is added at random.
const RETRY_DELAY: Duration = Duration::from_millis(300);
const RETRY_JITTER: Duration = Duration::from_millis(200);
/// How long to wait for this node to learn of a newer hash ring, after a member has reported one.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a claim may take. After that, this node goes ahead without the lease, so that no client waits forever.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct MajorityLease {
    cluster: ClusterHandle,
    boot: u64,
    counter: AtomicU64,
    metrics: Metrics,
}

impl MajorityLease {
    pub(crate) fn new(cluster: ClusterHandle, metrics: Metrics) -> Self {
        let boot = cluster.host.entropy.u64();
        Self { cluster, boot, counter: AtomicU64::new(0), metrics }
    }

    fn new_claim_id(&self) -> ClaimId {
        if !self.cluster.lease_table().rules().unique_ids {
            return ClaimId { priority: self.boot, node: self.cluster.node, boot: self.boot, counter: 0 };
        }
        let counter = self.counter.fetch_add(1, Ordering::Relaxed);
        ClaimId { priority: self.cluster.host.entropy.u64(), node: self.cluster.node, boot: self.boot, counter }
    }

    async fn claim_now(&self, key: &LeaseKey) -> Result<Box<dyn LeaseGuard>, HeldBy> {
        let started = Instant::now();
        let mut attempt = ClaimAttempt::new(&self.cluster, key, self.new_claim_id());
        loop {
            let sent = Instant::now();
            match attempt.round(false).await {
                RoundResult::Granted { last_holder } => {
                    self.metrics.record_lease(LeaseResult::Granted);
                    return Ok(Box::new(attempt.into_guard(Some(sent), last_holder, self.metrics.clone())));
                }
                RoundResult::HeldBy(fill_id) if fill_id.node != self.cluster.node => {
                    self.metrics.record_lease(LeaseResult::HeldByOther);
                    return Err(HeldBy(fill_id.node));
                }
                round @ (RoundResult::Unconfirmed { .. }
                | RoundResult::NoQuorum
                | RoundResult::Split
                | RoundResult::Stale(_))
                    if attempt.should_give_up(&round, started) =>
                {
                    self.metrics.record_lease(LeaseResult::Ungoverned);
                    self.metrics.ungoverned.inc();
                    tracing::warn!(%key, "no majority granted the lease, continuing without one");
                    // The claim keeps the votes that it has, so the nodes that reach these members still share one fetch.
                    let last_holder =
                        if let RoundResult::Unconfirmed { last_holder } = round { last_holder } else { None };
                    return Ok(Box::new(attempt.into_guard(None, last_holder, self.metrics.clone())));
                }
                RoundResult::Stale(epoch) => attempt.catch_up(epoch).await,
                RoundResult::IdExpired => {
                    attempt = ClaimAttempt::new(&self.cluster, key, self.new_claim_id());
                    attempt.back_off().await;
                }
                // Wait and try again. `HeldBy` gets here only if the holder is this node itself. It has released its
                // earlier lease, but the members do not know that yet.
                RoundResult::HeldBy(_)
                | RoundResult::Unconfirmed { .. }
                | RoundResult::Split
                | RoundResult::NoQuorum => attempt.back_off().await,
            }
        }
    }
}

impl Lease for MajorityLease {
    fn claim<'a>(&'a self, key: &'a LeaseKey) -> BoxFuture<'a, Result<Box<dyn LeaseGuard>, HeldBy>> {
        Box::pin(self.claim_now(key))
    }
}

/// One claim. Dropping an unfinished one tells the members to release their votes.
struct ClaimAttempt {
    cluster: ClusterHandle,
    key: LeaseKey,
    fill_id: ClaimId,
    /// The members that may have received the claim, and so must be told when it is released.
    contacted: Vec<NodeId>,
    /// Whether a member had another ring than this node in the last round.
    has_met_other_ring: bool,
    done: bool,
    _shutdown_guard: ShutdownGuard,
}

impl ClaimAttempt {
    fn new(cluster: &ClusterHandle, key: &LeaseKey, fill_id: ClaimId) -> Self {
        Self {
            cluster: cluster.clone(),
            key: key.clone(),
            fill_id,
            contacted: Vec::new(),
            has_met_other_ring: false,
            done: false,
            _shutdown_guard: cluster.shutdown_guard(),
        }
    }

    fn electorate(&self) -> Electorate {
        let (nodes, now) = (self.cluster.nodes(), Instant::now());
        let mut table = self.cluster.lease_table();
        table.observe(&nodes.map, now);
        table.electorate(&self.key, now)
    }

    /// Returns how long to wait for the answers of `members`.
    fn response_timeout(&self, members: &[NodeId]) -> Duration {
        let health = self.cluster.health.load();
        let others = members.iter().filter(|member| **member != self.cluster.node);
        let slowest = others.map(|member| health.rtt(*member)).max().unwrap_or_default();
        let usual = Duration::from_millis(500).max(slowest * 4);
        // A later answer would leave no time to renew the lease.
        usual.max((usual + self.cluster.crowd_delay()).min(HOLDER_VALIDITY.saturating_sub(RENEW_EVERY)))
    }

    /// Sends the claim to each member, and counts the votes.
    ///
    /// Cancel safe: votes that were already granted are released when `self` is dropped.
    async fn round(&mut self, renew: bool) -> RoundResult {
        let mut electorate = self.electorate();
        if renew {
            // The former members have confirmed this lease already, and never return to their old ring.
            electorate.former.clear();
        }
        for member in &electorate.members {
            if !self.contacted.contains(member) {
                self.contacted.push(*member);
            }
        }
        let request = ClaimRequest { key: self.key.clone(), epoch: electorate.epoch, fill_id: self.fill_id, renew };
        let nodes = electorate.nodes();
        let response_timeout = self.response_timeout(&nodes);
        let (cluster, request) = (&self.cluster, &request);
        let mut answers: FuturesUnordered<_> = nodes
            .iter()
            .map(|member| async move {
                if *member == cluster.node {
                    return Some((*member, cluster.claim_locally(request)));
                }
                // Ask even a node that is suspected to be down, since the suspicion may be wrong. If it is down, the
                // others can form a majority without waiting for it.
                let answer = timeout(response_timeout, cluster.peers.call::<Claim>(*member, request)).await;
                answer.ok()?.ok().map(|answer| (*member, answer.head))
            })
            .collect();
        let mut received = Vec::with_capacity(nodes.len());
        while let Some(answer) = answers.next().await {
            received.extend(answer);
            if electorate.tally(request, &received).is_final() {
                break;
            }
        }
        self.has_met_other_ring =
            received.iter().any(|(_, answer)| matches!(answer, ClaimAnswer::Stale { .. } | ClaimAnswer::Behind));
        electorate.tally(request, &received)
    }

    /// Returns whether to go ahead without the lease, because the reachable members are no majority or the claim has
    /// taken too long. For example, members keep refusing while their ring epoch differs from this node's.
    fn should_give_up(&self, round: &RoundResult, started: Instant) -> bool {
        let (electorate, waited) = (self.electorate(), started.elapsed());
        let (members, is_suspect) = (&electorate.members, |node| self.cluster.is_suspect(node));
        let is_cut_off = match round {
            RoundResult::NoQuorum => {
                members.iter().filter(|node| is_suspect(**node)).count() >= majority_of(members.len())
            }
            RoundResult::Unconfirmed { .. } => electorate.has_former_majority(is_suspect),
            _ => false,
        };
        // Without a leader, the node with the older ring cannot catch up.
        let is_cut_off = is_cut_off || self.has_met_other_ring && self.cluster.is_cut_off();
        (is_cut_off && waited >= self.response_timeout(members)) || waited >= CLAIM_TIMEOUT
    }

    async fn catch_up(&self, epoch: u64) {
        let mut view = self.cluster.view.clone();
        let newer = view.wait_until(|view| view.cluster.map.epoch() >= epoch);
        if timeout(CATCH_UP_TIMEOUT, newer).await.is_err() {
            self.back_off().await;
        }
    }

    async fn back_off(&self) {
        tokio::time::sleep(RETRY_DELAY + RETRY_JITTER.mul_f64(self.cluster.host.entropy.unit())).await;
    }

    /// Returns the lease's guard, and starts the task that renews it.
    ///
    /// The lease's lifetime starts at `sent`, when this node asked for it. Pass `None` if the work goes ahead without a
    /// majority.
    fn into_guard(self, sent: Option<Instant>, last_holder: Option<NodeId>, metrics: Metrics) -> MajorityLeaseGuard {
        let state = Arc::new(LeaseState {
            cluster: self.cluster.clone(),
            base: Instant::now(),
            valid_ms: AtomicU64::new(0),
            ungoverned: AtomicBool::new(sent.is_none()),
            lost: AtomicBool::new(false),
            done: AtomicBool::new(false),
        });
        if let Some(sent) = sent {
            state.extend(sent);
        }
        let last_holder = last_holder.filter(|node| *node != self.cluster.node);
        let (dropped, guard_dropped) = watch::channel(());
        let tasks = self.cluster.host.tasks.clone();
        tasks.spawn_for_request(
            "lease",
            renew_loop(self, state.clone(), sent.unwrap_or(state.base), guard_dropped, metrics),
        );
        MajorityLeaseGuard { state, last_holder, _dropped: dropped }
    }
}

impl Drop for ClaimAttempt {
    fn drop(&mut self) {
        if self.contacted.is_empty() {
            return;
        }
        let release = ReleaseRequest { key: self.key.clone(), fill_id: self.fill_id, done: self.done };
        let (here, others): (Vec<_>, Vec<_>) =
            self.contacted.drain(..).partition(|member| *member == self.cluster.node);
        if !here.is_empty() {
            self.cluster.lease_table().release(&release, Instant::now());
        }
        if others.is_empty() {
            return;
        }
        let (cluster, shutdown_guard) = (self.cluster.clone(), self.cluster.shutdown_guard());
        self.cluster.host.tasks.spawn_for_request("lease release", async move {
            let _shutdown_guard = shutdown_guard;
            let release = &release;
            let releases = others.iter().map(|member| cluster.peers.call::<Release>(*member, release));
            let mut releases: FuturesUnordered<_> = releases.collect();
            // Failures are ignored: a lease whose release is lost simply expires.
            while releases.next().await.is_some() {}
        });
    }
}

struct LeaseState {
    cluster: ClusterHandle,
    base: Instant,
    /// The end of the lease's validity, in milliseconds after `base`.
    valid_ms: AtomicU64,
    ungoverned: AtomicBool,
    lost: AtomicBool,
    done: AtomicBool,
}

impl LeaseState {
    fn extend(&self, sent: Instant) {
        let valid = (sent + HOLDER_VALIDITY).saturating_duration_since(self.base);
        self.valid_ms.store(u64::try_from(valid.as_millis()).unwrap_or(u64::MAX), Ordering::Release);
    }

    fn is_valid(&self) -> bool {
        if self.lost.load(Ordering::Acquire) {
            return false;
        }
        self.ungoverned.load(Ordering::Acquire)
            || self.base.elapsed().as_millis() < u128::from(self.valid_ms.load(Ordering::Acquire))
            // In a single-node cluster the lease never expires. If it did, a suspended or overloaded machine could miss
            // a renewal, and would needlessly fetch the blob again.
            || self.cluster.is_alone()
    }
}

struct MajorityLeaseGuard {
    state: Arc<LeaseState>,
    last_holder: Option<NodeId>,
    _dropped: watch::Sender<()>,
}

impl LeaseGuard for MajorityLeaseGuard {
    fn is_valid(&self) -> bool {
        self.state.is_valid()
    }

    fn has_majority(&self) -> bool {
        !self.state.ungoverned.load(Ordering::Acquire)
    }

    fn last_holder(&self) -> Option<NodeId> {
        self.last_holder
    }

    fn mark_done(&self) {
        self.state.done.store(true, Ordering::Release);
    }
}

/// Renews the lease until the guard is dropped or the lease is lost. If the caller went ahead without a majority, keeps
/// claiming the lease until another node turns out to hold it.
async fn renew_loop(
    mut attempt: ClaimAttempt,
    state: Arc<LeaseState>,
    claimed_at: Instant,
    mut guard_dropped: watch::Receiver<()>,
    metrics: Metrics,
) {
    // The lease's time runs from each request, so the pause must not begin only with a slow answer.
    let mut next_round = claimed_at + RENEW_EVERY;
    loop {
        let next = tokio::time::sleep_until(next_round);
        tokio::select! {
            biased;
            _ = guard_dropped.changed() => return finish_attempt(&mut attempt, &state, &metrics),
            () = next => {}
        }
        if !state.is_valid() {
            break;
        }
        let sent = Instant::now();
        next_round = sent + RENEW_EVERY;
        let renew = !state.ungoverned.load(Ordering::Acquire);
        let round = tokio::select! {
            biased;
            _ = guard_dropped.changed() => return finish_attempt(&mut attempt, &state, &metrics),
            round = attempt.round(renew) => round,
        };
        match round {
            // Extend the lease only if it is still valid. If it expired while the votes were being collected, it is
            // lost: an expired claim must never become valid again.
            RoundResult::Granted { .. } if state.is_valid() => {
                state.extend(sent);
                state.ungoverned.store(false, Ordering::Release);
            }
            RoundResult::Granted { .. } => break,
            RoundResult::HeldBy(fill_id) if !renew && fill_id != attempt.fill_id => break,
            RoundResult::IdExpired if !renew => break,
            RoundResult::Stale(epoch) => {
                attempt.catch_up(epoch).await;
                next_round = Instant::now();
            }
            RoundResult::HeldBy(_)
            | RoundResult::IdExpired
            | RoundResult::Unconfirmed { .. }
            | RoundResult::Split
            | RoundResult::NoQuorum => {}
        }
    }
    state.lost.store(true, Ordering::Release);
    metrics.record_lease(LeaseResult::Lost);
}

/// Records how a lease ended: as done in `attempt`, or as lost in the metrics if it expired with the work unfinished.
fn finish_attempt(attempt: &mut ClaimAttempt, state: &LeaseState, metrics: &Metrics) {
    attempt.done = state.done.load(Ordering::Acquire);
    if !attempt.done && !state.is_valid() {
        metrics.record_lease(LeaseResult::Lost);
    }
}
