//! Tests of the data plane with the real blob store and scripted origins.
//!
//! Time is paused. It advances only when all tasks are waiting, and not during disk I/O.

mod availability;
mod cluster;
mod disks;
mod fairness;
mod fake;
mod fleet;
mod hanging_disk;
mod holders;
mod large_blobs;
mod ranges;
mod regions;
mod removal;
mod replicas;
mod rollouts;
mod untrusted_origins;
mod unusable_disks;
mod wrong_bytes;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange};
use flotilla_runtime::{Host, MemoryDisk};
use flotilla_upstream::{Priority, SharedPriority};

pub(crate) use self::fake::origin;
use self::fake::{Reply, TestNode, blob_of, expect_pass_through, read_all};
use crate::{Blob, BlobRequest, OnDelivered, Transfer, TransferError, fill::join::MAX_ANONYMOUS_FILLS};

/// The size of a test blob. It is larger than the final piece that the store holds back until the digest matches.
const LEN: usize = 3 << 20;

fn wanted(bytes: &Bytes, rule: &str) -> BlobRequest {
    BlobRequest {
        digest: fake::digest_of(bytes),
        len: None,
        origin: Some(origin(rule)),
        priority: Priority::Authenticated,
        is_for_agent: false,
    }
}

fn ignore_delivery() -> OnDelivered {
    Arc::new(|_| ())
}

fn expect_local(blob: Blob) -> crate::Reader {
    match blob {
        Blob::Local(reader) => reader,
        Blob::PassThrough { .. } => panic!("the blob should come from the store"),
    }
}

async fn pull_blob(transfer: &Arc<Transfer>, wanted: &BlobRequest) -> Bytes {
    read_all(expect_local(transfer.open(wanted).await.unwrap())).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn concurrent_requests_share_one_fetch() {
    let bench = TestNode::new().await;
    let bytes = blob_of(1, LEN);
    bench.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let mut requesters = tokio::task::JoinSet::new();
    for _ in 0..50 {
        let (transfer, wanted) = (bench.transfer.clone(), wanted.clone());
        requesters.spawn(async move { pull_blob(&transfer, &wanted).await });
    }
    while let Some(got) = requesters.join_next().await {
        assert_eq!(got.unwrap(), bytes);
    }
    assert_eq!(bench.fetch.opened(), [("a".to_owned(), 0)]);
    assert!(bench.transfer.wait_for_fill(&wanted.digest).await);
    let again = expect_local(bench.transfer.open(&wanted).await.unwrap());
    assert!(again.completion().is_none(), "a complete blob must be served without a fill");
    assert_eq!(read_all(again.range(ByteRange { start: 5, end: 9 })).await.unwrap(), bytes.slice(5..9));
}

/// A request looks for the blob before it starts a fill, and another fill may end in between.
#[tokio::test(start_paused = true)]
async fn a_fill_that_starts_just_after_another_has_ended_fetches_nothing() {
    let bench = TestNode::new().await;
    let bytes = blob_of(1, LEN);
    bench.fetch.script("a", [Reply::body(&bytes), Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    pull_blob(&bench.transfer, &wanted).await;
    assert!(bench.transfer.wait_for_fill(&wanted.digest).await);
    let late = bench.transfer.join(&wanted, None, None).await.unwrap().unwrap();
    assert!(late.started && bench.transfer.wait_for_fill(&wanted.digest).await);
    assert_eq!(bench.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_authenticated_caller_raises_the_priority_of_an_anonymous_fill() {
    let bench = TestNode::new().await;
    let bytes = blob_of(1, LEN);
    let gate = bench.fetch.script_gated("a", Reply::body(&bytes));
    let signed_in = wanted(&bytes, "a");
    let anonymous = BlobRequest { priority: Priority::Anonymous, ..signed_in.clone() };
    assert!(bench.transfer.open_if_started(&anonymous).await.unwrap().is_none(), "the call must not start a fill");
    assert!(bench.fetch.opened().is_empty());
    let first = tokio::spawn({
        let (transfer, wanted) = (bench.transfer.clone(), anonymous.clone());
        async move { pull_blob(&transfer, &wanted).await }
    });
    bench.fetch.wait_for_request("a").await;
    assert_eq!(bench.fetch.priorities(), [Priority::Anonymous]);
    let second = tokio::spawn({
        let (transfer, wanted) = (bench.transfer.clone(), signed_in.clone());
        async move { read_all(expect_local(transfer.open_if_started(&wanted).await.unwrap().unwrap())).await.unwrap() }
    });
    bench.transfer.followers(&signed_in.digest, 2).await;
    assert_eq!(bench.fetch.priorities(), [Priority::Authenticated]);
    gate.send(()).unwrap();
    assert_eq!((first.await.unwrap(), second.await.unwrap()), (bytes.clone(), bytes));
    assert_eq!(bench.fetch.opened().len(), 1);
    assert!(bench.transfer.open_if_started(&anonymous).await.unwrap().is_some(), "a stored blob must be opened");
}

#[tokio::test(start_paused = true)]
async fn anonymous_callers_cannot_take_all_fill_slots() {
    let bench = TestNode::new().await;
    let mut gates = Vec::new();
    let mut requesters = tokio::task::JoinSet::new();
    let mut ask = |n: usize, rule: &'static str, priority| {
        let bytes = blob_of(u64::try_from(n).unwrap(), 10);
        gates.push(bench.fetch.script_gated(rule, Reply::body(&bytes)));
        let (transfer, wanted) = (bench.transfer.clone(), BlobRequest { priority, ..wanted(&bytes, rule) });
        requesters.spawn(async move { transfer.open(&wanted).await.map(|_| ()) });
    };
    for n in 0..MAX_ANONYMOUS_FILLS {
        ask(n, ["a", "b"][n % 2], Priority::Anonymous);
    }
    bench.fetch.wait_for_request_count(MAX_ANONYMOUS_FILLS).await;
    let one_more = BlobRequest { priority: Priority::Anonymous, ..wanted(&blob_of(1000, 10), "c") };
    assert!(
        matches!(bench.transfer.open(&one_more).await, Err(TransferError::Busy)),
        "the limit on anonymous fills must apply across upstreams"
    );
    // Anonymous callers have also used up their quota for upstream `a`. Authenticated callers can still start fills
    // there and elsewhere.
    for (more, rule) in [(0, "a"), (1, "c")] {
        ask(MAX_ANONYMOUS_FILLS + more, rule, Priority::Authenticated);
        bench.fetch.wait_for_request_count(MAX_ANONYMOUS_FILLS + more + 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_length_and_first_bytes_are_served_before_the_rest_arrives() {
    let bench = TestNode::new().await;
    let bytes = blob_of(2, LEN);
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("a", [reply]);
    let mut reader = expect_local(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    assert_eq!(reader.len(), ByteLen(LEN as u64));
    feed.send(Ok(bytes.slice(..10))).await.unwrap();
    assert_eq!(reader.chunk().await.unwrap().unwrap(), bytes.slice(..10));
    feed.send(Ok(bytes.slice(10..))).await.unwrap();
    assert_eq!(read_all(reader).await.unwrap(), bytes.slice(10..));
}

#[tokio::test(start_paused = true)]
async fn a_fill_continues_after_its_client_disconnects() {
    let bench = TestNode::new().await;
    let bytes = blob_of(3, LEN);
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("a", [reply]);
    let wanted = wanted(&bytes, "a");
    drop(bench.transfer.open(&wanted).await.unwrap());
    feed.send(Ok(bytes.clone())).await.unwrap();
    assert!(bench.transfer.wait_for_fill(&wanted.digest).await);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_fill_resumes_where_it_stopped() {
    let bench = TestNode::new().await;
    let bytes = blob_of(4, LEN);
    bench.fetch.script("a", [Reply::truncated(&bytes, 2 << 20), Reply::body(&bytes), Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let reader = expect_local(bench.transfer.open(&wanted).await.unwrap());
    assert!(
        matches!(read_all(reader).await, Err(TransferError::Upstream(_))),
        "the client must get the upstream's error"
    );
    assert!(!bench.transfer.wait_for_fill(&wanted.digest).await);
    assert_eq!(pull_blob(&bench.transfer, &wanted).await, bytes);
    let opened = bench.fetch.opened();
    // The length is unknown, so the stored part is found only after the first response header. A second request then
    // fetches only the rest.
    assert_eq!(opened.last(), Some(&("a".to_owned(), 2 << 20)), "{opened:?}");
}

#[tokio::test(start_paused = true)]
async fn the_next_source_resumes_where_the_first_failed() {
    let bench = TestNode::new().await;
    let bytes = blob_of(5, LEN);
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("a", [reply]);
    bench.fetch.script("b", [Reply::body(&bytes)]);
    let first = expect_local(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    let second = expect_local(bench.transfer.open(&wanted(&bytes, "b")).await.unwrap());
    feed.send(Ok(bytes.slice(..1_000_000))).await.unwrap();
    feed.send(Err(fake::cut())).await.unwrap();
    assert_eq!(read_all(first).await.unwrap(), bytes);
    assert_eq!(read_all(second).await.unwrap(), bytes);
    assert_eq!(bench.fetch.opened(), [("a".to_owned(), 0), ("b".to_owned(), 1_000_000)]);
}

#[tokio::test(start_paused = true)]
async fn wrong_bytes_never_complete_and_are_not_kept() {
    let bench = TestNode::new().await;
    let (bytes, other) = (blob_of(6, LEN), blob_of(7, LEN));
    bench.fetch.script("a", [Reply::body(&other)]);
    let wanted = wanted(&bytes, "a");
    let mut reader = expect_local(bench.transfer.open(&wanted).await.unwrap());
    let mut got = 0;
    let error = loop {
        match reader.chunk().await.unwrap() {
            Ok(chunk) => got += chunk.len(),
            Err(error) => break error,
        }
    };
    assert!(matches!(error, TransferError::Mismatch(_)), "{error:?}");
    assert!(got < LEN);
    assert!(!bench.transfer.wait_for_fill(&wanted.digest).await);
    bench.fetch.script("a", [Reply::body(&bytes)]);
    assert_eq!(pull_blob(&bench.transfer, &wanted).await, bytes, "the next pull must ask the upstream again");
    assert_eq!(bench.fetch.opened(), [("a".to_owned(), 0), ("a".to_owned(), 0)]);
}

#[tokio::test(start_paused = true)]
async fn a_mismatching_blob_from_several_sources_is_fetched_again_from_one() {
    let bench = TestNode::new().await;
    let (bytes, other) = (blob_of(8, LEN), blob_of(9, LEN));
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("a", [reply]);
    bench.fetch.script("b", [Reply::body(&bytes), Reply::body(&bytes)]);
    let first = expect_local(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    let second = bench.transfer.open(&wanted(&bytes, "b")).await.unwrap();
    feed.send(Ok(other.slice(..1_000_000))).await.unwrap();
    feed.send(Err(fake::cut())).await.unwrap();
    assert!(read_all(first).await.is_err(), "a reader that got wrong bytes must fail");
    drop(second);
    assert!(bench.transfer.wait_for_fill(&wanted(&bytes, "b").digest).await);
    assert_eq!(bench.fetch.opened().last(), Some(&("b".to_owned(), 0)));
}

#[tokio::test(start_paused = true)]
async fn not_found_is_returned_only_if_the_callers_source_lacks_the_blob() {
    let bench = TestNode::new().await;
    let bytes = blob_of(10, 100);
    bench.fetch.script("gone", [Reply::Absent]);
    bench.fetch.script("busy", [Reply::Throttled]);
    for _ in 0..2 {
        let gone = bench.transfer.open(&wanted(&bytes, "gone")).await;
        assert!(matches!(gone, Err(TransferError::NotFound(_))));
        let busy = bench.transfer.open(&wanted(&bytes, "busy")).await;
        assert!(matches!(busy, Err(TransferError::Upstream(_))));
    }
    assert_eq!(bench.fetch.opened().len(), 2, "both origins' answers must be cached");
    let none = BlobRequest { origin: None, ..wanted(&bytes, "gone") };
    assert!(matches!(bench.transfer.open(&none).await, Err(TransferError::NotFound(_))));
}

#[tokio::test(start_paused = true)]
async fn a_source_without_the_blob_does_not_fail_callers_whose_source_has_it() {
    let bench = TestNode::new().await;
    let bytes = blob_of(11, LEN);
    let gate = bench.fetch.script_gated("a", Reply::Absent);
    bench.fetch.script("b", [Reply::body(&bytes)]);
    let opening = |rule| {
        let (transfer, wanted) = (bench.transfer.clone(), wanted(&bytes, rule));
        tokio::spawn(async move { transfer.open(&wanted).await })
    };
    let unproven = {
        let (transfer, wanted) = (bench.transfer.clone(), wanted(&bytes, "a"));
        bench.fetch.trust("a");
        tokio::spawn(async move {
            transfer.open_unproven(&wanted, &Priority::Authenticated.into(), &ignore_delivery()).await
        })
    };
    bench.fetch.wait_for_request("a").await;
    let second = opening("b");
    bench.wait_for_followers(&wanted(&bytes, "b").digest, 2).await;
    gate.send(()).unwrap();
    assert_eq!(read_all(expect_local(second.await.unwrap().unwrap())).await.unwrap(), bytes);
    let unproven = unproven.await.unwrap();
    assert!(
        matches!(unproven, Err(TransferError::NotFound(_))),
        "an origin without a proof must not get the blob (invariant 6)"
    );
}

#[tokio::test(start_paused = true)]
async fn a_slow_source_is_abandoned_for_an_untried_one() {
    let host = Host { disk: Arc::new(MemoryDisk::default()), ..Host::system() };
    let bench = TestNode::with(host, ByteLen::gib(1)).await;
    let bytes = blob_of(23, LEN);
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("a", [reply]);
    bench.fetch.script("b", [Reply::body(&bytes)]);
    let first = expect_local(bench.transfer.open(&wanted(&bytes, "a")).await.unwrap());
    feed.send(Ok(bytes.slice(..1_000))).await.unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(bench.fetch.opened().len(), 1, "a slow origin must be kept while there is no other");
    let second = expect_local(bench.transfer.open(&wanted(&bytes, "b")).await.unwrap());
    let begun = tokio::time::Instant::now();
    assert_eq!(read_all(second).await.unwrap(), bytes);
    assert_eq!(read_all(first).await.unwrap(), bytes);
    assert!(begun.elapsed() < Duration::from_secs(8), "{:?}", begun.elapsed());
    assert_eq!(bench.fetch.opened(), [("a".to_owned(), 0), ("b".to_owned(), 1_000)]);
}

#[tokio::test(start_paused = true)]
async fn a_pass_through_stream_is_verified_and_reports_a_matching_digest() {
    let bench = TestNode::new().await;
    let (bytes, other) = (blob_of(14, LEN), blob_of(15, LEN));
    bench.fetch.script("right", [Reply::body(&bytes)]);
    bench.fetch.script("wrong", [Reply::body(&other)]);
    let (sender, receiver) = std::sync::mpsc::channel();
    for rule in ["right", "wrong"] {
        let sender = sender.clone();
        let done: OnDelivered = Arc::new(move |len| sender.send((rule, len)).unwrap());
        let (len, body) =
            expect_pass_through(bench.transfer.stream_from_origin(&wanted(&bytes, rule), &done).await.unwrap());
        assert_eq!(len, ByteLen(LEN as u64));
        let got = fake::read_stream(body).await;
        if rule == "right" {
            assert_eq!(got.unwrap(), bytes);
        } else {
            assert!(got.unwrap_err() <= LEN - (1 << 20), "the last piece must be held back (invariant 2)");
        }
    }
    drop(sender);
    assert_eq!(receiver.iter().collect::<Vec<_>>(), [("right", ByteLen(LEN as u64))]);
    assert!(bench.transfer.open_local(&wanted(&bytes, "right").digest).await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_blob_of_known_length_is_resumed_after_a_restart_with_one_request() {
    let (disk, dir) = (MemoryDisk::default(), std::path::Path::new("/blobs"));
    let host = || Host { disk: Arc::new(disk.clone()), ..Host::system() };
    let bytes = blob_of(20, LEN);
    let wanted = BlobRequest { len: Some(ByteLen(LEN as u64)), ..wanted(&bytes, "a") };
    let bench = TestNode::at(dir, host(), ByteLen::gib(1)).await;
    bench.fetch.script("a", [Reply::truncated(&bytes, 2 << 20)]);
    let cut = read_all(expect_local(bench.transfer.open(&wanted).await.unwrap())).await;
    assert!(cut.is_err());
    assert!(!bench.transfer.wait_for_fill(&wanted.digest).await);
    let again = TestNode::at(dir, host(), ByteLen::gib(1)).await;
    again.fetch.script("a", [Reply::body(&bytes)]);
    assert_eq!(pull_blob(&again.transfer, &wanted).await, bytes);
    assert_eq!(again.fetch.opened(), [("a".to_owned(), 2 << 20)]);
}

#[tokio::test(start_paused = true)]
async fn too_many_fills_without_a_client_pause_the_oldest_and_its_part_is_kept() {
    let bench = TestNode::new().await;
    let mut feeds = Vec::new();
    let oldest = blob_of(100, LEN);
    for n in 0..=crate::transfer::MAX_ORPHANED_FILLS {
        let bytes = blob_of(100 + n as u64, LEN);
        let rule = format!("r{n}");
        let (reply, feed) = Reply::fed(LEN);
        bench.fetch.script(&rule, [reply, Reply::body(&bytes), Reply::body(&bytes)]);
        let mut reader = expect_local(bench.transfer.open(&wanted(&bytes, &rule)).await.unwrap());
        feed.send(Ok(bytes.slice(..1_500_000))).await.unwrap();
        reader.chunk().await.unwrap().unwrap();
        feeds.push(feed);
    }
    assert!(
        !bench.transfer.wait_for_fill(&wanted(&oldest, "r0").digest).await,
        "the oldest fill must have been paused"
    );
    assert_eq!(bench.transfer.fills_in_flight(), crate::transfer::MAX_ORPHANED_FILLS as u64);
    assert_eq!(pull_blob(&bench.transfer, &wanted(&oldest, "r0")).await, oldest);
    let resumed = bench.fetch.opened().into_iter().any(|(rule, from)| rule == "r0" && from >= 1 << 20);
    assert!(resumed, "{:?}", bench.fetch.opened());
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_ends_fills_without_followers_and_keeps_their_partial_files() {
    let bench = TestNode::new().await;
    let bytes = blob_of(18, LEN);
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("a", [reply]);
    let wanted = wanted(&bytes, "a");
    let mut reader = expect_local(bench.transfer.open(&wanted).await.unwrap());
    feed.send(Ok(bytes.slice(..1_500_000))).await.unwrap();
    reader.chunk().await.unwrap().unwrap();
    drop(reader);
    assert!(bench.host.tasks.finish(Duration::from_secs(5)).await, "every fill must have ended");
    let writer = bench.blobs.begin(&wanted.digest, ByteLen(LEN as u64)).await.unwrap();
    assert!(writer.resume_at() >= 1 << 20);
    assert!(matches!(bench.transfer.open(&wanted).await, Err(TransferError::Stopping)));
}
