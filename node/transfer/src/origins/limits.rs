//! Limits the concurrent downloads from each upstream. A stalled upstream or its slow clients then cannot hold up the
//! users of other upstreams. Pass-through downloads are limited apart from fills, because they run at a client's speed.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use flotilla_base::ByteLen;
use flotilla_upstream::Priority;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

/// How long to wait for a pass-through slot. It covers the two [`SPEED_WINDOW`]s that it takes to detect a slow client.
const SLOT_TIMEOUT: Duration = Duration::from_secs(60);

/// The minimum speed of a pass-through client, in bytes per second. A slower one is cut off if others wait for a slot.
const MIN_CLIENT_RATE: ByteLen = ByteLen::kib(64);
/// The period over which a client's reading speed is averaged. It is long, so that a pause to unpack a layer does not
/// make the client look slow. The first period of a download is ignored.
const SPEED_WINDOW: Duration = Duration::from_secs(30);

/// The upstream host that an origin resolves to.
pub struct UpstreamHost {
    /// The upstream's canonical host.
    pub host: String,
    /// Maximum number of concurrent pass-through downloads from this host.
    pub max_pass_through: usize,
}

/// Counts and limits the running fills of each upstream.
pub(crate) struct FillQuotas {
    limit: usize,
    /// An anonymous caller cannot start a fill while this many are running for the upstream.
    anonymous_limit: usize,
    running: Mutex<HashMap<String, usize>>,
}

/// One fill's slot in its upstream's quota. Dropping it frees the slot.
pub(crate) struct FillSlot {
    quotas: Arc<FillQuotas>,
    host: String,
}

impl FillQuotas {
    pub(crate) fn new(limit: usize, anonymous_limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, anonymous_limit, running: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, usize>> {
        self.running.lock()
    }

    /// Takes a slot for a fill from `host`. Returns `None` if the upstream's quota is used up.
    pub(crate) fn try_acquire(self: &Arc<Self>, host: String, priority: Priority) -> Option<FillSlot> {
        let limit = if priority <= Priority::Anonymous { self.anonymous_limit } else { self.limit };
        let mut taken = self.lock();
        let count = taken.entry(host.clone()).or_default();
        if *count >= limit {
            return None;
        }
        *count += 1;
        Some(FillSlot { quotas: self.clone(), host })
    }
}

impl Drop for FillSlot {
    fn drop(&mut self) {
        let mut taken = self.quotas.lock();
        if let Some(count) = taken.get_mut(&self.host) {
            *count -= 1;
            if *count == 0 {
                taken.remove(&self.host);
            }
        }
    }
}

/// Limits the pass-through downloads from each upstream to some of its slots, so that fills can still run.
///
/// Anonymous callers get at most half of these. Otherwise they could hold every slot while they wait for the upstream.
#[derive(Default)]
pub(crate) struct PassThroughLimiter(Mutex<HashMap<String, Weak<HostSlots>>>);

struct HostSlots {
    all: Arc<Semaphore>,
    anonymous: Arc<Semaphore>,
}

/// Permission for one pass-through download, held until it ends.
pub(crate) struct PassThroughSlot {
    /// Keeps the upstream's semaphores alive during the download. The limiter itself only has a weak reference to them.
    slots: Arc<HostSlots>,
    #[expect(dead_code, reason = "held, not read")]
    all: OwnedSemaphorePermit,
    anonymous: Option<OwnedSemaphorePermit>,
}

impl HostSlots {
    fn new(passes: usize) -> Self {
        let of = |slots: usize| Arc::new(Semaphore::new(slots.clamp(1, Semaphore::MAX_PERMITS)));
        Self { all: of(passes), anonymous: of(passes / 2) }
    }

    /// Waits for a slot. Every caller needs a permit from the semaphore `all`.
    ///
    /// Anonymous and background callers also need a permit from `anonymous`. They take it first, so that they do not
    /// occupy a permit from `all` while they wait.
    async fn acquire(self: Arc<Self>, priority: Priority) -> Option<PassThroughSlot> {
        let anonymous = match priority {
            Priority::Anonymous | Priority::Background => Some(self.anonymous.clone().acquire_owned().await.ok()?),
            _ => None,
        };
        let all = self.all.clone().acquire_owned().await.ok()?;
        Some(PassThroughSlot { slots: self, all, anonymous })
    }
}

impl PassThroughLimiter {
    fn slots_for(&self, site: &UpstreamHost) -> Arc<HostSlots> {
        let mut hosts = self.0.lock();
        if let Some(slots) = hosts.get(&site.host).and_then(Weak::upgrade) {
            return slots;
        }
        hosts.retain(|_, slots| slots.strong_count() > 0);
        let slots = Arc::new(HostSlots::new(site.max_pass_through));
        hosts.insert(site.host.clone(), Arc::downgrade(&slots));
        slots
    }

    pub(crate) fn try_acquire(&self, site: &UpstreamHost, priority: Priority) -> Option<PassThroughSlot> {
        let slots = self.slots_for(site);
        let anonymous = match priority {
            Priority::Anonymous | Priority::Background => Some(slots.anonymous.clone().try_acquire_owned().ok()?),
            _ => None,
        };
        let all = slots.all.clone().try_acquire_owned().ok()?;
        Some(PassThroughSlot { slots, all, anonymous })
    }

    /// Waits for a slot. Returns `None` if none becomes free in time. Cancel safe.
    pub(crate) async fn acquire(&self, site: &UpstreamHost, priority: Priority) -> Option<PassThroughSlot> {
        tokio::time::timeout(SLOT_TIMEOUT, self.slots_for(site).acquire(priority)).await.ok()?
    }
}

impl PassThroughSlot {
    fn is_contended(&self) -> bool {
        let is_full = |lane: &Semaphore| lane.available_permits() == 0;
        is_full(&self.slots.all) || self.anonymous.is_some() && is_full(&self.slots.anonymous)
    }
}

/// Measures how fast a pass-through client reads. Time spent waiting for the upstream is not counted.
pub(crate) struct ClientSpeedMonitor {
    slot: PassThroughSlot,
    last_sent_at: Option<Instant>,
    waited: Duration,
    bytes_sent: u64,
    past_first_window: bool,
}

impl ClientSpeedMonitor {
    pub(crate) fn new(slot: PassThroughSlot) -> Self {
        Self { slot, last_sent_at: None, waited: Duration::ZERO, bytes_sent: 0, past_first_window: false }
    }

    /// Records that `len` bytes are being sent to the client.
    pub(crate) fn record_sent(&mut self, len: usize) {
        self.bytes_sent = self.bytes_sent.saturating_add(len as u64);
        self.last_sent_at = Some(Instant::now());
    }

    /// Returns whether the client reads so slowly that it must give up its download slot to a waiting client. Call this
    /// each time the client asks for more bytes.
    ///
    /// This cannot detect a client that stops reading altogether. The HTTP server disconnects such a client.
    pub(crate) fn is_too_slow(&mut self) -> bool {
        let Some(handed) = self.last_sent_at.take() else { return false };
        self.waited = self.waited.saturating_add(handed.elapsed());
        if self.waited < SPEED_WINDOW {
            return false;
        }
        let min_bytes = MIN_CLIENT_RATE.0.saturating_mul(self.waited.as_secs());
        let slow = self.past_first_window && self.bytes_sent < min_bytes && self.slot.is_contended();
        (self.waited, self.bytes_sent, self.past_first_window) = (Duration::ZERO, 0, true);
        slow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIGNED_IN: Priority = Priority::Authenticated;

    fn site(host: &str) -> UpstreamHost {
        UpstreamHost { host: host.to_owned(), max_pass_through: 2 }
    }

    #[test]
    fn fills_per_upstream_are_limited_and_released_slots_are_forgotten() {
        let shares = FillQuotas::new(2, 1);
        let held: Vec<FillSlot> = (0..2).map(|_| shares.try_acquire("a".to_owned(), SIGNED_IN).unwrap()).collect();
        assert!(shares.try_acquire("a".to_owned(), SIGNED_IN).is_none());
        let anonymous = shares.try_acquire("b".to_owned(), Priority::Anonymous).unwrap();
        assert!(shares.try_acquire("b".to_owned(), Priority::Anonymous).is_none());
        assert!(shares.try_acquire("b".to_owned(), SIGNED_IN).is_some(), "a slot must remain for signed-in callers");
        drop(anonymous);
        drop(held);
        assert!(shares.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_pass_through_slot_times_out() {
        let passes = PassThroughLimiter::default();
        let first = passes.acquire(&site("a"), SIGNED_IN).await.unwrap();
        let second = passes.try_acquire(&site("a"), SIGNED_IN).unwrap();
        assert!(
            passes.try_acquire(&site("a"), SIGNED_IN).is_none() && passes.try_acquire(&site("b"), SIGNED_IN).is_some()
        );
        assert!(passes.acquire(&site("a"), SIGNED_IN).await.is_none());
        drop(first);
        assert!(passes.acquire(&site("a"), SIGNED_IN).await.is_some());
        drop(second);
        drop(passes.try_acquire(&site("c"), SIGNED_IN));
        assert_eq!(passes.0.lock().len(), 1, "hosts without a pass-through download must be forgotten");
    }

    #[tokio::test(start_paused = true)]
    async fn anonymous_callers_cannot_take_all_pass_through_slots() {
        let passes = PassThroughLimiter::default();
        let first = passes.acquire(&site("a"), Priority::Anonymous).await.unwrap();
        assert!(first.is_contended(), "a slot must be contended once the anonymous slots are taken");
        assert!(passes.try_acquire(&site("a"), Priority::Anonymous).is_none());
        let a = site("a");
        let mut waiting = std::pin::pin!(passes.acquire(&a, Priority::Anonymous));
        assert!(tokio::time::timeout(Duration::ZERO, waiting.as_mut()).await.is_err());
        assert!(passes.try_acquire(&site("a"), SIGNED_IN).is_some(), "a waiting caller must not hold a slot");
        drop(first);
        assert!(waiting.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_is_too_slow_only_while_slots_are_contended() {
        let passes = PassThroughLimiter::default();
        let mut pace = ClientSpeedMonitor::new(passes.try_acquire(&site("a"), SIGNED_IN).unwrap());
        let mut takes = async |bytes: usize, seconds: u64| {
            let mut slow = false;
            for _ in 0..seconds {
                pace.record_sent(bytes);
                tokio::time::advance(Duration::from_secs(1)).await;
                slow |= pace.is_too_slow();
            }
            slow
        };
        assert!(!takes(1, 90).await, "a slow client must be tolerated while slots are free");
        let other = passes.try_acquire(&site("a"), SIGNED_IN).unwrap();
        assert!(!takes(64 << 10, 90).await, "a client at the minimum rate must be tolerated");
        assert!(takes(63 << 10, 30).await);
        drop(other);
        assert!(!takes(1, 90).await);
        let mut patient = ClientSpeedMonitor::new(passes.try_acquire(&site("a"), SIGNED_IN).unwrap());
        let _other = passes.try_acquire(&site("a"), SIGNED_IN);
        for _ in 0..10 {
            patient.record_sent(1);
            assert!(!patient.is_too_slow());
            tokio::time::advance(Duration::from_secs(60)).await;
        }
        assert!(!patient.is_too_slow(), "time spent waiting for the upstream must not count against the client");
    }
}
