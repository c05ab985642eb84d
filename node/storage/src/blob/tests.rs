use std::{io, path::Path, sync::Arc, time::Duration};

use aws_lc_rs::digest;
use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange, Timestamp};
use flotilla_oci::{Algorithm, Digest};
use flotilla_runtime::{Blocking, Disk, Fault, Host, MemoryDisk};
use prometheus_client::registry::Registry;

use super::{integrity::pieces::PIECE_BYTES, *};

mod background_scan;
mod damage;
mod disk_faults;
mod disk_health;
mod encryption;
mod eviction;
mod followers;
mod making_room;
mod quarantine;
mod uploads;

const P: usize = PIECE_BYTES as usize;
const DIR: &str = "/blobs";

/// Returns `len` bytes that differ between pieces and between seeds.
fn content(len: usize, seed: u8) -> Bytes {
    // Each piece is a shifted copy of the first, because generating a hundred pieces byte by byte takes seconds.
    const STEP: usize = 7;
    let pieces = len.div_ceil(P);
    let first: Vec<u8> = (0..len.min(P) + STEP * pieces).map(|n| (n / STEP) as u8 ^ seed).collect();
    let mut bytes = Vec::with_capacity(len);
    for piece in 0..pieces {
        let from = STEP * piece;
        bytes.extend_from_slice(&first[from..from + P.min(len - piece * P)]);
    }
    bytes.into()
}

fn sha256(bytes: &[u8]) -> Digest {
    Digest::from_hash(Algorithm::Sha256, digest::digest(&digest::SHA256, bytes).as_ref()).unwrap()
}

fn host(disk: &(impl Disk + Clone)) -> Host {
    Host { disk: Arc::new(disk.clone()), blocking: Blocking::Inline, ..Host::system() }
}

fn config() -> BlobConfig {
    BlobConfig {
        dir: DIR.into(),
        max_bytes: ByteLen::mib(100),
        reserve: ByteLen::mib(1),
        verify_interval: Duration::from_secs(3600),
        reuse_after: Duration::from_secs(60),
        watermarks: Watermarks::NONE,
    }
}

async fn open(disk: &(impl Disk + Clone)) -> BlobStore {
    BlobStore::open(host(disk), config(), Arc::new(AlwaysEvictable), &mut Registry::default()).await.unwrap()
}

async fn fill(store: &BlobStore, bytes: &Bytes) -> Result<BlobReader, StorageError> {
    fill_as(store, &sha256(bytes), bytes).await
}

async fn fill_as(store: &BlobStore, digest: &Digest, bytes: &Bytes) -> Result<BlobReader, StorageError> {
    let mut writer = store.begin(digest, ByteLen(bytes.len() as u64)).await?;
    let from = writer.resume_at() as usize;
    writer.write(bytes.slice(from..)).await?;
    writer.publish().await
}

async fn read(mut reader: BlobReader) -> Result<Vec<u8>, StorageError> {
    let mut bytes = Vec::new();
    while let Some(chunk) = reader.chunk().await {
        bytes.extend_from_slice(&chunk?);
    }
    Ok(bytes)
}

async fn open_complete(store: &BlobStore, digest: &Digest) -> BlobReader {
    match store.find(digest).await.unwrap() {
        BlobLookup::Complete(reader) => reader,
        BlobLookup::Partial(_) => panic!("partial"),
        BlobLookup::Absent => panic!("absent"),
    }
}

async fn is_absent(store: &BlobStore, digest: &Digest) -> bool {
    matches!(store.find(digest).await.unwrap(), BlobLookup::Absent)
}

fn file_count(disk: &impl Disk, folder: &str) -> usize {
    disk.list(&Path::new(DIR).join(folder)).unwrap().len()
}

#[tokio::test]
async fn a_published_blob_is_found_after_a_restart() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await;
    for len in [0, 1, 70_000, P - 1, P, P + 1, 2 * P + 500_000] {
        let bytes = content(len, 3);
        assert_eq!(read(fill(&store, &bytes).await.unwrap()).await.unwrap(), bytes, "{len}");
        assert!(matches!(fill(&store, &bytes).await, Err(StorageError::AlreadyComplete { .. })));
    }
    let again = open(&disk.crash(None)).await;
    assert_eq!(again.usage().blobs, 7);
    assert_eq!(again.usage().used, store.usage().used);
    for len in [0, 1, 70_000, P - 1, P, P + 1, 2 * P + 500_000] {
        let bytes = content(len, 3);
        assert_eq!(read(open_complete(&again, &sha256(&bytes)).await).await.unwrap(), bytes, "{len}");
    }
    let wide = digest::digest(&digest::SHA512, b"wide");
    let wide = Digest::from_hash(Algorithm::Sha512, wide.as_ref()).unwrap();
    let mut writer = store.begin(&wide, ByteLen(4)).await.unwrap();
    writer.write(Bytes::from("wide")).await.unwrap();
    assert_eq!(read(writer.publish().await.unwrap()).await.unwrap(), b"wide");
}

#[tokio::test]
async fn a_mismatch_never_completes_a_body_and_leaves_nothing() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await;
    let (right, mut wrong) = (content(2 * P + 9, 1), content(2 * P + 9, 1).to_vec());
    wrong[5] ^= 1;
    let digest = sha256(&right);
    let mut writer = store.begin(&digest, ByteLen(right.len() as u64)).await.unwrap();
    let mut reader = writer.reader();
    let mut tail = writer.reader().range(ByteRange { start: 2 * P as u64, end: 2 * P as u64 + 1 });
    writer.write(wrong.into()).await.unwrap();
    while reader.position() < 2 * P as u64 {
        reader.chunk().await.unwrap().unwrap();
    }
    // Let all queued writes finish, so that only the digest check is outstanding.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    let held_back = |reader: &mut BlobReader| {
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        reader.poll_chunk(&mut cx).is_pending()
    };
    assert!(held_back(&mut reader) && held_back(&mut tail), "the last piece must wait for the digest");
    assert!(matches!(writer.publish().await, Err(StorageError::Mismatch { .. })));
    for mut reader in [reader, tail] {
        let end = reader.chunk().await;
        assert!(matches!(end, Some(Err(StorageError::Mismatch { .. }))), "the reader must fail, not end normally");
    }
    assert!(is_absent(&store, &digest).await);
    assert_eq!((file_count(&disk, "partial"), store.usage().used), (0, ByteLen(0)));
    fill(&store, &right).await.unwrap();
}

/// Chunks that were verified on arrival are not hashed again, even when unverified chunks come before and after them.
#[tokio::test]
async fn a_copy_is_verified_by_its_root_and_gets_correct_piece_hashes() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await;
    let bytes = content(3 * P + 700, 4);
    let len = ByteLen(bytes.len() as u64);
    let intact = fill(&store, &bytes).await.unwrap();
    let (hashes, root) = (intact.pieces().unwrap().to_vec(), intact.root().unwrap());
    let mut names = Vec::new();
    // The bytes from `from` to `upto` are written as verified chunks, and the rest as unverified ones.
    for (from, upto) in [(0, 4 * P), (0, P + 400_000), (70_000, 2 * P + 5), (P, 2 * P + 300_000)] {
        // The digest is deliberately wrong: a blob that is verified by its root is not checked against its digest.
        let name = sha256(format!("{from} {upto}").as_bytes());
        let mut writer = store.begin(&name, len).await.unwrap();
        writer.verify_by_root(root);
        writer.write(bytes.slice(..from)).await.unwrap();
        let (mut check, mut parts) = (PieceVerifier::new(len, from as u64, hashes.clone()).unwrap(), Vec::new());
        for chunk in bytes[from..].chunks(300_000) {
            check.feed(Bytes::copy_from_slice(chunk), &mut parts).unwrap();
        }
        for part in parts {
            if writer.resume_at() < upto as u64 {
                writer.write_chunk(part).await.unwrap();
            }
        }
        let rest = writer.resume_at() as usize;
        writer.write(bytes.slice(rest..)).await.unwrap();
        assert_eq!(read(writer.publish().await.unwrap()).await.unwrap(), bytes, "{from} {upto}");
        names.push(name);
    }
    let mut wrong = store.begin(&sha256(b"wrong"), len).await.unwrap();
    wrong.verify_by_root([7; 32]);
    wrong.write(bytes.clone()).await.unwrap();
    assert!(matches!(wrong.publish().await, Err(StorageError::Mismatch { .. })));
    // After a restart, the first read checks each piece against its stored hash.
    let again = open(&disk.crash(None)).await;
    for name in names {
        assert_eq!(read(open_complete(&again, &name).await).await.unwrap(), bytes);
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_blob_stays_partial_and_an_overlong_one_is_discarded() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await;
    let bytes = content(P + 100, 1);
    let digest = sha256(&bytes);
    let begin = || store.begin(&digest, ByteLen(bytes.len() as u64));
    let mut writer = begin().await.unwrap();
    writer.write(bytes.slice(..P)).await.unwrap();
    assert!(matches!(begin().await, Err(StorageError::Busy { .. })));
    assert!(matches!(store.find(&digest).await.unwrap(), BlobLookup::Partial(_)));
    assert!(matches!(store.remove(&digest).await, Err(StorageError::Busy { .. })));
    assert!(matches!(writer.publish().await, Err(StorageError::Incomplete { .. })));
    assert!(is_absent(&store, &digest).await);
    let mut writer = begin().await.unwrap();
    assert_eq!(writer.resume_at(), P as u64);
    let too_long = writer.write(content(101, 1)).await;
    assert!(matches!(too_long, Err(StorageError::TooLong { .. })));
    drop(writer);
    assert_eq!(file_count(&disk, "partial"), 0);
}

#[tokio::test]
async fn an_interrupted_fill_resumes_after_its_last_valid_piece() {
    let disk = MemoryDisk::default();
    let bytes = content(5 * P + 77, 1);
    let digest = sha256(&bytes);
    let len = ByteLen(bytes.len() as u64);
    let store = open(&disk).await;
    let mut writer = store.begin(&digest, len).await.unwrap();
    writer.write(bytes.slice(..4 * P + 600)).await.unwrap();
    let mut reader = writer.reader().range(ByteRange { start: 4 * P as u64, end: len.0 });
    writer.abandon().await;
    while let Some(Ok(_)) = reader.chunk().await {}
    assert!(matches!(store.begin(&digest, len).await.unwrap().resume_at(), n if n == 4 * P as u64));

    // Simulate a power loss, and corrupt one piece before the restart.
    let after = disk.crash(None);
    let path = Path::new(DIR).join("partial").join(format!("sha256-{}", digest.hex()));
    after.corrupt(&path, 2 * P + 5);
    let store = open(&after).await;
    assert!(store.usage().used.0 > 0, "a partial file must count as used space");
    let writer = store.begin(&digest, len).await.unwrap();
    assert_eq!(writer.resume_at(), 2 * P as u64);
    drop(writer);
    let other = store.begin(&digest, ByteLen(len.0 - 1)).await.unwrap();
    assert_eq!(other.resume_at(), 0, "a partial file of another length must not be resumed");
    drop(other);
    assert_eq!(read(fill(&store, &bytes).await.unwrap()).await.unwrap(), bytes);
}

#[tokio::test]
async fn a_bad_piece_is_never_sent_and_the_blob_is_fetched_again() {
    let disk = MemoryDisk::default();
    let bytes = content(3 * P, 1);
    let digest = sha256(&bytes);
    drop(fill(&open(&disk).await, &bytes).await.unwrap());
    let path = Path::new(DIR).join("sealed").join(&digest.hex()[..2]).join(format!("sha256-{}", digest.hex()));
    disk.corrupt(&path, P + 12);
    let mut registry = Registry::default();
    let store = BlobStore::open(host(&disk), config(), Arc::new(AlwaysEvictable), &mut registry).await.unwrap();
    let elsewhere = ByteRange { start: 2 * P as u64, end: 2 * P as u64 + 10 };
    assert_eq!(read(open_complete(&store, &digest).await.range(elsewhere)).await.unwrap(), bytes[2 * P..2 * P + 10]);
    let mut other = open_complete(&store, &digest).await;
    let within = ByteRange { start: P as u64 + 100, end: P as u64 + 200 };
    let outcome = read(open_complete(&store, &digest).await.range(within)).await;
    assert!(
        matches!(outcome, Err(StorageError::Quarantined { .. })),
        "a read of intact bytes in a damaged piece must fail"
    );
    assert!(
        matches!(other.chunk().await, Some(Err(StorageError::Quarantined { .. }))),
        "the blob's other readers must fail too"
    );
    assert!(is_absent(&store, &digest).await);
    assert_eq!((file_count(&disk, "quarantine"), store.usage().quarantined, store.usage().blobs), (1, 1, 0));
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    assert!(text.contains("flotilla_blobs_quarantined_total 1"), "{text}");
    assert!(text.contains("flotilla_storage_bytes{class=\"sealed\"} 0"), "{text}");
    assert_eq!(read(fill(&store, &bytes).await.unwrap()).await.unwrap(), bytes);
    assert_eq!(open(&disk).await.usage().quarantined, 1);
}

#[tokio::test]
async fn a_damaged_outboard_is_rebuilt_if_the_data_matches_the_digest() {
    let disk = MemoryDisk::default();
    let (bytes, bad) = (content(2 * P + 1, 1), content(2 * P + 1, 2));
    for bytes in [&bytes, &bad] {
        drop(fill(&open(&disk).await, bytes).await.unwrap());
        let digest = sha256(bytes);
        let path = Path::new(DIR).join("sealed").join(&digest.hex()[..2]).join(format!("sha256-{}", digest.hex()));
        disk.corrupt(&path.with_extension("pieces"), 60);
        if bytes == &bad {
            disk.corrupt(&path, 60);
        }
    }
    let store = open(&disk).await;
    assert_eq!(read(open_complete(&store, &sha256(&bytes)).await).await.unwrap(), bytes);
    assert!(is_absent(&store, &sha256(&bad)).await);
    assert_eq!(file_count(&disk, "quarantine"), 1);
}

#[tokio::test]
async fn many_fast_readers_get_chunks_that_fit_the_processor_cache() {
    let store = open(&MemoryDisk::default()).await;
    let bytes = content(3 << 20, 9);
    let first = fill(&store, &bytes).await.unwrap();
    let (mut readers, mut lengths) = (Vec::new(), Vec::new());
    for _ in 0..5 {
        let mut reader = first.reopen();
        lengths.push(reader.chunk().await.unwrap().unwrap().len() >> 10);
        readers.push(reader);
    }
    assert_eq!(lengths, [1024, 1024, 1024, 256, 256]);
    for (reader, length) in readers.into_iter().zip(lengths) {
        assert!(read(reader).await.unwrap() == bytes[length << 10..]);
    }
    assert_eq!(first.reopen().chunk().await.unwrap().unwrap().len(), 1 << 20);
}

#[tokio::test]
async fn a_blob_with_an_open_reader_is_not_removed() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await;
    let bytes = content(P + 5, 1);
    let digest = sha256(&bytes);
    let reader = fill(&store, &bytes).await.unwrap();
    let again = reader.reopen();
    drop(reader);
    assert!(matches!(store.remove(&digest).await, Err(StorageError::Pinned { .. })));
    assert_eq!(read(again).await.unwrap(), bytes);
    store.remove(&digest).await.unwrap();
    store.remove(&digest).await.unwrap();
    assert!(is_absent(&store, &digest).await);
    assert_eq!((store.usage().used, store.usage().blobs), (ByteLen(0), 0));
    assert!(is_absent(&open(&disk.crash(None)).await, &digest).await, "the removal must survive a crash");
}

#[tokio::test]
async fn a_blob_that_does_not_fit_is_refused_and_idle_partials_are_evicted() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await;
    let digest = |n: u8| sha256(&[n]);
    let full = |outcome: Result<PartialWriter, StorageError>| matches!(outcome, Err(StorageError::Full { .. }));
    assert!(full(store.begin(&digest(0), ByteLen::mib(101)).await));
    let first = store.begin(&digest(1), ByteLen::mib(60)).await.unwrap();
    assert!(full(store.begin(&digest(2), ByteLen::mib(41)).await), "an active writer must keep its reserved space");
    drop(first);
    let mut idle = store.begin(&digest(3), ByteLen::mib(60)).await.unwrap();
    idle.write(content(30 * P, 1)).await.unwrap();
    idle.abandon().await;
    assert_eq!(store.usage().used, ByteLen::mib(30));
    let large = store.begin(&digest(4), ByteLen::mib(80)).await.unwrap();
    drop(large);
    disk.set_free(10 << 20);
    assert!(full(store.begin(&digest(5), ByteLen::mib(10)).await), "a blob must not use the disk's reserve");
    assert!(store.begin(&digest(5), ByteLen::mib(9)).await.is_ok());
    assert_eq!(store.usage().free, ByteLen::mib(10));
}

#[tokio::test]
async fn stale_partials_are_removed() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await;
    let of = |seed| sha256(&content(5 * P, seed));
    for seed in [1, 2] {
        let mut left = store.begin(&of(seed), ByteLen(5 * P as u64)).await.unwrap();
        left.write(content(P, seed)).await.unwrap();
        left.abandon().await;
    }
    let written = |seed, at| disk.set_modified(&store.0.layout.partial(&of(seed)).data, Timestamp(at)).unwrap();
    written(1, 1_000);
    written(2, 2_000);
    assert_eq!(store.remove_stale_partials(Timestamp(2_000)).await.unwrap(), 1);
    let writer = store.begin(&of(1), ByteLen(5 * P as u64)).await.unwrap();
    assert_eq!(writer.resume_at(), 0);
    let writer = store.begin(&of(2), ByteLen(5 * P as u64)).await.unwrap();
    assert_eq!(writer.resume_at(), P as u64);
}

#[tokio::test]
async fn a_disk_that_fills_up_fails_readers_and_frees_the_partial() {
    let disk = MemoryDisk::default();
    let store = open(&disk).await;
    let bytes = content(3 * P, 1);
    let digest = sha256(&bytes);
    let mut writer = store.begin(&digest, ByteLen(bytes.len() as u64)).await.unwrap();
    let mut reader = writer.reader();
    writer.write(bytes.slice(..P)).await.unwrap();
    assert!(reader.chunk().await.unwrap().is_ok());
    disk.fail(Some(Fault::once(1, io::ErrorKind::StorageFull)));
    let mut outcome = Ok(());
    for _ in 0..8 {
        outcome = writer.write(bytes.slice(P..P + 1000)).await;
        tokio::task::yield_now().await;
    }
    assert!(matches!(outcome, Err(StorageError::Full { .. })));
    let position = loop {
        match reader.chunk().await.unwrap() {
            Ok(_) => {}
            Err(StorageError::Full { .. }) => break reader.position(),
            Err(other) => panic!("{other}"),
        }
    };
    assert!(position <= P as u64);
    drop(writer);
    tokio::task::yield_now().await;
    assert_eq!((file_count(&disk, "partial"), store.usage().used), (0, ByteLen(0)));
}

/// Fills the blobs and then removes the first one, as far as the failing disk allows. Returns the digests that must
/// exist afterwards, and the digests that must be gone.
async fn run_workload(disk: &MemoryDisk, blobs: &[(Digest, Bytes)]) -> (Vec<Digest>, Vec<Digest>) {
    let (mut completed, mut removed) = (Vec::new(), Vec::new());
    let Ok(store) = BlobStore::open(host(disk), config(), Arc::new(AlwaysEvictable), &mut Registry::default()).await
    else {
        return (completed, removed);
    };
    for (digest, bytes) in blobs {
        if fill_as(&store, digest, bytes).await.is_ok() {
            completed.push(*digest);
        }
    }
    if let Some(first) = completed.first().copied() {
        completed.remove(0);
        if store.remove(&first).await.is_ok() {
            removed.push(first);
        }
    }
    (completed, removed)
}

#[tokio::test]
async fn power_loss_at_any_step_loses_no_published_blob_and_publishes_no_wrong_one() {
    let blobs = [content(P + 300_000, 1), content(1000, 2), content(70_000, 3)].map(|bytes| (sha256(&bytes), bytes));
    let intact = MemoryDisk::default();
    run_workload(&intact, &blobs).await;
    for step in 1..=intact.steps() {
        for seed in [None, Some(step), Some(step + 10_000)] {
            let disk = MemoryDisk::default();
            disk.fail(Some(Fault::cut(step)));
            let (must_exist, removed) = run_workload(&disk, &blobs).await;
            let after = disk.crash(seed);
            let store = open(&after).await;
            for (digest, bytes) in &blobs {
                match store.find(digest).await.unwrap() {
                    BlobLookup::Complete(reader) => {
                        assert!(!removed.contains(digest), "step {step}: a removed blob must not come back");
                        assert_eq!(read(reader).await.unwrap(), *bytes, "step {step}, seed {seed:?}");
                    }
                    BlobLookup::Partial(_) => panic!("no blob may be partial after a restart"),
                    BlobLookup::Absent => {
                        assert!(!must_exist.contains(digest), "step {step}, seed {seed:?}: a published blob was lost");
                        let reader = fill_as(&store, digest, bytes)
                            .await
                            .expect("a leftover partial file must not block a fill");
                        assert_eq!(read(reader).await.unwrap(), *bytes);
                    }
                }
            }
            let usage = store.usage();
            let bytes: usize = blobs.iter().map(|(_, bytes)| bytes.len()).sum();
            assert_eq!((usage.blobs, usage.quarantined), (3, 0), "step {step}, seed {seed:?}");
            assert_eq!(usage.used, ByteLen(bytes as u64), "step {step}, seed {seed:?}: the usage must match the disk");
        }
    }
}

#[tokio::test]
async fn a_batch_of_removals_is_durable_although_one_of_them_fails() {
    let disk = crate::test_disk::TestDisk::default();
    let (store, mut hidden) = (open(&disk).await, Vec::new());
    for bytes in (0..60).map(|seed| content(1_000, seed)) {
        drop(fill(&store, &bytes).await.unwrap());
        hidden.extend(store.hide(&sha256(&bytes), Duration::ZERO).await.unwrap());
    }
    let stuck = *hidden[7].digest();
    disk.make_immovable(&store.0.layout.complete(&stuck).data);
    assert_eq!(Vec::from_iter(store.remove_all(hidden).await.into_keys()), [stuck]);
    assert!(!is_absent(&store, &stuck).await);
    assert_eq!(open(&disk.memory.crash(None)).await.digests_page(0, 100).0, [stuck]);
}
