//! A disk that is full or fails does not fail a pull.

use flotilla_runtime::Fault;
use flotilla_storage::Found;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_blob_that_does_not_fit_passes_through() {
    let bench = Bench::with(Host::system(), ByteLen(LEN as u64 - 1)).await;
    let bytes = blob_of(16, LEN);
    bench.fetch.script("a", [Reply::body(&bytes)]);
    let (len, body) = through(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    assert_eq!(len, ByteLen(LEN as u64));
    assert_eq!(fake::drained_stream(body).await.unwrap(), bytes);
    assert!(bench.metric("flotilla_passthrough_total{reason=\"disk_full\"} 1"));
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_becomes_full_on_the_way_does_not_cut_the_readers() {
    let disk = MemoryDisk::default();
    let bench = Bench::with(Host { disk: Arc::new(disk.clone()), ..Host::system() }, ByteLen::gib(1)).await;
    let bytes = blob_of(17, LEN);
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("a", [reply, Reply::body(&bytes), Reply::body(&bytes)]);
    let mut whole = local(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    let range = whole.again().range(ByteRange { start: 500_000, end: 2_500_000 });
    feed.send(Ok(bytes.slice(..1_000_000))).await.unwrap();
    let first = whole.chunk().await.unwrap().unwrap();
    disk.fail(Some(Fault::once(1, std::io::ErrorKind::StorageFull)));
    feed.send(Ok(bytes.slice(1_000_000..))).await.unwrap();
    let rest = drained(whole).await.unwrap();
    assert_eq!([first, rest].concat(), bytes);
    assert_eq!(drained(range).await.unwrap(), bytes.slice(500_000..2_500_000));
    assert!(bench.metric("flotilla_passthrough_total{reason=\"rescue\"} 2"));
    assert!(matches!(bench.blobs.find(&wanted(&bytes, "a").digest).await.unwrap(), Found::Absent));
}

#[tokio::test(start_paused = true)]
async fn wrong_bytes_are_not_completed_by_right_ones_when_the_disk_fails() {
    let disk = MemoryDisk::default();
    let bench = Bench::with(Host { disk: Arc::new(disk.clone()), ..Host::system() }, ByteLen::gib(1)).await;
    let (bytes, other) = (blob_of(25, LEN), blob_of(26, LEN));
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("a", [reply, Reply::body(&bytes)]);
    let mut reader = local(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    feed.send(Ok(other.slice(..1_000_000))).await.unwrap();
    reader.chunk().await.unwrap().unwrap();
    disk.fail(Some(Fault::once(1, std::io::ErrorKind::StorageFull)));
    feed.send(Ok(other.slice(1_000_000..))).await.unwrap();
    assert!(matches!(drained(reader).await, Err(TransferError::Mismatch(_))));
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_takes_no_partials_lets_blobs_pass_through() {
    let disk = MemoryDisk::default();
    let bench = Bench::with(Host { disk: Arc::new(disk.clone()), ..Host::system() }, ByteLen::gib(1)).await;
    let bytes = blob_of(21, LEN);
    bench.fetch.script("a", [Reply::body(&bytes), Reply::body(&bytes)]);
    disk.fail(Some(Fault { step: 1, lasting: true, kind: std::io::ErrorKind::ReadOnlyFilesystem }));
    let (len, body) = through(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    assert_eq!(len, ByteLen(LEN as u64));
    assert_eq!(fake::drained_stream(body).await.unwrap(), bytes);
    assert!(bench.metric("flotilla_passthrough_total{reason=\"disk_failed\"} 1"));
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_fails_on_the_way_does_not_cut_the_readers() {
    let disk = MemoryDisk::default();
    let bench = Bench::with(Host { disk: Arc::new(disk.clone()), ..Host::system() }, ByteLen::gib(1)).await;
    let bytes = blob_of(22, LEN);
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("a", [reply, Reply::body(&bytes)]);
    let mut whole = local(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    feed.send(Ok(bytes.slice(..1_000_000))).await.unwrap();
    let first = whole.chunk().await.unwrap().unwrap();
    disk.fail(Some(Fault::once(1, std::io::ErrorKind::Other)));
    feed.send(Ok(bytes.slice(1_000_000..))).await.unwrap();
    assert_eq!([first, drained(whole).await.unwrap()].concat(), bytes);
}

#[tokio::test(start_paused = true)]
async fn a_held_piece_that_went_bad_is_replaced_by_the_origin_under_the_reader() {
    let (disk, dir) = (MemoryDisk::default(), std::path::Path::new("/blobs"));
    let host = || Host { disk: Arc::new(disk.clone()), ..Host::system() };
    let bytes = blob_of(19, LEN);
    let wanted = wanted(&bytes, "a");
    let bench = Bench::at(dir, host(), ByteLen::gib(1)).await;
    bench.fetch.script("a", [Reply::body(&bytes)]);
    pulled(&bench.transfer, &wanted).await;
    assert!(bench.transfer.sealed(&wanted.digest).await);
    let hex = wanted.digest.hex();
    let again = Bench::at(dir, host(), ByteLen::gib(1)).await;
    again.fetch.script("a", [Reply::body(&bytes)]);
    disk.corrupt(&fake::data_of(dir, &hex), (1 << 20) + 5);
    assert_eq!(pulled(&again.transfer, &wanted).await, bytes);
    assert_eq!(again.fetch.opened(), [("a".to_owned(), 0)]);
    assert!(again.transfer.sealed(&wanted.digest).await);
    assert!(again.transfer.blobs().verify(&wanted.digest).await.unwrap(), "the bad one is replaced");
}
