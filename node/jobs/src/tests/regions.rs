//! Tests with two regions: each stores its own durable blobs and replicates the cached blobs that its own clients
//! pulled.

use flotilla_oci::{Digest, Name};
use flotilla_registry::{Member, NodeRecord};
use flotilla_state::{Join, Op, PushBlob};

use super::{
    world::{member, record},
    *,
};

const N4: NodeId = NodeId(4);

impl Fleet {
    /// Returns the operation that pushes an existing blob of `hub/a` in the region `home`, acknowledged on the node
    /// `on`.
    pub(super) fn push_in(&self, home: &str, digest: Digest, on: NodeId) -> Op {
        let repository: Name = "hub/a".parse().unwrap();
        let incarnation = self.view().tables().repository(&repository).unwrap().unwrap().incarnation;
        let (home, copies) = (home.to_owned(), vec![on]);
        Op::PushBlob(Box::new(PushBlob {
            repository,
            incarnation,
            digest,
            size: ByteLen(LEN),
            home,
            copies,
            from: None,
        }))
    }

    /// Waits until every node has finished a repair run that started after this call. Counts two runs, because the
    /// first may have started earlier.
    async fn rerun_repair(&self) {
        for node in [N1, N2, N3, N4] {
            let node = self.node(node);
            let runs = node.job.progress().load().runs;
            node.job.run_now();
            node.wait_for_runs(runs + 2).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_region_stores_only_its_durable_blobs_and_those_its_clients_pulled() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.join(N2).await;
    fleet.wait_until_settled().await;
    for node in [N3, N4] {
        fleet.join_in("far", node).await;
        fleet.wait_until_settled().await;
    }
    let (cached, far, pushed) =
        (fleet.add_cached_blobs(N1, 8).await, fleet.add_cached_blobs(N3, 8).await, fleet.add_cached_blobs(N2, 8).await);
    for digest in &pushed {
        fleet.run(fleet.push_in("r", *digest, N2));
    }
    let evictable = async |node| fleet.node(node).may_evict(&pushed).await;
    assert_eq!(evictable(N3).await, [false; 8], "a pushed blob must not be evictable before all its owners have it");
    fleet.rerun_repair().await;
    fleet.wait_for_placement(&pushed, &Placement::Placed).await;
    fleet.rerun_repair().await;
    for digest in cached.iter().chain(&pushed) {
        assert_eq!(fleet.holders(digest).await, [N1, N2]);
    }
    for digest in &far {
        assert_eq!(fleet.holders(digest).await, [N3, N4]);
    }
    assert_eq!(
        (evictable(N1).await, evictable(N3).await),
        (vec![false; 8], vec![true; 8]),
        "only the other region's copies of pushed blobs must be evictable"
    );

    // Make the blobs durable in the second region too.
    for digest in &pushed {
        fleet.run(fleet.push_in("far", *digest, N2));
    }
    fleet.rerun_repair().await;
    for digest in &pushed {
        assert_eq!(fleet.holders(digest).await, [N1, N2, N3, N4]);
    }
    assert_eq!(evictable(N3).await, [false; 8]);
    fleet.assert_no_upstream_was_asked();
}

#[tokio::test(start_paused = true)]
async fn repair_copies_blobs_from_another_region_despite_a_bandwidth_limit() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    // The limit gives each of the two nodes one blob every ten seconds.
    fleet.set_bandwidth(ByteLen(LEN / 5));
    fleet.join(N2).await;
    fleet.wait_until_settled().await;
    for node in [N3, N4] {
        fleet.join_in("far", node).await;
        fleet.wait_until_settled().await;
    }
    let pushed = fleet.add_cached_blobs(N2, 8).await;
    for digest in &pushed {
        fleet.run(fleet.push_in("far", *digest, N2));
    }
    // No replication rule covers these blobs; the repair job copies them.
    fleet.wait_for_placement(&pushed, &Placement::Placed).await;
    for digest in &pushed {
        let holders = fleet.holders(digest).await;
        assert!(holders.contains(&N3) && holders.contains(&N4), "{holders:?}");
    }
    fleet.assert_no_upstream_was_asked();
}

#[tokio::test(start_paused = true)]
async fn a_recovery_region_confirms_no_blobs_while_its_only_node_rejoins() {
    let (mut fleet, new) = (Fleet::founded(RepairConfig::default()).await, NodeId(12));
    let blobs = [(fleet.add_cached_blobs(N1, 1).await[0], ByteLen(LEN))];
    let marked = Member { dr: true, ..member(N2) };
    fleet.run(Op::Join(Box::new(Join { token: Some([1; 32]), record: record(N2, "dr"), member: marked.clone() })));
    assert!(fleet.node(N1).transfer.sync_regions(&blobs).await, "a new recovery node must hold up no push");
    fleet.set_state(N2, NodeState::Active);
    let record = Box::new(NodeRecord { id: new, ..record(N2, "dr") });
    fleet.run(Op::Rejoin { old: N2, record, member: Box::new(Member { node: new, ..marked }) });
    assert!(!fleet.node(N1).transfer.sync_regions(&blobs).await);
}

/// Adds a recovery node beside 60 pushed blobs, which it can copy at one per second.
async fn with_late_recovery_node(room: u64) -> (Fleet, NodeId) {
    let mut fleet = Fleet::with_nodes(&[("r", N2)]).await;
    fleet.add_durable_blobs(N1, 60).await;
    integrity::until("the blobs must have two copies", async || fleet.node(N2).blobs.usage().blobs == 60).await;
    fleet.set_bandwidth(ByteLen(LEN));
    fleet.set_capacity(N3, ByteLen(room * LEN));
    fleet.admit_as(Member { dr: true, ..member(N3) }, "dr").await;
    fleet.set_state(N3, NodeState::Active);
    (fleet, N3)
}

#[tokio::test(start_paused = true)]
async fn a_recovery_region_counts_the_blobs_that_it_has_missed_as_lacking_copies_until_it_has_them() {
    let (fleet, late) = with_late_recovery_node(100).await;
    let node = fleet.node(late);
    node.progress_until(|progress| progress.repair.blobs_left() > 0).await;
    node.job.run_now();
    let mut progress = node.job.progress();
    let caught_up = progress.wait_until(|progress| progress.repair.blobs_left() == 0);
    tokio::time::timeout(Duration::from_secs(120), caught_up).await.unwrap();
    assert_eq!(node.blobs.usage().blobs, 60, "the count must not drop while a run counts anew");
}

#[tokio::test(start_paused = true)]
async fn a_node_without_room_for_a_pushed_blob_says_so_before_its_next_periodic_run() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.set_capacity(N2, ByteLen(5 * LEN));
    fleet.join(N2).await;
    fleet.wait_until_settled().await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    fleet.add_durable_blobs(N1, 10).await;
    let mut progress = fleet.node(N2).job.progress();
    let reported = progress.wait_until(|progress| progress.phase == RepairPhase::DiskFull);
    tokio::time::timeout(Duration::from_secs(60), reported).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_bandwidth_limit_does_not_hide_that_a_recovery_node_is_full() {
    let (fleet, late) = with_late_recovery_node(10).await;
    tokio::time::sleep(Duration::from_secs(200)).await;
    fleet.node(late).progress_until(|progress| progress.phase == RepairPhase::DiskFull).await;
}

#[tokio::test(start_paused = true)]
async fn a_recovery_node_with_a_bandwidth_limit_does_not_report_cached_blobs_that_do_not_fit() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.add_cached_blobs(N1, 20).await;
    fleet.set_bandwidth(ByteLen(LEN));
    fleet.set_capacity(N3, ByteLen(10 * LEN));
    fleet.admit_as(Member { dr: true, ..member(N3) }, "dr").await;
    fleet.set_state(N3, NodeState::Active);
    tokio::time::sleep(Duration::from_secs(120)).await;
    let (stored, progress) = (fleet.node(N3).blobs.usage().blobs, fleet.node(N3).job.progress().load());
    assert_eq!((stored, progress.repair.blobs_left(), progress.rebalance.blobs_left()), (8, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_recovery_node_that_restarts_without_its_blobs_counts_them_as_lacking_copies() {
    let (mut fleet, late) = with_late_recovery_node(100).await;
    tokio::time::sleep(Duration::from_secs(200)).await;
    fleet.wait_until_settled().await;
    fleet.kill(late);
    for (digest, _) in fleet.view().tables().blobs_page(None, 100).unwrap() {
        fleet.node(late).blobs.remove(&digest).await.unwrap();
    }
    fleet.restart(late).await;
    fleet.suspect(&[]);
    fleet.node(late).progress_until(|progress| progress.repair.blobs_left() > 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_drain_ends_although_another_region_changes_more_often_than_its_verification_takes() {
    let mut fleet =
        Fleet::founded(RepairConfig { scrub_bytes_per_second: ByteLen(LEN), ..RepairConfig::default() }).await;
    for (region, node) in [("r", N2), ("r", N3), ("far", N4)] {
        fleet.join_in(region, node).await;
        fleet.wait_until_settled().await;
    }
    fleet.add_placed_blobs(&["r"]).await;
    fleet.set_state(N3, NodeState::Draining);
    for weight in 2..12 {
        fleet.run(Op::SetWeight { node: N4, weight });
        tokio::time::sleep(Duration::from_secs(20)).await;
    }
    let cluster = fleet.view().cluster.clone();
    assert!(cluster.has_handed_over(cluster.get(N3).unwrap()));
}
