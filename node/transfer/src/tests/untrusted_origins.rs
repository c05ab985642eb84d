//! Tests that the responses of one requester's origin neither fail other requesters nor prove that they may read the
//! blob.

use flotilla_base::{LogIndex, NodeId};
use flotilla_registry::cache_rule::Origin;

use super::{fleet::Fleet, *};
use crate::cluster::protocol::{WantMode, WantRequest};

/// A loop error depends on the caches that the first request passed through. It must not fail other requests that join
/// the fill.
#[tokio::test(start_paused = true)]
async fn a_loop_error_fails_only_the_request_that_looped() {
    let bench = TestNode::new().await;
    let bytes = blob_of(12, LEN);
    let gate = bench.fetch.script_gated("a", Reply::Loop);
    bench.fetch.script("a", [Reply::body(&bytes)]);
    bench.fetch.trust("a");
    let opening = || {
        let (transfer, wanted) = (bench.transfer.clone(), wanted(&bytes, "a"));
        tokio::spawn(async move { transfer.open(&wanted).await })
    };
    let first = opening();
    bench.fetch.wait_for_request("a").await;
    let unproven = {
        let (transfer, wanted) = (bench.transfer.clone(), wanted(&bytes, "a"));
        tokio::spawn(async move {
            transfer.open_unproven(&wanted, &Priority::Authenticated.into(), &ignore_delivery()).await
        })
    };
    let second = opening();
    bench.wait_for_followers(&wanted(&bytes, "a").digest, 3).await;
    gate.send(()).unwrap();
    assert!(first.await.unwrap().err().unwrap().is_loop());
    assert_eq!(read_all(expect_local(second.await.unwrap().unwrap())).await.unwrap(), bytes);
    assert_eq!(read_all(expect_local(unproven.await.unwrap().unwrap().unwrap())).await.unwrap(), bytes);
    assert_eq!(bench.fetch.opened().len(), 2, "the other two requests must share one retry");
}

#[tokio::test(start_paused = true)]
async fn a_fill_from_an_untrusted_origin_shares_no_bytes_with_other_sources() {
    let bench = TestNode::new().await;
    let bytes = blob_of(12, LEN);
    bench.fetch.script("hostile", [Reply::truncated(&bytes, 2 << 20)]);
    bench.fetch.script("good", [Reply::body(&bytes)]);
    let unproven = bench
        .transfer
        .open_unproven(&wanted(&bytes, "hostile"), &Priority::Authenticated.into(), &ignore_delivery())
        .await
        .unwrap();
    let hostile = expect_local(unproven.unwrap());
    let completion = hostile.completion().unwrap();
    assert!(read_all(hostile).await.is_err());
    assert!(!completion.matched().await);
    assert_eq!(pull_blob(&bench.transfer, &wanted(&bytes, "good")).await, bytes);
    assert_eq!(
        bench.fetch.opened().last(),
        Some(&("good".to_owned(), 0)),
        "no fill may resume a proof fill's partial file"
    );
    let held = bench
        .transfer
        .open_unproven(&wanted(&bytes, "hostile"), &Priority::Authenticated.into(), &ignore_delivery())
        .await
        .unwrap();
    assert!(held.is_none(), "a stored blob must not count as another origin's proof (invariant 6)");
}

#[tokio::test(start_paused = true)]
async fn bytes_from_an_untrusted_origin_reach_only_its_own_requesters() {
    let bench = TestNode::new().await;
    let (bytes, garbage) = (blob_of(21, LEN), blob_of(22, LEN));
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("hostile", [reply, Reply::body(&bytes)]);
    bench.fetch.script("good", [Reply::body(&bytes)]);
    let unproven = bench
        .transfer
        .open_unproven(&wanted(&bytes, "hostile"), &Priority::Authenticated.into(), &ignore_delivery())
        .await
        .unwrap();
    let mut hostile = expect_local(unproven.unwrap());
    feed.send(Ok(garbage.slice(..1_500_000))).await.unwrap();
    let unread = hostile.reopen();
    hostile.chunk().await.unwrap().unwrap();
    let mut requesters = tokio::task::JoinSet::new();
    for _ in 0..5 {
        let (transfer, wanted) = (bench.transfer.clone(), wanted(&bytes, "good"));
        requesters.spawn(async move { pull_blob(&transfer, &wanted).await });
    }
    while let Some(got) = requesters.join_next().await {
        assert!(got.unwrap() == bytes);
    }
    assert!(read_all(hostile).await.is_err(), "the hostile origin's read must not complete (invariant 2)");
    assert!(read_all(unread).await.unwrap() == bytes);
    let opened = bench.fetch.opened();
    let good = opened.iter().filter(|(rule, _)| rule == "good").count();
    assert_eq!(
        (good, opened.len()),
        (1, 3),
        "the good origin must be asked once, and the hostile one again for its reader"
    );
}

#[tokio::test(start_paused = true)]
async fn a_source_that_never_answered_has_proven_nothing() {
    let host = Host { disk: Arc::new(MemoryDisk::default()), ..Host::system() };
    let bench = TestNode::with(host, ByteLen::gib(1)).await;
    let bytes = blob_of(24, LEN);
    let _silent = bench.fetch.script_gated("silent", Reply::Absent);
    bench.fetch.script("b", [Reply::body(&bytes)]);
    bench.fetch.trust("silent");
    let unproven = tokio::spawn({
        let (transfer, wanted) = (bench.transfer.clone(), wanted(&bytes, "silent"));
        async move { transfer.open_unproven(&wanted, &Priority::Authenticated.into(), &ignore_delivery()).await }
    });
    bench.fetch.wait_for_request("silent").await;
    assert_eq!(pull_blob(&bench.transfer, &wanted(&bytes, "b")).await, bytes);
    assert!(
        unproven.await.unwrap().unwrap().is_none(),
        "another origin's bytes must not count as a proof (invariant 6)"
    );
}

#[tokio::test(start_paused = true)]
async fn a_partial_blob_from_another_source_is_not_served_for_an_untrusted_origin() {
    let bench = TestNode::new().await;
    let (bytes, garbage) = (blob_of(13, LEN), blob_of(14, LEN));
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("good", [Reply::truncated(&bytes, 2 << 20)]);
    bench.fetch.script("hostile", [reply]);
    let good = expect_local(bench.transfer.open(&wanted(&bytes, "good")).await.unwrap());
    assert!(read_all(good).await.is_err());
    let blob = bench
        .transfer
        .open_unproven(&wanted(&bytes, "hostile"), &Priority::Authenticated.into(), &ignore_delivery())
        .await
        .unwrap()
        .unwrap();
    feed.send(Ok(garbage.slice(..1_500_000))).await.unwrap();
    let first = blob.into_stream().chunk().await.unwrap().unwrap();
    assert!(!first.is_empty() && garbage.starts_with(&first), "the stream must not use another source's partial blob");
}

#[tokio::test(start_paused = true)]
async fn a_request_bound_to_an_origin_gets_no_bytes_from_other_sources() {
    let (fleet, stored, arriving) = (Fleet::new(3).await, blob_of(25, LEN), blob_of(26, LEN));
    let (head, other) = (&fleet.nodes[0], &fleet.nodes[1]);
    fake::store_blob(&head.blobs, &stored).await;
    let (reply, feed) = Reply::fed(LEN);
    fleet.fetch.script("good", [reply]);
    feed.send(Ok(arriving.slice(..1_500_000))).await.unwrap();
    let _reader = head.transfer.open(&wanted(&arriving, "good")).await.unwrap();

    for bytes in [&stored, &arriving] {
        for mode in [WantMode::FromOrigin, WantMode::LeadFromOrigin] {
            let BlobRequest { digest, priority, .. } = wanted(bytes, "hostile");
            let origins = vec![origin("hostile")];
            let request = WantRequest { digest, len: None, origins, priority, from: 0, mode, seen: LogIndex(0) };
            assert!(other.transfer.core.cluster.want(head.id, &request).await.is_err(), "{mode:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_space_passes_through_the_download_of_the_region_head() {
    let bytes = blob_of(27, LEN);
    let wanted = wanted(&bytes, "added");
    let requester = Fleet::new(3).await.candidates(&wanted.digest)[2];
    let nodes = [1, 2, 3].map(|id| (NodeId(id), "r"));
    let fleet =
        Fleet::with_store_sizes(&nodes, |node| if node == requester { ByteLen::mib(1) } else { ByteLen::gib(1) }).await;
    fleet.fetch.script("added", [Reply::body(&bytes)]);
    let opened =
        fleet.node(requester).transfer.open_unproven(&wanted, &wanted.priority.into(), &ignore_delivery()).await;
    assert_eq!(fake::read_stream(expect_pass_through(opened.unwrap().unwrap()).1).await.unwrap(), bytes);
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_linked_repository_of_the_same_host_joins_a_fill_without_preempting_it() {
    let (bench, bytes) = (TestNode::new().await, blob_of(28, LEN));
    let (reply, feed) = Reply::fed(LEN);
    bench.fetch.script("added", [reply, Reply::body(&bytes)]);
    let unproven = wanted(&bytes, "added");
    let opened = bench.transfer.open_unproven(&unproven, &unproven.priority.into(), &ignore_delivery()).await;
    let first = expect_local(opened.unwrap().unwrap());
    let other = Origin { name: "other".parse().unwrap(), ..origin("added") };
    let second = expect_local(bench.transfer.open(&BlobRequest { origin: Some(other), ..unproven }).await.unwrap());
    assert_eq!(bench.fetch.opened().len(), 1);
    feed.send(Ok(bytes.clone())).await.unwrap();
    assert!(read_all(first).await.unwrap() == bytes && read_all(second).await.unwrap() == bytes);
}

#[tokio::test(start_paused = true)]
async fn the_requester_resumes_an_untrusted_download_when_the_region_head_dies_or_stops() {
    for dies in [true, false] {
        let (fleet, bytes) = (Fleet::new(3).await, blob_of(29, LEN));
        let (reply, feed) = Reply::fed(LEN);
        fleet.fetch.script("added", [reply, Reply::body(&bytes)]);
        let wanted = wanted(&bytes, "added");
        let order = fleet.candidates(&wanted.digest);
        feed.send(Ok(bytes.slice(..1_500_000))).await.unwrap();
        let opened =
            fleet.node(order[2]).transfer.open_unproven(&wanted, &wanted.priority.into(), &ignore_delivery()).await;
        let mut reader = expect_local(opened.unwrap().unwrap());
        let full_reader = reader.reopen();
        reader.chunk().await.unwrap().unwrap();
        if dies {
            fleet.kill(order[0]);
        } else {
            // Preempting the fill frees the lease at once, so the next candidate could start again from the first byte.
            fleet.node(order[0]).transfer.core.fill_of(&wanted.digest).unwrap().preempt();
        }
        assert!(read_all(full_reader).await.unwrap() == bytes);
        let opened = fleet.fetch.opened();
        assert!(matches!(opened[..], [(_, 0), (_, 1..)]), "dies: {dies}, {opened:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn clients_on_any_node_get_exactly_the_stored_pieces_that_the_origin_has_sent() {
    const PIECE: usize = 1 << 20;
    for is_honest in [true, false] {
        let (fleet, bytes) = (Fleet::new(3).await, blob_of(30, LEN));
        let wanted = wanted(&bytes, "added");
        let order = fleet.candidates(&wanted.digest);
        let (holder, other) = (fleet.node(order[0]), fleet.node(order[2]));
        fake::store_blob(&holder.blobs, &bytes).await;
        let (reply, feed) = Reply::fed(LEN);
        fleet.fetch.script("added", [reply]);
        let first = holder.transfer.deliver(&wanted, &ignore_delivery()).await.unwrap();
        let source = async |rule| other.transfer.delivery_origin(&wanted.digest, &origin(rule), Some(holder.id)).await;
        assert_eq!((source("added").await, source("elsewhere").await), (Some(origin("added")), None));
        let second = other.transfer.follow_delivery(&wanted, Some(holder.id), ignore_delivery()).await.unwrap();

        feed.send(Ok(bytes.slice(..PIECE + 100))).await.unwrap();
        let mut bodies = [first, second].map(|blob| expect_pass_through(blob).1);
        for body in &mut bodies {
            let mut received = Vec::new();
            while let Ok(chunk) = tokio::time::timeout(Duration::from_secs(600), body.chunk()).await {
                received.extend_from_slice(&chunk.unwrap().unwrap());
            }
            assert!(received == bytes[..PIECE], "{} bytes", received.len());
        }
        let rest = if is_honest { bytes.clone() } else { blob_of(31, LEN) };
        feed.send(Ok(rest.slice(PIECE + 100..))).await.unwrap();
        drop(feed);
        for body in bodies {
            assert!(fake::read_stream(body).await == if is_honest { Ok(bytes.slice(PIECE..)) } else { Err(0) });
        }
        assert_eq!(fleet.fetch.opened().len(), 1);
    }
}
