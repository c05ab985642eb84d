//! Tests uploads: acknowledged bytes survive a crash, and only complete blobs become visible.

use super::*;
use crate::{Upload, UploadError, UploadId, test_disk::TestDisk};

async fn send(store: &BlobStore, id: UploadId, bytes: &Bytes) -> Result<Upload, UploadError> {
    let mut upload = store.upload(id).await?;
    let from = upload.len().0 as usize;
    for part in bytes.slice(from..).chunks(300_000) {
        upload.write(Bytes::copy_from_slice(part)).await?;
    }
    upload.sync().await?;
    Ok(upload)
}

async fn push(store: &BlobStore, bytes: &Bytes) -> Result<ByteLen, UploadError> {
    let id = store.start_upload(Vec::new()).await?;
    send(store, id, bytes).await?.publish(&sha256(bytes)).await
}

#[tokio::test]
async fn an_upload_resumes_after_a_restart_and_becomes_a_blob() {
    for len in [0, 1, P - 1, P, P + 1, 3 * P + 77] {
        let disk = MemoryDisk::default();
        let (store, bytes) = (open(&disk).await, content(len, 5));
        let id = store.start_upload(Vec::new()).await.unwrap();
        let half = bytes.slice(..len / 2);
        drop(send(&store, id, &half).await.unwrap());
        let store = open(&disk.crash(None)).await;
        assert_eq!(store.upload(id).await.unwrap().len(), ByteLen(half.len() as u64), "{len}");
        let size = send(&store, id, &bytes).await.unwrap().publish(&sha256(&bytes)).await.unwrap();
        assert_eq!(size, ByteLen(len as u64));
        assert!(matches!(store.upload(id).await, Err(UploadError::Unknown)));
        assert_eq!(read(open_complete(&store, &sha256(&bytes)).await).await.unwrap(), bytes);
        assert_eq!(store.usage().used, ByteLen(len as u64), "only the blob must count as used space");
    }
}

#[tokio::test(start_paused = true)]
async fn the_idle_time_of_an_upload_counts_across_a_restart() {
    let disk = MemoryDisk::default();
    let (store, mut ids) = (open(&disk).await, Vec::new());
    for idle_minutes in [50, 5] {
        let id = store.start_upload(Vec::new()).await.unwrap();
        let path = config().dir.join("uploads").join(id.to_string());
        disk.set_modified(&path, Timestamp(host(&disk).clock.now().0 - idle_minutes * 60_000)).unwrap();
        ids.push(id);
    }
    let store = open(&disk.crash(None)).await;
    tokio::time::sleep(Duration::from_secs(15 * 60)).await;
    assert!(matches!(store.upload(ids[0]).await, Err(UploadError::Unknown)));
    assert!(store.upload(ids[1]).await.is_ok());
}

#[tokio::test]
async fn a_wrong_digest_leaves_nothing_and_sha512_digests_are_accepted() {
    let disk = MemoryDisk::default();
    let (store, bytes) = (open(&disk).await, content(P + 9, 1));
    let id = store.start_upload(Vec::new()).await.unwrap();
    let upload = send(&store, id, &bytes).await.unwrap();
    assert!(matches!(upload.publish(&sha256(b"other")).await, Err(UploadError::Mismatch)));
    assert!(matches!(store.upload(id).await, Err(UploadError::Unknown)));
    let id = store.start_upload(Vec::new()).await.unwrap();
    send(&store, id, &bytes).await.unwrap().cancel().await;
    assert_eq!((file_count(&disk, "uploads"), store.usage().used), (0, ByteLen(0)));

    let wide = digest::digest(&digest::SHA512, &bytes);
    let wide = Digest::from_hash(Algorithm::Sha512, wide.as_ref()).unwrap();
    let id = store.start_upload(Vec::new()).await.unwrap();
    send(&store, id, &bytes).await.unwrap().publish(&wide).await.unwrap();
    assert_eq!(read(open_complete(&open(&disk).await, &wide).await).await.unwrap(), bytes);
}

#[tokio::test]
async fn concurrent_uploads_of_one_blob_leave_one_copy() {
    let disk = MemoryDisk::default();
    let (store, bytes) = (open(&disk).await, content(2 * P, 1));
    let mut uploads = Vec::new();
    for _ in 0..5 {
        let id = store.start_upload(Vec::new()).await.unwrap();
        uploads.push(send(&store, id, &bytes).await.unwrap());
    }
    let digest = sha256(&bytes);
    let reader = fill(&store, &bytes).await.unwrap();
    for upload in uploads {
        assert_eq!(upload.publish(&digest).await.unwrap(), ByteLen(bytes.len() as u64));
    }
    assert_eq!(read(reader).await.unwrap(), bytes);
    assert_eq!((store.usage().blobs, store.usage().used), (1, ByteLen(bytes.len() as u64)));
    assert_eq!(file_count(&disk, "uploads"), 0);
}

#[tokio::test]
async fn an_upload_that_does_not_fit_is_refused_and_leaves_nothing() {
    let disk = TestDisk::default();
    let store = open(&disk).await;
    assert!(matches!(push(&store, &content(101 * P, 2)).await, Err(UploadError::Full)));
    assert_eq!((file_count(&disk, "uploads"), store.usage().used), (0, ByteLen(0)));
    disk.set_size(10 << 20);
    assert!(
        matches!(push(&store, &content(10 * P, 2)).await, Err(UploadError::Full)),
        "an upload must not use the disk's reserve"
    );
    push(&store, &content(8 * P, 2)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_upload_evicts_cached_blobs_to_make_room() {
    let store = open(&MemoryDisk::default()).await;
    let cached = content(60 * P, 1);
    drop(fill(&store, &cached).await.unwrap());
    // A blob that was completed a moment ago is never evicted.
    tokio::time::advance(Duration::from_secs(600)).await;
    let pushed = content(50 * P, 2);
    push(&store, &pushed).await.unwrap();
    assert!(matches!(store.find(&sha256(&cached)).await.unwrap(), BlobLookup::Absent));
    assert_eq!(store.usage().used, ByteLen(pushed.len() as u64));
    assert_eq!(read(open_complete(&store, &sha256(&pushed)).await).await.unwrap(), pushed);
}

#[tokio::test]
async fn power_loss_at_any_step_loses_no_acknowledged_bytes() {
    let bytes = content(P + 300_000, 1);
    let digest = sha256(&bytes);
    let run_upload = async |disk: &MemoryDisk| -> (Option<UploadId>, u64, bool) {
        let opened = BlobStore::open(host(disk), config(), Arc::new(AlwaysEvictable), &mut Registry::default()).await;
        let Ok(store) = opened else { return (None, 0, false) };
        let Ok(id) = store.start_upload(Vec::new()).await else { return (None, 0, false) };
        let mut acknowledged = 0;
        for upto in [P / 2, P, bytes.len()] {
            match send(&store, id, &bytes.slice(..upto)).await {
                Ok(_) => acknowledged = upto as u64,
                Err(_) => return (Some(id), acknowledged, false),
            }
        }
        let Ok(upload) = store.upload(id).await else { return (Some(id), acknowledged, false) };
        let published = upload.publish(&digest).await.is_ok();
        (Some(id), acknowledged, published)
    };
    let fault_free = MemoryDisk::default();
    assert!(run_upload(&fault_free).await.2);
    for step in 1..=fault_free.steps() {
        let disk = MemoryDisk::default();
        disk.fail(Some(Fault::cut(step)));
        let (id, acknowledged, published) = run_upload(&disk).await;
        let store = open(&disk.crash(None)).await;
        match store.find(&digest).await.unwrap() {
            BlobLookup::Complete(reader) => assert_eq!(read(reader).await.unwrap(), bytes, "step {step}"),
            _ => {
                assert!(!published, "step {step}: a published blob was lost");
                if let Some(id) = id
                    && acknowledged > 0
                {
                    // The commit's rename is atomic, so without a blob the upload must still exist.
                    let upload = store.upload(id).await.unwrap_or_else(|error| panic!("step {step}: {error}"));
                    assert!(upload.len().0 >= acknowledged, "step {step}");
                    drop(upload);
                    send(&store, id, &bytes).await.unwrap().publish(&digest).await.unwrap();
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_upload_expires() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await;
    let id = store.start_upload(Vec::new()).await.unwrap();
    drop(send(&store, id, &content(P, 1)).await.unwrap());
    tokio::time::sleep(Duration::from_secs(3_500)).await;
    drop(store.upload(id).await.expect("the upload must not expire early"));
    tokio::time::sleep(Duration::from_secs(3_700)).await;
    assert!(matches!(store.upload(id).await, Err(UploadError::Unknown)));
    assert_eq!((file_count(&disk, "uploads"), store.usage().used), (0, ByteLen(0)));
}

#[tokio::test(start_paused = true)]
async fn an_upload_left_by_an_earlier_process_expires() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await;
    let id = store.start_upload(Vec::new()).await.unwrap();
    drop(send(&store, id, &content(P, 1)).await.unwrap());
    let disk = disk.crash(None);
    let store = open(&disk).await;
    assert_eq!((file_count(&disk, "uploads"), store.usage().used), (1, ByteLen(P as u64)));
    tokio::time::sleep(Duration::from_secs(3_700)).await;
    assert_eq!((file_count(&disk, "uploads"), store.usage().used), (0, ByteLen(0)));
}

#[tokio::test]
async fn a_full_disk_aborts_the_upload_and_keeps_stored_blobs() {
    let disk = TestDisk::default();
    disk.set_size(40 << 20);
    let store = open(&disk).await;
    let (kept, wanted) = (content(4 * P, 1), content(16 * P, 2));
    push(&store, &kept).await.unwrap();
    // The open reader keeps this blob from being evicted.
    let reader = open_complete(&store, &sha256(&kept)).await;
    let id = store.start_upload(Vec::new()).await.unwrap();
    drop(send(&store, id, &wanted.slice(..4 * P)).await.unwrap());
    // Simulate another program filling the disk.
    disk.set_size(9 << 20);
    assert!(matches!(send(&store, id, &wanted).await, Err(UploadError::Full)));
    assert!(matches!(store.upload(id).await, Err(UploadError::Unknown)));
    assert_eq!((file_count(&disk, "uploads"), store.usage().used), (0, ByteLen(kept.len() as u64)));
    assert_eq!(read(reader).await.unwrap(), kept);
    disk.set_size(40 << 20);
    push(&store, &wanted).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_upload_waits_for_a_fill_of_its_blob_exactly_while_that_grows() {
    for (pause_s, is_stored) in [(20, true), (40, false)] {
        let (store, bytes) = (open(&MemoryDisk::default()).await, content(5 * P, 1));
        let mut writer = store.begin(&sha256(&bytes), ByteLen(5 * P as u64)).await.unwrap();
        let filling = async {
            for piece in bytes[..4 * P].chunks(P) {
                writer.write(Bytes::copy_from_slice(piece)).await.unwrap();
                tokio::time::sleep(Duration::from_secs(pause_s)).await;
            }
            writer.write(bytes.slice(4 * P..)).await.unwrap();
            writer.publish().await.unwrap();
        };
        let (pushed, ()) = tokio::join!(push(&store, &bytes), filling);
        assert_eq!(pushed.is_ok(), is_stored, "{pushed:?}");
    }
}

#[tokio::test]
async fn an_upload_is_hashed_once_after_a_restart_even_if_its_client_stops_waiting() {
    let (disk, bytes) = (TestDisk::default(), content(4 * P, 1));
    let store = open(&disk).await;
    let id = store.start_upload(Vec::new()).await.unwrap();
    drop(send(&store, id, &bytes).await.unwrap());
    let host = Host { blocking: Blocking::Pool, ..host(&disk) };
    let store = BlobStore::open(host, config(), Arc::new(AlwaysEvictable), &mut Registry::default()).await.unwrap();
    disk.take_read_bytes();
    tokio::select! {
        biased;
        _ = store.upload(id) => {}
        () = std::future::ready(()) => {}
    }
    assert_eq!(store.upload(id).await.unwrap().len(), ByteLen(4 * P as u64));
    assert_eq!(disk.take_read_bytes(), 4 * P as u64);
}
