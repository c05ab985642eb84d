//! Tests that forwarding between nodes keeps the invariants. The simulator's `crowd` tests cover its speed.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, LogIndex, NodeId};
use flotilla_oci::Digest;
use flotilla_placement::{Rank, Rollout};
use flotilla_runtime::{Flight, Lead};
use flotilla_storage::PartialWriter;
use flotilla_upstream::Priority;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    LEN, expect_local,
    fake::{Reply, blob_of, cut, read_all},
    fleet::{Fleet, Node},
    ignore_delivery, pull_blob, wanted,
};
use crate::{
    BlobRequest, LeaseKey, Reader, TransferError,
    cluster::{
        protocol::{WantMode, WantRequest},
        relay::{RelayOptions, Step},
        want::PeerDownloadError,
    },
    fill::{Fill, FillStage},
};

/// Opens the blob on each node in turn. The nodes join the rollout a second apart, so they form a chain in this order.
async fn open_in_turn(fleet: &Fleet, nodes: &[NodeId], wanted: &BlobRequest) -> Vec<Reader> {
    let mut readers = Vec::new();
    for node in nodes {
        let (transfer, done) = (&fleet.node(*node).transfer, ignore_delivery());
        let blob = transfer.open_unproven(wanted, &wanted.priority.into(), &done).await;
        readers.push(expect_local(blob.unwrap().unwrap()));
        sleep(Duration::from_secs(1)).await;
    }
    readers
}

async fn read_each(readers: Vec<Reader>) -> Vec<Result<Bytes, TransferError>> {
    readers.into_iter().map(read_all).collect::<JoinSet<_>>().join_all().await
}

fn rank_on(fleet: &Fleet, node: NodeId, wanted: &BlobRequest) -> Rank {
    fleet.node(node).transfer.core.fill_of(&wanted.digest).unwrap().rank().unwrap()
}

/// Registers a streaming fill without a task, so that the test decides when each of its steps happens.
async fn start_fill_by_hand(node: &Node, digest: &Digest) -> (Lead<Digest, Arc<Fill>>, Arc<Fill>, PartialWriter) {
    let Flight::Lead(lead) = node.transfer.core.fills.claim(*digest) else { panic!("no other fill may be running") };
    let fill = Arc::new(Fill::new(*digest, None, None));
    lead.publish(fill.clone());
    let writer = node.blobs.begin(digest, ByteLen(LEN as u64)).await.unwrap();
    fill.set_stage(FillStage::Streaming);
    (lead, fill, writer)
}

/// Makes the node of `rank` ask `parent` for the blob, and returns the refusal, if any.
async fn attach(
    fleet: &Fleet,
    rank: Rank,
    parent: NodeId,
    wanted: &BlobRequest,
    mode: WantMode,
) -> Option<PeerDownloadError> {
    let (digest, origins) = (wanted.digest, wanted.origin.iter().cloned().collect());
    let request =
        WantRequest { digest, len: None, origins, priority: wanted.priority, from: 0, mode, seen: LogIndex(0) };
    let options = RelayOptions { step: Step::Attach(rank), skipped: Vec::new() };
    fleet.node(rank.node).transfer.core.cluster.relay(parent, &request, options).await.err()
}

#[tokio::test(start_paused = true)]
async fn a_client_that_comes_while_a_blob_is_being_discarded_gets_the_next_download() {
    let (fleet, bytes) = (Fleet::new(1).await, blob_of(1, LEN));
    let (wanted, (reply, feed)) = (wanted(&bytes, "a"), Reply::fed(LEN));
    fleet.fetch.script("a", [reply]);
    feed.send(Ok(bytes.clone())).await.unwrap();
    let node = fleet.node(fleet.candidates(&wanted.digest)[0]);
    let (lead, fill, writer) = start_fill_by_hand(node, &wanted.digest).await;
    writer.discard().await;
    let end = async {
        sleep(Duration::from_millis(100)).await;
        fill.end(FillStage::Failed(None));
        drop((lead, feed));
    };
    let (opened, ()) = tokio::join!(node.transfer.open(&wanted), end);
    assert_eq!(read_all(expect_local(opened.unwrap())).await.unwrap(), bytes);
}

#[tokio::test(start_paused = true)]
async fn a_node_forwards_a_growing_blob_only_to_higher_ranks() {
    let fleet = Fleet::new(5).await;
    let bytes = blob_of(1, LEN);
    let (wanted, (reply, feed)) = (wanted(&bytes, "a"), Reply::fed(LEN));
    fleet.fetch.trust("a");
    fleet.fetch.script("a", [reply]);
    let order = fleet.candidates(&wanted.digest);
    let readers = open_in_turn(&fleet, &order[1..], &wanted).await;
    let [early, late] = [2, 4].map(|at| rank_on(&fleet, order[at], &wanted));
    let backwards = attach(&fleet, early, order[4], &wanted, WantMode::Follow).await;
    assert!(matches!(backwards, Some(PeerDownloadError::NotHere(_))), "{backwards:?}");
    let busy = attach(&fleet, late, order[2], &wanted, WantMode::Follow).await;
    assert!(matches!(busy, Some(PeerDownloadError::Redirect(next)) if next == order[3]), "{busy:?}");
    feed.send(Ok(bytes.clone())).await.unwrap();
    assert!(read_each(readers).await.into_iter().all(|read| read.unwrap() == bytes));
}

/// The last piece is forwarded before the blob's digest is checked, so each node must detect the wrong bytes itself
/// (invariant 2).
#[tokio::test(start_paused = true)]
async fn wrong_bytes_from_the_upstream_complete_no_response_and_no_parent_is_blamed() {
    let fleet = Fleet::new(5).await;
    let bytes = blob_of(2, LEN);
    let (wanted, (reply, feed)) = (wanted(&bytes, "a"), Reply::fed(LEN));
    fleet.fetch.trust("a");
    fleet.fetch.script("a", [reply, Reply::body(&blob_of(3, LEN))]);
    let order = fleet.candidates(&wanted.digest);
    let readers = open_in_turn(&fleet, &order[1..], &wanted).await;
    feed.send(Ok(blob_of(3, LEN).slice(..LEN - 1))).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    feed.send(Ok(Bytes::from("x"))).await.unwrap();
    assert!(read_each(readers).await.iter().all(Result::is_err));
    for node in &fleet.nodes {
        assert!(!node.transfer.wait_for_fill(&wanted.digest).await);
        assert!(node.has_metric("flotilla_fill_wrong_peers_total 0"), "{}", node.id);
    }
    // A node that asks again just after the failure starts the second attempt.
    assert!(fleet.fetch.opened().len() <= 2, "the whole rollout may ask the upstream again only once");
}

/// The store fails a blob's readers before the fill has recorded why. A requester that got no reason would turn to
/// another node, which would ask the upstream again.
#[tokio::test(start_paused = true)]
async fn a_response_gives_the_reason_that_its_download_records_after_discarding_the_blob() {
    let fleet = Fleet::new(2).await;
    let wanted = wanted(&blob_of(2, LEN), "a");
    let (digest, origin, head) = (wanted.digest, wanted.origin.unwrap(), &fleet.nodes[0]);
    let (_lead, fill, writer) = start_fill_by_hand(head, &digest).await;
    let (origins, mode) = (vec![origin.clone()], WantMode::Lead);
    let request =
        WantRequest { digest, len: None, origins, priority: wanted.priority, from: 0, mode, seen: LogIndex(0) };
    let mut response = fleet.nodes[1].transfer.core.cluster.want(head.id, &request).await.unwrap();

    writer.discard().await;
    let record_failure = async {
        sleep(Duration::from_millis(500)).await;
        fill.mark_failed(&origin, TransferError::Mismatch(digest));
        fill.end(FillStage::Failed(None));
    };
    let (end, ()) = tokio::join!(response.body.next_part(), record_failure);
    assert!(matches!(end, Some(Err(PeerDownloadError::Failed { .. }))), "{end:?}");
}

/// A later fill would resume after those bytes, and its clients would fail although a node has the right blob.
#[tokio::test(start_paused = true)]
async fn a_node_keeps_no_bytes_that_its_source_has_reported_as_wrong() {
    let fleet = Fleet::new(2).await;
    let wanted = wanted(&blob_of(2, LEN), "a");
    fleet.fetch.trust("a");
    let (digest, order) = (wanted.digest, fleet.candidates(&wanted.digest));
    let (head, requester) = (fleet.node(order[0]), fleet.node(order[1]));
    let (_lead, fill, mut writer) = start_fill_by_hand(head, &digest).await;
    writer.write(blob_of(3, LEN).slice(..LEN - 1)).await.unwrap();
    let reader = expect_local(requester.transfer.open(&wanted).await.unwrap());
    sleep(Duration::from_secs(1)).await;
    assert!(requester.blobs.available_len(&digest) >= ByteLen::mib(1));

    writer.discard().await;
    fill.mark_failed(wanted.origin.as_ref().unwrap(), TransferError::Mismatch(digest));
    fill.end(FillStage::Failed(None));
    assert!(read_all(reader).await.is_err());
    assert!(!requester.transfer.wait_for_fill(&digest).await);
    assert_eq!(requester.blobs.begin(&digest, ByteLen(LEN as u64)).await.unwrap().resume_at(), 0);
}

/// The bytes neither reach clients of other origins, nor prove that those origins have the blob (invariant 6).
#[tokio::test(start_paused = true)]
async fn bytes_of_an_untrusted_origin_are_forwarded_only_for_that_origin() {
    let fleet = Fleet::new(4).await;
    let bytes = blob_of(4, LEN);
    let (hostile, (reply, feed)) = (wanted(&bytes, "hostile"), Reply::fed(LEN));
    fleet.fetch.script("hostile", [reply]);
    let order = fleet.candidates(&hostile.digest);
    let readers = open_in_turn(&fleet, &order[2..], &hostile).await;
    let mut rank = rank_on(&fleet, order[3], &hostile);
    (rank.node, rank.is_background) = (order[1], true);
    let other = wanted(&bytes, "other");
    for mode in [WantMode::Follow, WantMode::FromOrigin] {
        let refusal = attach(&fleet, rank, order[3], &other, mode).await;
        assert!(matches!(refusal, Some(PeerDownloadError::NotHere(_))), "{mode:?}: {refusal:?}");
    }
    feed.send(Ok(bytes.clone())).await.unwrap();
    assert!(read_each(readers).await.into_iter().all(|read| read.unwrap() == bytes));
    assert!(fleet.node(order[3]).transfer.wait_for_fill(&hostile.digest).await);
    assert!(attach(&fleet, rank, order[3], &other, WantMode::FromOrigin).await.is_some());
    assert!(attach(&fleet, rank, order[3], &hostile, WantMode::FromOrigin).await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_skipped_child_must_join_again_unless_a_background_copy_skipped_it() {
    for is_background in [false, true] {
        let fleet = Fleet::new(5).await;
        let (wanted, (reply, _feed)) = (wanted(&blob_of(11, LEN), "a"), Reply::fed(LEN));
        fleet.fetch.trust("a");
        fleet.fetch.script("a", [reply]);
        let order = fleet.candidates(&wanted.digest);
        let _readers = open_in_turn(&fleet, &order[2..4], &wanted).await;
        let [first, second] = [2, 3].map(|at| rank_on(&fleet, order[at], &wanted));
        let mut skipper = second;
        (skipper.node, skipper.is_background) = (order[4], is_background);
        let (digest, mode) = (wanted.digest, WantMode::Follow);
        let request = WantRequest {
            digest,
            len: None,
            origins: vec![],
            priority: wanted.priority,
            from: 0,
            mode,
            seen: LogIndex(0),
        };
        let options = RelayOptions { step: Step::Attach(skipper), skipped: vec![order[2]] };
        let _stream = fleet.node(order[4]).transfer.core.cluster.relay(order[0], &request, options).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(rank_on(&fleet, order[2], &wanted) == first, is_background);
    }
}

#[tokio::test(start_paused = true)]
async fn a_source_of_the_earlier_release_serves_every_node_itself() {
    let fleet = Fleet::new(4).await;
    let bytes = blob_of(5, LEN);
    let (wanted, (reply, feed)) = (wanted(&bytes, "a"), Reply::fed(LEN));
    fleet.fetch.trust("a");
    fleet.fetch.script("a", [reply]);
    let order = fleet.candidates(&wanted.digest);
    fleet.forget_rollouts(order[0]);
    let readers = open_in_turn(&fleet, &order[1..], &wanted).await;
    feed.send(Ok(bytes.clone())).await.unwrap();
    assert!(read_each(readers).await.into_iter().all(|read| read.unwrap() == bytes));
    assert!(fleet.nodes.iter().all(|node| node.has_metric("flotilla_fill_lost_peers_total 0")));
}

#[tokio::test(start_paused = true)]
async fn an_upstream_that_breaks_off_fails_the_whole_chain_without_being_asked_again() {
    let fleet = Fleet::new(5).await;
    let bytes = blob_of(6, LEN);
    let (wanted, (reply, feed)) = (wanted(&bytes, "a"), Reply::fed(LEN));
    fleet.fetch.trust("a");
    fleet.fetch.script("a", [reply]);
    let readers = open_in_turn(&fleet, &fleet.candidates(&wanted.digest)[1..], &wanted).await;
    feed.send(Ok(bytes.slice(..1_500_000))).await.unwrap();
    feed.send(Err(cut())).await.unwrap();
    assert!(read_each(readers).await.iter().all(Result::is_err));
    assert_eq!(fleet.fetch.opened().len(), 1);
}

/// The second owner has a background rank when it becomes the region head.
#[tokio::test(start_paused = true)]
async fn an_owner_that_takes_over_from_a_dead_source_serves_its_own_client() {
    let fleet = Fleet::new(5).await;
    let bytes = blob_of(7, LEN);
    let (wanted, (reply, feed)) = (wanted(&bytes, "a"), Reply::fed(LEN));
    fleet.fetch.trust("a");
    fleet.fetch.script("a", [reply]);
    let resumed = fleet.fetch.script_gated("a", Reply::body(&bytes));
    let order = fleet.candidates(&wanted.digest);
    let mut readers = open_in_turn(&fleet, &order[4..], &wanted).await;
    feed.send(Ok(bytes.slice(..1_500_000))).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    fleet.kill(order[0]);
    fleet.fetch.wait_for_request_count(2).await;
    readers.push(expect_local(fleet.node(order[1]).transfer.open(&wanted).await.unwrap()));
    resumed.send(()).unwrap();
    assert!(read_each(readers).await.into_iter().all(|read| read.unwrap() == bytes));
    assert_eq!(fleet.fetch.opened().len(), 2);
}

/// The second owner takes over if it gives up the head itself, or if another node that has given up the head asks it.
#[tokio::test(start_paused = true)]
async fn a_working_head_is_not_replaced_because_one_node_missed_it_for_a_moment() {
    for unlucky in [1, 3] {
        let fleet = Fleet::new(5).await;
        let bytes = blob_of(10, LEN);
        let (wanted, (reply, feed)) = (wanted(&bytes, "a"), Reply::fed(LEN));
        fleet.fetch.trust("a");
        fleet.fetch.script("a", [reply]);
        let order = fleet.candidates(&wanted.digest);
        fleet.set_delay(Duration::from_secs(10));
        let others = async {
            sleep(Duration::from_millis(100)).await;
            fleet.set_delay(Duration::ZERO);
            open_in_turn(&fleet, &order[2..3], &wanted).await
        };
        let (late, mut readers) = tokio::join!(fleet.node(order[unlucky]).transfer.open(&wanted), others);
        readers.push(expect_local(late.unwrap()));
        sleep(Duration::from_secs(3)).await;
        assert!(!fleet.node(order[1]).transfer.core.fill_of(&wanted.digest).unwrap().taken_over());
        assert!(rank_on(&fleet, order[unlucky], &wanted) > rank_on(&fleet, order[2], &wanted));
        feed.send(Ok(bytes.clone())).await.unwrap();
        assert!(read_each(readers).await.into_iter().all(|read| read.unwrap() == bytes));
    }
}

#[tokio::test(start_paused = true)]
async fn a_prefetch_makes_way_for_a_client_until_it_is_needed_or_has_waited_too_long() {
    let fleet = Fleet::new(5).await;
    let (stalled, _feed) = Reply::fed(LEN);
    fleet.fetch.script("a", [stalled]);
    let node = &fleet.nodes[0];
    let mut blobs = (8..).map(|seed| blob_of(seed, LEN));
    let mut from_elsewhere = || blobs.find(|bytes| fleet.candidates(&wanted(bytes, "a").digest)[0] != node.id).unwrap();
    let _client = node.transfer.open(&wanted(&from_elsewhere(), "a")).await.unwrap();
    for waiter in ["client", "upload", "nobody"] {
        let bytes = from_elsewhere();
        fleet.fetch.script("a", [Reply::body(&bytes)]);
        let wanted = wanted(&bytes, "a");
        let _prefetch =
            node.transfer.open(&BlobRequest { priority: Priority::Background, ..wanted.clone() }).await.unwrap();
        let stored_within =
            |seconds| timeout(Duration::from_secs(seconds), node.transfer.wait_for_fill(&wanted.digest));
        assert!(stored_within(10).await.is_err(), "{waiter}");
        match waiter {
            "client" => assert_eq!(pull_blob(&node.transfer, &wanted).await, bytes),
            "upload" => node.transfer.lift_rate_limit(&wanted.digest),
            _ => sleep(Duration::from_secs(20)).await,
        }
        assert_eq!(stored_within(2).await, Ok(true), "{waiter}");
    }
}

#[tokio::test(start_paused = true)]
async fn in_a_large_cluster_a_lease_is_won_and_kept_although_its_voters_answer_slowly() {
    let fleet = Fleet::new(48).await;
    fleet.set_delay(Duration::from_millis(550));
    let key = LeaseKey::Fill(wanted(&blob_of(12, 10), "a").digest);
    let lease = fleet.nodes[0].transfer.core.lease.claim(&key).await.ok().unwrap();
    sleep(Duration::from_secs(10)).await;
    assert!(lease.has_majority() && lease.is_valid());
}

#[tokio::test(start_paused = true)]
async fn in_a_large_cluster_a_source_that_is_slow_to_answer_is_asked_again() {
    let fleet = Fleet::new(17).await;
    let bytes = blob_of(9, 1_000);
    let wanted = wanted(&bytes, "a");
    fleet.fetch.script("a", [Reply::body(&bytes)]);
    let requester = fleet.node(fleet.candidates(&wanted.digest)[7]);
    fleet.set_delay(Duration::from_secs(10));
    let heal = async {
        sleep(Duration::from_millis(100)).await;
        fleet.set_delay(Duration::ZERO);
    };
    assert_eq!(tokio::join!(pull_blob(&requester.transfer, &wanted), heal).0, bytes);
    assert!(requester.has_metric("flotilla_fill_lost_peers_total 0"));
}

/// The smallest blob for which a guest gets a parent.
const GUEST_LEN: usize = 4 << 20;

async fn two_regions() -> Fleet {
    Fleet::with_nodes(&[1, 2, 3, 4, 5, 6].map(|id| (NodeId(id), if id < 3 { "far" } else { "r" }))).await
}

/// The parent sends only keep-alives, as it would if it waited for the guest's region.
#[tokio::test(start_paused = true)]
async fn a_guest_leaves_a_stalled_parent_and_does_so_sooner_without_the_lease_holder() {
    for (is_holder_killed, seconds) in [(false, 6), (true, 2)] {
        let fleet = two_regions().await;
        let bytes = blob_of(20, GUEST_LEN);
        let (wanted, (reply, feed)) = (wanted(&bytes, "a"), Reply::fed(GUEST_LEN));
        fleet.fetch.trust("a");
        fleet.fetch.script("a", [reply, Reply::body(&bytes)]);
        let (near, guest) = (fleet.candidates(&wanted.digest), fleet.candidates_in("far", &wanted.digest)[0]);
        let parent = fleet.node(near[1]);
        let Flight::Lead(lead) = parent.transfer.core.fills.claim(wanted.digest) else { panic!("a second fill") };
        let fill = Arc::new(Fill::new(wanted.digest, None, None));
        lead.publish(fill.clone());
        let _writer = parent.blobs.begin(&wanted.digest, ByteLen(GUEST_LEN as u64)).await.unwrap();
        fill.set_stage(FillStage::Streaming);
        let _reader = open_in_turn(&fleet, &near[..1], &wanted).await;
        let rank = Rollout::new(near[0], "z").join(parent.id, "z", false, 0);
        let (digest, priority, mode) = (wanted.digest, wanted.priority, WantMode::Follow);
        let request =
            WantRequest { digest, len: None, origins: Vec::new(), priority, from: 0, mode, seen: LogIndex(0) };
        let options = RelayOptions { step: Step::Join { rank: Some(rank), is_background: false }, skipped: Vec::new() };
        let _place = parent.transfer.core.cluster.relay(near[0], &request, options).await.unwrap();
        let reader = expect_local(fleet.node(guest).transfer.open(&wanted).await.unwrap());
        timeout(Duration::from_millis(500), fill.followed_by(1)).await.expect("the guest must follow the parent");
        if is_holder_killed {
            fleet.kill(near[0]);
        }
        timeout(Duration::from_secs(seconds), fill.followed_by(0)).await.expect("the guest must leave the parent");
        if !is_holder_killed {
            feed.send(Ok(bytes.clone())).await.unwrap();
        }
        assert_eq!(read_all(reader).await.unwrap(), bytes);
    }
}

#[tokio::test(start_paused = true)]
async fn a_guest_gets_the_blob_from_a_region_without_rollouts() {
    for old in 0..2 {
        let fleet = two_regions().await;
        let bytes = blob_of(21, GUEST_LEN);
        let (wanted, (reply, feed)) = (wanted(&bytes, "a"), Reply::fed(GUEST_LEN));
        fleet.fetch.trust("a");
        fleet.fetch.script("a", [reply]);
        let (near, far) = (fleet.candidates(&wanted.digest), fleet.candidates_in("far", &wanted.digest));
        fleet.forget_rollouts(near[old]);
        let readers = open_in_turn(&fleet, &[near[1], far[1]], &wanted).await;
        feed.send(Ok(bytes.clone())).await.unwrap();
        assert!(read_each(readers).await.into_iter().all(|read| read.unwrap() == bytes));
        assert_eq!(fleet.fetch.opened().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_bytes_complete_no_response_in_a_guests_region() {
    let fleet = two_regions().await;
    let (bytes, wrong) = (blob_of(22, GUEST_LEN), blob_of(23, GUEST_LEN));
    let (wanted, (reply, feed)) = (wanted(&bytes, "a"), Reply::fed(GUEST_LEN));
    fleet.fetch.trust("a");
    fleet.fetch.script("a", [reply, Reply::body(&wrong), Reply::body(&wrong)]);
    let (near, far) = (fleet.candidates(&wanted.digest), fleet.candidates_in("far", &wanted.digest));
    let readers = open_in_turn(&fleet, &[near[2], far[1]], &wanted).await;
    feed.send(Ok(wrong)).await.unwrap();
    assert!(read_each(readers).await.iter().all(Result::is_err));
    for node in &fleet.nodes {
        assert!(!node.transfer.wait_for_fill(&wanted.digest).await);
        assert!(node.has_metric("flotilla_fill_wrong_peers_total 0"), "{}", node.id);
    }
}

#[tokio::test(start_paused = true)]
async fn an_owner_copies_a_small_blob_after_the_heads_other_fills_but_within_a_second() {
    for is_other_finished in [true, false] {
        let fleet = Fleet::new(3).await;
        let (small, other) = (blob_of(24, 1_000), blob_of(25, LEN));
        let (wanted_small, (reply, feed)) = (wanted(&small, "a"), Reply::fed(LEN));
        let order = fleet.candidates(&wanted_small.digest);
        let (head, owner) = (&fleet.node(order[0]).transfer, &fleet.node(order[1]).transfer);
        fleet.fetch.script("a", [Reply::body(&small)]);
        fleet.fetch.script("b", [reply]);
        let _reader = head.open(&wanted(&other, "b")).await.unwrap();
        assert_eq!(pull_blob(head, &wanted_small).await, small);
        sleep(Duration::from_millis(500)).await;
        assert!(!owner.holds(&wanted_small.digest).await.unwrap(), "the copy must wait for the other fill");
        if is_other_finished {
            feed.send(Ok(other)).await.unwrap();
        }
        sleep(Duration::from_millis(if is_other_finished { 100 } else { 600 })).await;
        assert!(owner.holds(&wanted_small.digest).await.unwrap());
    }
}
