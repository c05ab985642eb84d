use std::{sync::Arc, time::Duration};

use parking_lot::RwLock;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use crate::{Priority, SharedPriority};

/// The nodes divide an upstream's limit on concurrent requests among themselves, and this is the minimum share of one
/// node. Without a minimum, a node in a large cluster could not fetch an image's layers in parallel.
const MIN_SLOTS_PER_NODE: usize = 8;

/// Limits this node to its share of the concurrent requests that the whole cluster may send to an upstream.
///
/// When the share changes, a new `ConcurrencyLimiter` is created. Requests that are already running or waiting keep
/// using the old one.
pub(crate) struct NodeShareLimiter {
    concurrency: usize,
    request_timeout: Duration,
    blob_timeout: Duration,
    current: RwLock<(usize, Arc<ConcurrencyLimiter>)>,
}

impl NodeShareLimiter {
    pub(crate) fn new(concurrency: usize, request_timeout: Duration, blob_timeout: Duration, nodes: usize) -> Self {
        let limiter = ConcurrencyLimiter::new(Self::share(concurrency, nodes), request_timeout, blob_timeout);
        Self { concurrency, request_timeout, blob_timeout, current: RwLock::new((nodes, Arc::new(limiter))) }
    }

    fn share(concurrency: usize, nodes: usize) -> usize {
        concurrency.div_ceil(nodes.max(1)).max(MIN_SLOTS_PER_NODE.min(concurrency))
    }

    pub(crate) fn current(&self) -> Arc<ConcurrencyLimiter> {
        self.current.read().1.clone()
    }

    pub(crate) fn share_among(&self, nodes: usize) {
        let mut now = self.current.write();
        let share = Self::share(self.concurrency, nodes);
        if Self::share(self.concurrency, now.0) != share {
            *now = (nodes, Arc::new(ConcurrencyLimiter::new(share, self.request_timeout, self.blob_timeout)));
        }
    }
}

/// Limits the requests in flight to one upstream. Each request takes one slot.
///
/// Some kinds of requests may use only part of the slots:
/// - Blob downloads: three quarters, because they are slow.
/// - Cache misses of anonymous callers: half.
/// - Checks whether a cached tag has changed, for any caller: half.
/// - Prefetches: half as many as blob downloads. They wait in their own queue.
/// - Prefetches and anonymous cache misses together: three quarters.
pub(crate) struct ConcurrencyLimiter {
    total: Lane,
    anonymous: Lane,
    revalidation: Lane,
    background: Lane,
    /// The slots shared by anonymous callers and prefetches.
    low_priority: Lane,
    max_concurrent_blobs: usize,
    request_timeout: Duration,
    blob_timeout: Duration,
}

/// A pool of request slots. Blob downloads may use only some of them.
struct Lane {
    all: Arc<Semaphore>,
    blobs: Arc<Semaphore>,
}

/// Holds a request's slots until the request and its body are finished.
pub(crate) struct ConcurrencyPermit(#[expect(dead_code, reason = "held, not read")] Vec<OwnedSemaphorePermit>);

impl From<OwnedSemaphorePermit> for ConcurrencyPermit {
    fn from(permit: OwnedSemaphorePermit) -> Self {
        Self(vec![permit])
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SlotKind {
    Request,
    Blob,
}

impl Lane {
    fn new(slots: usize) -> Self {
        let all = Arc::new(Semaphore::new(slots.clamp(1, Semaphore::MAX_PERMITS)));
        Self { all, blobs: Arc::new(Semaphore::new(Self::blobs(slots))) }
    }

    /// Returns how many of `slots` may be used for blob downloads.
    fn blobs(slots: usize) -> usize {
        let slots = slots.clamp(1, Semaphore::MAX_PERMITS);
        (slots - slots / 4).max(1)
    }

    async fn acquire(&self, kind: SlotKind, permits: &mut Vec<OwnedSemaphorePermit>) -> Option<()> {
        if kind == SlotKind::Blob {
            permits.push(self.blobs.clone().acquire_owned().await.ok()?);
        }
        permits.push(self.all.clone().acquire_owned().await.ok()?);
        Some(())
    }
}

impl ConcurrencyLimiter {
    pub(crate) fn new(concurrency: usize, request_timeout: Duration, blob_timeout: Duration) -> Self {
        Self {
            total: Lane::new(concurrency),
            // If `concurrency` is 1, half of it is 0. `Lane::new` raises that to 1, so requests of every priority can
            // still run.
            anonymous: Lane::new(concurrency / 2),
            revalidation: Lane::new(concurrency / 2),
            background: Lane::new(concurrency.div_ceil(2)),
            low_priority: Lane::new(concurrency - concurrency / 4),
            max_concurrent_blobs: Lane::blobs(concurrency),
            request_timeout,
            blob_timeout,
        }
    }

    pub(crate) fn max_concurrent_blobs(&self) -> usize {
        self.max_concurrent_blobs
    }

    /// Waits for a slot for a request. Returns `None` on timeout. Cancel safe.
    pub(crate) async fn acquire(&self, shared_priority: &SharedPriority) -> Option<ConcurrencyPermit> {
        timeout(self.request_timeout, self.wait_for(shared_priority, SlotKind::Request)).await.ok()?
    }

    /// Like [`Self::acquire`], for a blob download.
    pub(crate) async fn acquire_blob(&self, shared_priority: &SharedPriority) -> Option<ConcurrencyPermit> {
        timeout(self.blob_timeout, self.wait_for(shared_priority, SlotKind::Blob)).await.ok()?
    }

    /// Takes a slot for one more stream of a running download, whatever its priority. A quarter of the slots for blobs
    /// stays free for new downloads.
    pub(crate) fn try_acquire_spare(&self) -> Option<ConcurrencyPermit> {
        let Lane { all, blobs } = &self.total;
        if blobs.available_permits() <= (self.max_concurrent_blobs / 4).max(1) {
            return None;
        }
        Some(ConcurrencyPermit(vec![blobs.clone().try_acquire_owned().ok()?, all.clone().try_acquire_owned().ok()?]))
    }

    /// Waits in the queue for the current priority, and switches queues when the priority rises.
    async fn wait_for(&self, shared_priority: &SharedPriority, kind: SlotKind) -> Option<ConcurrencyPermit> {
        let mut shared_priority = shared_priority.clone();
        loop {
            let priority = shared_priority.get_and_mark_seen();
            tokio::select! {
                biased;
                permit = self.acquire_with_priority(priority, kind) => return permit,
                () = shared_priority.changed() => {}
            }
        }
    }

    /// Takes one slot from each pool that limits requests of this priority.
    ///
    /// The priority's own pool comes first, and the shared pools last. In the opposite order, a request could occupy a
    /// shared slot while it waits for its own pool, and so block other priorities.
    async fn acquire_with_priority(&self, priority: Priority, kind: SlotKind) -> Option<ConcurrencyPermit> {
        let lanes: &[&Lane] = match priority {
            Priority::Background => &[&self.background, &self.low_priority, &self.total],
            Priority::Anonymous => &[&self.anonymous, &self.low_priority, &self.total],
            Priority::Revalidation => &[&self.revalidation, &self.total],
            Priority::Authenticated => &[&self.total],
        };
        let mut permits = Vec::with_capacity(2 * lanes.len());
        for lane in lanes {
            lane.acquire(kind, &mut permits).await?;
        }
        Some(ConcurrencyPermit(permits))
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::*;

    fn gate(concurrency: usize) -> ConcurrencyLimiter {
        ConcurrencyLimiter::new(concurrency, Duration::from_secs(1), Duration::from_secs(2))
    }

    #[tokio::test(start_paused = true)]
    async fn spare_slots_leave_room_for_a_new_download() {
        for (concurrency, expected) in [(32, 17), (11, 6), (8, 4), (4, 1), (2, 0), (1, 0)] {
            let limiter = gate(concurrency);
            let _running = limiter.acquire_blob(&Priority::Anonymous.into()).await.unwrap();
            let spare: Vec<_> = std::iter::from_fn(|| limiter.try_acquire_spare()).collect();
            assert_eq!(spare.len(), expected, "concurrency {concurrency}");
            assert!(concurrency == 1 || limiter.acquire_blob(&Priority::Authenticated.into()).await.is_some());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn prefetches_leave_slots_for_anonymous_and_authenticated_clients() {
        for (concurrency, expected) in [(32, [12, 6, 6]), (11, [5, 2, 2]), (8, [3, 2, 1])] {
            let (limiter, mut permits) = (gate(concurrency), Vec::new());
            let mut taken = Vec::new();
            for priority in [Priority::Background, Priority::Anonymous, Priority::Authenticated] {
                let before = permits.len();
                while let Some(permit) = limiter.acquire_blob(&priority.into()).await {
                    permits.push(permit);
                }
                taken.push(permits.len() - before);
            }
            assert_eq!(taken, expected, "with a concurrency of {concurrency}");
        }
        assert!(Priority::Background < Priority::Anonymous && Priority::Anonymous < Priority::Authenticated);
    }

    #[tokio::test(start_paused = true)]
    async fn slots_are_divided_among_nodes_with_a_minimum_for_each() {
        let gates = NodeShareLimiter::new(32, Duration::ZERO, Duration::ZERO, 1);
        let (alone, shared_priority) = (gates.current(), SharedPriority::from(Priority::Authenticated));
        let slots = async || {
            let (limiter, mut permits) = (gates.current(), Vec::new());
            while let Some(permit) = limiter.acquire(&shared_priority).await {
                permits.push(permit);
            }
            permits.len()
        };
        assert_eq!(slots().await, 32);
        for (nodes, share) in [(2, 16), (3, 11), (5, 8), (100, 8), (1, 32)] {
            gates.share_among(nodes);
            assert_eq!(slots().await, share, "{nodes} nodes");
        }
        assert!(!Arc::ptr_eq(&alone, &gates.current()));
        let single = NodeShareLimiter::new(1, Duration::ZERO, Duration::ZERO, 3);
        assert!(single.current().acquire(&shared_priority).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn blobs_leave_slots_for_manifests_and_waiting_times_out() {
        let (limiter, shared_priority) = (gate(4), SharedPriority::from(Priority::Authenticated));
        let mut permits = Vec::new();
        for _ in 0..3 {
            permits.push(limiter.acquire_blob(&shared_priority).await.unwrap());
        }
        assert!(limiter.acquire_blob(&shared_priority).await.is_none(), "a fourth blob must get no slot");
        permits.push(limiter.acquire(&shared_priority).await.unwrap());
        assert!(limiter.acquire(&shared_priority).await.is_none(), "a fifth request must get no slot");
        permits.clear();
        assert!(limiter.acquire_blob(&shared_priority).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn anonymous_requests_get_half_the_slots_with_one_kept_for_manifests() {
        let (limiter, anonymous) = (gate(8), SharedPriority::from(Priority::Anonymous));
        let mut permits = Vec::new();
        for _ in 0..3 {
            permits.push(limiter.acquire_blob(&anonymous).await.unwrap());
        }
        assert!(limiter.acquire_blob(&anonymous).await.is_none(), "a fourth anonymous blob must get no slot");
        permits.push(limiter.acquire(&anonymous).await.unwrap());
        assert!(limiter.acquire(&anonymous).await.is_none(), "a fifth anonymous request must get no slot");
        // Neither queued nor running anonymous requests take the slots reserved for other priorities.
        let waiting: Vec<_> = (0..100).map(|_| limiter.acquire_blob(&anonymous)).collect();
        let mut waiting: Vec<_> = waiting.into_iter().map(Box::pin).collect();
        for request_timeout in &mut waiting {
            assert!(timeout(Duration::ZERO, request_timeout).await.is_err());
        }
        let (signed_in, revalidation) =
            (SharedPriority::from(Priority::Authenticated), SharedPriority::from(Priority::Revalidation));
        for _ in 0..2 {
            permits.push(limiter.acquire_blob(&signed_in).await.unwrap());
            permits.push(limiter.acquire(&revalidation).await.unwrap());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn revalidations_take_half_at_most() {
        let (limiter, revalidation) = (gate(8), SharedPriority::from(Priority::Revalidation));
        let mut permits = Vec::new();
        for _ in 0..4 {
            permits.push(limiter.acquire(&revalidation).await.unwrap());
        }
        assert!(limiter.acquire(&revalidation).await.is_none());
        for _ in 0..4 {
            permits.push(limiter.acquire(&SharedPriority::from(Priority::Authenticated)).await.unwrap());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_request_is_admitted_when_its_priority_rises() {
        let limiter = gate(4);
        let anonymous = SharedPriority::from(Priority::Anonymous);
        let _held = (limiter.acquire(&anonymous).await.unwrap(), limiter.acquire(&anonymous).await.unwrap());
        let priority = watch::Sender::new(Priority::Anonymous);
        let shared_priority = SharedPriority::following(&priority);
        let mut entering = Box::pin(limiter.acquire(&shared_priority));
        assert!(timeout(Duration::ZERO, &mut entering).await.is_err());
        priority.send_replace(Priority::Authenticated);
        assert!(timeout(Duration::ZERO, &mut entering).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn an_upstream_with_one_slot_serves_each_client_priority() {
        let limiter = ConcurrencyLimiter::new(1, Duration::ZERO, Duration::ZERO);
        for priority in [Priority::Anonymous, Priority::Revalidation, Priority::Authenticated] {
            assert!(limiter.acquire_blob(&priority.into()).await.is_some(), "{priority:?}");
        }
    }
}
