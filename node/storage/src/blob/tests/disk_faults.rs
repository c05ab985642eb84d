//! Tests the store on a disk that is nearly full or failing.

use super::*;
use crate::test_disk::TestDisk;

/// Writes `pieces` pieces of a blob and abandons the writer, leaving an idle partial file.
async fn write_idle_partial(store: &BlobStore, digest: &Digest, pieces: usize) {
    let mut writer = store.begin(digest, ByteLen::mib(30)).await.unwrap();
    writer.write(content(pieces * P, 1)).await.unwrap();
    writer.abandon().await;
}

#[tokio::test]
async fn idle_partials_are_evicted_one_at_a_time_and_only_if_that_helps() {
    let disk = TestDisk::default();
    let store = open(&disk).await;
    let digest = |n: u8| sha256(&[n]);
    for n in 1..=3 {
        write_idle_partial(&store, &digest(n), 20).await;
    }
    let full = store.begin(&digest(9), ByteLen::mib(101)).await;
    assert!(matches!(full, Err(StorageError::Full { .. })));
    assert_eq!(store.usage().used, ByteLen::mib(60), "a blob larger than the disk must not evict anything");
    drop(store.begin(&digest(9), ByteLen::mib(50)).await.unwrap());
    assert_eq!(store.usage().used, ByteLen::mib(40), "only one partial file must be evicted");
}

#[tokio::test]
async fn space_freed_by_deleting_a_partial_is_usable_at_once() {
    let disk = TestDisk::default();
    let store = open(&disk).await;
    write_idle_partial(&store, &sha256(b"1"), 20).await;
    // Together with the reserve, another 20 MiB fit only if the partial file is deleted.
    disk.set_size(40 << 20);
    assert!(store.begin(&sha256(b"2"), ByteLen::mib(20)).await.is_ok());
}

#[tokio::test]
async fn a_partial_that_fails_to_open_is_still_counted() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await;
    let bytes = content(3 * P, 1);
    let digest = sha256(&bytes);
    let path = Path::new(DIR).join("partial").join(format!("sha256-{}", digest.hex()));
    let mut writer = store.begin(&digest, ByteLen(bytes.len() as u64)).await.unwrap();
    writer.write(bytes.slice(..2 * P)).await.unwrap();
    writer.abandon().await;
    // The journal is missing, so both files have to be created again. Make the first creation fail.
    disk.remove(&path.with_extension("pieces")).unwrap();
    disk.fail(Some(Fault::once(1, io::ErrorKind::PermissionDenied)));
    let refused = store.begin(&digest, ByteLen(bytes.len() as u64)).await;
    assert!(matches!(refused, Err(StorageError::Io { .. })));
    assert_eq!(store.usage().used, ByteLen(2 * P as u64));
    // If only one of a new partial's two files can be created, neither is left behind.
    disk.fail(Some(Fault::once(2, io::ErrorKind::PermissionDenied)));
    assert!(store.begin(&sha256(b"new"), ByteLen(9)).await.is_err());
    assert_eq!(file_count(&disk, "partial"), 1);
    assert_eq!(read(fill(&store, &bytes).await.unwrap()).await.unwrap(), bytes);
    assert_eq!(store.usage().used, ByteLen(bytes.len() as u64));
}

fn data_path(digest: &Digest) -> std::path::PathBuf {
    Path::new(DIR).join("sealed").join(&digest.hex()[..2]).join(format!("sha256-{}", digest.hex()))
}

const EIO: i32 = 5;
const EMFILE: i32 = 24;

#[tokio::test]
async fn a_blob_that_is_damaged_twice_is_quarantined_and_counted_once() {
    let disk = MemoryDisk::default();
    let bytes = content(P + 5, 1);
    let digest = sha256(&bytes);
    for _ in 0..2 {
        drop(fill(&open(&disk).await, &bytes).await.unwrap());
        disk.corrupt(&data_path(&digest), 12);
        let store = open(&disk).await;
        assert!(matches!(read(open_complete(&store, &digest).await).await, Err(StorageError::Quarantined { .. })));
        assert_eq!((store.usage().quarantined, store.usage().used), (1, ByteLen(bytes.len() as u64)));
        let again = open(&disk).await.usage();
        assert_eq!((again.quarantined, again.used), (1, ByteLen(bytes.len() as u64)), "the usage must match the disk");
    }
}

#[tokio::test]
async fn a_damaged_blob_that_cannot_be_moved_is_still_counted_but_not_served() {
    let disk = TestDisk::default();
    let bytes = content(P + 5, 1);
    let digest = sha256(&bytes);
    drop(fill(&open(&disk).await, &bytes).await.unwrap());
    disk.memory.corrupt(&data_path(&digest), 12);
    disk.make_immovable(&data_path(&digest));
    let store = open(&disk).await;
    assert!(matches!(read(open_complete(&store, &digest).await).await, Err(StorageError::Quarantined { .. })));
    assert!(is_absent(&store, &digest).await);
    assert_eq!((store.usage().blobs, store.usage().quarantined), (1, 0));
    assert!(
        matches!(fill(&store, &bytes).await, Err(StorageError::Io { .. })),
        "a fill must fail while the damaged file cannot be moved"
    );
    disk.heal();
    assert_eq!(read(fill(&store, &bytes).await.unwrap()).await.unwrap(), bytes);
    assert_eq!((store.usage().blobs, store.usage().quarantined), (1, 1));
    assert_eq!(store.usage().used, open(&disk).await.usage().used);
}

#[tokio::test]
async fn unreadable_files_are_rebuilt_or_quarantined_unless_the_error_is_temporary() {
    let disk = TestDisk::default();
    let bytes = content(P + 5, 1);
    let digest = sha256(&bytes);
    drop(fill(&open(&disk).await, &bytes).await.unwrap());
    let (data, outboard) = (data_path(&digest), data_path(&digest).with_extension("pieces"));
    disk.make_unreadable(&outboard, EMFILE);
    assert!(matches!(open(&disk).await.find(&digest).await, Err(StorageError::Io { .. })));

    disk.make_unreadable(&outboard, EIO);
    disk.make_immovable(&outboard.with_extension("pieces.tmp"));
    assert_eq!(
        read(open_complete(&open(&disk).await, &digest).await).await.unwrap(),
        bytes,
        "the blob must be readable even if its outboard cannot be replaced"
    );
    disk.heal();
    disk.make_unreadable(&outboard, EIO);
    assert_eq!(read(open_complete(&open(&disk).await, &digest).await).await.unwrap(), bytes);
    assert!(disk.open(&outboard).unwrap().read_at(0, &mut [0]).is_ok(), "the unreadable outboard must be replaced");

    disk.make_unreadable(&outboard, EIO);
    disk.make_unreadable(&data, EMFILE);
    assert!(matches!(open(&disk).await.find(&digest).await, Err(StorageError::Io { .. })));
    disk.make_unreadable(&data, EIO);
    let store = open(&disk).await;
    assert!(is_absent(&store, &digest).await);
    assert_eq!((store.usage().blobs, store.usage().quarantined), (0, 1));
    assert_eq!(read(fill(&store, &bytes).await.unwrap()).await.unwrap(), bytes);
}

#[tokio::test]
async fn a_partial_whose_journal_is_unreadable_starts_over() {
    let disk = TestDisk::default();
    let bytes = content(2 * P, 1);
    let digest = sha256(&bytes);
    let store = open(&disk).await;
    let mut writer = store.begin(&digest, ByteLen(bytes.len() as u64)).await.unwrap();
    writer.write(bytes.slice(..P)).await.unwrap();
    writer.abandon().await;
    let journal = Path::new(DIR).join("partial").join(format!("sha256-{}.pieces", digest.hex()));
    disk.make_unreadable(&journal, EIO);
    assert_eq!(read(fill(&store, &bytes).await.unwrap()).await.unwrap(), bytes);
}
