//! Tests eviction down to a watermark, and compares it with a simple model.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::{
    making_room::{PAST_REUSE_WINDOW, advance_past_reuse_window, is_stored, metric, pull},
    *,
};

const MAX: u64 = 2_000;

/// An eviction policy for tests. `edge_copies` are stored on other nodes too; `unevictable` blobs could not be fetched
/// again.
#[derive(Default)]
struct TestPolicy {
    edge_copies: BTreeSet<Digest>,
    unevictable: BTreeSet<Digest>,
    in_use: BTreeSet<Digest>,
}

impl Evictable for TestPolicy {
    fn evictable(&self, digests: &[Digest]) -> Vec<bool> {
        digests.iter().map(|digest| !self.unevictable.contains(digest)).collect()
    }

    fn in_use(&self, digests: &[Digest]) -> Vec<bool> {
        digests.iter().map(|digest| self.in_use.contains(digest)).collect()
    }

    fn edge_copies(&self, digests: &[Digest]) -> Option<Vec<bool>> {
        Some(digests.iter().map(|digest| self.edge_copies.contains(digest)).collect())
    }
}

async fn open_with(policy: TestPolicy, registry: &mut Registry) -> BlobStore {
    let watermarks = Watermarks { high_percent: 60, low_percent: 30 };
    let config = BlobConfig { max_bytes: ByteLen(MAX), watermarks, ..config() };
    BlobStore::open(host(&MemoryDisk::default()), config, Arc::new(policy), registry).await.unwrap()
}

fn request_for(goal: EvictionGoal) -> EvictionRequest {
    EvictionRequest {
        goal,
        selection: None,
        is_dry_run: false,
        prefers_used_once: false,
        time_limit: PAST_REUSE_WINDOW,
    }
}

fn blob(n: u8) -> Bytes {
    content(20 * usize::from(n % 6 + 1), n)
}

/// One blob in the model: its number, whether it was used twice, and the position of its last use.
type ModelBlob = (u8, bool, usize);

/// Returns the blobs of `stored` that remain after evicting down to `max_bytes`.
fn model(mut stored: Vec<ModelBlob>, max_bytes: u64, policy: &TestPolicy, pinned: &[u8]) -> BTreeSet<u8> {
    let len = |n: u8| blob(n).len() as u64;
    let sum = |stored: &[ModelBlob], only_twice: bool| {
        stored.iter().filter(|(_, used_twice, _)| *used_twice || !only_twice).map(|(n, ..)| len(*n)).sum::<u64>()
    };
    stored.sort_by_key(|(_, _, used)| *used);
    while sum(&stored, true) > sum(&stored, false) / 100 * 80 {
        stored.iter_mut().find(|(_, used_twice, _)| *used_twice).unwrap().1 = false;
    }
    stored.sort_by_key(|(n, used_twice, used)| (!policy.edge_copies.contains(&sha256(&blob(*n))), *used_twice, *used));
    let (mut stays, mut bytes) = (BTreeSet::new(), sum(&stored, false));
    for (n, ..) in stored {
        if bytes <= max_bytes || pinned.contains(&n) || policy.unevictable.contains(&sha256(&blob(n))) {
            stays.insert(n);
        } else {
            bytes -= len(n);
        }
    }
    stays
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Eviction takes edge copies first, then blobs used once, then the rest, each group oldest first. It never takes a
    /// blob that is being read or cannot be fetched again (invariant 7).
    #[test]
    fn eviction_matches_a_simple_model(
        pulls in prop::collection::vec(0u8..16, 1..40),
        spare in prop::collection::btree_set(0u8..16, 0..8),
        fixed in prop::collection::btree_set(0u8..16, 0..4),
        pinned in prop::collection::vec(0u8..16, 0..3),
        percent in 0u8..=60,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(async move {
            let digests = |numbers: &BTreeSet<u8>| numbers.iter().map(|n| sha256(&blob(*n))).collect();
            let policy =
                || TestPolicy { edge_copies: digests(&spare), unevictable: digests(&fixed), in_use: [].into() };
            let store = open_with(policy(), &mut Registry::default()).await;
            let mut known: Vec<ModelBlob> = Vec::new();
            for (at, n) in pulls.iter().enumerate() {
                prop_assert!(pull(&store, &blob(*n)).await);
                match known.iter_mut().find(|(stored, ..)| stored == n) {
                    Some(stored) => (stored.1, stored.2) = (true, at),
                    None => known.push((*n, false, at)),
                }
                advance_past_reuse_window().await;
            }
            let mut pins = Vec::new();
            for n in pinned.iter().filter(|n| known.iter().any(|(stored, ..)| stored == *n)) {
                if let BlobLookup::Complete(reader) = store.peek(&sha256(&blob(*n))).await.unwrap() {
                    pins.push(reader);
                }
            }
            let goal = EvictionGoal::Percent(percent);
            let before = store.usage();
            let dry_run = store.evict(EvictionRequest { is_dry_run: true, ..request_for(goal) }).await.unwrap();
            prop_assert_eq!(store.usage(), before, "a dry run must remove nothing");
            let evicted = store.evict(request_for(goal)).await.unwrap();
            prop_assert_eq!(evicted, dry_run, "the dry run must predict the eviction");
            prop_assert_eq!(evicted.bytes(), before.used.0 - store.usage().used.0);
            let max_bytes = MAX / 100 * u64::from(percent);
            prop_assert_eq!(evicted.end == EvictionEnd::Reached, store.usage().used.0 <= max_bytes);
            let stays = model(known.clone(), max_bytes, &policy(), &pinned);
            for (n, ..) in known {
                prop_assert_eq!(is_stored(&store, &blob(n)).await, stays.contains(&n), "blob {}", n);
            }
            Ok(())
        })?;
    }
}

#[tokio::test(start_paused = true)]
async fn eviction_is_due_above_the_high_watermark_and_stops_at_the_low_one() {
    let mut registry = Registry::default();
    let oldest = sha256(&content(200, 0));
    let store =
        open_with(TestPolicy { edge_copies: BTreeSet::from([oldest]), ..TestPolicy::default() }, &mut registry).await;
    for n in 0..6 {
        assert!(!store.is_above_high_watermark().await.unwrap());
        assert!(pull(&store, &content(200, n)).await);
        advance_past_reuse_window().await;
    }
    assert!(!store.is_above_high_watermark().await.unwrap(), "usage at the watermark must not count as above it");
    assert!(pull(&store, &content(1, 99)).await);
    assert!(store.is_above_high_watermark().await.unwrap());
    advance_past_reuse_window().await;
    let evicted = store.evict(request_for(EvictionGoal::Percent(store.watermarks().low_percent))).await.unwrap();
    assert_eq!((evicted.edge_copies, evicted.replicas.bytes), (BlobTotals { blobs: 1, bytes: 200 }, 600));
    assert_eq!((evicted.end, store.usage().used), (EvictionEnd::Reached, ByteLen(401)));
    assert!(!store.is_above_high_watermark().await.unwrap());
    assert_eq!(metric(&registry, "flotilla_storage_capacity_bytes"), MAX);
    assert_eq!(metric(&registry, "flotilla_storage_evicted_early_bytes_total{copy=\"replica\"}"), 600);
    assert_eq!(metric(&registry, "flotilla_storage_evicted_bytes_total"), 800);
}

#[tokio::test(start_paused = true)]
async fn eviction_respects_minimum_age_selection_and_time_limit() {
    let store = open_with(TestPolicy::default(), &mut Registry::default()).await;
    let blobs: Vec<Bytes> = (0..4).map(|n| content(100, n)).collect();
    for bytes in &blobs {
        assert!(pull(&store, bytes).await);
    }
    let everything = || request_for(EvictionGoal::Everything);
    let evicted = store.evict(everything()).await.unwrap();
    assert_eq!((evicted.blobs(), evicted.end), (0, EvictionEnd::Reached), "recently used blobs must not be evicted");
    advance_past_reuse_window().await;
    let named = [sha256(&blobs[1]), sha256(&blobs[3]), sha256(b"not here"), sha256(&blobs[1])];
    let among: BlobSelection = Arc::new(move |show| named.chunks(3).for_each(&mut *show));
    assert_eq!(store.count(among.clone()).await, BlobTotals { blobs: 2, bytes: 200 });
    let evicted = store.evict(EvictionRequest { selection: Some(among), ..everything() }).await.unwrap();
    assert_eq!((evicted.replicas, evicted.end), (BlobTotals { blobs: 2, bytes: 200 }, EvictionEnd::Reached));
    for (n, bytes) in blobs.iter().enumerate() {
        assert_eq!(is_stored(&store, bytes).await, n % 2 == 0, "{n}");
    }
    let evicted = store.evict(request_for(EvictionGoal::Freed(ByteLen(1)))).await.unwrap();
    assert_eq!((evicted.blobs(), evicted.end), (1, EvictionEnd::Reached));
    let hasty = |len| EvictionRequest { time_limit: Duration::ZERO, ..request_for(EvictionGoal::Freed(ByteLen(len))) };
    let evicted = store.evict(hasty(101)).await.unwrap();
    assert_eq!(
        (evicted.blobs(), evicted.end),
        (1, EvictionEnd::OutOfTime),
        "a run without time must still evict one blob"
    );
    assert_eq!(store.evict(hasty(101)).await.unwrap().end, EvictionEnd::NothingLeft);
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_new_blobs_does_not_evict_a_blob_used_twice() {
    let store = open_with(TestPolicy::default(), &mut Registry::default()).await;
    let often = content(600, 1);
    for _ in 0..2 {
        assert!(pull(&store, &often).await);
        advance_past_reuse_window().await;
    }
    for n in 2..6 {
        assert!(pull(&store, &content(200, n)).await);
    }
    let patient = || EvictionRequest { prefers_used_once: true, ..request_for(EvictionGoal::Percent(30)) };
    let evicted = store.evict(patient()).await.unwrap();
    assert_eq!(
        (evicted.blobs(), evicted.end),
        (0, EvictionEnd::OutOfTime),
        "eviction must wait for the new blobs that were used once"
    );
    advance_past_reuse_window().await;
    assert_eq!(store.evict(patient()).await.unwrap().replicas, BlobTotals { blobs: 4, bytes: 800 });
    assert!(is_stored(&store, &often).await);
}

/// Stores `count` blobs of 200 bytes, oldest first. The first `in_use` of them are in use, and also edge copies.
async fn open_with_blobs_in_use(in_use: u8, count: u8) -> BlobStore {
    let in_use: BTreeSet<Digest> = (0..in_use).map(|n| sha256(&content(200, n))).collect();
    let policy = TestPolicy { edge_copies: in_use.clone(), in_use, ..TestPolicy::default() };
    let store = open_with(policy, &mut Registry::default()).await;
    for n in 0..count {
        assert!(pull(&store, &content(200, n)).await);
        advance_past_reuse_window().await;
    }
    store
}

async fn stored_numbers(store: &BlobStore) -> Vec<u8> {
    let mut stored = Vec::new();
    for n in 0..20 {
        stored.extend(is_stored(store, &content(200, n)).await.then_some(n));
    }
    stored
}

#[tokio::test(start_paused = true)]
async fn blobs_in_use_are_evicted_last_and_only_down_to_the_high_watermark() {
    let store = open_with_blobs_in_use(8, 10).await;
    store.evict(request_for(EvictionGoal::Freed(ByteLen(200)))).await.unwrap();
    assert_eq!(stored_numbers(&store).await, [0, 1, 2, 3, 4, 5, 6, 7, 9]);
    let evicted = store.evict(request_for(EvictionGoal::Percent(30))).await.unwrap();
    assert_eq!(evicted.end, EvictionEnd::NothingLeft);
    assert_eq!(stored_numbers(&store).await, [2, 3, 4, 5, 6, 7]);
}

#[tokio::test(start_paused = true)]
async fn a_budget_or_an_order_to_evict_everything_spares_blobs_in_use() {
    for goal in [EvictionGoal::Freed(ByteLen(MAX)), EvictionGoal::Everything] {
        let store = open_with_blobs_in_use(8, 10).await;
        store.evict(request_for(goal)).await.unwrap();
        assert_eq!(stored_numbers(&store).await, [0, 1, 2, 3, 4, 5, 6, 7], "{goal:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_is_full_of_blobs_in_use_still_makes_room() {
    let store = open_with_blobs_in_use(9, 10).await;
    assert!(pull(&store, &content(200, 10)).await);
    assert_eq!(stored_numbers(&store).await, [0, 1, 2, 3, 4, 5, 6, 7, 8, 10]);
    advance_past_reuse_window().await;
    assert!(!pull(&store, &content(400, 11)).await, "a first request must not displace a blob in use");
    advance_past_reuse_window().await;
    assert!(pull(&store, &content(400, 11)).await);
    assert_eq!(stored_numbers(&store).await, [1, 2, 3, 4, 5, 6, 7, 8]);
}
