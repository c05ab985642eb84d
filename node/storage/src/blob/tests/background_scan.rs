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
            // Halfway through the scan, so that the changes hit both scanned and unscanned folders.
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
    store.0.index_scanned(found);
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
