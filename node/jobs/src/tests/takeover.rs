//! Tests how much room a region gives to the blobs of another one that has fewer than two nodes left.

use flotilla_oci::Digest;
use flotilla_state::{Op, PushBlob};

use super::{integrity::until, membership::FAR, *};

#[tokio::test(start_paused = true)]
async fn a_lost_node_of_a_larger_region_leaves_room_for_pushes_elsewhere() {
    for (far, bandwidth) in [(1, None), (1, Some(100 * LEN)), (2, Some(4 * LEN))] {
        let mut fleet = Fleet::founded(RepairConfig::default()).await;
        bandwidth.into_iter().for_each(|rate| fleet.set_bandwidth(ByteLen(rate)));
        FAR.into_iter().for_each(|node| fleet.set_capacity(node, ByteLen(10 * LEN)));
        for (region, node) in [("r", N2)].into_iter().chain(FAR.map(|node| ("far", node))).take(1 + far) {
            fleet.join_in(region, node).await;
            fleet.wait_until_settled().await;
        }
        fleet.add_placed_blobs(&["r"]).await;
        fleet.kill(N2);
        fleet.set_state(N2, NodeState::Lost);
        tokio::time::sleep(Duration::from_secs(120)).await;
        let is_full = |node: &&NodeId| fleet.node(**node).job.progress().load().phase.lacks_room();
        // A single look at the phases might fall into a run, which hides the lack of room.
        let keep_reporting = async || {
            loop {
                fleet.report_full(&Vec::from_iter(FAR[..far].iter().filter(is_full).copied()));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        for node in &FAR[..far] {
            assert!((8..=9).contains(&fleet.node(*node).blobs.usage().blobs), "{bandwidth:?}");
            tokio::select! {
                biased;
                () = keep_reporting() => {}
                waits = fleet.node(*node).waits_for_copies() => assert!(!waits, "{bandwidth:?}"),
            }
        }
    }
}

/// Starts two nodes with pushed blobs, and a far region of small nodes.
async fn beside_small_region(rooms: &[u64]) -> (Fleet, Vec<Digest>, Vec<NodeId>) {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.join(N2).await;
    let small = Vec::from_iter((11..).map(NodeId).take(rooms.len()));
    for (node, room) in small.iter().zip(rooms) {
        fleet.set_capacity(*node, ByteLen(room * LEN));
        fleet.join_in("far", *node).await;
        fleet.wait_until_settled().await;
    }
    let blobs = fleet.add_placed_blobs(&["r"]).await;
    (fleet, blobs, small)
}

fn stored(fleet: &Fleet, nodes: &[NodeId]) -> Vec<u64> {
    Vec::from_iter(nodes.iter().map(|node| fleet.node(*node).blobs.usage().blobs))
}

#[track_caller]
fn assert_below_high_watermark(fleet: &Fleet, nodes: &[NodeId], room: u64) {
    let stored = stored(fleet, nodes);
    assert!(stored.iter().all(|blobs| blobs * 10 <= room * 9), "{stored:?} of {room}");
}

async fn lose_node_beside_small_region(rooms: &[u64]) -> (Fleet, Vec<Digest>, Vec<NodeId>) {
    let (fleet, blobs, small) = beside_small_region(rooms).await;
    fleet.kill(N2);
    fleet.set_state(N2, NodeState::Lost);
    tokio::time::sleep(Duration::from_secs(120)).await;
    (fleet, blobs, small)
}

/// Pushes a blob of `N1`. Returns `false` if no second node takes it.
async fn push_if_copied(fleet: &Fleet, digest: Digest) -> bool {
    let Some(copies) = fleet.node(N1).transfer.reach_write_quorum(&digest, ByteLen(LEN)).await.unwrap() else {
        return false;
    };
    let Op::PushBlob(push) = fleet.push_in("r", digest, N1) else { unreachable!() };
    fleet.run(Op::PushBlob(Box::new(PushBlob { copies, ..*push })));
    true
}

async fn is_drained_in_time(fleet: &Fleet, node: NodeId) -> bool {
    fleet.set_state(node, NodeState::Draining);
    let mut views = fleet.world().views.clone();
    let drained = views.wait_until(|view| view.cluster.has_handed_over(view.cluster.get(node).unwrap()));
    tokio::time::timeout(Duration::from_secs(600), drained).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn a_lost_node_of_a_larger_region_holds_up_no_drain_elsewhere_and_second_copies_move_while_there_is_room() {
    for rooms in [&[10; 4][..], &[20; 4], &[100, 100, 5], &[5, 100, 30], &[20, 20, 20, 30]] {
        let (fleet, blobs, small) = lose_node_beside_small_region(rooms).await;
        let (leaving, staying) = small.split_last().unwrap();
        let mut held = Vec::new();
        for digest in &blobs {
            held.extend(fleet.holders(digest).await.contains(leaving).then_some(digest));
        }
        assert!(is_drained_in_time(&fleet, *leaving).await, "{rooms:?}");
        for digest in held {
            if !fleet.holders(digest).await.iter().any(|node| staying.contains(node)) {
                let full = Vec::from_iter(rooms[..staying.len()].iter().map(|room| room * 9 / 10));
                assert_eq!(stored(&fleet, staying), full, "{rooms:?}: {digest} must find no room");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn two_drains_without_room_give_up_no_second_copy_and_let_the_ring_settle() {
    let (mut fleet, blobs, small) = beside_small_region(&[10; 4]).await;
    assert!(!is_drained_in_time(&fleet, N2).await);
    assert!(!is_drained_in_time(&fleet, small[3]).await, "no node has failed, so the copies must find room");
    assert!(fleet.view().cluster.map.is_region_settled("far"));
    assert!(!is_drained_in_time(&fleet, N2).await, "its blobs still lack their second copies");
    fleet.set_capacity(NodeId(20), ByteLen(100 * LEN));
    fleet.join(NodeId(20)).await;
    assert!(is_drained_in_time(&fleet, N2).await && is_drained_in_time(&fleet, small[3]).await);
    for digest in &blobs {
        assert!(fleet.holders(digest).await.contains(&NodeId(20)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_gives_up_no_copy_while_the_other_region_cannot_vouch_for_its_own() {
    for state in [NodeState::Active, NodeState::Lost, NodeState::Draining] {
        let (fleet, _, small) = lose_node_beside_small_region(&[10; 4]).await;
        if state != NodeState::Draining {
            fleet.kill(N1);
        }
        fleet.set_state(N1, state);
        assert!(!is_drained_in_time(&fleet, small[3]).await, "{state:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_gives_up_no_second_copy_of_a_region_that_awaits_no_node() {
    let (fleet, _, small) = lose_node_beside_small_region(&[20; 4]).await;
    fleet.set_state(N2, NodeState::Removed);
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert!(!is_drained_in_time(&fleet, small[3]).await);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_room_for_spare_copies_waits_for_the_second_copies_of_its_own_region() {
    let (mut fleet, _, small) = lose_node_beside_small_region(&[20; 2]).await;
    let digest = fleet.add_cached_blobs(small[0], 1).await[0];
    fleet.run(fleet.push_in("far", digest, small[0]));
    let has_copy = async || fleet.holders(&digest).await.contains(&small[1]);
    until("the second owner must get a copy", has_copy).await;
    tokio::time::sleep(Duration::from_secs(600)).await;
    fleet.node(small[1]).blobs.remove(&digest).await.unwrap();
    tokio::time::timeout(Duration::from_secs(60), fleet.node(small[1]).watch_second_copies()).await.unwrap();
    assert!(has_copy().await);
}

#[tokio::test(start_paused = true)]
async fn the_last_node_of_a_larger_region_is_not_drained_while_its_blobs_find_no_room() {
    let (fleet, ..) = lose_node_beside_small_region(&[20, 20]).await;
    assert!(!is_drained_in_time(&fleet, N1).await);
}

#[tokio::test(start_paused = true)]
async fn no_copy_counts_as_lacking_once_all_are_made() {
    let (fleet, _, small) = lose_node_beside_small_region(&[200; 3]).await;
    assert_eq!(stored(&fleet, &small), [60; 3]);
    for node in small {
        let progress = fleet.node(node).job.progress().load();
        assert_eq!([progress.repair, progress.rebalance].map(|counts| counts.blobs_left()), [0, 0], "{progress:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_region_head_stores_no_spare_copy_for_a_neighbour_with_more_room() {
    let (fleet, _, small) = lose_node_beside_small_region(&[10, 100]).await;
    assert_eq!(stored(&fleet, &small), [9, 60]);
}

#[tokio::test(start_paused = true)]
async fn second_copies_get_the_room_first_however_a_node_leaves() {
    for state in [NodeState::Lost, NodeState::Draining, NodeState::Removed] {
        let (fleet, blobs, small) = beside_small_region(&[40; 3]).await;
        if state == NodeState::Draining {
            assert!(is_drained_in_time(&fleet, N2).await);
        } else {
            fleet.kill(N2);
            fleet.set_state(N2, state);
        }
        tokio::time::sleep(Duration::from_secs(120)).await;
        for digest in &blobs {
            assert!(fleet.holders(digest).await.iter().any(|node| small.contains(node)), "{state:?}: {digest}");
        }
        assert_below_high_watermark(&fleet, &small, 40);
    }
}

#[tokio::test(start_paused = true)]
async fn neither_a_drain_nor_a_removal_fills_another_region() {
    let (fleet, _, small) = beside_small_region(&[20; 2]).await;
    assert!(!is_drained_in_time(&fleet, N2).await);
    assert_eq!(stored(&fleet, &small), [16; 2]);
    fleet.kill(N2);
    fleet.set_state(N2, NodeState::Removed);
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_secs(120)).await;
        assert_eq!(stored(&fleet, &small), [18; 2]);
        small.iter().for_each(|node| fleet.node(*node).job.run_now());
    }
    assert!(small.iter().all(|node| fleet.node(*node).job.progress().load().phase.lacks_room()));
}

#[tokio::test(start_paused = true)]
async fn the_second_copies_of_a_region_that_always_had_one_node_may_pass_the_high_watermark() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.set_capacity(FAR[0], ByteLen(64 * LEN));
    fleet.join_in("far", FAR[0]).await;
    fleet.wait_until_settled().await;
    let blobs = fleet.add_cached_blobs(N1, 60).await;
    for digest in &blobs {
        assert!(push_if_copied(&fleet, *digest).await);
    }
    tokio::time::sleep(Duration::from_secs(120)).await;
    for digest in &blobs {
        fleet.node(FAR[0]).blobs.remove(digest).await.unwrap();
    }
    assert!(stored(&fleet, &FAR[..1])[0] < 57, "the copies must be gone before the repair starts");
    until("the repair must restore every second copy", async || {
        fleet.node(FAR[0]).job.run_now();
        stored(&fleet, &FAR[..1]) == [60]
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn further_copies_give_way_to_the_second_copies_of_pushes() {
    let (mut fleet, _, small) = lose_node_beside_small_region(&[50; 3]).await;
    for digest in fleet.add_cached_blobs(N1, 36).await {
        assert!(push_if_copied(&fleet, digest).await, "{:?}", stored(&fleet, &small));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_below_high_watermark(&fleet, &small, 50);
}

#[tokio::test(start_paused = true)]
async fn pushes_beside_an_absent_node_stop_at_the_high_watermark_of_another_region() {
    for state in [NodeState::Active, NodeState::Lost, NodeState::Removed] {
        let (mut fleet, _, small) = beside_small_region(&[100]).await;
        fleet.kill(N2);
        fleet.set_state(N2, state);
        tokio::time::sleep(Duration::from_secs(120)).await;
        let cached = fleet.add_cached_blobs(small[0], 20).await;
        // A new blob is not evicted for a few seconds.
        tokio::time::sleep(Duration::from_secs(10)).await;
        for digest in fleet.add_cached_blobs(N1, 110).await {
            push_if_copied(&fleet, digest).await;
        }
        assert_eq!(stored(&fleet, &small), [90], "{state:?}");
        for digest in &cached {
            assert!(fleet.holders(digest).await.is_empty(), "{state:?}: cached blobs must give way");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn further_copies_give_way_to_the_second_copies_of_a_replaced_node() {
    let (mut fleet, blobs, mut small) = lose_node_beside_small_region(&[40; 3]).await;
    let (old, new) = (small[2], NodeId(14));
    fleet.kill(old);
    fleet.set_state(old, NodeState::Removed);
    tokio::time::sleep(Duration::from_secs(120)).await;
    fleet.set_capacity(new, ByteLen(40 * LEN));
    fleet.join_in("far", new).await;
    small[2] = new;
    assert!(!fleet.node(new).waits_for_copies().await);
    for digest in &blobs {
        assert!(fleet.holders(digest).await.iter().any(|node| small.contains(node)), "{digest} has one copy");
    }
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_a_whole_region_leaves_room_in_another() {
    let (fleet, _, small) = lose_node_beside_small_region(&[40; 3]).await;
    fleet.kill(N1);
    fleet.set_state(N1, NodeState::Lost);
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_below_high_watermark(&fleet, &small, 40);
}

#[tokio::test(start_paused = true)]
async fn the_drain_of_a_whole_region_waits_instead_of_filling_another() {
    let (fleet, _, small) = beside_small_region(&[20; 3]).await;
    fleet.set_state(N2, NodeState::Draining);
    assert!(!is_drained_in_time(&fleet, N1).await);
    assert_eq!(stored(&fleet, &small), [16; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_third_region_is_not_filled_with_blobs_that_have_two_copies() {
    let (mut fleet, third) = (beside_small_region(&[100]).await.0, NodeId(21));
    fleet.set_capacity(third, ByteLen(10 * LEN));
    fleet.join_in("third", third).await;
    assert!(is_drained_in_time(&fleet, N2).await);
    fleet.kill(N2);
    fleet.set_state(N2, NodeState::Removed);
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(stored(&fleet, &[third]), [8]);
    let progress = fleet.node(third).job.progress().load();
    assert_eq!((progress.phase, progress.rebalance.blobs_left()), (RepairPhase::Idle, 0), "nothing is wrong");
}

#[tokio::test(start_paused = true)]
async fn a_new_node_waits_while_its_neighbour_has_the_last_copies_of_a_lost_region() {
    let (mut fleet, _, small) = lose_node_beside_small_region(&[100]).await;
    fleet.kill(N1);
    fleet.set_state(N1, NodeState::Lost);
    fleet.set_capacity(FAR[1], ByteLen(20 * LEN));
    fleet.join_in("far", FAR[1]).await;
    assert!(fleet.node(FAR[1]).waits_for_copies().await);
    assert_eq!(stored(&fleet, &[small[0], FAR[1]]), [60, 18]);
}

#[tokio::test(start_paused = true)]
async fn a_new_node_takes_the_second_copies_for_which_their_keepers_have_no_room() {
    let (mut fleet, blobs, small) = lose_node_beside_small_region(&[100, 5]).await;
    let new = NodeId(19);
    fleet.kill(N1);
    fleet.set_state(N1, NodeState::Lost);
    fleet.set_capacity(new, ByteLen(40 * LEN));
    fleet.join_in("far", new).await;
    fleet.report_full(&small[1..]);
    assert!(fleet.node(new).waits_for_copies().await, "the copies must stay below the high watermark");
    assert_below_high_watermark(&fleet, &[new], 40);

    let larger = NodeId(20);
    fleet.set_capacity(larger, ByteLen(100 * LEN));
    fleet.join_in("far", larger).await;
    fleet.report_full(&[small[1], new]);
    assert!(!fleet.node(larger).waits_for_copies().await);
    for digest in &blobs {
        let holders = fleet.holders(digest).await;
        assert!(holders.iter().filter(|node| ![N1, N2].contains(node)).count() >= 2, "{digest}: {holders:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn blobs_that_only_a_silent_region_has_hold_up_no_drain_and_count_as_missed_afterwards() {
    let mut fleet = Fleet::with_nodes(&[("r", N2), ("r", N3), ("far", FAR[0]), ("far", FAR[1])]).await;
    let blobs = fleet.add_cached_blobs(FAR[0], 6).await;
    blobs.iter().for_each(|digest| fleet.run(fleet.push_in("far", *digest, FAR[0])));
    fleet.wait_for_placement(&blobs, &Placement::Placed).await;
    FAR[..2].iter().for_each(|node| fleet.disconnect(*node));
    fleet.suspect(&FAR[..2]);
    blobs.iter().for_each(|digest| fleet.run(fleet.push_in("r", *digest, FAR[0])));
    assert!(is_drained_in_time(&fleet, N3).await);

    let mut progress = fleet.node(N1).job.progress();
    fleet.heal();
    fleet.suspect(&[]);
    fleet.node(N1).job.run_now();
    let has_all = progress.wait_until(|it| it.phase == RepairPhase::Idle && it.placed == it.epoch);
    tokio::time::timeout(Duration::from_secs(60), has_all).await.unwrap();
    let repaired: u64 = [N1, N2].iter().map(|node| fleet.node(*node).job.progress().load().repair.blobs).sum();
    assert!(repaired > 0, "a region without a copy is not merely rebalancing");
}
