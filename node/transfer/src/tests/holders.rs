//! Tests that a blob stored on any node is served despite other failures (invariants 4 and 13).

use std::time::Duration;

use flotilla_base::{ByteLen, LogIndex, NodeId};
use flotilla_upstream::UpstreamError;
use tokio::time::Instant;

use super::{
    LEN, expect_local,
    fake::{Reply, blob_of, digest_of, read_all, read_stream, store_blob},
    fleet::Fleet,
    ignore_delivery, pull_blob, wanted,
};
use crate::{
    Availability, BlobRequest, LeaseKey, TransferError,
    cluster::protocol::{WantMode, WantRequest},
    fill::join::MAX_FILLS_PER_UPSTREAM,
};

/// Reads the whole blob through `node`, and returns how long that took.
async fn took(fleet: &Fleet, node: NodeId, wanted: &BlobRequest) -> Duration {
    let begun = Instant::now();
    let reader = expect_local(fleet.node(node).transfer.open(wanted).await.unwrap());
    assert_eq!(digest_of(&read_all(reader).await.unwrap()), wanted.digest);
    begun.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_is_behind_in_the_log_serves_what_it_has() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(1, LEN);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    store_blob(&fleet.node(order[0]).blobs, &bytes).await;
    fleet.leave_behind(order[0]);
    took(&fleet, order[2], &wanted).await;
    assert!(fleet.fetch.opened().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_region_head_that_stays_behind_in_the_log_is_skipped() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(2, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    fleet.leave_behind(order[0]);
    let took = took(&fleet, order[2], &wanted).await;
    assert!(
        took > Duration::from_secs(1) && took < Duration::from_secs(4),
        "the head's keep-alives must delay the pull only briefly: {took:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_stored_blob_is_copied_without_waiting_for_a_lease() {
    let nodes = [1, 2, 3].map(|id| (NodeId(id), "r"));
    let fleet = Fleet::without_warm_up(&nodes, |_| ByteLen::gib(1)).await;
    let bytes = blob_of(3, LEN);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    store_blob(&fleet.node(order[1]).blobs, &bytes).await;
    let took = took(&fleet, order[0], &wanted).await;
    assert!(took < Duration::from_secs(1), "{took:?}");
}

/// The owners may have evicted their copies, or a rejoin may have given the holder another place in the ring.
#[tokio::test(start_paused = true)]
async fn a_blob_is_served_from_any_node_even_if_the_others_have_no_room() {
    for (room, is_pushed) in
        [(ByteLen::gib(1), true), (ByteLen::gib(1), false), (ByteLen(1), true), (ByteLen(1), false)]
    {
        let (nodes, bytes) = (Vec::from_iter((1..=8).map(|id| (NodeId(id), "r"))), blob_of(30, LEN));
        let wanted = BlobRequest { len: Some(ByteLen(LEN as u64)), ..wanted(&bytes, "a") };
        let likely = Fleet::new(8).await.node(NodeId(1)).transfer.core.cluster.read_set(&wanted.digest);
        let holder = (1..=8).map(NodeId).find(|node| !likely.contains(node)).unwrap();
        let fleet = Fleet::with_store_sizes(&nodes, |node| if node == holder { ByteLen::gib(1) } else { room }).await;
        fleet.fetch.script("a", (0..8).map(|_| Reply::Throttled));
        match is_pushed {
            true => fleet.record_push(wanted.digest, ByteLen(LEN as u64), Vec::new()),
            false => fleet.record_link(wanted.digest, ByteLen(LEN as u64)),
        }
        store_blob(&fleet.node(holder).blobs, &bytes).await;
        let transfer = &fleet.node(likely[3]).transfer;
        assert_eq!(transfer.availability(&[wanted.digest], Availability::Readable).await, [Availability::Readable]);
        let blob = fleet
            .node(likely[3])
            .transfer
            .open(&wanted)
            .await
            .unwrap_or_else(|error| panic!("{room}, {is_pushed}: {error}"));
        assert_eq!(read_stream(blob.into_stream()).await.unwrap(), bytes);
        assert!(fleet.fetch.opened().is_empty(), "a stored blob must not be fetched again");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_copies_from_a_holder_that_its_region_head_cannot_reach() {
    let far = NodeId(4);
    let fleet = Fleet::with_nodes(&[(NodeId(1), "r"), (NodeId(2), "r"), (NodeId(3), "r"), (far, "s")]).await;
    let bytes = blob_of(31, LEN);
    let wanted = wanted(&bytes, "a");
    fleet.fetch.script("a", [Reply::Throttled]);
    fleet.record_link(wanted.digest, ByteLen(LEN as u64));
    store_blob(&fleet.node(far).blobs, &bytes).await;
    let order = fleet.candidates_in("r", &wanted.digest);
    fleet.cut(order[0], far);
    fleet.slow_down(&[far], |_| 100_000);
    let (transfer, begun) = (&fleet.node(order[2]).transfer, Instant::now());
    let _first = transfer.open(&wanted).await.unwrap();
    let second = expect_local(transfer.open(&wanted).await.unwrap());
    let waited = begun.elapsed();
    assert_eq!(read_all(second).await.unwrap(), bytes);
    assert!(waited < begun.elapsed() / 2, "a second client must follow the copy, but waited {waited:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stalled_upstream_does_not_keep_a_node_from_copying_a_stored_blob() {
    let (fleet, bytes) = (Fleet::new(2).await, blob_of(32, LEN));
    let (stored, transfer) = (wanted(&bytes, "a"), &fleet.node(NodeId(1)).transfer);
    fleet.record_link(stored.digest, ByteLen(LEN as u64));
    store_blob(&fleet.node(NodeId(2)).blobs, &bytes).await;
    let (mut gates, mut stalled) = (Vec::new(), tokio::task::JoinSet::new());
    for number in 0..MAX_FILLS_PER_UPSTREAM {
        gates.push(fleet.fetch.script_gated("a", Reply::Absent));
        let (transfer, wanted) = (transfer.clone(), wanted(&number.to_string().into(), "a"));
        stalled.spawn(async move { transfer.open(&wanted).await.is_ok() });
    }
    fleet.fetch.wait_for_request_count(MAX_FILLS_PER_UPSTREAM).await;
    assert_eq!(pull_blob(transfer, &stored).await, bytes);
}

#[tokio::test(start_paused = true)]
async fn a_recent_source_failure_does_not_hide_a_stored_blob() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(4, LEN);
    fleet.fetch.script("a", [Reply::Throttled]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    assert!(fleet.node(order[2]).transfer.open(&wanted).await.is_err());
    store_blob(&fleet.node(order[1]).blobs, &bytes).await;
    took(&fleet, order[2], &wanted).await;
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_backoff_of_a_throttled_source_does_not_restart_on_each_node() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(5, LEN);
    fleet.fetch.script("a", [Reply::Throttled, Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    assert!(fleet.node(order[0]).transfer.open(&wanted).await.is_err());
    tokio::time::sleep(Duration::from_secs(3)).await;
    let Err(TransferError::Upstream(told)) = fleet.node(order[2]).transfer.open(&wanted).await else {
        panic!("the throttled upstream must not be asked again yet")
    };
    let UpstreamError::Throttled { retry_after: Some(left), .. } = &*told else { panic!("{told}") };
    assert!(*left <= Duration::from_secs(2), "{left:?}");
    tokio::time::sleep(*left).await;
    took(&fleet, order[2], &wanted).await;
}

#[tokio::test(start_paused = true)]
async fn an_unresponsive_node_is_asked_again_before_a_blob_is_reported_missing() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(6, LEN);
    let gate = fleet.fetch.script_gated("a", Reply::Absent);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    store_blob(&fleet.node(order[1]).blobs, &bytes).await;
    fleet.cut(order[0], order[1]);
    let opening = {
        let (transfer, wanted) = (fleet.node(order[0]).transfer.clone(), wanted.clone());
        tokio::spawn(async move { pull_blob(&transfer, &wanted).await })
    };
    fleet.fetch.wait_for_request("a").await;
    fleet.heal();
    gate.send(()).unwrap();
    assert_eq!(opening.await.unwrap(), bytes);
}

#[tokio::test(start_paused = true)]
async fn the_last_lease_holder_is_asked_again_before_the_upstream() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(10, LEN);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    store_blob(&fleet.node(order[1]).blobs, &bytes).await;
    let lease = fleet.node(order[1]).transfer.lease().claim(&LeaseKey::Fill(wanted.digest)).await;
    let Ok(lease) = lease else { panic!("the lease must be free") };
    lease.mark_done();
    drop(lease);
    tokio::time::sleep(Duration::from_millis(100)).await;
    fleet.cut(order[0], order[1]);
    let opening = {
        let (transfer, wanted) = (fleet.node(order[0]).transfer.clone(), wanted.clone());
        tokio::spawn(async move { pull_blob(&transfer, &wanted).await })
    };
    tokio::time::sleep(Duration::from_millis(200)).await;
    fleet.heal();
    assert_eq!(opening.await.unwrap(), bytes);
    assert!(fleet.fetch.opened().is_empty(), "the upstream must not be asked again");
}

/// A proof fill cannot use a copy that another node has just fetched (invariant 6).
#[tokio::test(start_paused = true)]
async fn a_request_bound_to_its_origin_does_not_wait_for_the_last_lease_holder() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(13, LEN);
    fleet.fetch.script("hostile", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "hostile");
    let order = fleet.candidates(&wanted.digest);
    let lease = fleet.node(order[1]).transfer.lease().claim(&LeaseKey::Fill(wanted.digest)).await;
    let Ok(lease) = lease else { panic!("the lease must be free") };
    lease.mark_done();
    drop(lease);
    tokio::time::sleep(Duration::from_millis(100)).await;
    let begun = Instant::now();
    let requester = &fleet.node(order[0]).transfer;
    let blob = requester.open_unproven(&wanted, &wanted.priority.into(), &ignore_delivery()).await.unwrap();
    assert!(begun.elapsed() < Duration::from_millis(300), "{:?}", begun.elapsed());
    assert_eq!(read_all(expect_local(blob.unwrap())).await.unwrap(), bytes);
}

#[tokio::test(start_paused = true)]
async fn a_following_node_serves_its_partial_copy_at_once() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(7, LEN);
    let (reply, feed) = Reply::fed(LEN);
    fleet.fetch.script("a", [reply]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    feed.send(Ok(bytes.slice(..1_500_000))).await.unwrap();
    let mut reader = expect_local(fleet.node(order[2]).transfer.open(&wanted).await.unwrap());
    reader.chunk().await.unwrap().unwrap();
    let request = WantRequest {
        digest: wanted.digest,
        len: None,
        origins: Vec::new(),
        priority: wanted.priority,
        from: 0,
        mode: WantMode::Copy,
        seen: LogIndex(0),
    };
    let begun = Instant::now();
    let mut copy = fleet.node(order[1]).transfer.core.cluster.want(order[2], &request).await.unwrap();
    copy.body.next_part().await.unwrap().unwrap();
    assert!(begun.elapsed() < Duration::from_millis(500), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_member_that_missed_renewals_takes_no_lease_from_its_holder() {
    let fleet = Fleet::new(3).await;
    let digest = digest_of(b"anything");
    let order = fleet.candidates(&digest);
    let Ok(lease) = fleet.node(order[1]).transfer.lease().claim(&LeaseKey::Fill(digest)).await else {
        panic!("the lease must be free")
    };
    fleet.cut(order[0], order[1]);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(lease.is_valid(), "two of three members must suffice to renew the lease");
    fleet.heal();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(lease.is_valid(), "the member that missed renewals must not end the lease");
}

#[tokio::test(start_paused = true)]
async fn a_lease_renewed_too_late_is_lost_except_on_a_single_node() {
    for (count, keeps) in [(1, true), (3, false)] {
        let fleet = Fleet::new(count).await;
        let Ok(lease) = fleet.nodes[0].transfer.lease().claim(&LeaseKey::Fill(digest_of(b"anything"))).await else {
            panic!("the lease must be free")
        };
        // Advance the time in one jump, as if the process had been paused.
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(lease.is_valid(), keeps, "{count} nodes");
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(lease.is_valid(), keeps, "{count} nodes, later");
    }
}

#[tokio::test(start_paused = true)]
async fn lease_members_with_another_ring_epoch_do_not_block_a_client_forever() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(8, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let first = fleet.candidates(&wanted.digest)[0];
    fleet.bump_epoch_on(first);
    let took = took(&fleet, first, &wanted).await;
    assert!(took < Duration::from_secs(15), "{took:?}");
    assert!(fleet.node(first).has_metric("flotilla_fills_ungoverned_total 1"));
}

#[tokio::test(start_paused = true)]
async fn nodes_without_a_majority_do_not_wait_for_their_rings_to_agree() {
    for ahead in 0..2 {
        let (fleet, bytes) = (Fleet::new(3).await, blob_of(8, LEN));
        fleet.fetch.script("a", [Reply::body(&bytes)]);
        let wanted = wanted(&bytes, "a");
        let order = fleet.candidates(&wanted.digest);
        fleet.bump_epoch_on(order[ahead]);
        fleet.bump_epoch_on(order[ahead * 2]);
        fleet.lose_voters();
        let took = took(&fleet, order[0], &wanted).await;
        assert!(took < Duration::from_secs(3), "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_is_idle_once_its_followers_finish_and_its_leases_are_released() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(9, LEN);
    let (reply, feed) = Reply::fed(LEN);
    fleet.fetch.script("a", [reply]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    feed.send(Ok(bytes.slice(..1_500_000))).await.unwrap();
    let reader = expect_local(fleet.node(order[2]).transfer.open(&wanted).await.unwrap());
    let leaving = fleet.node(order[0]);
    leaving.host.tasks.begin_drain();
    let mut free = std::pin::pin!(leaving.transfer.wait_until_idle());
    assert!(
        tokio::time::timeout(Duration::from_secs(1), free.as_mut()).await.is_err(),
        "a node with followers must not be idle"
    );
    feed.send(Ok(bytes.slice(1_500_000..))).await.unwrap();
    assert_eq!(read_all(reader).await.unwrap(), bytes);
    tokio::time::timeout(Duration::from_secs(5), free).await.expect("the node must become idle");
    let begun = Instant::now();
    assert!(fleet.node(order[1]).transfer.lease().claim(&LeaseKey::Fill(wanted.digest)).await.is_ok());
    assert!(begun.elapsed() < Duration::from_millis(500), "{:?}", begun.elapsed());
}

/// While the client reads a manifest, the node locates all of its blobs in one round of requests.
#[tokio::test(start_paused = true)]
async fn a_holder_hint_saves_a_round_trip() {
    let fleet = Fleet::new(5).await;
    fleet.set_delay(Duration::from_millis(40));
    let exchange = Duration::from_millis(80);
    let mut took_each = Vec::new();
    for (seed, with_hint) in [(10, false), (11, true)] {
        let bytes = blob_of(seed, LEN);
        let wanted = wanted(&bytes, "a");
        let order = fleet.candidates(&wanted.digest);
        // The region head has no copy, so a request to it has to wait until it has found the actual holder.
        store_blob(&fleet.node(order[1]).blobs, &bytes).await;
        if with_hint {
            fleet.node(order[4]).transfer.locate_in_background(|| vec![wanted.digest, digest_of(b"nowhere")]);
            tokio::time::sleep(2 * exchange).await;
        }
        took_each.push(took(&fleet, order[4], &wanted).await);
    }
    assert!(took_each[0] >= 2 * exchange && took_each[1] < 2 * exchange, "{took_each:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stale_holder_hint_falls_back_to_another_holder() {
    let fleet = Fleet::new(5).await;
    let bytes = blob_of(12, LEN);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    store_blob(&fleet.node(order[0]).blobs, &bytes).await;
    let requester = fleet.node(order[4]);
    requester.transfer.locate_in_background(|| vec![wanted.digest]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    fleet.node(order[0]).blobs.remove(&wanted.digest).await.unwrap();
    store_blob(&fleet.node(order[1]).blobs, &bytes).await;
    took(&fleet, order[4], &wanted).await;
    assert!(fleet.fetch.opened().is_empty());
}
