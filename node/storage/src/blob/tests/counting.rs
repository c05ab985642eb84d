//! A store that is in use before its blobs were counted.

use super::*;

/// All that the books have of sealed blobs.
fn books(store: &BlobStore) -> (u64, ByteLen, Vec<Digest>) {
    let (mut digests, next) = store.sealed_page(0, 1_000);
    assert_eq!(next, None);
    digests.sort_unstable();
    (store.usage().blobs, store.usage().used, digests)
}

#[tokio::test]
async fn what_comes_and_goes_while_blobs_are_counted_counts_once() {
    let disk = MemoryDisk::default();
    let blobs: Vec<Bytes> = (0u8..60).map(|n| content(1_000 + usize::from(n), n)).collect();
    let (old, new) = blobs.split_at(50);
    let store = open(&disk).await;
    for bytes in old {
        drop(fill(&store, bytes).await.unwrap());
    }

    let registry = &mut Registry::default();
    let store = BlobStore::open_uncounted(host(&disk), config(), Arc::new(Everything), registry).await.unwrap();
    assert!(store.is_sealed(&sha256(&old[49])).await.unwrap(), "the disk says so");
    let mut found = Vec::new();
    for byte in 0..=u8::MAX {
        if byte == 128 {
            // Of each kind about half was counted by now.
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
    store.0.show_all(found);
    assert_eq!(store.usage().blobs, 47);
    assert_eq!(books(&store), books(&open(&disk).await));
}

#[tokio::test]
async fn few_blobs_are_counted_when_the_store_is_there() {
    let disk = MemoryDisk::default();
    let bytes = content(1_000, 1);
    drop(fill(&open(&disk).await, &bytes).await.unwrap());
    let registry = &mut Registry::default();
    let store = BlobStore::open_soon(host(&disk), config(), Arc::new(Everything), registry).await.unwrap();
    assert_eq!(books(&store), (1, ByteLen(1_000), vec![sha256(&bytes)]));
}

#[tokio::test]
async fn lengths_are_those_of_the_files_and_open_nothing() {
    let disk = MemoryDisk::default();
    let blobs = [1, 2, 3].map(|seed| content(1_000, seed));
    let before = open(&disk).await;
    for bytes in &blobs {
        drop(fill(&before, bytes).await.unwrap());
    }
    let store = open(&disk).await;
    let [whole, deleted, damaged] = blobs.map(|bytes| sha256(&bytes));
    disk.remove(&store.0.layout.sealed(&deleted).data).unwrap();
    store.0.table().bad.insert(damaged, 1_000);
    assert_eq!(store.sealed_lens(vec![whole, deleted, damaged]).await, [Some(ByteLen(1_000)), None, None]);
    assert!(store.0.table().get(&whole).is_none());
}
