//! Tests a store that is already in use while its startup scan is still running.

use super::*;

/// Returns the store's accounting of complete blobs: their number, the bytes used, and their sorted digests.
fn accounting(store: &BlobStore) -> (u64, ByteLen, Vec<Digest>) {
    let (mut digests, next) = store.digests_page(0, 1_000);
    assert_eq!(next, None);
    digests.sort_unstable();
    (store.usage().blobs, store.usage().used, digests)
}

#[tokio::test]
async fn blobs_added_or_removed_during_the_scan_are_counted_correctly() {
    let disk = MemoryDisk::default();
    let blobs: Vec<Bytes> = (0u8..60).map(|n| content(1_000 + usize::from(n), n)).collect();
    let (old, new) = blobs.split_at(50);
    let store = open(&disk).await;
    for bytes in old {
        drop(fill(&store, bytes).await.unwrap());
    }

    let registry = &mut Registry::default();
    let store = BlobStore::open_uncounted(host(&disk), config(), Arc::new(AlwaysEvictable), registry).await.unwrap();
    assert!(
        store.is_complete(&sha256(&old[49])).await.unwrap(),
        "a blob must be found on disk before the scan reaches it"
    );
    let mut found = Vec::new();
    for byte in 0..=u8::MAX {
        if byte == 128 {
            // Halfway through the scan, so that the changes hit scanned, merely listed and untouched folders.
            (128..192).for_each(|byte| drop(store.0.list_uncounted(byte).unwrap()));
            for bytes in &old[..20] {
                store.remove(&sha256(bytes)).await.unwrap();
            }
            for bytes in old[..10].iter().chain(new) {
                drop(fill(&store, bytes).await.unwrap());
            }
        }
        found.extend(store.0.count_folder(byte).unwrap());
    }
    for bytes in &old[20..24] {
        store.remove(&sha256(bytes)).await.unwrap();
    }
    drop(fill(&store, &old[20]).await.unwrap());
    store.0.order_scanned(&mut found);
    assert_eq!(store.usage().blobs, 47);
    assert_eq!(accounting(&store), accounting(&open(&disk).await));
}

#[tokio::test]
async fn a_small_store_is_fully_scanned_when_it_opens() {
    let disk = MemoryDisk::default();
    let bytes = content(1_000, 1);
    drop(fill(&open(&disk).await, &bytes).await.unwrap());
    let registry = &mut Registry::default();
    let store =
        BlobStore::open_with_background_scan(host(&disk), config(), Arc::new(AlwaysEvictable), registry).await.unwrap();
    assert_eq!(accounting(&store), (1, ByteLen(1_000), vec![sha256(&bytes)]));
}

#[tokio::test]
async fn lengths_come_from_the_files_without_opening_the_blobs() {
    let disk = MemoryDisk::default();
    let blobs = [1, 2, 3].map(|seed| content(1_000, seed));
    let before = open(&disk).await;
    for bytes in &blobs {
        drop(fill(&before, bytes).await.unwrap());
    }
    let store = open(&disk).await;
    let [intact, deleted, damaged] = blobs.map(|bytes| sha256(&bytes));
    disk.remove(&store.0.layout.complete(&deleted).data).unwrap();
    store.0.table().damaged.insert(damaged, 1_000);
    assert_eq!(store.complete_lens(vec![intact, deleted, damaged]).await, [Some(ByteLen(1_000)), None, None]);
    assert!(store.0.table().get(&intact).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_makes_room_before_the_scan_has_ended() {
    let (disk, registry) = (crate::test_disk::TestDisk::default(), &mut Registry::default());
    let before = open(&disk).await;
    for seed in 0..20 {
        drop(fill(&before, &content(1_000, seed)).await.unwrap());
    }
    disk.set_size(config().reserve.0 + 20_000);
    let store = BlobStore::open_uncounted(host(&disk), config(), Arc::new(AlwaysEvictable), registry).await.unwrap();
    tokio::time::advance(Duration::from_secs(60)).await;
    let new = content(1_000, 20);
    assert!(matches!(fill(&store, &new).await, Err(StorageError::Full { .. })), "the reserve must hold from the start");
    (0..128).for_each(|byte| drop(store.0.count_folder(byte).unwrap()));
    drop(fill(&store, &new).await.unwrap());
    assert_eq!(open(&disk).await.usage().blobs, 20);
}

#[tokio::test(start_paused = true)]
async fn an_eviction_does_not_claim_to_be_done_before_the_scan_has_ended() {
    let (disk, registry) = (MemoryDisk::default(), &mut Registry::default());
    drop(fill(&open(&disk).await, &content(1_000, 1)).await.unwrap());
    let store = BlobStore::open_uncounted(host(&disk), config(), Arc::new(AlwaysEvictable), registry).await.unwrap();
    let everything = EvictionRequest {
        goal: EvictionGoal::Everything,
        selection: None,
        is_dry_run: false,
        prefers_used_once: false,
        time_limit: Duration::from_secs(2),
    };
    assert_eq!(store.evict(everything).await.unwrap().end, EvictionEnd::OutOfTime);
}

#[tokio::test]
async fn blobs_are_listed_in_the_order_of_their_records_and_folders() {
    let store = open(&MemoryDisk::default()).await;
    for seed in 0..20 {
        drop(fill(&store, &content(1_000, seed)).await.unwrap());
    }
    assert!(store.digests_page(0, 1_000).0.is_sorted());
}
