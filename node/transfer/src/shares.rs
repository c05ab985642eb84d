//! Per-upstream limits on fills and on pass-through downloads, which run at their clients' speed. With these limits, a
//! stalled upstream or slow clients only affect the users of that upstream.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use flotilla_base::ByteLen;
use flotilla_upstream::Class;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

/// How long a pass-through download waits for a slot. This is two [`SPEED_WINDOW`]s, the time it takes to detect a slow
/// client.
const PASS_WAIT: Duration = Duration::from_secs(60);

/// The minimum number of bytes per second that a client must read while other clients wait for its slot.
const PACE: ByteLen = ByteLen::kib(64);
/// The period over which a client's speed is measured. It is long enough that pausing to unpack a layer does not count
/// as slow. The first window is not checked.
const WINDOW: Duration = Duration::from_secs(30);

/// The upstream host that an origin resolves to.
pub struct Site {
    /// The upstream's canonical host.
    pub host: String,
    /// Maximum number of concurrent pass-through downloads from this host.
    pub passes: usize,
}

/// Counts and limits the running fills of each upstream.
pub(crate) struct Shares {
    most: usize,
    /// An anonymous caller cannot start a fill while this many are running for the upstream.
    anonymous: usize,
    taken: Mutex<HashMap<String, usize>>,
}

/// One fill's slot in its upstream's quota. Dropping it frees the slot.
pub(crate) struct Share {
    shares: Arc<Shares>,
    host: String,
}

impl Shares {
    pub(crate) fn new(most: usize, anonymous: usize) -> Arc<Self> {
        Arc::new(Self { most, anonymous, taken: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, usize>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a slot for a fill. Returns `None` if the upstream's quota is used up.
    pub(crate) fn take(self: &Arc<Self>, host: String, class: Class) -> Option<Share> {
        let most = if class <= Class::Anonymous { self.anonymous } else { self.most };
        let mut taken = self.lock();
        let count = taken.entry(host.clone()).or_default();
        if *count >= most {
            return None;
        }
        *count += 1;
        Some(Share { shares: self.clone(), host })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut taken = self.shares.lock();
        if let Some(count) = taken.get_mut(&self.host) {
            *count -= 1;
            if *count == 0 {
                taken.remove(&self.host);
            }
        }
    }
}

/// Limits the pass-through downloads of each upstream. The limit is below the upstream's concurrency limit, so fills
/// always get a slot there. Anonymous callers have a lower limit still, or they would hold all slots here while
/// queueing for the upstream.
#[derive(Default)]
pub(crate) struct Passes(Mutex<HashMap<String, Weak<Places>>>);

struct Places {
    all: Arc<Semaphore>,
    anonymous: Arc<Semaphore>,
}

/// A slot that is held for the duration of a pass-through download.
pub(crate) struct Place {
    /// Keeps the upstream's entry in the limiter alive during the download.
    places: Arc<Places>,
    #[expect(dead_code, reason = "held, not read")]
    all: OwnedSemaphorePermit,
    anonymous: Option<OwnedSemaphorePermit>,
}

impl Places {
    fn new(passes: usize) -> Self {
        let of = |places: usize| Arc::new(Semaphore::new(places.clamp(1, Semaphore::MAX_PERMITS)));
        Self { all: of(passes), anonymous: of(passes / 2) }
    }

    /// Waits for a slot. An anonymous caller takes its own semaphore first, so that it holds no shared slot while it
    /// waits.
    async fn enter(self: Arc<Self>, class: Class) -> Option<Place> {
        let anonymous = match class {
            Class::Anonymous | Class::Background => Some(self.anonymous.clone().acquire_owned().await.ok()?),
            _ => None,
        };
        let all = self.all.clone().acquire_owned().await.ok()?;
        Some(Place { places: self, all, anonymous })
    }
}

impl Passes {
    fn of(&self, site: &Site) -> Arc<Places> {
        let mut hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(places) = hosts.get(&site.host).and_then(Weak::upgrade) {
            return places;
        }
        hosts.retain(|_, places| places.strong_count() > 0);
        let places = Arc::new(Places::new(site.passes));
        hosts.insert(site.host.clone(), Arc::downgrade(&places));
        places
    }

    pub(crate) fn try_enter(&self, site: &Site, class: Class) -> Option<Place> {
        let places = self.of(site);
        let anonymous = match class {
            Class::Anonymous | Class::Background => Some(places.anonymous.clone().try_acquire_owned().ok()?),
            _ => None,
        };
        let all = places.all.clone().try_acquire_owned().ok()?;
        Some(Place { places, all, anonymous })
    }

    /// Waits for a slot. Returns `None` if none becomes free in time. Cancel safe.
    pub(crate) async fn enter(&self, site: &Site, class: Class) -> Option<Place> {
        tokio::time::timeout(PASS_WAIT, self.of(site).enter(class)).await.ok()?
    }
}

impl Place {
    fn is_contended(&self) -> bool {
        let is_full = |lane: &Semaphore| lane.available_permits() == 0;
        is_full(&self.places.all) || self.anonymous.is_some() && is_full(&self.places.anonymous)
    }
}

/// Measures how fast a client reads a pass-through download. Time spent waiting for the upstream is not counted.
pub(crate) struct Pace {
    place: Place,
    handed: Option<Instant>,
    waited: Duration,
    taken: u64,
    judges: bool,
}

impl Pace {
    pub(crate) fn new(place: Place) -> Self {
        Self { place, handed: None, waited: Duration::ZERO, taken: 0, judges: false }
    }

    /// Records that `len` bytes are being sent to the client.
    pub(crate) fn hands(&mut self, len: usize) {
        self.taken = self.taken.saturating_add(len as u64);
        self.handed = Some(Instant::now());
    }

    /// Returns whether the client must give up its slot to waiting clients. Call this each time the client asks for
    /// more bytes. A client that stops reading altogether is disconnected by the listener instead.
    pub(crate) fn is_too_slow(&mut self) -> bool {
        let Some(handed) = self.handed.take() else { return false };
        self.waited = self.waited.saturating_add(handed.elapsed());
        if self.waited < WINDOW {
            return false;
        }
        let least = PACE.0.saturating_mul(self.waited.as_secs());
        let slow = self.judges && self.taken < least && self.place.is_contended();
        (self.waited, self.taken, self.judges) = (Duration::ZERO, 0, true);
        slow
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIGNED_IN: Class = Class::Authenticated;

    fn site(host: &str) -> Site {
        Site { host: host.to_owned(), passes: 2 }
    }

    #[test]
    fn an_upstream_takes_no_more_than_its_share_and_leaves_no_trace() {
        let shares = Shares::new(2, 1);
        let held: Vec<Share> = (0..2).map(|_| shares.take("a".to_owned(), SIGNED_IN).unwrap()).collect();
        assert!(shares.take("a".to_owned(), SIGNED_IN).is_none());
        let anonymous = shares.take("b".to_owned(), Class::Anonymous).unwrap();
        assert!(shares.take("b".to_owned(), Class::Anonymous).is_none());
        assert!(shares.take("b".to_owned(), SIGNED_IN).is_some(), "kept for who signs in");
        drop(anonymous);
        drop(held);
        assert!(shares.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_place_is_waited_for_and_not_for_ever() {
        let passes = Passes::default();
        let first = passes.enter(&site("a"), SIGNED_IN).await.unwrap();
        let second = passes.try_enter(&site("a"), SIGNED_IN).unwrap();
        assert!(passes.try_enter(&site("a"), SIGNED_IN).is_none() && passes.try_enter(&site("b"), SIGNED_IN).is_some());
        assert!(passes.enter(&site("a"), SIGNED_IN).await.is_none());
        drop(first);
        assert!(passes.enter(&site("a"), SIGNED_IN).await.is_some());
        drop(second);
        drop(passes.try_enter(&site("c"), SIGNED_IN));
        assert_eq!(passes.0.lock().unwrap().len(), 1, "hosts that nothing passes from are forgotten");
    }

    #[tokio::test(start_paused = true)]
    async fn anonymous_callers_leave_places_to_those_who_sign_in() {
        let passes = Passes::default();
        let first = passes.enter(&site("a"), Class::Anonymous).await.unwrap();
        assert!(first.is_contended(), "of its own lane");
        assert!(passes.try_enter(&site("a"), Class::Anonymous).is_none());
        let a = site("a");
        let mut waiting = std::pin::pin!(passes.enter(&a, Class::Anonymous));
        assert!(tokio::time::timeout(Duration::ZERO, waiting.as_mut()).await.is_err());
        assert!(passes.try_enter(&site("a"), SIGNED_IN).is_some(), "whoever waits holds nothing");
        drop(first);
        assert!(waiting.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_crawls_while_others_wait_is_too_slow() {
        let passes = Passes::default();
        let mut pace = Pace::new(passes.try_enter(&site("a"), SIGNED_IN).unwrap());
        let mut takes = async |bytes: usize, seconds: u64| {
            let mut slow = false;
            for _ in 0..seconds {
                pace.hands(bytes);
                tokio::time::advance(Duration::from_secs(1)).await;
                slow |= pace.is_too_slow();
            }
            slow
        };
        assert!(!takes(1, 90).await, "nobody waits");
        let other = passes.try_enter(&site("a"), SIGNED_IN).unwrap();
        assert!(!takes(64 << 10, 90).await, "fast enough");
        assert!(takes(63 << 10, 30).await);
        drop(other);
        assert!(!takes(1, 90).await);
        let mut patient = Pace::new(passes.try_enter(&site("a"), SIGNED_IN).unwrap());
        let _other = passes.try_enter(&site("a"), SIGNED_IN);
        for _ in 0..10 {
            patient.hands(1);
            assert!(!patient.is_too_slow());
            tokio::time::advance(Duration::from_secs(60)).await;
        }
        assert!(!patient.is_too_slow(), "the upstream's time is not the client's");
    }
}
