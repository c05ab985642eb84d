//! Tests that a blob stored in another region crosses the link between the regions only once, for all local nodes.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_storage::BlobLookup;
use tokio::{task::JoinHandle, time::Instant};

use super::{
    LEN, expect_local,
    fake::{Reply, blob_of, read_all, store_blob},
    fleet::{Fleet, Node, SlowLink},
    pull_blob, wanted,
};
use crate::{StoreOutcome, Supplier};

/// The nodes of the remote region.
const FAR: [NodeId; 2] = [NodeId(1), NodeId(2)];

/// A rate, in bytes per second, at which one piece takes more than a minute.
const SLOW_RATE: ByteLen = ByteLen::kib(10);

/// Starts three nodes in the local region `r` and two in the remote region `far`.
async fn two_regions() -> Fleet {
    Fleet::with_nodes(&[1, 2, 3, 4, 5].map(|id| (NodeId(id), if id < 3 { "far" } else { "r" }))).await
}

#[tokio::test(start_paused = true)]
async fn all_owners_get_copies_when_only_the_region_head_reaches_the_other_region() {
    let fleet = two_regions().await;
    let bytes = blob_of(1, LEN);
    let digest = wanted(&bytes, "a").digest;
    store_blob(&fleet.node(FAR[0]).blobs, &bytes).await;
    let order = fleet.candidates(&digest);
    for owner in &order[1..] {
        FAR.into_iter().for_each(|far| fleet.cut(*owner, far));
    }
    for owner in [order[1], order[2], order[0]] {
        fleet.node(owner).transfer.replicate(&digest, ByteLen(LEN as u64), &[FAR[0]]).await.unwrap();
        assert!(fleet.node(owner).transfer.holds(&digest).await.unwrap());
    }
    assert!(fleet.fetch.opened().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_blob_hinted_in_another_region_is_fetched_through_the_local_region_head() {
    let fleet = two_regions().await;
    let bytes = blob_of(2, LEN);
    let wanted = wanted(&bytes, "a");
    store_blob(&fleet.node(FAR[1]).blobs, &bytes).await;
    let order = fleet.candidates(&wanted.digest);
    let requester = &fleet.node(order[2]).transfer;
    requester.locate_in_background(|| vec![wanted.digest]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(read_all(expect_local(requester.open(&wanted).await.unwrap())).await.unwrap(), bytes);
    assert!(fleet.eventually_stores(order[0], &wanted.digest).await, "the region head must keep a copy");
    assert!(fleet.fetch.opened().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_copy_from_another_region_to_one_owner_also_reaches_the_next_owner() {
    let fleet = two_regions().await;
    let bytes = blob_of(3, LEN);
    let digest = wanted(&bytes, "a").digest;
    store_blob(&fleet.node(FAR[0]).blobs, &bytes).await;
    let order = fleet.candidates(&digest);
    for near in &order[1..] {
        FAR.into_iter().for_each(|far| fleet.cut(*near, far));
    }
    let requester = &fleet.node(order[2]).transfer;
    assert_eq!(requester.store_on(order[0], &digest, ByteLen(LEN as u64), &[FAR[0]]).await, StoreOutcome::Stored);
    // The second owner received no request, but must get a copy too.
    let comes = async {
        while !fleet.node(order[1]).transfer.holds(&digest).await.unwrap() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(3_600), comes).await.expect("the second owner must get a copy");
    assert!(fleet.fetch.opened().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_background_copy_obeys_its_rate_limit() {
    let fleet = two_regions().await;
    let bytes = blob_of(6, LEN);
    let digest = wanted(&bytes, "a").digest;
    let len = ByteLen(LEN as u64);
    store_blob(&fleet.node(FAR[0]).blobs, &bytes).await;
    let order = fleet.candidates(&digest);
    assert!(
        fleet.node(order[0]).transfer.is_region_head(&digest) && !fleet.node(order[1]).transfer.is_region_head(&digest)
    );
    let began = Instant::now();
    let kept = fleet.node(order[1]).transfer.store_throttled_on(order[0], &digest, len, &[FAR[0]], SLOW_RATE).await;
    assert_eq!(kept, StoreOutcome::Stored);
    // The sender pauses after each of the three pieces except the last, and these pauses do not trigger the idle
    // timeout.
    assert!(began.elapsed() >= Duration::from_secs(200), "{:?}", began.elapsed());
    assert!(fleet.fetch.opened().is_empty());
}

/// Starts a throttled copy from the remote region to `owner`, and returns once the first bytes have arrived.
async fn start_throttled_copy(owner: &Node, digest: Digest) -> JoinHandle<StoreOutcome> {
    let copy = tokio::spawn({
        let (transfer, node) = (owner.transfer.clone(), owner.id);
        async move { transfer.store_throttled_on(node, &digest, ByteLen(LEN as u64), &[FAR[0]], SLOW_RATE).await }
    });
    let has_begun = async {
        loop {
            match owner.blobs.peek(&digest).await.unwrap() {
                BlobLookup::Partial(reader) if reader.readable() > ByteLen(0) => break,
                BlobLookup::Complete(_) => panic!("the throttled copy must not be complete yet"),
                BlobLookup::Partial(_) | BlobLookup::Absent => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(3_600), has_begun).await.expect("the throttled copy must begin");
    copy
}

/// Covers a client of the node that is making the copy, and a client of another node.
#[tokio::test(start_paused = true)]
async fn a_client_request_lifts_the_rate_limit_of_a_background_copy() {
    let fleet = two_regions().await;
    for (seed, at) in [(7, 0), (8, 2)] {
        let bytes = blob_of(seed, LEN);
        let wanted = wanted(&bytes, "a");
        store_blob(&fleet.node(FAR[0]).blobs, &bytes).await;
        let order = fleet.candidates(&wanted.digest);
        let copy = start_throttled_copy(fleet.node(order[0]), wanted.digest).await;
        let got = pull_blob(&fleet.node(order[at]).transfer, &wanted);
        // At the throttled rate, the next piece alone would exceed this timeout.
        let got = tokio::time::timeout(Duration::from_secs(60), got).await.expect("the pull must lift the limit");
        assert_eq!(got, bytes);
        assert_eq!(copy.await.unwrap(), StoreOutcome::Stored);
    }
    assert!(fleet.fetch.opened().is_empty());
}

/// A throttled copy must not delay the shutdown of the sending node, or an upload of the same blob, which completes
/// only after the copy.
#[tokio::test(start_paused = true)]
async fn a_throttled_copy_delays_neither_a_shutdown_nor_an_upload() {
    let fleet = two_regions().await;
    let bytes = blob_of(9, LEN);
    let digest = wanted(&bytes, "a").digest;
    store_blob(&fleet.node(FAR[0]).blobs, &bytes).await;
    let owner = fleet.node(fleet.candidates(&digest)[0]);
    let copy = start_throttled_copy(owner, digest).await;
    let is_free = fleet.node(FAR[0]).transfer.wait_until_idle();
    tokio::time::timeout(Duration::from_secs(5), is_free).await.expect("a throttled copy must not delay a shutdown");
    owner.transfer.lift_rate_limit(&digest);
    // At the throttled rate, the next piece alone would exceed this timeout.
    let kept = tokio::time::timeout(Duration::from_secs(60), copy).await.expect("the limit must be lifted");
    assert_eq!(kept.unwrap(), StoreOutcome::Stored);
}

/// The measured round-trip times decide which region is nearer, not the node ids.
#[tokio::test(start_paused = true)]
async fn holders_in_other_regions_are_ordered_by_round_trip_time() {
    let [here, one, other] = [1, 2, 3].map(NodeId);
    let fleet = Fleet::with_nodes(&[(here, "r"), (one, "s"), (other, "t")]).await;
    let bytes = blob_of(4, LEN);
    let digest = wanted(&bytes, "a").digest;
    for far in [one, other] {
        store_blob(&fleet.node(far).blobs, &bytes).await;
    }
    let node = fleet.node(here);
    for order in [[other, one], [one, other]] {
        node.set_rtts(&[(order[0], Duration::from_millis(20)), (order[1], Duration::from_millis(80))]);
        let holders = node.transfer.core.cluster.holders(&digest).await;
        assert_eq!(
            holders.iter().map(|holder| holder.node).collect::<Vec<_>>(),
            order,
            "a pull must prefer the nearer holder"
        );
        assert_eq!(
            node.transfer.survey(&[digest]).await[0].holders,
            order,
            "a survey must list the nearer holder first"
        );
    }
}

/// This is used for pushes that are acknowledged only once the recovery region has the blob.
#[tokio::test(start_paused = true)]
async fn two_nodes_of_a_region_for_recovery_are_given_a_blob() {
    let fleet = Fleet::with_nodes(&[1, 2, 3, 4, 5].map(|id| (NodeId(id), if id < 3 { "r" } else { "dr" }))).await;
    let [pushed, asked] = [1, 2].map(NodeId);
    let transfer = &fleet.node(asked).transfer;
    let mut gone = Vec::new();
    for round in 1..=3 {
        let bytes = blob_of(round, LEN);
        let digest = wanted(&bytes, "a").digest;
        store_blob(&fleet.node(pushed).blobs, &bytes).await;
        let is_there = transfer.sync_regions(&[(digest, ByteLen(LEN as u64))]).await;
        let living: Vec<NodeId> =
            fleet.candidates_in("dr", &digest).into_iter().filter(|node| !gone.contains(node)).collect();
        let first = &living[..living.len().min(2)];
        let on = fleet.nodes_storing(&digest).await;
        assert!(first.iter().all(|node| on.contains(node)), "{on:?}, not {first:?}");
        assert_eq!((on.len(), is_there), (first.len() + 1, first.len() == 2), "round {round}");
        gone.push(first[0]);
        fleet.kill(first[0]);
        fleet.suspect(&gone);
    }
    assert!(fleet.fetch.opened().is_empty());
}

/// Pulls the blob through the candidate at index `at`, and returns the supplier that the reader reports when it is
/// opened.
async fn supplier(fleet: &Fleet, bytes: &Bytes, at: usize) -> Option<Supplier> {
    let wanted = wanted(bytes, "a");
    let node = fleet.node(fleet.candidates(&wanted.digest)[at]);
    let reader = expect_local(node.transfer.open(&wanted).await.unwrap());
    let supplier = reader.supplier();
    assert_eq!(read_all(reader).await.unwrap(), *bytes);
    assert!(node.transfer.wait_for_fill(&wanted.digest).await);
    supplier
}

/// A node's log and metrics report where the bytes for its clients came from.
#[tokio::test(start_paused = true)]
async fn a_reader_reports_the_supplier_of_its_blob() {
    let fleet = two_regions().await;
    let [new, far] = [4, 5].map(|seed| blob_of(seed, LEN));
    fleet.fetch.script("a", [Reply::body(&new)]);
    store_blob(&fleet.node(FAR[0]).blobs, &far).await;
    assert_eq!(supplier(&fleet, &new, 0).await, Some(Supplier::Upstream));
    assert_eq!(supplier(&fleet, &far, 0).await, Some(Supplier::Region));
    for (bytes, seen) in [(&new, Some(Supplier::Node)), (&new, None), (&far, Some(Supplier::Node))] {
        assert_eq!(supplier(&fleet, bytes, 2).await, seen);
    }
    assert_eq!(fleet.fetch.opened().len(), 1);
}

const MIB: usize = 1 << 20;
const LARGE_LEN: usize = 48 * MIB;

/// Stores a large blob in the remote region, from where each download gets 2 MiB a second.
async fn with_large_far_blob() -> (Fleet, Digest, Arc<SlowLink>) {
    let (fleet, bytes) = (two_regions().await, blob_of(20, LARGE_LEN));
    store_blob(&fleet.node(FAR[0]).blobs, &bytes).await;
    let link = fleet.slow_down(&FAR, |_| 2 * MIB / 10);
    (fleet, wanted(&bytes, "a").digest, link)
}

/// Starts a copy straight from the remote region, as a node does that stands in for its region head.
fn start_direct_copy(node: &Node, digest: Digest, rate: Option<ByteLen>) -> JoinHandle<()> {
    let (transfer, len) = (node.transfer.clone(), ByteLen(LARGE_LEN as u64));
    tokio::spawn(async move { transfer.copy_from_holders(&digest, len, &[FAR[0]], false, rate).await.unwrap() })
}

#[tokio::test(start_paused = true)]
async fn two_nodes_that_copy_from_another_region_at_once_soon_share_one_download() {
    for (first, second, head_start) in [(0, 1, 0), (0, 1, 10), (1, 0, 1), (1, 0, 10)] {
        let (fleet, digest, link) = with_large_far_blob().await;
        let order = fleet.candidates(&digest);
        let (began, early) = (Instant::now(), start_direct_copy(fleet.node(order[first]), digest, None));
        tokio::time::sleep(Duration::from_secs(head_start)).await;
        start_direct_copy(fleet.node(order[second]), digest, None).await.unwrap();
        early.await.unwrap();
        let extra = link.sent_bytes.load(Ordering::Relaxed) - LARGE_LEN;
        assert!(extra < 8 * MIB, "{extra} B crossed twice after node {first} had a head start of {head_start} s");
        // The link takes 24 s. The nodes would need longer if each waited for the other.
        assert!(began.elapsed() < Duration::from_secs(26), "{:?} with a head start of {head_start} s", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_from_another_region_does_not_wait_for_a_neighbour_that_is_slow_or_dies() {
    for dies in [false, true] {
        let (fleet, digest, _) = with_large_far_blob().await;
        let order = fleet.candidates(&digest);
        let neighbour = start_direct_copy(fleet.node(order[0]), digest, (!dies).then_some(ByteLen::kib(256)));
        tokio::time::sleep(Duration::from_secs(5)).await;
        let (began, copy) = (Instant::now(), start_direct_copy(fleet.node(order[1]), digest, None));
        if dies {
            tokio::time::sleep(Duration::from_secs(5)).await;
            fleet.kill(order[0]);
        }
        copy.await.unwrap();
        neighbour.abort();
        // The link alone takes 24 s, and the slow neighbour more than three minutes.
        assert!(began.elapsed() < Duration::from_secs(40), "{:?}, dies: {dies}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_region_without_room_streams_a_pushed_blob_from_another() {
    let nodes = [1, 2, 3, 4].map(|id| (NodeId(id), if id < 3 { "far" } else { "r" }));
    let room = |node| if FAR.contains(&node) { ByteLen::gib(1) } else { ByteLen::kib(64) };
    let (fleet, bytes) = (Fleet::with_store_sizes(&nodes, room).await, blob_of(40, LEN));
    let mut wanted = wanted(&bytes, "a");
    wanted.origin = None;
    store_blob(&fleet.node(FAR[0]).blobs, &bytes).await;
    for node in [3, 4].map(NodeId) {
        let mut body = fleet.node(node).transfer.open(&wanted).await.unwrap().into_stream();
        let mut read = Vec::new();
        while let Some(chunk) = body.chunk().await {
            read.extend(chunk.unwrap());
        }
        assert!(read == bytes);
    }
}
