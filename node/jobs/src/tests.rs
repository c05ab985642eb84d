//! Tests of background jobs, with nodes that share one replicated state and an in-memory network. Tokio's clock is
//! paused and advances only when all tasks wait.

mod bucket;
mod collection;
mod encryption;
mod eviction;
mod fleet;
mod integrity;
mod membership;
mod regions;
mod remote_queues;
mod replication;
mod retention;
mod takeover;
mod timetable;
pub(crate) mod world;

use std::time::Duration;

use flotilla_base::{ByteLen, NodeId};
use flotilla_registry::NodeState;
use flotilla_state::Placement;

use self::fleet::{Fleet, LEN};
use crate::{RepairConfig, RepairPhase};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

/// A timeout that is much longer than any of these tests needs.
const TEST_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

#[tokio::test(start_paused = true)]
async fn a_node_that_joins_fetches_what_it_owns_and_its_epoch_settles() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = fleet.add_cached_blobs(N1, 60).await;
    fleet.join(N2).await;
    fleet.wait_until_settled().await;
    for blob in &blobs {
        assert_eq!(fleet.holders(blob).await, [N1, N2]);
    }
    fleet.node(N2).wait_for_runs(1).await;
    let progress = fleet.node(N2).job.progress().load();
    assert_eq!((progress.phase, progress.repair.moved_blobs, progress.rebalance.blobs), (RepairPhase::Idle, 60, 0));
    assert_eq!(progress.placed, fleet.epoch());

    fleet.join(N3).await;
    fleet.wait_until_settled().await;
    let mut on_third_node = 0;
    for blob in &blobs {
        let (owners, holders) = (fleet.owners(blob), fleet.holders(blob).await);
        assert!(owners.iter().all(|owner| holders.contains(owner)), "{owners:?} {holders:?}");
        assert_eq!(holders.contains(&N3), owners.contains(&N3), "the new node must fetch only the blobs that it owns");
        on_third_node += u64::from(holders.contains(&N3));
    }
    assert!((20..60).contains(&on_third_node), "{on_third_node}");
    fleet.node(N3).wait_for_runs(1).await;
    let progress = fleet.node(N3).job.progress().load();
    assert_eq!(
        (progress.repair.blobs, progress.rebalance.moved_blobs),
        (0, on_third_node),
        "the copies must count as rebalancing, not as repair"
    );
    fleet.assert_no_upstream_was_asked();
}

/// This happens after a promotion, while the other nodes return. A push needs one copy per active node, up to two
/// (invariant 3).
#[tokio::test(start_paused = true)]
async fn a_push_needs_a_second_copy_once_a_second_node_is_active() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blob = fleet.add_cached_blobs(N1, 1).await[0];
    fleet.admit("r", N2).await;
    fleet.kill(N2);
    let copies = async || fleet.node(N1).transfer.reach_write_quorum(&blob, ByteLen(LEN)).await.unwrap();
    assert_eq!(copies().await, Some(vec![N1]));
    fleet.set_state(N2, NodeState::Active);
    assert_eq!(copies().await, None);
}

#[tokio::test(start_paused = true)]
async fn blobs_of_a_lost_node_get_a_second_copy() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = fleet.add_cached_blobs(N1, 40).await;
    for node in [N2, N3] {
        fleet.join(node).await;
        fleet.wait_until_settled().await;
    }
    // Remove leftover edge copies, which would otherwise count as second copies.
    fleet.remove_edge_copies(&blobs).await;
    fleet.kill(N3);
    fleet.set_state(N3, NodeState::Lost);
    fleet.wait_until_settled().await;
    for blob in &blobs {
        let holders = fleet.holders(blob).await;
        assert!(holders.contains(&N1) && holders.contains(&N2), "{holders:?}");
    }
    fleet.assert_no_upstream_was_asked();
}

#[tokio::test(start_paused = true)]
async fn draining_hands_over_all_blobs_down_to_the_last_node() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = fleet.add_cached_blobs(N1, 30).await;
    for node in [N2, N3] {
        fleet.join(node).await;
        fleet.wait_until_settled().await;
    }
    fleet.remove_edge_copies(&blobs).await;
    for (node, left) in [(N1, vec![N2, N3]), (N2, vec![N3])] {
        fleet.set_state(node, NodeState::Draining);
        fleet.wait_until_settled().await;
        fleet.set_state(node, NodeState::Removed);
        fleet.kill(node);
        for blob in &blobs {
            let holders = fleet.holders(blob).await;
            assert!(left.iter().all(|left| holders.contains(left)), "{left:?} {holders:?}");
        }
    }
    fleet.assert_no_upstream_was_asked();
}

#[tokio::test(start_paused = true)]
async fn copying_is_throttled_and_resumes_after_a_restart() {
    // Limit copying to one blob every ten seconds.
    let config = RepairConfig { bytes_per_second: ByteLen(LEN / 10), concurrent: 2, ..RepairConfig::default() };
    let mut fleet = Fleet::founded(config).await;
    let blobs = fleet.add_cached_blobs(N1, 12).await;
    let began = tokio::time::Instant::now();
    fleet.join(N2).await;
    fleet.node(N2).progress_until(|progress| progress.repair.moved_blobs >= 4).await;
    let moved = began.elapsed();
    assert!((25..60).contains(&moved.as_secs()), "{moved:?}");
    let progress = fleet.node(N2).job.progress().load();
    let (left, _) = progress.eta(fleet.node(N2).host.clock.now());
    assert_eq!(progress.phase, RepairPhase::Copying);
    assert!(left.is_some());

    assert!(fleet.node(N2).host.tasks.finish(Duration::from_secs(1)).await, "a repair run must not delay shutdown");
    fleet.restart(N2).await;
    fleet.wait_until_settled().await;
    for blob in &blobs {
        assert_eq!(fleet.holders(blob).await, [N1, N2]);
    }
    fleet.node(N2).wait_for_runs(1).await;
    let again = fleet.node(N2).job.progress().load();
    assert!((1..=8).contains(&again.repair.moved_blobs), "{again:?}");
    assert!(began.elapsed() >= Duration::from_secs(100), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn cached_blobs_that_do_not_fit_are_skipped_and_the_epoch_settles() {
    let mut fleet = Fleet::founded(RepairConfig { concurrent: 1, ..RepairConfig::default() }).await;
    let blobs = fleet.add_cached_blobs(N1, 10).await;
    fleet.set_capacity(N2, ByteLen(LEN * 5));
    fleet.join(N2).await;
    fleet.wait_until_settled().await;
    let mut held = 0;
    for blob in &blobs {
        held += u64::from(fleet.holders(blob).await.contains(&N2));
    }
    assert_eq!(held, 4, "repair must leave part of the disk free for pulls");
    fleet.node(N2).wait_for_runs(1).await;
    let progress = fleet.node(N2).job.progress().load();
    assert_eq!((progress.no_room_blobs, progress.failed_blobs, progress.phase), (6, 0, RepairPhase::Idle));
    assert_eq!(
        (progress.repair.moved_blobs, progress.repair.blobs_left()),
        (4, 0),
        "skipped blobs must not count as left to copy"
    );
}

#[tokio::test(start_paused = true)]
async fn the_epoch_does_not_settle_until_durable_blobs_fit() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = fleet.add_durable_blobs(N1, 10).await;
    fleet.set_capacity(N2, ByteLen(LEN * 5));
    fleet.join(N2).await;
    fleet.node(N2).wait_for_runs(3).await;
    assert_eq!(fleet.node(N2).job.progress().load().phase, RepairPhase::DiskFull);
    assert!(!fleet.is_settled());

    fleet.node(N2).host.tasks.finish(Duration::from_secs(1)).await;
    fleet.set_capacity(N2, ByteLen::gib(1));
    fleet.restart(N2).await;
    fleet.wait_until_settled().await;
    for blob in &blobs {
        assert_eq!(fleet.holders(blob).await, [N1, N2]);
    }
    // On its next run, each blob's first owner records it as placed, so the node that acknowledged it no longer
    // matters.
    fleet.wait_for_placement(&blobs, &Placement::Placed).await;
}

#[tokio::test(start_paused = true)]
async fn a_blob_is_not_lost_while_an_unreachable_node_may_have_it() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.join(N2).await;
    fleet.wait_until_settled().await;
    let blobs = fleet.add_durable_blobs(N2, 5).await;
    fleet.disconnect(N2);
    fleet.join(N3).await;
    fleet.node(N3).wait_for_runs(4).await;
    let progress = fleet.node(N3).job.progress().load();
    assert!(progress.unreachable_blobs > 0 && progress.lost_blobs == 0, "{progress:?}");
    assert!(!fleet.is_settled());
    fleet.heal();
    fleet.wait_until_settled().await;
    for blob in &blobs {
        let (owners, holders) = (fleet.owners(blob), fleet.holders(blob).await);
        assert!(owners.iter().all(|owner| holders.contains(owner)), "{owners:?} {holders:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_blobs_are_reported_and_the_epoch_settles() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = fleet.add_durable_blobs(N1, 5).await;
    for blob in &blobs {
        fleet.node(N1).blobs.remove(blob).await.unwrap();
    }
    fleet.join(N2).await;
    fleet.wait_until_settled().await;
    fleet.node(N2).wait_for_runs(1).await;
    assert_eq!(fleet.node(N2).job.progress().load().lost_blobs, 5);

    tokio::time::sleep(Duration::from_secs(5)).await;
    let mut writer = fleet.node(N1).blobs.begin(&blobs[0], ByteLen(LEN)).await.unwrap();
    writer.write(fleet::content(1)).await.unwrap();
    writer.publish().await.unwrap();
    fleet.run(fleet.link("again", blobs[0], &[N1]));
    let is_recounted = fleet.node(N2).progress_until(|it| it.lost_blobs == 4 && it.phase == RepairPhase::Idle);
    tokio::time::timeout(Duration::from_secs(60), is_recounted).await.expect("a blob that is back must not stay lost");
}
