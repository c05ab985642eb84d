//! Tests of fills across several nodes (`docs/protocols.md#fills`). Time is paused, and advances only when all nodes
//! are waiting.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, ByteRange, LogIndex, NodeId};
use flotilla_upstream::UpstreamError;
use tokio::{task::JoinSet, time::Instant};

use super::{
    LEN, expect_local,
    fake::{Reply, blob_of, data_path, expect_pass_through, read_all, read_stream, store_blob},
    fleet::Fleet,
    ignore_delivery, origin, pull_blob, wanted,
};
use crate::{
    Blob, BlobRequest, TransferError,
    cluster::{
        protocol::{WantMode, WantRequest},
        want::PeerDownloadError,
    },
    fill::FillLeaseStatus,
};

async fn open_unproven(fleet: &Fleet, node: NodeId, wanted: &BlobRequest) -> Result<Option<Blob>, TransferError> {
    fleet.node(node).transfer.open_unproven(wanted, &wanted.priority.into(), &ignore_delivery()).await
}

#[tokio::test(start_paused = true)]
async fn sixty_requests_on_three_nodes_share_one_fetch_and_the_owners_store_the_blob() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(1, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let mut requesters = JoinSet::new();
    for n in 0..60 {
        let (transfer, wanted) = (fleet.nodes[n % 3].transfer.clone(), wanted.clone());
        requesters.spawn(async move { pull_blob(&transfer, &wanted).await });
    }
    while let Some(got) = requesters.join_next().await {
        assert_eq!(got.unwrap(), bytes);
    }
    assert_eq!(fleet.fetch.opened(), [("a".to_owned(), 0)]);
    for node in &fleet.nodes {
        assert!(fleet.eventually_stores(node.id, &wanted.digest).await);
    }
}

#[tokio::test(start_paused = true)]
async fn one_request_leaves_a_copy_on_each_owner() {
    let fleet = Fleet::new(5).await;
    let bytes = blob_of(2, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let requester = fleet.node(order[4]);
    let got = pull_blob(&requester.transfer, &wanted).await;
    assert_eq!(got, bytes);
    for owner in [order[0], order[1], order[4]] {
        assert!(fleet.eventually_stores(owner, &wanted.digest).await, "{owner}");
    }
    let mut holders = vec![order[0], order[1], order[4]];
    holders.sort();
    assert_eq!(fleet.nodes_storing(&wanted.digest).await, holders);
    // Another node gets the blob without any upstream request, even though the region head is dead.
    fleet.kill(order[0]);
    fleet.suspect(&[order[0]]);
    let other = BlobRequest { origin: None, ..wanted };
    let got = pull_blob(&fleet.node(order[3]).transfer, &other).await;
    assert_eq!((got, fleet.fetch.opened().len()), (bytes, 1));
}

#[tokio::test(start_paused = true)]
async fn a_cached_upstream_failure_does_not_hide_a_blob_stored_on_another_node() {
    let fleet = Fleet::new(4).await;
    let bytes = blob_of(12, LEN);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let requester = &fleet.node(order[3]).transfer;
    fleet.fetch.script("a", [Reply::Throttled]);
    assert!(requester.open(&wanted).await.is_err());
    store_blob(&fleet.node(order[1]).blobs, &bytes).await;
    assert_eq!(pull_blob(requester, &wanted).await, bytes);
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_range_is_read_through_another_node() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(3, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let requester = fleet.node(fleet.candidates(&wanted.digest)[2]);
    let reader = expect_local(requester.transfer.open(&wanted).await.unwrap());
    let range = ByteRange { start: 1_000_000, end: 2_500_000 };
    assert_eq!(read_all(reader.range(range)).await.unwrap(), bytes.slice(1_000_000..2_500_000));
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_fill_resumes_from_the_copied_part_when_the_region_head_dies() {
    let fleet = Fleet::new(5).await;
    let bytes = blob_of(4, LEN);
    let (reply, feed) = Reply::fed(LEN);
    fleet.fetch.script("a", [reply, Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let mut reader = expect_local({
        let transfer = fleet.node(order[4]).transfer.clone();
        let opening = tokio::spawn({
            let wanted = wanted.clone();
            async move { transfer.open(&wanted).await.unwrap() }
        });
        feed.send(Ok(bytes.slice(..2_200_000))).await.unwrap();
        opening.await.unwrap()
    });
    let mut got = Vec::new();
    while got.len() < 2 << 20 {
        got.extend_from_slice(&reader.chunk().await.unwrap().unwrap());
    }
    fleet.kill(order[0]);
    let begun = Instant::now();
    got.extend_from_slice(&read_all(reader).await.unwrap());
    assert_eq!(got, bytes);
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    let opened = fleet.fetch.opened();
    assert_eq!(opened.len(), 2, "{opened:?}");
    assert!(opened[1].1 >= 2 << 20, "bytes that other nodes have must not be fetched again: {opened:?}");
    assert!(!fleet.node(order[4]).has_metric("flotilla_fills_ungoverned_total 1"));
}

#[tokio::test(start_paused = true)]
async fn a_dead_region_head_is_skipped_at_once_if_suspect_and_otherwise_after_a_timeout() {
    for (suspected, within) in [(true, Duration::from_millis(300)), (false, Duration::from_millis(1_500))] {
        let fleet = Fleet::new(5).await;
        let bytes = blob_of(5, LEN);
        fleet.fetch.script("a", [Reply::body(&bytes)]);
        let wanted = wanted(&bytes, "a");
        let order = fleet.candidates(&wanted.digest);
        fleet.kill(order[0]);
        if suspected {
            fleet.suspect(&[order[0]]);
        }
        let begun = Instant::now();
        let requester = fleet.node(order[4]);
        assert_eq!(pull_blob(&requester.transfer, &wanted).await, bytes);
        assert!(begun.elapsed() < within, "{:?}", begun.elapsed());
        assert!(requester.has_metric(&format!("flotilla_fill_lost_peers_total {}", u8::from(!suspected))));
    }
}

#[tokio::test(start_paused = true)]
async fn two_nodes_that_disagree_about_the_region_head_fetch_once() {
    let fleet = Fleet::new(5).await;
    let bytes = blob_of(7, LEN);
    let (reply, feed) = Reply::fed(LEN);
    fleet.fetch.script("a", [reply]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    // One requester wrongly suspects the first candidate.
    fleet.node(order[4]).suspect(&[order[0]]);
    let mut requesters = JoinSet::new();
    for requester in [order[3], order[4]] {
        let (transfer, wanted) = (fleet.node(requester).transfer.clone(), wanted.clone());
        requesters.spawn(async move { pull_blob(&transfer, &wanted).await });
    }
    for at in (0..LEN).step_by(500_000) {
        tokio::time::sleep(Duration::from_millis(100)).await;
        feed.send(Ok(bytes.slice(at..LEN.min(at + 500_000)))).await.unwrap();
    }
    while let Some(got) = requesters.join_next().await {
        assert_eq!(got.unwrap(), bytes);
    }
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn not_found_is_returned_only_to_callers_whose_source_lacks_the_blob() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(8, LEN);
    fleet.fetch.script("absent", [Reply::Absent]);
    fleet.fetch.script("busy", [Reply::Throttled]);
    let order = fleet.candidates(&wanted(&bytes, "a").digest);
    let open = async |node: usize, rule: &str| fleet.node(order[node]).transfer.open(&wanted(&bytes, rule)).await.err();
    assert!(matches!(open(1, "absent").await, Some(TransferError::NotFound(_))));
    let Some(TransferError::Upstream(error)) = open(2, "busy").await else {
        panic!("the caller must get its origin's throttling error")
    };
    assert!(matches!(&*error, UpstreamError::Throttled { .. }), "{error}");
    // Both failures came from the region head, which caches them.
    assert!(matches!(open(2, "absent").await, Some(TransferError::NotFound(_))));
    assert_eq!(fleet.fetch.opened().len(), 2);
    fleet.fetch.script("b", [Reply::body(&bytes)]);
    let got = fleet.node(order[1]).transfer.open(&wanted(&bytes, "b")).await.unwrap();
    assert_eq!(read_all(expect_local(got)).await.unwrap(), bytes);
}

#[tokio::test(start_paused = true)]
async fn a_blob_without_an_origin_or_a_holder_is_not_found_on_any_node() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(9, 10);
    let nowhere = BlobRequest { origin: None, ..wanted(&bytes, "a") };
    for node in &fleet.nodes {
        let opened = node.transfer.open(&nowhere).await;
        assert!(matches!(opened, Err(TransferError::NotFound(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_live_majority_a_node_fetches_without_a_lease_and_counts_it() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(10, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    fleet.kill(order[0]);
    fleet.kill(order[1]);
    fleet.suspect(&order[..2]);
    let begun = Instant::now();
    let alone = fleet.node(order[2]);
    assert_eq!(pull_blob(&alone.transfer, &wanted).await, bytes);
    assert!(begun.elapsed() < Duration::from_secs(2), "{:?}", begun.elapsed());
    assert!(alone.has_metric("flotilla_fills_ungoverned_total 1"));
}

/// Corrupts the stored blob so that the node sends wrong bytes, as a node of an earlier release may.
///
/// The node does not notice: XOR with the CRC-32 polynomial leaves the checksums valid, and the piece hashes were
/// verified a moment ago.
async fn damage_unnoticed(fleet: &Fleet, node: NodeId, wanted: &BlobRequest, at: u64) {
    // Readers get a blob's last piece before its file has its final name.
    assert!(fleet.eventually_stores(node, &wanted.digest).await);
    let path = data_path(std::path::Path::new("/blobs"), &wanted.digest.hex());
    let file = fleet.node(node).host.disk.open(&path).unwrap();
    let mut bytes = [0; 8];
    file.read_at(at, &mut bytes).unwrap();
    file.write_at(at, &(u64::from_le_bytes(bytes) ^ 0x1_db71_0641).to_le_bytes()).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_that_sends_wrong_bytes_is_abandoned_and_no_client_notices() {
    let fleet = Fleet::new(5).await;
    let bytes = blob_of(11, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let first = fleet.node(order[0]);
    assert_eq!(pull_blob(&first.transfer, &wanted).await, bytes);
    assert!(fleet.eventually_stores(order[1], &wanted.digest).await);
    damage_unnoticed(&fleet, order[0], &wanted, 1_500_000).await;
    let requester = fleet.node(order[4]);
    assert_eq!(pull_blob(&requester.transfer, &wanted).await, bytes);
    assert!(requester.has_metric("flotilla_fill_wrong_peers_total 1"));
    assert_eq!(fleet.fetch.opened().len(), 1);
}

/// If the blob's BLAKE3 root is recorded, a copy is verified only piece by piece and never as a whole. A wrong piece is
/// rejected before it is written, whichever node sends it (invariant 2).
#[tokio::test(start_paused = true)]
async fn no_wrong_piece_reaches_a_client_if_the_root_hash_is_recorded() {
    let fleet = Fleet::new(5).await;
    let bytes = blob_of(20, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let first = fleet.node(order[0]);
    assert_eq!(pull_blob(&first.transfer, &wanted).await, bytes);
    assert!(fleet.eventually_stores(order[1], &wanted.digest).await);
    assert!(fleet.eventually_stores(order[0], &wanted.digest).await);
    let Ok(flotilla_storage::BlobLookup::Complete(held)) = first.blobs.peek(&wanted.digest).await else {
        panic!("the blob must be complete on the node")
    };
    let root = held.root().unwrap();
    drop(held);
    fleet.record_root(wanted.digest, root);
    for (holder, at) in [(order[0], 1_500_000), (order[1], 2_500_000)] {
        damage_unnoticed(&fleet, holder, &wanted, at).await;
    }
    let requester = fleet.node(order[4]);
    let mut reader = expect_local(requester.transfer.open(&wanted).await.unwrap());
    let mut at = 0;
    while let Some(chunk) = reader.chunk().await {
        let chunk = chunk.unwrap();
        assert_eq!(chunk, bytes.slice(at..at + chunk.len()), "{at}");
        at += chunk.len();
    }
    assert_eq!(at, LEN);
    assert!(requester.has_metric("flotilla_fill_wrong_peers_total 2"));
    assert_eq!(fleet.fetch.opened().len(), 1, "the two damaged copies must together supply every piece");
}

#[tokio::test(start_paused = true)]
async fn a_pull_succeeds_and_the_next_owner_stores_it_if_the_region_head_is_full() {
    let fleet = Fleet::new(5).await;
    let bytes = blob_of(12, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    fleet.report_disk_full(order[0]);
    let requester = fleet.node(order[4]);
    assert_eq!(pull_blob(&requester.transfer, &wanted).await, bytes);
    assert!(fleet.eventually_stores(order[1], &wanted.digest).await);
}

#[tokio::test(start_paused = true)]
async fn two_regions_share_one_fetch() {
    let nodes = [1, 2, 3, 4, 5, 6].map(|id| (NodeId(id), if id < 4 { "r" } else { "s" }));
    let fleet = Fleet::with_nodes(&nodes).await;
    fleet.set_delay(Duration::from_millis(40));
    let bytes = blob_of(13, LEN);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let wanted = wanted(&bytes, "a");
    let mut requesters = JoinSet::new();
    for node in &fleet.nodes {
        let (transfer, wanted) = (node.transfer.clone(), wanted.clone());
        requesters.spawn(async move { pull_blob(&transfer, &wanted).await });
    }
    while let Some(got) = requesters.join_next().await {
        assert_eq!(got.unwrap(), bytes);
    }
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn bytes_from_an_untrusted_origin_are_not_sent_to_other_nodes() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(14, LEN);
    let (hostile, feed) = Reply::fed(LEN);
    fleet.fetch.script("hostile", [hostile, Reply::Absent]);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let order = fleet.candidates(&wanted(&bytes, "a").digest);
    let unproven = wanted(&bytes, "hostile");
    let leading = {
        let (transfer, unproven) = (fleet.node(order[2]).transfer.clone(), unproven.clone());
        tokio::spawn(async move {
            let turn = flotilla_upstream::SharedPriority::from(unproven.priority);
            let done: crate::OnDelivered = Arc::new(|_| ());
            transfer.open_unproven(&unproven, &turn, &done).await
        })
    };
    feed.send(Ok(bytes.slice(..1_500_000))).await.unwrap();
    fleet.fetch.wait_for_request("hostile").await;
    let requester = fleet.node(order[1]);
    let got = requester.transfer.open(&wanted(&bytes, "a")).await.unwrap();
    assert_eq!(read_all(expect_local(got)).await.unwrap(), bytes);
    drop(feed);
    if let Ok(Ok(Some(blob))) = leading.await {
        assert!(read_stream(blob.into_stream()).await.is_err());
    }
    assert_eq!(fleet.fetch.opened().iter().filter(|(rule, _)| rule == "a").count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_preempted_fill_from_an_untrusted_origin_gets_no_bytes_from_other_sources() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(18, LEN);
    let (reply, _feed) = Reply::fed(LEN);
    fleet.fetch.script("hostile", [reply, Reply::Absent]);
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let order = fleet.candidates(&wanted(&bytes, "a").digest);
    let hostile = open_unproven(&fleet, order[2], &wanted(&bytes, "hostile")).await.unwrap().unwrap();
    let got = fleet.node(order[1]).transfer.open(&wanted(&bytes, "a")).await.unwrap();
    assert_eq!(read_all(expect_local(got)).await.unwrap(), bytes);
    assert!(
        read_all(expect_local(hostile)).await.is_err(),
        "a copy in the cluster must not count as a proof (invariant 6)"
    );
}

/// Otherwise two nodes could wait for each other: the copying node gets the lease, and the former holder starts copying
/// from it.
#[tokio::test(start_paused = true)]
async fn a_copy_from_a_fill_ends_when_that_fill_loses_its_lease() {
    let fleet = Fleet::new(3).await;
    let bytes = blob_of(19, LEN);
    let (reply, feed) = Reply::fed(LEN);
    fleet.fetch.script("a", [reply]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let holder = &fleet.node(order[0]).transfer;
    feed.send(Ok(bytes.slice(..1_500_000))).await.unwrap();
    let _follower = holder.open(&wanted).await.unwrap();
    let request = WantRequest {
        digest: wanted.digest,
        len: None,
        origins: vec![origin("a")],
        priority: wanted.priority,
        from: 0,
        mode: WantMode::Copy,
        seen: LogIndex(0),
    };
    let remote = fleet.node(order[1]).transfer.core.cluster.want(order[0], &request).await.unwrap();
    let mut copy = remote.body;
    copy.next_part().await.unwrap().unwrap();
    holder.core.fill_of(&wanted.digest).unwrap().set_lease_status(FillLeaseStatus::Undecided);
    let cut = async {
        loop {
            if let Err(cut) = copy.next_part().await.unwrap() {
                break cut;
            }
        }
    };
    let cut =
        tokio::time::timeout(Duration::from_secs(30), cut).await.expect("the copy must end when the lease is lost");
    assert!(matches!(cut, PeerDownloadError::Incomplete(_)), "{cut}");
}

#[tokio::test(start_paused = true)]
async fn a_ring_change_during_a_fill_causes_no_second_fetch() {
    let nodes: Vec<(NodeId, &str)> = (1..=5).map(|id| (NodeId(id), "r")).collect();
    let mut fleet = Fleet::with_nodes(&nodes).await;
    let bytes = blob_of(15, LEN);
    let (reply, feed) = Reply::fed(LEN);
    fleet.fetch.script("a", [reply]);
    let wanted = wanted(&bytes, "a");
    let order = fleet.candidates(&wanted.digest);
    let first = {
        let (transfer, wanted) = (fleet.node(order[4]).transfer.clone(), wanted.clone());
        tokio::spawn(async move { pull_blob(&transfer, &wanted).await })
    };
    feed.send(Ok(bytes.slice(..1_200_000))).await.unwrap();
    fleet.fetch.wait_for_request("a").await;
    // The region head leaves the ring but keeps serving.
    let left: Vec<_> = nodes.iter().copied().filter(|(node, _)| *node != order[0]).collect();
    fleet.change_ring(&left);
    tokio::time::sleep(Duration::from_secs(4)).await;
    let second = {
        let (transfer, wanted) = (fleet.node(order[3]).transfer.clone(), wanted.clone());
        tokio::spawn(async move { pull_blob(&transfer, &wanted).await })
    };
    tokio::time::sleep(Duration::from_secs(2)).await;
    feed.send(Ok(bytes.slice(1_200_000..))).await.unwrap();
    assert_eq!((first.await.unwrap(), second.await.unwrap()), (bytes.clone(), bytes));
    assert_eq!(fleet.fetch.opened().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_blob_that_does_not_fit_passes_through_from_a_node_that_stores_it() {
    let bytes = blob_of(17, LEN);
    let wanted = wanted(&bytes, "a");
    let nodes: Vec<(NodeId, &str)> = (1..=5).map(|id| (NodeId(id), "r")).collect();
    let last = Fleet::with_nodes(&nodes).await.candidates(&wanted.digest)[4];
    let room = |node| if node == last { ByteLen::mib(1) } else { ByteLen::gib(1) };
    let fleet = Fleet::with_store_sizes(&nodes, room).await;
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    for _ in 0..2 {
        let (len, body) = expect_pass_through(fleet.node(last).transfer.open(&wanted).await.unwrap());
        assert_eq!((len, read_stream(body).await.unwrap()), (ByteLen(LEN as u64), bytes.clone()));
    }
    assert_eq!(fleet.fetch.opened().len(), 1);
    fleet.fetch.trust("b");
    let unproven = open_unproven(&fleet, last, &super::wanted(&bytes, "b")).await.unwrap();
    assert!(unproven.is_none(), "an origin that has not answered must not get a copy (invariant 6)");
}
