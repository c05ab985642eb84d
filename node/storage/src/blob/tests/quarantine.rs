//! Tests that a passing disk error costs no blob, and that the quarantine gives up only files that are not needed.

use std::path::PathBuf;

use super::*;
use crate::test_disk::TestDisk;

const EIO: i32 = 5;
const A_WHILE: Duration = Duration::from_secs(5);

/// Treats every blob as durable.
struct NeverEvictable;

impl Evictable for NeverEvictable {
    fn evictable(&self, digests: &[Digest]) -> Vec<bool> {
        vec![false; digests.len()]
    }
}

pub(super) async fn open_durable(disk: &(impl Disk + Clone)) -> BlobStore {
    BlobStore::open(host(disk), config(), Arc::new(NeverEvictable), &mut Registry::default()).await.unwrap()
}

fn data_path(bytes: &Bytes) -> PathBuf {
    let hex = sha256(bytes).hex();
    Path::new(DIR).join("sealed").join(&hex[..2]).join(format!("sha256-{hex}"))
}

/// Stores more blobs than the quarantine keeps for inspection.
async fn store_many(disk: &TestDisk) -> Vec<Bytes> {
    let (store, blobs) = (open(disk).await, (0..20).map(|seed| content(5_000, seed)).collect::<Vec<_>>());
    for bytes in &blobs {
        drop(fill(&store, bytes).await.unwrap());
    }
    blobs
}

async fn is_served(store: &BlobStore, bytes: &Bytes) -> bool {
    match store.find(&sha256(bytes)).await {
        Ok(BlobLookup::Complete(reader)) => read(reader).await.is_ok_and(|read| read == *bytes),
        _ => false,
    }
}

#[tokio::test(start_paused = true)]
async fn blobs_come_back_after_a_passing_read_error_with_or_without_a_restart() {
    for (restarts, is_immovable) in [(false, false), (true, false), (false, true)] {
        let disk = TestDisk::default();
        let blobs = store_many(&disk).await;
        let mut store = open_durable(&disk).await;
        let before = store.usage();
        for bytes in &blobs {
            disk.make_unreadable(&data_path(bytes), EIO);
            if is_immovable {
                disk.make_immovable(&data_path(bytes));
            }
            assert!(!is_served(&store, bytes).await);
        }
        disk.heal();
        if is_immovable {
            blobs.iter().for_each(|bytes| disk.make_immovable(&data_path(bytes)));
        }
        if restarts {
            store = open_durable(&disk.memory.crash(None)).await;
        }
        tokio::time::advance(A_WHILE).await;
        for bytes in &blobs {
            assert!(is_served(&store, bytes).await, "restarts: {restarts}, immovable: {is_immovable}");
        }
        assert_eq!(store.usage(), before);
    }
}

#[tokio::test]
async fn a_read_that_returns_wrong_bytes_once_disturbs_nothing() {
    let disk = TestDisk::default();
    let bytes = store_many(&disk).await.remove(0);
    let store = open_durable(&disk).await;
    disk.garble_next_read(&data_path(&bytes));
    assert!(is_served(&store, &bytes).await);
    assert_eq!(store.take_damaged(), DamagedBlobs::default());
}

#[tokio::test(start_paused = true)]
async fn a_file_that_cannot_be_examined_is_not_deleted() {
    let disk = TestDisk::default();
    let bytes = store_many(&disk).await.remove(0);
    let store = open_durable(&disk).await;
    disk.make_unreadable(&data_path(&bytes), EIO);
    disk.fail_stat(&data_path(&bytes));
    assert!(!is_served(&store, &bytes).await);
    disk.heal();
    tokio::time::advance(A_WHILE).await;
    assert!(is_served(&store, &bytes).await, "the failed read must not delete the file");

    let store = open_durable(&disk).await;
    disk.fail_stat(&data_path(&bytes));
    disk.make_immovable(&Path::new(DIR).join(format!("partial/sha256-{}.pieces", sha256(&bytes).hex())));
    assert!(fill(&store, &bytes).await.is_err());
    disk.heal();
    assert!(is_served(&store, &bytes).await, "the failed write of a second copy must not delete the first");
}

#[tokio::test]
async fn a_folder_that_the_startup_scan_could_not_read_is_counted_later() {
    let disk = TestDisk::default();
    let blobs = store_many(&disk).await;
    disk.fail_stat(&data_path(&blobs[0]));
    let mut registry = Registry::default();
    let opening = BlobStore::open_with_background_scan(host(&disk), config(), Arc::new(NeverEvictable), &mut registry);
    let store = opening.await.unwrap();
    assert!(store.usage().blobs < 20);
    disk.heal();
    store.check_files().await;
    assert_eq!((store.usage().blobs, store.indexed_len(&sha256(&blobs[0]))), (20, Some(ByteLen(5_000))));
}

#[tokio::test(start_paused = true)]
async fn what_an_earlier_run_left_in_the_quarantine_comes_back_without_a_request() {
    let disk = TestDisk::default();
    let blobs = store_many(&disk).await;
    for bytes in &blobs {
        let path = data_path(bytes);
        let quarantined = Path::new(DIR).join("quarantine").join(path.file_name().unwrap());
        disk.rename(&path, &quarantined).unwrap();
        disk.remove(&path.with_extension("pieces")).unwrap();
        disk.make_unreadable(&quarantined, EIO);
    }
    let store = open_durable(&disk).await;
    watch_for(&store, Duration::from_secs(3_600)).await;
    assert_eq!(
        (store.usage().blobs, store.usage().quarantined),
        (0, 20),
        "quarantined files must not be deleted for their age or number"
    );
    disk.heal();
    watch_for(&store, Duration::from_secs(900)).await;
    assert_eq!((store.usage().blobs, store.usage().quarantined, store.take_damaged().restored.len()), (20, 0, 20));
    assert_eq!(store.usage(), open_durable(&disk).await.usage());
}

async fn watch_for(store: &BlobStore, time: Duration) {
    tokio::time::timeout(time, store.watch_quarantine()).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn the_quarantine_shrinks_to_its_limit_once_the_blobs_are_replaced_or_evictable() {
    for is_durable in [true, false] {
        let disk = TestDisk::default();
        let blobs = store_many(&disk).await;
        let store = if is_durable { open_durable(&disk).await } else { open(&disk).await };
        for bytes in &blobs {
            disk.memory.corrupt(&data_path(bytes), 9);
            assert!(!is_served(&store, bytes).await);
        }
        watch_for(&store, A_WHILE).await;
        assert_eq!((store.usage().blobs, file_count(&disk, "quarantine")), (0, 20));
        for bytes in blobs.iter().filter(|_| is_durable) {
            drop(fill(&store, bytes).await.unwrap());
        }
        watch_for(&store, if is_durable { A_WHILE } else { Duration::from_secs(900) }).await;
        assert_eq!((store.usage().quarantined, file_count(&disk, "quarantine")), (8, 8), "durable: {is_durable}");
    }
}
