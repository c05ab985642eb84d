//! Tests that no blob loses its copies while nodes are replaced, drained or lost.

use flotilla_oci::Digest;
use flotilla_registry::document::{CacheRuleContent, Document, OnUpstreamMissing};
use flotilla_state::Op;
use flotilla_transfer::BlobRequest;
use flotilla_upstream::Priority;

use super::{integrity::until, *};

const N4: NodeId = NodeId(4);
pub(super) const FAR: [NodeId; 2] = [NodeId(11), NodeId(12)];

impl Fleet {
    /// Starts three nodes in the first region, and `far` in another.
    async fn of_three_and(far: &[NodeId]) -> Self {
        let mut fleet = Self::founded(RepairConfig::default()).await;
        for (region, node) in [("r", N2), ("r", N3)].into_iter().chain(far.iter().map(|node| ("far", *node))) {
            fleet.join_in(region, node).await;
            fleet.wait_until_settled().await;
        }
        fleet
    }

    /// Pushes blobs to each of the regions `homes`, and waits until they have all their copies.
    pub(super) async fn add_placed_blobs(&mut self, homes: &[&str]) -> Vec<Digest> {
        let blobs = self.add_cached_blobs(N1, 60).await;
        for (digest, home) in blobs.iter().flat_map(|digest| homes.iter().map(move |home| (digest, home))) {
            self.run(self.push_in(home, *digest, N1));
        }
        self.wait_for_placement(&blobs, &Placement::Placed).await;
        blobs
    }

    pub(super) fn take_rule_offline(&self) {
        let (prefix, on_upstream_missing) = ("hub".parse().unwrap(), OnUpstreamMissing::Serve);
        let content =
            CacheRuleContent { prefix, allow_push: false, offline: true, on_upstream_missing, max_bytes: None };
        self.run(Op::PutDocument { expect_revision: 0, document: Box::new(Document::CacheRuleContent(content)) });
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_still_joining_lacks_nothing_if_its_disk_has_the_pushed_blobs() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let digest = fleet.add_durable_blobs(N1, 1).await[0];
    fleet.admit("r", N2).await;
    assert!(!fleet.node(N2).job.has_durable_blobs().await);
    fleet.node(N2).transfer.replicate(&digest, ByteLen(LEN), &[N1]).await.unwrap();
    assert!(fleet.node(N2).job.has_durable_blobs().await);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_still_joining_lacks_every_pushed_blob_and_no_cached_one() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.admit("far", N2).await;
    fleet.add_cached_blobs(N1, 3).await;
    assert!(fleet.node(N2).job.has_durable_blobs().await);
    fleet.add_durable_blobs(N1, 1).await;
    assert!(!fleet.node(N2).job.has_durable_blobs().await);
}

#[tokio::test(start_paused = true)]
async fn a_new_node_waits_while_silent_owners_leave_a_blob_with_one_copy() {
    let mut fleet = Fleet::of_three_and(&[]).await;
    let blobs = fleet.add_placed_blobs(&["r"]).await;
    fleet.kill(N3);
    fleet.join(N4).await;
    fleet.suspect(&[N3]);
    assert!(!fleet.node(N4).waits_for_copies().await, "two copies survive the loss of the next node");

    fleet.kill(N2);
    fleet.suspect(&[N2, N3]);
    assert!(blobs.iter().any(|digest| !fleet.durable_owners(digest).contains(&N4)), "the new node owns every blob");
    assert!(fleet.node(N4).waits_for_copies().await);
    [N2, N3].into_iter().for_each(|node| fleet.set_state(node, NodeState::Lost));
    assert!(!fleet.node(N4).waits_for_copies().await);
}

#[tokio::test(start_paused = true)]
async fn a_new_node_waits_for_a_neighbour_that_may_have_the_only_copy_until_that_is_removed() {
    let mut fleet = Fleet::of_three_and(&FAR[..1]).await;
    let blobs = fleet.add_cached_blobs(FAR[0], 1).await;
    fleet.kill(FAR[0]);
    fleet.run(fleet.push_in("far", blobs[0], FAR[0]));
    fleet.join_in("far", FAR[1]).await;
    fleet.join(N4).await;
    fleet.suspect(&FAR[..1]);
    assert!(fleet.node(FAR[1]).waits_for_copies().await);
    fleet.set_state(FAR[0], NodeState::Lost);
    assert!(fleet.node(FAR[1]).waits_for_copies().await);
    assert!(!fleet.node(N4).waits_for_copies().await, "another region's trouble must not hold up a new node");
    fleet.set_state(FAR[0], NodeState::Removed);
    assert!(!fleet.node(FAR[1]).waits_for_copies().await);
}

#[tokio::test(start_paused = true)]
async fn a_replacement_takes_the_second_copy_that_its_predecessor_held_for_another_region() {
    let mut fleet = Fleet::of_three_and(&FAR).await;
    let blob = fleet.add_cached_blobs(FAR[0], 1).await[0];
    fleet.kill(FAR[1]);
    for node in [FAR[0], N3] {
        fleet.run(fleet.push_in("far", blob, node));
    }
    fleet.kill(N3);
    fleet.set_state(N3, NodeState::Removed);
    fleet.join(N4).await;
    fleet.suspect(&[FAR[1]]);
    assert!(!fleet.node(N4).waits_for_copies().await);
    assert!(fleet.node(N4).transfer.holds(&blob).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn the_first_node_of_a_rebuilt_region_does_not_wait_for_what_another_region_has() {
    let mut fleet = Fleet::of_three_and(&[]).await;
    for digest in fleet.add_placed_blobs(&["r"]).await {
        fleet.run(fleet.push_in("far", digest, N1));
    }
    fleet.set_capacity(FAR[0], ByteLen(LEN / 2));
    fleet.join_in("far", FAR[0]).await;
    assert!(!fleet.node(FAR[0]).waits_for_copies().await);
}

#[tokio::test(start_paused = true)]
async fn being_lost_does_not_end_the_wait_of_a_new_node() {
    let mut fleet = Fleet::of_three_and(&[]).await;
    fleet.add_placed_blobs(&["r"]).await;
    fleet.join(N4).await;
    fleet.set_state(N4, NodeState::Lost);
    assert!(fleet.node(N4).waits_for_copies().await);
}

#[tokio::test(start_paused = true)]
async fn a_lost_node_that_answers_still_delivers_its_blobs() {
    let mut fleet = Fleet::of_three_and(&[]).await;
    let blob = fleet.add_cached_blobs(N3, 1).await[0];
    fleet.set_state(N3, NodeState::Lost);
    fleet.run(fleet.push_in("r", blob, N3));
    let (len, priority) = (Some(ByteLen(LEN)), Priority::Authenticated);
    let wanted = BlobRequest { digest: blob, len, origin: None, priority, is_for_agent: false };
    fleet.node(N1).transfer.open(&wanted).await.expect("the blob is found");
}

#[tokio::test(start_paused = true)]
async fn copies_in_another_region_do_not_end_the_wait_of_a_new_node() {
    let mut fleet = Fleet::of_three_and(&FAR).await;
    fleet.add_placed_blobs(&["r", "far"]).await;
    fleet.kill(N3);
    fleet.set_state(N3, NodeState::Removed);
    fleet.set_capacity(N4, ByteLen(LEN / 2));
    fleet.join(N4).await;
    assert!(fleet.node(N4).waits_for_copies().await);
}

#[tokio::test(start_paused = true)]
async fn a_new_node_does_not_wait_for_the_copies_of_a_full_neighbour() {
    let mut fleet = Fleet::of_three_and(&[]).await;
    fleet.set_capacity(FAR[0], ByteLen(LEN / 2));
    fleet.join_in("far", FAR[0]).await;
    fleet.wait_until_settled().await;
    for digest in fleet.add_placed_blobs(&["r"]).await {
        fleet.run(fleet.push_in("far", digest, N1));
    }
    fleet.join_in("far", FAR[1]).await;
    assert!(fleet.node(FAR[1]).waits_for_copies().await, "a neighbour with room would still make its copies");
    fleet.report_full(&FAR[..1]);
    assert!(!fleet.node(FAR[1]).waits_for_copies().await);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_read_that_it_is_lost_keeps_its_blobs() {
    let mut fleet = Fleet::of_three_and(&FAR[..1]).await;
    let blobs = fleet.add_placed_blobs(&["far"]).await;
    fleet.set_state(FAR[0], NodeState::Lost);
    fleet.wait_until_settled().await;
    fleet.node(FAR[0]).collection.run().await.unwrap();
    for digest in &blobs {
        assert!(fleet.holders(digest).await.contains(&FAR[0]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_draining_node_passes_on_the_copies_for_which_another_region_has_no_room() {
    let mut fleet = Fleet::of_three_and(&FAR[..1]).await;
    let blobs = fleet.add_cached_blobs(FAR[0], 4).await;
    fleet.set_capacity(FAR[1], ByteLen(LEN / 2));
    fleet.join_in("far", FAR[1]).await;
    for digest in &blobs {
        fleet.node(N3).transfer.replicate(digest, ByteLen(LEN), &FAR[..1]).await.unwrap();
        fleet.run(fleet.push_in("far", *digest, FAR[0]));
    }
    fleet.set_state(N3, NodeState::Draining);
    let mut views = fleet.world().views.clone();
    let drained = views.wait_until(|view| view.cluster.has_handed_over(view.cluster.get(N3).unwrap()));
    tokio::time::timeout(TEST_TIMEOUT, drained).await.expect("the drain must end");
    for digest in &blobs {
        let holders = fleet.holders(digest).await;
        assert!(holders.iter().filter(|node| **node != N3).count() >= 2, "only {holders:?} have the blob");
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_copy_in_another_region_is_replaced_when_its_node_is_removed() {
    let mut fleet = Fleet::of_three_and(&FAR[..1]).await;
    fleet.set_capacity(FAR[1], ByteLen(LEN / 2));
    fleet.join_in("far", FAR[1]).await;
    fleet.wait_until_settled().await;
    let blob = fleet.add_cached_blobs(FAR[0], 1).await[0];
    for node in [FAR[0], N3] {
        fleet.run(fleet.push_in("far", blob, node));
    }
    fleet.kill(N3);
    fleet.set_state(N3, NodeState::Removed);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(fleet.holders(&blob).await.iter().any(|node| [N1, N2].contains(node)));
}

#[tokio::test(start_paused = true)]
async fn a_second_copy_in_place_of_full_owners_is_replaced_when_its_node_is_removed() {
    let mut fleet = Fleet::of_three_and(&[]).await;
    for full in [N4, NodeId(5)] {
        fleet.set_capacity(full, ByteLen(LEN / 2));
        fleet.join(full).await;
        fleet.wait_until_settled().await;
    }
    let blobs = fleet.add_cached_blobs(N1, 16).await;
    for (blob, node) in blobs.iter().flat_map(|blob| [(*blob, N1), (*blob, N3)]) {
        fleet.run(fleet.push_in("r", blob, node));
    }
    fleet.kill(N3);
    fleet.set_state(N3, NodeState::Removed);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(blobs.iter().any(|blob| !fleet.durable_owners(blob).contains(&N2)));
    for blob in &blobs {
        assert!(fleet.holders(blob).await.contains(&N2), "{blob} has one copy");
    }
}

#[tokio::test(start_paused = true)]
async fn a_push_puts_no_second_copy_on_a_draining_node_of_another_region() {
    let mut fleet = Fleet::of_three_and(&FAR[..1]).await;
    let blobs = fleet.add_cached_blobs(FAR[0], 12).await;
    fleet.set_state(N1, NodeState::Draining);
    for blob in blobs {
        let copies = fleet.node(FAR[0]).transfer.reach_write_quorum(&blob, ByteLen(LEN)).await.unwrap();
        assert!(matches!(copies.as_deref(), Some([_, N2 | N3])), "{copies:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_repair_of_a_single_node_does_not_succeed_beside_a_lost_blob() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blob = fleet.add_durable_blobs(N1, 1).await[0];
    fleet.node(N1).blobs.remove(&blob).await.unwrap();
    fleet.node(N1).job.run_now();
    fleet.node(N1).progress_until(|progress| progress.lost_blobs == 1).await;
}

#[tokio::test(start_paused = true)]
async fn the_drain_of_a_region_moves_the_cached_blobs_that_cannot_be_fetched_again() {
    for (is_offline, is_limited) in [(false, false), (true, false), (true, true)] {
        let mut fleet = Fleet::founded(RepairConfig::default()).await;
        if is_limited {
            fleet.set_bandwidth(ByteLen(LEN / 5));
        }
        for (region, node) in [("r", N2), ("far", FAR[0])] {
            fleet.join_in(region, node).await;
            fleet.wait_until_settled().await;
        }
        let blobs = fleet.add_cached_blobs(FAR[0], 6).await;
        if is_offline {
            fleet.take_rule_offline();
        }
        fleet.set_state(FAR[0], NodeState::Draining);
        let mut views = fleet.world().views.clone();
        let drained = views.wait_until(|view| view.cluster.has_handed_over(view.cluster.get(FAR[0]).unwrap()));
        tokio::time::timeout(TEST_TIMEOUT, drained).await.expect("the drain must end");
        for digest in &blobs {
            assert_eq!(fleet.holders(digest).await.len() > 1, is_offline, "{:?}", (is_offline, is_limited));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cached_blobs_are_found_on_a_node_that_does_not_own_them_and_are_copied_when_it_is_drained() {
    let (mut fleet, leaving) = (Fleet::founded(RepairConfig::default()).await, NodeId(7));
    for node in (2..=7).map(NodeId) {
        fleet.join(node).await;
        fleet.wait_until_settled().await;
    }
    let blobs = fleet.add_cached_blobs(leaving, 12).await;
    assert!(fleet.node(N1).transfer.stored_nowhere(blobs.iter().copied().collect()).await.unwrap().is_empty());
    fleet.set_state(leaving, NodeState::Draining);
    for digest in &blobs {
        until("another node must have the blob", async || fleet.holders(digest).await != [leaving]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_node_waits_for_a_second_copy_of_a_cached_blob_that_cannot_be_fetched_again() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.add_cached_blobs(N1, 3).await;
    fleet.set_capacity(N2, ByteLen(LEN / 2));
    fleet.join(N2).await;
    assert!(!fleet.node(N2).waits_for_copies().await);
    fleet.take_rule_offline();
    assert!(fleet.node(N2).waits_for_copies().await);
    fleet.join_in("far", FAR[0]).await;
    assert!(!fleet.node(FAR[0]).waits_for_copies().await);
    assert_eq!(fleet.node(FAR[0]).blobs.usage().blobs, 0, "another region's cache must stay there");
    fleet.join(N3).await;
    assert!(!fleet.node(N3).waits_for_copies().await);
    assert!(!fleet.node(N2).waits_for_copies().await);
}

#[tokio::test(start_paused = true)]
async fn a_node_copies_its_blobs_although_it_can_record_nothing() {
    let mut fleet = Fleet::of_three_and(&[]).await;
    fleet.world().fails_proposals.store(true, std::sync::atomic::Ordering::Relaxed);
    let blobs = fleet.add_durable_blobs(N1, 20).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    fleet.node(N2).blobs.remove(&blobs[0]).await.unwrap();
    fleet.node(N2).job.run_now();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(fleet.holders(&blobs[0]).await, [N1, N2, N3]);
}
