//! Tests which blobs are evicted when a new blob needs space, and which are not.

use std::sync::{
    Mutex,
    atomic::{AtomicU64, Ordering},
};

use flotilla_runtime::Clock;
use proptest::prelude::*;

use super::*;
use crate::test_disk::TestDisk;

/// Longer than `reuse_after`, so that the next request counts as a separate use.
pub(super) const PAST_REUSE_WINDOW: Duration = Duration::from_secs(61);

/// An eviction policy that forbids evicting the listed digests.
#[derive(Default)]
struct Unevictable(Mutex<Vec<Digest>>);

impl Evictable for Unevictable {
    fn evictable(&self, digests: &[Digest]) -> Vec<bool> {
        let kept = self.0.lock().unwrap();
        digests.iter().map(|digest| !kept.contains(digest)).collect()
    }
}

fn small_config() -> BlobConfig {
    BlobConfig { max_bytes: ByteLen(1000), ..config() }
}

async fn open_small(disk: &(impl Disk + Clone), registry: &mut Registry) -> BlobStore {
    BlobStore::open(host(disk), small_config(), Arc::new(AlwaysEvictable), registry).await.unwrap()
}

pub(super) fn metric(registry: &Registry, name: &str) -> u64 {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap();
    line.parse().unwrap()
}

/// Reads the blob from the store or fills it, as `transfer` does. Returns false if the store has no room for it.
pub(super) async fn pull(store: &BlobStore, bytes: &Bytes) -> bool {
    match store.find(&sha256(bytes)).await.unwrap() {
        BlobLookup::Complete(reader) => {
            assert_eq!(read(reader).await.unwrap(), *bytes);
            true
        }
        BlobLookup::Partial(_) => panic!("partial"),
        BlobLookup::Absent => match fill(store, bytes).await {
            Ok(_) => true,
            Err(StorageError::Full { .. }) => false,
            Err(other) => panic!("{other}"),
        },
    }
}

pub(super) async fn is_stored(store: &BlobStore, bytes: &Bytes) -> bool {
    matches!(store.peek(&sha256(bytes)).await.unwrap(), BlobLookup::Complete(_))
}

pub(super) async fn advance_past_reuse_window() {
    tokio::time::advance(PAST_REUSE_WINDOW).await;
    // Let the task that writes usage marks run.
    tokio::task::yield_now().await;
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_blobs_pulled_once_displaces_none_that_was_pulled_twice() {
    let (disk, mut registry) = (MemoryDisk::default(), Registry::default());
    let store = open_small(&disk, &mut registry).await;
    let used_twice = content(500, 1);
    assert!(pull(&store, &used_twice).await);
    advance_past_reuse_window().await;
    assert!(pull(&store, &used_twice).await);
    for seed in 2..40 {
        advance_past_reuse_window().await;
        assert!(pull(&store, &content(200, seed)).await, "each blob of the flood must be stored");
        assert!(store.usage().used <= ByteLen(1000));
        assert!(is_stored(&store, &used_twice).await, "{seed}");
    }
    assert_eq!(store.usage().blobs, 3);
    assert_eq!(metric(&registry, "flotilla_storage_evicted_blobs_total"), 36);
    assert_eq!(metric(&registry, "flotilla_storage_evicted_bytes_total"), 36 * 200);
    assert_eq!(metric(&registry, "flotilla_storage_protected_bytes"), 500);
    assert_eq!(metric(&registry, "flotilla_storage_admission_refused_total"), 0);

    let newcomer = content(700, 50);
    for _ in 0..3 {
        assert!(!pull(&store, &newcomer).await, "a burst must count as one request");
    }
    assert!(is_stored(&store, &used_twice).await && store.usage().blobs == 3, "a refused blob must not evict anything");
    assert_eq!(metric(&registry, "flotilla_storage_admission_refused_total"), 3);
    advance_past_reuse_window().await;
    assert!(pull(&store, &newcomer).await, "a blob that is requested again must be stored");
    assert!(!is_stored(&store, &used_twice).await);
    assert_eq!(
        metric(&registry, "flotilla_storage_protected_bytes"),
        700,
        "a blob that was requested twice must be protected at once"
    );
    assert!(!pull(&store, &content(1001, 51)).await, "a blob larger than the store must be refused");
    assert!(is_stored(&store, &newcomer).await);
}

#[tokio::test(start_paused = true)]
async fn a_burst_counts_as_one_use_and_peeking_as_none() {
    let (disk, mut registry) = (MemoryDisk::default(), Registry::default());
    let store = open_small(&disk, &mut registry).await;
    let (burst, looked_at) = (content(400, 1), content(400, 2));
    assert!(pull(&store, &burst).await && pull(&store, &looked_at).await);
    for _ in 0..50 {
        assert!(pull(&store, &burst).await);
    }
    advance_past_reuse_window().await;
    assert!(is_stored(&store, &looked_at).await);
    assert_eq!(metric(&registry, "flotilla_storage_protected_bytes"), 0);
    assert!(pull(&store, &burst).await);
    assert_eq!(metric(&registry, "flotilla_storage_protected_bytes"), 400);
}

#[tokio::test(start_paused = true)]
async fn a_blob_used_twice_stays_protected_after_a_restart() {
    let (disk, mut registry) = (MemoryDisk::default(), Registry::default());
    let store = open_small(&disk, &mut registry).await;
    let (used_twice, once) = (content(500, 1), content(300, 2));
    assert!(pull(&store, &used_twice).await);
    advance_past_reuse_window().await;
    assert!(pull(&store, &used_twice).await && pull(&store, &once).await);
    advance_past_reuse_window().await;
    drop(store);
    let (disk, mut registry) = (disk.crash(None), Registry::default());
    let store = open_small(&disk, &mut registry).await;
    assert_eq!(metric(&registry, "flotilla_storage_protected_bytes"), 500);
    // Only tokio's clock has advanced, so the files look as if they had just been added.
    advance_past_reuse_window().await;
    assert!(!pull(&store, &content(600, 3)).await);
    assert!(pull(&store, &content(400, 4)).await);
    assert!(is_stored(&store, &used_twice).await && !is_stored(&store, &once).await);
}

#[tokio::test(start_paused = true)]
async fn the_mark_of_a_second_use_does_not_shorten_the_grace_period() {
    let (disk, bytes, grace) = (MemoryDisk::default(), content(500, 1), Duration::from_secs(10));
    let now_ms = Arc::new(AtomicU64::new(1_800_000_030_000));
    let open = async || {
        let host = Host { clock: Clock::Simulated(now_ms.clone()), ..host(&disk) };
        BlobStore::open(host, small_config(), Arc::new(AlwaysEvictable), &mut Registry::default()).await.unwrap()
    };
    let is_recent_after = async |store: &BlobStore, seconds: u64| {
        now_ms.fetch_add(seconds * 1000, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        matches!(store.hide(&sha256(&bytes), grace).await, Err(StorageError::Recent { .. }))
    };
    let store = open().await;
    assert!(pull(&store, &bytes).await && !is_recent_after(&store, 61).await);

    assert!(pull(&store, &bytes).await);
    assert!(is_recent_after(&store, 9).await);
    assert!(is_recent_after(&open().await, 0).await, "the period must outlast a restart");
    assert!(!is_recent_after(&store, 2).await);
    assert!(!is_recent_after(&open().await, 60).await);
}

#[tokio::test(start_paused = true)]
async fn blobs_being_read_or_written_or_just_added_are_not_evicted() {
    let (disk, mut registry) = (MemoryDisk::default(), Registry::default());
    let store = open_small(&disk, &mut registry).await;
    let (pinned, young) = (content(400, 1), content(400, 2));
    assert!(pull(&store, &pinned).await);
    let reader = open_complete(&store, &sha256(&pinned)).await;
    advance_past_reuse_window().await;
    assert!(pull(&store, &young).await);
    assert!(!pull(&store, &content(300, 3)).await);
    assert!(is_stored(&store, &pinned).await && is_stored(&store, &young).await);
    advance_past_reuse_window().await;
    let mut writer = store.begin(&sha256(&content(300, 3)), ByteLen(300)).await.unwrap();
    assert!(is_stored(&store, &pinned).await && !is_stored(&store, &young).await);
    writer.write(content(300, 3).slice(..100)).await.unwrap();
    assert!(!pull(&store, &content(400, 4)).await, "blobs that are being read or written must not be evicted");
    assert_eq!(read(reader).await.unwrap(), pinned);
    advance_past_reuse_window().await;
    assert!(pull(&store, &content(400, 4)).await);
    assert!(!is_stored(&store, &pinned).await);
    writer.write(content(300, 3).slice(100..)).await.unwrap();
    assert_eq!(read(writer.publish().await.unwrap()).await.unwrap(), content(300, 3));
}

#[tokio::test(start_paused = true)]
async fn a_blob_that_cannot_be_fetched_again_is_not_evicted() {
    let (disk, kept) = (MemoryDisk::default(), Arc::new(Unevictable::default()));
    let store = BlobStore::open(host(&disk), small_config(), kept.clone(), &mut Registry::default()).await.unwrap();
    let (only, other) = (content(400, 1), content(400, 2));
    kept.0.lock().unwrap().push(sha256(&only));
    assert!(pull(&store, &only).await && pull(&store, &other).await);
    advance_past_reuse_window().await;
    assert!(pull(&store, &content(600, 3)).await);
    assert!(is_stored(&store, &only).await && !is_stored(&store, &other).await);
    advance_past_reuse_window().await;
    assert!(!pull(&store, &content(601, 4)).await, "a blob that cannot be fetched again must not be evicted");
    advance_past_reuse_window().await;
    assert!(!pull(&store, &content(601, 4)).await, "a repeated request must not evict that blob either");
    kept.0.lock().unwrap().clear();
    tokio::time::advance(Duration::from_secs(600)).await;
    assert!(pull(&store, &content(700, 5)).await, "a blob must become evictable once it can be fetched again");
    assert!(!is_stored(&store, &only).await);
}

#[tokio::test(start_paused = true)]
async fn low_free_space_or_few_free_inodes_cause_eviction() {
    let disk = TestDisk::default();
    let config = BlobConfig { max_bytes: ByteLen::mib(100), reserve: ByteLen(500), ..config() };
    disk.set_size(1500);
    let opened = BlobStore::open(host(&disk), config, Arc::new(AlwaysEvictable), &mut Registry::default()).await;
    let store = opened.unwrap();
    assert!(pull(&store, &content(400, 1)).await && pull(&store, &content(400, 2)).await);
    advance_past_reuse_window().await;
    assert!(pull(&store, &content(500, 3)).await);
    assert_eq!(store.usage().used, ByteLen(900));
    advance_past_reuse_window().await;
    disk.set_inodes(1023);
    assert!(pull(&store, &content(50, 4)).await);
    assert_eq!(store.usage().blobs, 2, "a blob must be evicted to free inodes");
}

#[tokio::test(start_paused = true)]
async fn a_reduced_budget_is_enforced_at_the_next_fill() {
    let disk = MemoryDisk::default();
    let store = open_small(&disk, &mut Registry::default()).await;
    for seed in 1..=4 {
        assert!(pull(&store, &content(200, seed)).await);
        advance_past_reuse_window().await;
        assert!(pull(&store, &content(200, seed)).await);
    }
    advance_past_reuse_window().await;
    let config = BlobConfig { max_bytes: ByteLen(500), ..small_config() };
    let opened = BlobStore::open(host(&disk), config, Arc::new(AlwaysEvictable), &mut Registry::default()).await;
    let store = opened.unwrap();
    advance_past_reuse_window().await;
    assert_eq!(store.usage().used, ByteLen(800));
    pull(&store, &content(100, 9)).await;
    assert!(store.usage().used <= ByteLen(500), "{:?}", store.usage());
    assert!(store.usage().used >= ByteLen(400), "no more must be evicted than needed");
}

/// Pulls the blobs through a store that is too small for all of them, ignoring disk failures.
async fn run_workload(disk: &MemoryDisk, blobs: &[Bytes]) {
    let config = BlobConfig { reuse_after: Duration::ZERO, ..small_config() };
    let opened = BlobStore::open(host(disk), config, Arc::new(AlwaysEvictable), &mut Registry::default()).await;
    let Ok(store) = opened else { return };
    for bytes in blobs {
        for _ in 0..2 {
            if let Ok(BlobLookup::Absent) = store.find(&sha256(bytes)).await {
                drop(fill(&store, bytes).await);
            }
        }
        advance_past_reuse_window().await;
        assert!(store.usage().used <= ByteLen(1000));
    }
}

#[tokio::test(start_paused = true)]
async fn power_loss_during_eviction_leaves_intact_blobs_and_correct_accounting() {
    let blobs: Vec<Bytes> = [400, 300, 350, 200, 700, 100].iter().zip(1..).map(|(len, n)| content(*len, n)).collect();
    let fault_free = MemoryDisk::default();
    run_workload(&fault_free, &blobs).await;
    for step in 1..=fault_free.steps() {
        for seed in [None, Some(step), Some(step + 10_000)] {
            let disk = MemoryDisk::default();
            disk.fail(Some(Fault::cut(step)));
            run_workload(&disk, &blobs).await;
            let after = disk.crash(seed);
            let store = open_small(&after, &mut Registry::default()).await;
            let mut held = 0;
            for bytes in &blobs {
                if let BlobLookup::Complete(reader) = store.find(&sha256(bytes)).await.unwrap() {
                    assert_eq!(read(reader).await.unwrap(), *bytes, "step {step}, seed {seed:?}");
                    held += bytes.len() as u64;
                }
            }
            let partials = file_count(&after, "partial");
            assert!(partials > 0 || store.usage().used == ByteLen(held), "step {step}, seed {seed:?}");
            advance_past_reuse_window().await;
            // The budget must hold even if the crash brought evicted blobs back and the store started over its limit.
            drop(fill(&store, &content(900, 90)).await);
            assert!(store.usage().used <= ByteLen(1000), "step {step}, seed {seed:?}: {:?}", store.usage());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The store stays within its budget, pinned blobs are never evicted, and the protected bytes never exceed the
    /// bytes used.
    #[test]
    fn random_pulls_stay_within_the_budget_and_keep_pinned_blobs(pulls in prop::collection::vec((0u8..24, 0u64..90, any::<bool>()), 1..80)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(async move {
            let (disk, mut registry) = (MemoryDisk::default(), Registry::default());
            let store = open_small(&disk, &mut registry).await;
            let mut pins: Vec<(Bytes, BlobReader)> = Vec::new();
            for (n, wait_s, pin) in pulls {
                tokio::time::advance(Duration::from_secs(wait_s)).await;
                let bytes = content(40 * usize::from(n % 6 + 1), n);
                let kept = pull(&store, &bytes).await;
                prop_assert!(store.usage().used <= ByteLen(1000));
                if pin && kept {
                    pins.push((bytes.clone(), open_complete(&store, &sha256(&bytes)).await));
                }
                if pins.len() > 3 {
                    let (bytes, reader) = pins.remove(0);
                    prop_assert!(read(reader).await.unwrap() == bytes);
                }
                for (bytes, _) in &pins {
                    prop_assert!(is_stored(&store, bytes).await, "a pinned blob must not be evicted");
                }
                let files: u64 = metric(&registry, "flotilla_storage_protected_bytes");
                prop_assert!(files <= store.usage().used.0);
            }
            Ok(())
        })?;
    }
}

/// An eviction policy that reports the listed digests as edge copies.
struct EdgeCopies(Vec<Digest>);

impl Evictable for EdgeCopies {
    fn evictable(&self, digests: &[Digest]) -> Vec<bool> {
        vec![true; digests.len()]
    }

    fn edge_copies(&self, digests: &[Digest]) -> Option<Vec<bool>> {
        Some(digests.iter().map(|digest| self.0.contains(digest)).collect())
    }
}

#[tokio::test(start_paused = true)]
async fn edge_copies_are_evicted_first_and_no_more_than_needed() {
    let (disk, mut registry) = (MemoryDisk::default(), Registry::default());
    let blobs: Vec<Bytes> = (0..4).map(|n| content(200, 100 + n)).collect();
    let spare = EdgeCopies([1, 3].map(|n| sha256(&blobs[n])).to_vec());
    let store = BlobStore::open(host(&disk), small_config(), Arc::new(spare), &mut registry).await.unwrap();
    for blob in &blobs {
        assert!(pull(&store, blob).await);
        advance_past_reuse_window().await;
    }
    assert!(pull(&store, &content(300, 200)).await);
    assert!(!is_stored(&store, &blobs[1]).await, "the older edge copy must be evicted first");
    for n in [0, 2, 3] {
        assert!(is_stored(&store, &blobs[n]).await, "{n}");
    }
    advance_past_reuse_window().await;
    assert!(pull(&store, &content(400, 201)).await);
    assert!(!is_stored(&store, &blobs[3]).await, "the other edge copy must be evicted next");
    assert!(!is_stored(&store, &blobs[0]).await, "the oldest blob must be evicted after the edge copies");
}

#[tokio::test(start_paused = true)]
async fn a_replica_may_use_free_space_or_that_of_edge_copies_but_leaves_a_margin() {
    let (disk, mut registry) = (MemoryDisk::default(), Registry::default());
    let (kept, spare) = (content(600, 1), content(300, 2));
    let others = Arc::new(EdgeCopies(vec![sha256(&spare)]));
    let store = BlobStore::open(host(&disk), small_config(), others, &mut registry).await.unwrap();
    for bytes in [&kept, &spare] {
        assert!(!store.is_complete(&sha256(bytes)).await.unwrap());
        assert!(pull(&store, bytes).await);
        assert!(store.is_complete(&sha256(bytes)).await.unwrap());
    }
    advance_past_reuse_window().await;
    let fits = async |len| store.has_room_for_copy(ByteLen(len)).await.unwrap();
    // A twentieth of the budget must stay free.
    assert!(fits(50).await && fits(51).await && fits(350).await);
    assert!(!fits(351).await);
    assert!(is_stored(&store, &spare).await, "checking for room must not evict anything");
    assert!(pull(&store, &content(350, 3)).await);
    assert!(is_stored(&store, &kept).await && !is_stored(&store, &spare).await);
    let leaving = store.hide(&sha256(&kept), Duration::ZERO).await.unwrap().unwrap();
    assert!(!store.is_complete(&sha256(&kept)).await.unwrap(), "a hidden blob must not count as complete");
    drop(leaving);
    assert!(store.is_complete(&sha256(&kept)).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn retained_blobs_are_not_evicted() {
    let (disk, mut registry) = (MemoryDisk::default(), Registry::default());
    let store = open_small(&disk, &mut registry).await;
    let (guarded, other) = (content(600, 1), content(300, 2));
    for bytes in [&guarded, &other] {
        assert!(pull(&store, bytes).await);
        advance_past_reuse_window().await;
    }
    store.set_retained([sha256(&guarded)].into());
    assert!(pull(&store, &content(300, 3)).await);
    assert!(
        is_stored(&store, &guarded).await && !is_stored(&store, &other).await,
        "the retained blob must stay although it is older"
    );
    advance_past_reuse_window().await;
    assert!(!pull(&store, &content(500, 4)).await, "a new blob must be refused rather than evict a retained one");
    assert!(is_stored(&store, &guarded).await);
    assert!(store.is_retained(&sha256(&guarded)) && !store.is_retained(&sha256(&other)));
}

/// Disk I/O runs on the blocking pool here, so that the read and the eviction really race.
#[tokio::test(start_paused = true)]
async fn a_read_racing_an_eviction_gets_the_complete_blob_or_none() {
    let (wanted, other) = (content(600, 1), content(700, 2));
    for round in 0..100 {
        let disk = MemoryDisk::default();
        drop(fill(&open_small(&disk, &mut Registry::default()).await, &wanted).await.unwrap());
        let host = Host { blocking: Blocking::Pool, ..host(&disk) };
        let store =
            BlobStore::open(host, small_config(), Arc::new(AlwaysEvictable), &mut Registry::default()).await.unwrap();
        advance_past_reuse_window().await;
        let reads = async {
            if let BlobLookup::Complete(reader) = store.find(&sha256(&wanted)).await.unwrap() {
                assert_eq!(read(reader).await.unwrap(), wanted, "round {round}");
            }
        };
        let (filled, ()) = tokio::join!(fill(&store, &other), reads);
        assert_eq!(filled.is_ok(), !is_stored(&store, &wanted).await, "round {round}");
    }
}
