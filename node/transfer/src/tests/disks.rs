//! Tests that a full or failing disk does not make a pull fail.

use flotilla_runtime::Fault;
use flotilla_storage::BlobLookup;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_blob_that_does_not_fit_passes_through() {
    let bench = TestNode::with(Host::system(), ByteLen(LEN as u64 - 1)).await;
    let bytes = blob_of(16, LEN);
    bench.fetch.script("a", [Reply::body(&bytes)]);
    let (len, body) = expect_pass_through(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    assert_eq!(len, ByteLen(LEN as u64));
    assert_eq!(fake::read_stream(body).await.unwrap(), bytes);
    assert!(bench.has_metric("flotilla_passthrough_total{reason=\"disk_full\"} 1"));
}

#[tokio::test(start_paused = true)]
async fn readers_finish_when_the_disk_becomes_full_during_a_fill() {
    let disk = MemoryDisk::default();
    let bench = TestNode::with(Host { disk: Arc::new(disk.clone()), ..Host::system() }, ByteLen::gib(1)).await;
    let bytes = blob_of(17, LEN);
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("a", [reply, Reply::body(&bytes), Reply::body(&bytes)]);
    let mut full_reader = expect_local(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    let range = full_reader.reopen().range(ByteRange { start: 500_000, end: 2_500_000 });
    feed.send(Ok(bytes.slice(..1_000_000))).await.unwrap();
    let first = full_reader.chunk().await.unwrap().unwrap();
    disk.fail(Some(Fault::once(1, std::io::ErrorKind::StorageFull)));
    feed.send(Ok(bytes.slice(1_000_000..))).await.unwrap();
    let rest = read_all(full_reader).await.unwrap();
    assert_eq!([first, rest].concat(), bytes);
    assert_eq!(read_all(range).await.unwrap(), bytes.slice(500_000..2_500_000));
    assert!(bench.has_metric("flotilla_passthrough_total{reason=\"rescue\"} 2"));
    assert!(matches!(bench.blobs.find(&wanted(&bytes, "a").digest).await.unwrap(), BlobLookup::Absent));
}

#[tokio::test(start_paused = true)]
async fn wrong_bytes_are_not_completed_by_right_ones_when_the_disk_fails() {
    let disk = MemoryDisk::default();
    let bench = TestNode::with(Host { disk: Arc::new(disk.clone()), ..Host::system() }, ByteLen::gib(1)).await;
    let (bytes, other) = (blob_of(25, LEN), blob_of(26, LEN));
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("a", [reply, Reply::body(&bytes)]);
    let mut reader = expect_local(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    feed.send(Ok(other.slice(..1_000_000))).await.unwrap();
    reader.chunk().await.unwrap().unwrap();
    disk.fail(Some(Fault::once(1, std::io::ErrorKind::StorageFull)));
    feed.send(Ok(other.slice(1_000_000..))).await.unwrap();
    assert!(matches!(read_all(reader).await, Err(TransferError::Mismatch(_))));
}

#[tokio::test(start_paused = true)]
async fn blobs_pass_through_when_the_disk_is_read_only() {
    let disk = MemoryDisk::default();
    let bench = TestNode::with(Host { disk: Arc::new(disk.clone()), ..Host::system() }, ByteLen::gib(1)).await;
    let bytes = blob_of(21, LEN);
    bench.fetch.script("a", [Reply::body(&bytes), Reply::body(&bytes)]);
    disk.fail(Some(Fault { step: 1, is_permanent: true, kind: std::io::ErrorKind::ReadOnlyFilesystem }));
    let (len, body) = expect_pass_through(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    assert_eq!(len, ByteLen(LEN as u64));
    assert_eq!(fake::read_stream(body).await.unwrap(), bytes);
    assert!(bench.has_metric("flotilla_passthrough_total{reason=\"disk_failed\"} 1"));
}

#[tokio::test(start_paused = true)]
async fn readers_finish_when_the_disk_fails_during_a_fill() {
    let disk = MemoryDisk::default();
    let bench = TestNode::with(Host { disk: Arc::new(disk.clone()), ..Host::system() }, ByteLen::gib(1)).await;
    let bytes = blob_of(22, LEN);
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("a", [reply, Reply::body(&bytes)]);
    let mut full_reader = expect_local(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    feed.send(Ok(bytes.slice(..1_000_000))).await.unwrap();
    let first = full_reader.chunk().await.unwrap().unwrap();
    disk.fail(Some(Fault::once(1, std::io::ErrorKind::Other)));
    feed.send(Ok(bytes.slice(1_000_000..))).await.unwrap();
    assert_eq!([first, read_all(full_reader).await.unwrap()].concat(), bytes);
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_stored_blob_is_fetched_again_during_the_read() {
    let (disk, dir) = (MemoryDisk::default(), std::path::Path::new("/blobs"));
    let host = || Host { disk: Arc::new(disk.clone()), ..Host::system() };
    let bytes = blob_of(19, LEN);
    let wanted = wanted(&bytes, "a");
    let bench = TestNode::at(dir, host(), ByteLen::gib(1)).await;
    bench.fetch.script("a", [Reply::body(&bytes)]);
    pull_blob(&bench.transfer, &wanted).await;
    assert!(bench.transfer.wait_for_fill(&wanted.digest).await);
    let hex = wanted.digest.hex();
    let again = TestNode::at(dir, host(), ByteLen::gib(1)).await;
    again.fetch.script("a", [Reply::body(&bytes)]);
    disk.corrupt(&fake::data_path(dir, &hex), (1 << 20) + 5);
    assert_eq!(pull_blob(&again.transfer, &wanted).await, bytes);
    assert_eq!(again.fetch.opened(), [("a".to_owned(), 0)]);
    assert!(again.transfer.wait_for_fill(&wanted.digest).await);
    assert!(again.transfer.blobs().verify(&wanted.digest).await.unwrap(), "the corrupt copy must be replaced");
}
