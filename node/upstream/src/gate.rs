use std::{
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use crate::{Class, Turn};

/// Minimum slots per node when many nodes share an upstream, so that an image's layers can still be fetched in
/// parallel.
const SHARE_LEAST: usize = 8;

/// This node's share of an upstream's cluster-wide concurrency limit. When the share changes, a new
/// `ConcurrencyLimiter` replaces the old one; requests in flight or already waiting stay with the old one.
pub(crate) struct Gates {
    concurrency: usize,
    wait: Duration,
    wait_blob: Duration,
    now: RwLock<(usize, Arc<Gate>)>,
}

impl Gates {
    pub(crate) fn new(concurrency: usize, wait: Duration, wait_blob: Duration, nodes: usize) -> Self {
        let gate = Gate::new(Self::share(concurrency, nodes), wait, wait_blob);
        Self { concurrency, wait, wait_blob, now: RwLock::new((nodes, Arc::new(gate))) }
    }

    fn share(concurrency: usize, nodes: usize) -> usize {
        concurrency.div_ceil(nodes.max(1)).max(SHARE_LEAST.min(concurrency))
    }

    pub(crate) fn now(&self) -> Arc<Gate> {
        self.now.read().unwrap_or_else(PoisonError::into_inner).1.clone()
    }

    pub(crate) fn share_among(&self, nodes: usize) {
        let mut now = self.now.write().unwrap_or_else(PoisonError::into_inner);
        let share = Self::share(self.concurrency, nodes);
        if Self::share(self.concurrency, now.0) != share {
            *now = (nodes, Arc::new(Gate::new(share, self.wait, self.wait_blob)));
        }
    }
}

/// Limits the requests in flight to one upstream.
///
/// - Blob downloads, which take long, leave a quarter of the slots to other requests.
/// - Anonymous misses and revalidations each take at most half. So at least half of the slots are free of anonymous
///   callers, however many are waiting.
/// - Prefetches have their own queue and take at most half of the blob slots. Together with anonymous callers they take
///   at most three quarters.
pub(crate) struct Gate {
    whole: Lane,
    anonymous: Lane,
    revalidation: Lane,
    background: Lane,
    /// The slots shared by anonymous callers and prefetches.
    low_priority: Lane,
    blobs_at_once: usize,
    wait: Duration,
    wait_blob: Duration,
}

/// A pool of slots, with a lower limit for blob downloads.
struct Lane {
    all: Arc<Semaphore>,
    blobs: Arc<Semaphore>,
}

/// Holds a request's slots until the request and its body are finished.
pub(crate) struct Permit(#[expect(dead_code, reason = "held, not read")] Vec<OwnedSemaphorePermit>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum What {
    Request,
    Blob,
}

impl Lane {
    fn new(places: usize) -> Self {
        let all = Arc::new(Semaphore::new(places.clamp(1, Semaphore::MAX_PERMITS)));
        Self { all, blobs: Arc::new(Semaphore::new(Self::blobs(places))) }
    }

    /// Returns how many of `slots` may be used for blob downloads.
    fn blobs(places: usize) -> usize {
        let places = places.clamp(1, Semaphore::MAX_PERMITS);
        (places - places / 4).max(1)
    }

    async fn enter(&self, what: What, held: &mut Vec<OwnedSemaphorePermit>) -> Option<()> {
        if what == What::Blob {
            held.push(self.blobs.clone().acquire_owned().await.ok()?);
        }
        held.push(self.all.clone().acquire_owned().await.ok()?);
        Some(())
    }
}

impl Gate {
    pub(crate) fn new(concurrency: usize, wait: Duration, wait_blob: Duration) -> Self {
        Self {
            whole: Lane::new(concurrency),
            // A lane has at least one slot, so nothing is reserved if the concurrency is 1.
            anonymous: Lane::new(concurrency / 2),
            revalidation: Lane::new(concurrency / 2),
            background: Lane::new(concurrency.div_ceil(2)),
            low_priority: Lane::new(concurrency - concurrency / 4),
            blobs_at_once: Lane::blobs(concurrency),
            wait,
            wait_blob,
        }
    }

    pub(crate) fn blobs_at_once(&self) -> usize {
        self.blobs_at_once
    }

    /// Waits for a slot for a request. Returns `None` on timeout. Cancel safe.
    pub(crate) async fn enter(&self, turn: &Turn) -> Option<Permit> {
        timeout(self.wait, self.wait_for(turn, What::Request)).await.ok()?
    }

    /// Like [`Self::acquire`], for a blob download.
    pub(crate) async fn enter_blob(&self, turn: &Turn) -> Option<Permit> {
        timeout(self.wait_blob, self.wait_for(turn, What::Blob)).await.ok()?
    }

    /// Waits in the queue for the current priority, and switches queues when the priority rises.
    async fn wait_for(&self, turn: &Turn, what: What) -> Option<Permit> {
        let mut turn = turn.clone();
        loop {
            let class = turn.seen();
            tokio::select! {
                biased;
                permit = self.enter_as(class, what) => return permit,
                () = turn.rises() => {}
            }
        }
    }

    /// Acquires the priority's own lane first, so that a request waiting for it holds no slot of the shared lanes.
    async fn enter_as(&self, class: Class, what: What) -> Option<Permit> {
        let lanes: &[&Lane] = match class {
            Class::Background => &[&self.background, &self.low_priority, &self.whole],
            Class::Anonymous => &[&self.anonymous, &self.low_priority, &self.whole],
            Class::Revalidation => &[&self.revalidation, &self.whole],
            Class::Authenticated => &[&self.whole],
        };
        let mut held = Vec::with_capacity(2 * lanes.len());
        for lane in lanes {
            lane.enter(what, &mut held).await?;
        }
        Some(Permit(held))
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::*;

    fn gate(concurrency: usize) -> Gate {
        Gate::new(concurrency, Duration::from_secs(1), Duration::from_secs(2))
    }

    #[tokio::test(start_paused = true)]
    async fn prefetches_leave_places_to_anonymous_and_signed_in_clients() {
        for (concurrency, expected) in [(32, [12, 6, 6]), (11, [5, 2, 2]), (8, [3, 2, 1])] {
            let (gate, mut held) = (gate(concurrency), Vec::new());
            let mut taken = Vec::new();
            for class in [Class::Background, Class::Anonymous, Class::Authenticated] {
                let before = held.len();
                while let Some(permit) = gate.enter_blob(&class.into()).await {
                    held.push(permit);
                }
                taken.push(held.len() - before);
            }
            assert_eq!(taken, expected, "{concurrency} places");
        }
        assert!(Class::Background < Class::Anonymous && Class::Anonymous < Class::Authenticated);
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_share_the_places_and_each_has_some() {
        let gates = Gates::new(32, Duration::ZERO, Duration::ZERO, 1);
        let (alone, turn) = (gates.now(), Turn::from(Class::Authenticated));
        let places = async || {
            let (gate, mut held) = (gates.now(), Vec::new());
            while let Some(permit) = gate.enter(&turn).await {
                held.push(permit);
            }
            held.len()
        };
        assert_eq!(places().await, 32);
        for (nodes, share) in [(2, 16), (3, 11), (5, 8), (100, 8), (1, 32)] {
            gates.share_among(nodes);
            assert_eq!(places().await, share, "{nodes} nodes");
        }
        assert!(!Arc::ptr_eq(&alone, &gates.now()));
        let single = Gates::new(1, Duration::ZERO, Duration::ZERO, 3);
        assert!(single.now().enter(&turn).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn blobs_leave_room_for_manifests_and_nobody_waits_for_ever() {
        let (gate, turn) = (gate(4), Turn::from(Class::Authenticated));
        let mut held = Vec::new();
        for _ in 0..3 {
            held.push(gate.enter_blob(&turn).await.unwrap());
        }
        assert!(gate.enter_blob(&turn).await.is_none(), "a fourth blob");
        held.push(gate.enter(&turn).await.unwrap());
        assert!(gate.enter(&turn).await.is_none(), "a fifth request");
        held.clear();
        assert!(gate.enter_blob(&turn).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn anonymous_misses_leave_half_to_the_others_and_keep_room_for_their_own_manifests() {
        let (gate, anonymous) = (gate(8), Turn::from(Class::Anonymous));
        let mut held = Vec::new();
        for _ in 0..3 {
            held.push(gate.enter_blob(&anonymous).await.unwrap());
        }
        assert!(gate.enter_blob(&anonymous).await.is_none(), "a fourth blob of anonymous callers");
        held.push(gate.enter(&anonymous).await.unwrap());
        assert!(gate.enter(&anonymous).await.is_none(), "a fifth request of anonymous callers");
        // Neither those who wait nor those who are in take what is kept.
        let waiting: Vec<_> = (0..100).map(|_| gate.enter_blob(&anonymous)).collect();
        let mut waiting: Vec<_> = waiting.into_iter().map(Box::pin).collect();
        for wait in &mut waiting {
            assert!(timeout(Duration::ZERO, wait).await.is_err());
        }
        let (signed_in, revalidation) = (Turn::from(Class::Authenticated), Turn::from(Class::Revalidation));
        for _ in 0..2 {
            held.push(gate.enter_blob(&signed_in).await.unwrap());
            held.push(gate.enter(&revalidation).await.unwrap());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn revalidations_take_half_at_most() {
        let (gate, revalidation) = (gate(8), Turn::from(Class::Revalidation));
        let mut held = Vec::new();
        for _ in 0..4 {
            held.push(gate.enter(&revalidation).await.unwrap());
        }
        assert!(gate.enter(&revalidation).await.is_none());
        for _ in 0..4 {
            held.push(gate.enter(&Turn::from(Class::Authenticated)).await.unwrap());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_rises_while_he_waits_is_let_in_as_what_he_is_then() {
        let gate = gate(4);
        let anonymous = Turn::from(Class::Anonymous);
        let _held = (gate.enter(&anonymous).await.unwrap(), gate.enter(&anonymous).await.unwrap());
        let class = watch::Sender::new(Class::Anonymous);
        let turn = Turn::rising(&class);
        let mut entering = Box::pin(gate.enter(&turn));
        assert!(timeout(Duration::ZERO, &mut entering).await.is_err());
        class.send_replace(Class::Authenticated);
        assert!(timeout(Duration::ZERO, &mut entering).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn an_upstream_with_one_place_serves_each_class() {
        let gate = Gate::new(1, Duration::ZERO, Duration::ZERO);
        for class in [Class::Anonymous, Class::Revalidation, Class::Authenticated] {
            assert!(gate.enter_blob(&class.into()).await.is_some(), "{class:?}");
        }
    }
}
