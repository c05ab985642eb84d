//! Tests that a stalled upstream or slow clients cannot starve other requests, and that a full store causes no second
//! upstream request.

use super::*;

/// Returns a node whose store holds only 100 bytes, so that larger blobs pass through.
async fn node_with_tiny_store() -> TestNode {
    let host = Host { disk: Arc::new(MemoryDisk::default()), ..Host::system() };
    TestNode::with(host, ByteLen(100)).await
}

async fn open_pass_through(bench: &TestNode, bytes: &Bytes, rule: &str) -> flotilla_runtime::ByteStream {
    expect_pass_through(bench.transfer.open(&wanted(bytes, rule)).await.unwrap()).1
}

#[tokio::test(start_paused = true)]
async fn a_blob_that_does_not_fit_is_requested_once() {
    let bench = node_with_tiny_store().await;
    let bytes = blob_of(200, LEN);
    bench.fetch.script("a", [Reply::body(&bytes)]);
    let body = open_pass_through(&bench, &bytes, "a").await;
    assert_eq!(fake::read_stream(body).await.unwrap(), bytes);
    assert_eq!(bench.fetch.opened(), [("a".to_owned(), 0)]);
    assert_eq!(bench.transfer.fills_in_flight(), 0);
}

#[tokio::test(start_paused = true)]
async fn each_pass_through_requester_gets_its_own_download() {
    let bench = node_with_tiny_store().await;
    let bytes = blob_of(201, LEN);
    let gate = bench.fetch.script_gated("a", Reply::body(&bytes));
    bench.fetch.script("a", [Reply::body(&bytes)]);
    bench.fetch.script("b", [Reply::body(&bytes)]);
    let mut requesters = tokio::task::JoinSet::new();
    for (count, rule) in [(1, "a"), (2, "a"), (3, "b")] {
        let (transfer, wanted) = (bench.transfer.clone(), wanted(&bytes, rule));
        requesters.spawn(async move {
            fake::read_stream(expect_pass_through(transfer.open(&wanted).await.unwrap()).1).await
        });
        bench.fetch.wait_for_request("a").await;
        bench.wait_for_followers(&fake::digest_of(&bytes), count).await;
    }
    gate.send(()).unwrap();
    while let Some(got) = requesters.join_next().await {
        assert_eq!(got.unwrap().unwrap(), bytes);
    }
    let mut opened = bench.fetch.opened();
    opened.sort();
    assert_eq!(opened, [("a".to_owned(), 0), ("a".to_owned(), 0), ("b".to_owned(), 0)]);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_upstream_does_not_block_fills_from_other_upstreams() {
    let bench = TestNode::new().await;
    let mut requesters = tokio::task::JoinSet::new();
    let mut gates = Vec::new();
    let stalled = |n: usize| blob_of(1_000 + n as u64, 100);
    for n in 0..crate::fill::join::MAX_FILLS_PER_UPSTREAM {
        gates.push(bench.fetch.script_gated("stalls", Reply::body(&stalled(n))));
        let (transfer, wanted) = (bench.transfer.clone(), wanted(&stalled(n), "stalls"));
        requesters.spawn(async move { transfer.open(&wanted).await.map(|_| ()) });
    }
    bench.fetch.wait_for_request_count(crate::fill::join::MAX_FILLS_PER_UPSTREAM).await;
    let more = bench.transfer.open(&wanted(&stalled(999), "stalls")).await;
    assert!(matches!(more, Err(TransferError::Busy)));
    let bytes = blob_of(202, LEN);
    bench.fetch.script("works", [Reply::body(&bytes)]);
    assert_eq!(pull_blob(&bench.transfer, &wanted(&bytes, "works")).await, bytes);
    drop(gates);
    requesters.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn pass_through_downloads_wait_for_a_slot_but_fills_do_not() {
    let bench = node_with_tiny_store().await;
    let blobs: Vec<Bytes> = (0..=fake::PASS_THROUGH_SLOTS as u64).map(|n| blob_of(210 + n, LEN)).collect();
    bench.fetch.script("a", blobs.iter().map(Reply::body));
    let mut held = Vec::new();
    for bytes in &blobs[..fake::PASS_THROUGH_SLOTS] {
        held.push(open_pass_through(&bench, bytes, "a").await);
    }
    // All pass-through slots are taken. The download that the last fill opened is dropped, and is requested again once
    // a slot is free.
    let last = &blobs[fake::PASS_THROUGH_SLOTS];
    let mut next = std::pin::pin!(open_pass_through(&bench, last, "a"));
    assert!(tokio::time::timeout(Duration::from_millis(100), next.as_mut()).await.is_err());
    let small = blob_of(220, 90);
    bench.fetch.script("b", [Reply::body(&blobs[0])]);
    assert_eq!(fake::read_stream(open_pass_through(&bench, &blobs[0], "b").await).await.unwrap(), blobs[0]);
    bench.fetch.script("a", [Reply::body(&small), Reply::body(last)]);
    assert_eq!(pull_blob(&bench.transfer, &wanted(&small, "a")).await, small);
    held.pop();
    assert_eq!(fake::read_stream(next.await).await.unwrap(), *last);
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_is_disconnected_when_all_slots_are_taken() {
    let bench = node_with_tiny_store().await;
    let blobs: Vec<Bytes> = (0..fake::PASS_THROUGH_SLOTS as u64).map(|n| blob_of(230 + n, LEN)).collect();
    bench.fetch.script("a", blobs.iter().map(Reply::body));
    let mut slow_body = open_pass_through(&bench, &blobs[0], "a").await;
    let read_slowly = async |body: &mut flotilla_runtime::ByteStream, times: usize| {
        for _ in 0..times {
            if let Err(error) = body.chunk().await.unwrap() {
                return Some(TransferError::from_verified_stream(fake::digest_of(&blobs[0]), error));
            }
            tokio::time::advance(Duration::from_secs(5)).await;
        }
        None
    };
    assert!(read_slowly(&mut slow_body, 20).await.is_none(), "a slow client may stay while slots are free");
    let others = open_pass_through(&bench, &blobs[1], "a").await;
    assert!(matches!(read_slowly(&mut slow_body, 20).await, Some(TransferError::SlowClient(_))));
    assert!(slow_body.chunk().await.is_none(), "the slow client's stream must end without being dropped");
    assert!(bench.has_metric("flotilla_passthrough_slow_clients_total 1"));
    bench.fetch.script("a", [Reply::body(&blobs[0])]);
    let again = open_pass_through(&bench, &blobs[0], "a").await;
    assert_eq!(
        fake::read_stream(again).await.unwrap(),
        blobs[0],
        "a slow client must not count as a failure of the upstream"
    );
    assert_eq!(fake::read_stream(others).await.unwrap(), blobs[1]);
}

#[tokio::test(start_paused = true)]
async fn a_join_only_request_skips_a_fill_that_it_would_have_to_restart() {
    let bench = TestNode::new().await;
    let bytes = blob_of(240, LEN);
    let gate = bench.fetch.script_gated("unbelieved", Reply::body(&bytes));
    let (transfer, unproven) = (bench.transfer.clone(), wanted(&bytes, "unbelieved"));
    let turn = SharedPriority::from(unproven.priority);
    let fill = tokio::spawn(async move {
        let done: OnDelivered = Arc::new(|_| ());
        transfer.open_unproven(&unproven, &turn, &done).await.map(|blob| blob.map(expect_local))
    });
    bench.fetch.wait_for_request("unbelieved").await;
    assert!(bench.transfer.open_if_started(&wanted(&bytes, "a")).await.unwrap().is_none());
    gate.send(()).unwrap();
    let reader = fill.await.unwrap().unwrap().unwrap();
    assert_eq!(read_all(reader).await.unwrap(), bytes, "the proof fill must not be preempted");
    assert_eq!(bench.fetch.opened(), [("unbelieved".to_owned(), 0)]);
}
