//! Tests blob files that are damaged on disk while the store is running.

use std::path::PathBuf;

use flotilla_runtime::Throttle;

use super::*;

const LEN: usize = 2 * P + 70_001;

fn data_path(digest: &Digest) -> PathBuf {
    Path::new(DIR).join("sealed").join(&digest.hex()[..2]).join(format!("sha256-{}", digest.hex()))
}

/// Returns a store that has just written and read the blob.
async fn warm(disk: &MemoryDisk, bytes: &Bytes) -> BlobStore {
    let store = open(disk).await;
    assert_eq!(read(fill(&store, bytes).await.unwrap()).await.unwrap(), *bytes);
    store
}

/// Returns the bytes that the reader yields before it fails.
async fn read_until_error(mut reader: BlobReader) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Ok(chunk) = reader.chunk().await.expect("the read must fail before its end") {
        bytes.extend_from_slice(&chunk);
    }
    bytes
}

#[tokio::test]
async fn a_flipped_byte_is_never_returned_even_right_after_verification() {
    let bytes = content(LEN, 1);
    let digest = sha256(&bytes);
    for at in [0, 32_767, 32_768, P - 1, P, 2 * P + 65_536, LEN - 1] {
        for (start, end) in [(0, LEN), (at, at + 1), (at.saturating_sub(40_000), LEN)] {
            let disk = MemoryDisk::default();
            let store = warm(&disk, &bytes).await;
            disk.corrupt(&data_path(&digest), at);
            let range = ByteRange { start: start as u64, end: end as u64 };
            let got = read_until_error(open_complete(&store, &digest).await.range(range)).await;
            assert!(start + got.len() <= at && got == bytes[start..start + got.len()], "byte {at} in {range:?}");
            assert!(is_absent(&store, &digest).await);
            assert_eq!(store.take_damaged().digests, [digest]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn damage_that_keeps_the_checksum_is_found_by_the_hash_after_the_interval() {
    let (disk, bytes) = (MemoryDisk::default(), content(LEN, 8));
    let (store, digest) = (warm(&disk, &bytes).await, sha256(&bytes));
    // XOR with the CRC-32 polynomial changes the data but not its checksum.
    let forged = u64::from_le_bytes(*bytes.first_chunk().unwrap()) ^ 0x1_db71_0641;
    disk.open(&data_path(&digest)).unwrap().write_at(0, &forged.to_le_bytes()).unwrap();
    tokio::time::advance(Duration::from_secs(3599)).await;
    read(open_complete(&store, &digest).await).await.expect("only checksums are compared until the interval is over");
    tokio::time::advance(Duration::from_secs(1)).await;
    assert!(matches!(read(open_complete(&store, &digest).await).await, Err(StorageError::Quarantined { .. })));
}

#[tokio::test]
async fn a_blob_that_is_still_being_written_is_verified_too() {
    let (disk, bytes) = (MemoryDisk::default(), content(LEN, 2));
    let store = open(&disk).await;
    let mut writer = store.begin(&sha256(&bytes), ByteLen(LEN as u64)).await.unwrap();
    writer.write(bytes.slice(..2 * P)).await.unwrap();
    let first_piece = ByteRange { start: 0, end: P as u64 };
    let (mut follower, late) = (writer.reader(), writer.reader().range(first_piece));
    while follower.position() < P as u64 {
        follower.chunk().await.unwrap().unwrap();
    }
    writer.write(bytes.slice(2 * P..)).await.unwrap();
    let partials = disk.list(&Path::new(DIR).join("partial")).unwrap();
    disk.corrupt(partials.iter().max_by_key(|file| disk.stat(file).unwrap().len_bytes).unwrap(), 100);
    let (_, got) = tokio::join!(writer.publish(), read(late));
    assert!(got.is_err() || got.is_ok_and(|got| got == bytes[..P]));
}

#[tokio::test]
async fn a_scrub_finds_each_kind_of_damage_and_the_blob_can_be_stored_again() {
    let damages: [fn(&MemoryDisk, &Path); 4] = [
        |disk, path| disk.corrupt(path, LEN - 1),
        |disk, path| disk.open(path).unwrap().set_len(P as u64).unwrap(),
        |disk, path| disk.open(path).unwrap().write_at(LEN as u64, b"more").unwrap(),
        |disk, path| disk.remove(path).unwrap(),
    ];
    let (bytes, throttle) = (content(LEN, 3), Throttle::new(ByteLen::gib(100)));
    let digest = sha256(&bytes);
    for (number, damage) in damages.into_iter().enumerate() {
        let disk = MemoryDisk::default();
        let store = warm(&disk, &bytes).await;
        assert!(store.scrub(&digest, &throttle).await.unwrap());
        damage(&disk, &data_path(&digest));
        assert!(!store.scrub(&digest, &throttle).await.unwrap(), "damage {number}");
        assert_eq!((store.take_damaged().digests, store.usage().blobs), (vec![digest], 0), "damage {number}");
        assert_eq!(read(fill(&store, &bytes).await.unwrap()).await.unwrap(), bytes);
        assert_eq!(store.usage().blobs, 1, "damage {number}");
    }
}

#[tokio::test]
async fn missing_and_truncated_files_are_found_without_a_read() {
    let disk = MemoryDisk::default();
    let blobs = [4, 5, 6].map(|seed| content(5_000, seed));
    let store = open(&disk).await;
    for bytes in &blobs {
        drop(fill(&store, bytes).await.unwrap());
    }
    let [missing, truncated, intact] = blobs.map(|bytes| sha256(&bytes));
    disk.remove(&data_path(&missing)).unwrap();
    disk.open(&data_path(&truncated)).unwrap().set_len(10).unwrap();
    store.check_files().await;
    let found = store.take_damaged().digests;
    assert!(found.len() == 2 && !found.contains(&intact), "{found:?}");
}

#[tokio::test]
async fn an_open_file_that_the_disk_cannot_find_again_is_not_vouched_for() {
    let (folder, bytes) = (tempfile::tempdir().unwrap(), content(5_000, 8));
    let (config, digest) = (BlobConfig { dir: folder.path().into(), ..config() }, sha256(&bytes));
    let mut metrics = Registry::default();
    let store = BlobStore::open(Host::system(), config, Arc::new(AlwaysEvictable), &mut metrics).await.unwrap();
    let _reader = fill(&store, &bytes).await.unwrap();
    store.check_files_of(&[digest]).await.unwrap();
    // With a file in place of its folder, the path fails with another error than "not found".
    let shard = folder.path().join("sealed").join(&digest.hex()[..2]);
    std::fs::rename(&shard, folder.path().join("moved")).unwrap();
    std::fs::write(&shard, "").unwrap();
    let error = store.check_files_of(&[digest]).await.unwrap_err();
    assert!(error.to_string().contains(&digest.hex()[..]), "{error}");
}

#[tokio::test]
async fn an_upload_replaces_a_damaged_copy() {
    let (disk, bytes) = (MemoryDisk::default(), content(LEN, 7));
    let (store, digest) = (warm(&disk, &bytes).await, sha256(&bytes));
    disk.corrupt(&data_path(&digest), P);
    let mut upload = store.upload(store.start_upload(Vec::new()).await.unwrap()).await.unwrap();
    upload.write(bytes.clone()).await.unwrap();
    upload.publish(&digest).await.unwrap();
    assert_eq!(read(open_complete(&open(&disk.crash(None)).await, &digest).await).await.unwrap(), bytes);
}
