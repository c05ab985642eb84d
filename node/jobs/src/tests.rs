//! Nodes over one replicated state and a network in memory. Time is paused: it goes on when all nodes wait.

mod collection;
mod eviction;
mod fleet;
mod integrity;
mod regions;
mod replication;
mod retention;
pub(crate) mod world;

use std::time::Duration;

use flotilla_base::{ByteLen, NodeId};
use flotilla_registry::NodeState;
use flotilla_state::Placement;

use self::fleet::{Fleet, LEN};
use crate::{Phase, RepairConfig};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

/// Much longer than any run here takes.
const AGES: Duration = Duration::from_secs(24 * 60 * 60);

#[tokio::test(start_paused = true)]
async fn a_node_that_joins_fetches_what_it_owns_and_its_epoch_settles() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = fleet.blobs(N1, 60).await;
    fleet.join(N2).await;
    fleet.settled().await;
    for blob in &blobs {
        assert_eq!(fleet.holders(blob).await, [N1, N2]);
    }
    fleet.node(N2).ran(1).await;
    let progress = fleet.node(N2).job.progress().load();
    assert_eq!((progress.phase, progress.repair.moved_blobs, progress.rebalance.blobs), (Phase::Idle, 60, 0));
    assert_eq!(progress.placed, fleet.epoch());

    fleet.join(N3).await;
    fleet.settled().await;
    let mut of_three = 0;
    for blob in &blobs {
        let (owners, holders) = (fleet.owners(blob), fleet.holders(blob).await);
        assert!(owners.iter().all(|owner| holders.contains(owner)), "{owners:?} {holders:?}");
        assert_eq!(holders.contains(&N3), owners.contains(&N3), "it takes nothing that it does not own");
        of_three += u64::from(holders.contains(&N3));
    }
    assert!((20..60).contains(&of_three), "{of_three}");
    fleet.node(N3).ran(1).await;
    let progress = fleet.node(N3).job.progress().load();
    assert_eq!((progress.repair.blobs, progress.rebalance.moved_blobs), (0, of_three), "nothing was in danger");
    fleet.assert_no_upstream_was_asked();
}

/// As after a promotion, while the others come back (3: as many copies as there are active nodes, two at most).
#[tokio::test(start_paused = true)]
async fn a_push_needs_a_second_copy_once_a_second_node_is_active() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blob = fleet.blobs(N1, 1).await[0];
    fleet.admit("r", N2).await;
    fleet.kill(N2);
    let copies = async || fleet.node(N1).transfer.secure(&blob, ByteLen(LEN)).await.unwrap();
    assert_eq!(copies().await, Some(vec![N1]));
    fleet.set(N2, NodeState::Active);
    assert_eq!(copies().await, None);
}

#[tokio::test(start_paused = true)]
async fn what_a_lost_node_held_gets_a_second_copy() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = fleet.blobs(N1, 40).await;
    for node in [N2, N3] {
        fleet.join(node).await;
        fleet.settled().await;
    }
    // Edge copies of before would be the second ones.
    fleet.remove_edges(&blobs).await;
    fleet.kill(N3);
    fleet.set(N3, NodeState::Lost);
    fleet.settled().await;
    for blob in &blobs {
        let holders = fleet.holders(blob).await;
        assert!(holders.contains(&N1) && holders.contains(&N2), "{holders:?}");
    }
    fleet.assert_no_upstream_was_asked();
}

#[tokio::test(start_paused = true)]
async fn a_draining_node_gives_all_away_and_so_does_the_last_but_one() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = fleet.blobs(N1, 30).await;
    for node in [N2, N3] {
        fleet.join(node).await;
        fleet.settled().await;
    }
    fleet.remove_edges(&blobs).await;
    for (node, left) in [(N1, vec![N2, N3]), (N2, vec![N3])] {
        fleet.set(node, NodeState::Draining);
        fleet.settled().await;
        fleet.set(node, NodeState::Removed);
        fleet.kill(node);
        for blob in &blobs {
            let holders = fleet.holders(blob).await;
            assert!(left.iter().all(|left| holders.contains(left)), "{left:?} {holders:?}");
        }
    }
    fleet.assert_no_upstream_was_asked();
}

#[tokio::test(start_paused = true)]
async fn copies_are_paced_and_a_run_that_is_cut_goes_on_where_it_was() {
    // One blob in ten seconds.
    let config = RepairConfig { bytes_per_second: ByteLen(LEN / 10), concurrent: 2, ..RepairConfig::default() };
    let mut fleet = Fleet::founded(config).await;
    let blobs = fleet.blobs(N1, 12).await;
    let began = tokio::time::Instant::now();
    fleet.join(N2).await;
    fleet.node(N2).progress_until(|progress| progress.repair.moved_blobs >= 4).await;
    let moved = began.elapsed();
    assert!((25..60).contains(&moved.as_secs()), "{moved:?}");
    let progress = fleet.node(N2).job.progress().load();
    let (left, _) = progress.eta(fleet.node(N2).host.clock.now());
    assert_eq!(progress.phase, Phase::Copying);
    assert!(left.is_some());

    assert!(fleet.node(N2).host.tasks.finish(Duration::from_secs(1)).await, "a run does not hold up the node's end");
    fleet.restart(N2).await;
    fleet.settled().await;
    for blob in &blobs {
        assert_eq!(fleet.holders(blob).await, [N1, N2]);
    }
    fleet.node(N2).ran(1).await;
    let again = fleet.node(N2).job.progress().load();
    assert!((1..=8).contains(&again.repair.moved_blobs), "{again:?}");
    assert!(began.elapsed() >= Duration::from_secs(100), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn cached_copies_displace_nothing_and_hold_up_no_epoch() {
    let mut fleet = Fleet::founded(RepairConfig { concurrent: 1, ..RepairConfig::default() }).await;
    let blobs = fleet.blobs(N1, 10).await;
    fleet.room(N2, ByteLen(LEN * 5));
    fleet.join(N2).await;
    fleet.settled().await;
    let mut held = 0;
    for blob in &blobs {
        held += u64::from(fleet.holders(blob).await.contains(&N2));
    }
    assert_eq!(held, 4, "a part of its room is left for its clients");
    fleet.node(N2).ran(1).await;
    let progress = fleet.node(N2).job.progress().load();
    assert_eq!((progress.no_room_blobs, progress.failed_blobs, progress.phase), (6, 0, Phase::Idle));
    assert_eq!((progress.repair.moved_blobs, progress.repair.blobs_left()), (4, 0), "nothing is awaited");
}

#[tokio::test(start_paused = true)]
async fn without_room_for_what_was_promised_the_epoch_waits_for_it() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = fleet.promised(N1, 10).await;
    fleet.room(N2, ByteLen(LEN * 5));
    fleet.join(N2).await;
    fleet.node(N2).ran(3).await;
    assert_eq!(fleet.node(N2).job.progress().load().phase, Phase::DiskFull);
    assert!(!fleet.is_settled());

    fleet.node(N2).host.tasks.finish(Duration::from_secs(1)).await;
    fleet.room(N2, ByteLen::gib(1));
    fleet.restart(N2).await;
    fleet.settled().await;
    for blob in &blobs {
        assert_eq!(fleet.holders(blob).await, [N1, N2]);
    }
    // Their first owner finds at its next look that where they were acknowledged counts no more.
    fleet.recorded(&blobs, &Placement::Placed).await;
}

#[tokio::test(start_paused = true)]
async fn who_is_away_may_have_what_nobody_else_has() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.join(N2).await;
    fleet.settled().await;
    let blobs = fleet.promised(N2, 5).await;
    fleet.cut(N2);
    fleet.join(N3).await;
    fleet.node(N3).ran(4).await;
    let progress = fleet.node(N3).job.progress().load();
    assert!(progress.unheard_blobs > 0 && progress.lost_blobs == 0, "{progress:?}");
    assert!(!fleet.is_settled());
    fleet.heal();
    fleet.settled().await;
    for blob in &blobs {
        let (owners, holders) = (fleet.owners(blob), fleet.holders(blob).await);
        assert!(owners.iter().all(|owner| holders.contains(owner)), "{owners:?} {holders:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_gone_for_good_is_told_and_holds_up_nothing() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let blobs = fleet.promised(N1, 5).await;
    for blob in &blobs {
        fleet.node(N1).blobs.remove(blob).await.unwrap();
    }
    fleet.join(N2).await;
    fleet.settled().await;
    fleet.node(N2).ran(1).await;
    assert_eq!(fleet.node(N2).job.progress().load().lost_blobs, 5);
}
