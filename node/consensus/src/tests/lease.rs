//! Tests the settings that make acknowledgements depend on a disaster recovery region: the lease (`dr.fence`) and
//! `dr.sync`.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_registry::{Member, NodeRecord, NodeState, document::Recovery, repository::RepositorySettings};
use flotilla_state::{ClusterNode, Op, View};
use tokio::{task::JoinSet, time::Instant};

use super::{
    fixtures::{create, has_rule},
    group::{Group, LONG_TIMEOUT, id, print_line, root},
    regions::{LEASE, LEASED, MAIN_NODES, RECOVERY_NODES, configure, cut_from_main_region, two_regions},
};
use crate::{Consensus, DisasterRecoveryError, PromotionConsent, ProposeError};

/// Retries until one node of the recovery region has collected the promises for its promotion.
async fn consent(group: &Group) -> PromotionConsent {
    let among: BTreeSet<NodeId> = RECOVERY_NODES.into_iter().map(id).collect();
    let deadline = Instant::now() + LONG_TIMEOUT;
    while Instant::now() < deadline {
        for n in RECOVERY_NODES {
            // This fails while the nodes still follow a leader, or if another node has a longer log.
            if let Ok(consent) = group.nodes[&id(n)].prepare_promotion(&among, false).await {
                return consent;
            }
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    panic!("no recovery node was allowed to be promoted");
}

const NO_LEASE: ProposeError = ProposeError::DisasterRecovery(DisasterRecoveryError::Unheard);

#[tokio::test(start_paused = true)]
async fn a_node_cut_off_from_the_recovery_region_acknowledges_nothing() {
    let group = two_regions(LEASED).await;
    let near = MAIN_NODES.map(|n| group.nodes[&id(n)].clone());
    cut_from_main_region(&group, &[4]);
    tokio::time::sleep(LEASE * 2).await;
    for (n, node) in near.iter().enumerate() {
        create(node, &format!("a{n}")).await.unwrap();
    }
    cut_from_main_region(&group, &RECOVERY_NODES);
    tokio::time::sleep(LEASE + Duration::from_secs(1)).await;
    for node in &near {
        assert_eq!(create(node, "bb").await, Err(NO_LEASE));
        assert!(!has_rule(node, "bb"), "a change without the recovery lease must not be written");
        assert_eq!(node.lease_left(), Some(Duration::ZERO));
        node.read_barrier().await.unwrap();
    }
    group.hub.heal();
    create(&near[0], "bb").await.unwrap();
}

/// While a machine is suspended, its monotonic clock stands still but its wall clock keeps running.
#[tokio::test(start_paused = true)]
async fn a_machine_suspended_for_longer_than_the_lease_must_renew_it_first() {
    let group = two_regions(LEASED).await;
    let node = group.nodes[&id(2)].clone();
    create(&node, "aa").await.unwrap();
    cut_from_main_region(&group, &RECOVERY_NODES);
    assert!(node.lease_left() > Some(LEASE / 2));
    group.machines[&id(2)].advance(i64::try_from(LEASE.as_millis()).unwrap());
    assert_eq!(create(&node, "bb").await, Err(NO_LEASE));
}

/// Simulates a process that is paused between committing a change and acknowledging it.
#[tokio::test(start_paused = true)]
async fn a_committed_change_is_not_acknowledged_after_the_lease_expired() {
    let group = two_regions(LEASED).await;
    let node = group.nodes[&id(2)].clone();
    create(&node, "aa").await.unwrap();
    let mut pending_write = std::pin::pin!(create(&node, "bb"));
    tokio::select! {
        biased;
        written = &mut pending_write => panic!("the write must not finish at its first poll: {written:?}"),
        () = std::future::ready(()) => {}
    }
    cut_from_main_region(&group, &RECOVERY_NODES);
    // The write future is not polled during this sleep.
    tokio::time::sleep(LEASE + Duration::from_secs(1)).await;
    assert!(has_rule(&node, "bb"), "the change must be committed");
    assert_eq!(pending_write.await, Err(NO_LEASE));
}

/// Writes in a loop, and records in `last` the time of the latest acknowledgement and the number of acknowledgements.
async fn write_forever(node: Arc<Consensus>, last: Arc<Mutex<(Instant, u64)>>) {
    for n in 0..u64::MAX {
        let name = format!("n{}/r{n}", node.node).parse().unwrap();
        let op = Op::CreateRepository { name, settings: Box::new(RepositorySettings::default()) };
        if node.propose(&root(), None, op).await.is_ok() {
            let mut last = last.lock().unwrap();
            *last = (Instant::now(), last.1 + 1);
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

/// Invariant 15 without an operator's confirmation: by the time the recovery region may be promoted, the other nodes
/// have stopped acknowledging. This holds whichever node leads and however the links fail.
#[tokio::test(start_paused = true)]
async fn acknowledgements_stop_before_the_recovery_region_may_be_promoted() {
    for (delay_ms, apart, hands_over) in [(0, 0, false), (20, 1, true), (10, 4, true)] {
        print_line(&format!("delay {delay_ms} ms, {apart} s between two links, hands over: {hands_over}"));
        let group = two_regions(LEASED).await;
        group.hub.set_delay(Duration::from_millis(delay_ms));
        let last = Arc::new(Mutex::new((Instant::now(), 0)));
        let mut writers = JoinSet::new();
        for n in MAIN_NODES {
            writers.spawn(write_forever(group.nodes[&id(n)].clone(), last.clone()));
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
        for (near, far) in MAIN_NODES.into_iter().flat_map(|near| RECOVERY_NODES.map(|far| (near, far))) {
            // Drop the lease requests first, and later the responses too.
            group.hub.cut_one_way(id(near), id(far));
            tokio::time::sleep(Duration::from_secs(apart)).await;
            group.hub.cut(id(near), id(far));
        }
        if hands_over {
            group.leader().await.hand_over().await;
        }
        let consent = consent(&group).await;
        tokio::time::sleep(consent.fenced_in.expect("the recovery nodes must know of the recovery lease")).await;
        let promoted = Instant::now();
        tokio::time::sleep(LEASE * 2).await;
        let (last, count) = *last.lock().unwrap();
        assert!(count > 20, "{count}");
        assert!(
            last + Duration::from_secs(9) < promoted,
            "the last acknowledgement came only {:?} before the promotion",
            promoted.saturating_duration_since(last)
        );
    }
}

/// The leader keeps talking to the surviving nodes, but without a majority none of them can acknowledge anything.
#[tokio::test(start_paused = true)]
async fn a_promotion_waits_for_no_lease_if_the_leader_lost_its_majority() {
    let mut group = two_regions(LEASED).await;
    let leader = group.leader().await.node;
    for lost in MAIN_NODES.map(id).into_iter().filter(|node| *node != leader) {
        group.kill(lost).await;
    }
    group.advance_seconds(LEASE.as_secs() * 3).await;
    assert_eq!(consent(&group).await.fenced_in, Some(Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn refused_lease_requests_do_not_delay_a_promotion() {
    let group = two_regions(LEASED).await;
    let leader = group.leader().await.node;
    // One follower in the main region can still reach one node of the recovery region.
    let near = MAIN_NODES.map(id).into_iter().find(|node| *node != leader).unwrap();
    for (one, other) in MAIN_NODES.into_iter().flat_map(|near| RECOVERY_NODES.map(|far| (id(near), id(far)))) {
        if (one, other) != (near, id(5)) {
            group.hub.cut(one, other);
        }
    }
    let first = consent(&group).await;
    let promoted = &group.nodes[&group.nodes[&id(5)].promised_to().unwrap()];
    tokio::time::sleep(first.fenced_in.unwrap()).await;
    let again = promoted.reconfirm_promotion(&first.promised_by, false).await.unwrap();
    assert_eq!(again.fenced_in, Some(Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn a_lease_being_disabled_still_blocks_writes_but_no_longer_fences_a_promotion() {
    let group = two_regions(Recovery { is_ending: true, ..LEASED }).await;
    cut_from_main_region(&group, &RECOVERY_NODES);
    tokio::time::sleep(LEASE + Duration::from_secs(1)).await;
    assert_eq!(create(&group.nodes[&id(1)], "aa").await, Err(NO_LEASE));
    assert_eq!(consent(&group).await.fenced_in, None);
}

#[tokio::test(start_paused = true)]
async fn with_sync_an_acknowledged_change_is_on_two_recovery_nodes() {
    let group = two_regions(Recovery { sync: true, ..Recovery::default() }).await;
    let node = group.nodes[&id(1)].clone();
    let copies = |name: &str| RECOVERY_NODES.into_iter().filter(|n| has_rule(&group.nodes[&id(*n)], name)).count();
    cut_from_main_region(&group, &[6]);
    create(&node, "aa").await.unwrap();
    assert_eq!(copies("aa"), 2);
    cut_from_main_region(&group, &[5]);
    assert_eq!(create(&node, "bb").await, Err(ProposeError::DisasterRecovery(DisasterRecoveryError::Behind)));
    group.hub.heal();
    create(&node, "cc").await.unwrap();
    assert!(copies("cc") >= 2);
}

/// Otherwise the cluster would forget a region that may be promoted, and would start acknowledging changes again.
#[tokio::test(start_paused = true)]
async fn a_silent_recovery_region_is_declared_lost_only_after_the_lease_is_disabled() {
    let group = two_regions(LEASED).await;
    cut_from_main_region(&group, &RECOVERY_NODES);
    tokio::time::sleep(Duration::from_secs(120)).await;
    let leader = group.leader().await;
    let present = |view: &View| view.cluster.for_recovery().map(ClusterNode::id).count();
    assert_eq!(present(&leader.view().load()), 3);
    configure(&group, Recovery::default()).await;
    create(&leader, "aa").await.unwrap();
    tokio::time::timeout(LONG_TIMEOUT, leader.view().wait_until(|view| present(view) == 0)).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn any_two_of_three_recovery_nodes_suffice_after_long_absences() {
    let group = two_regions(LEASED).await;
    for (away, rule) in [(6, "aa"), (5, "cc")] {
        group.hub.heal();
        group.isolate(id(away));
        tokio::time::sleep(3 * LONG_TIMEOUT).await;
        create(&*group.leader().await, rule).await.unwrap();
    }
    group.isolate(id(6));
    tokio::time::sleep(3 * LONG_TIMEOUT).await;
    let leader = group.leader().await;
    assert_eq!(leader.view().load().cluster.for_recovery().count(), 3);
    assert_eq!(create(&leader, "bb").await, Err(NO_LEASE));
}

#[tokio::test(start_paused = true)]
async fn changes_keep_waiting_for_a_recovery_node_that_dies_while_it_rejoins() {
    let synced = Recovery { sync: true, ..Recovery::default() };
    for (recovery, refusal) in [(LEASED, DisasterRecoveryError::Unheard), (synced, DisasterRecoveryError::Behind)] {
        let mut group = two_regions(recovery).await;
        let leader = group.leader().await;
        for n in [5, 6] {
            leader.propose(&root(), None, Op::SetNodeState { node: id(n), state: NodeState::Removed }).await.unwrap();
        }
        group.kill(id(4)).await;
        rejoin(&leader, id(4), id(14)).await;
        tokio::time::sleep(3 * LONG_TIMEOUT).await;
        assert_eq!(create(&leader, "aa").await, Err(ProposeError::DisasterRecovery(refusal)));
    }
}

async fn rejoin(leader: &Consensus, old: NodeId, new: NodeId) {
    let known = leader.view().load().cluster.nodes[&old].clone();
    let record = Box::new(NodeRecord { id: new, ..known.record });
    let member = Box::new(Member { node: new, ..known.member.unwrap() });
    leader.propose(&root(), None, Op::Rejoin { old, record, member }).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn promises_end_once_their_candidate_is_back_under_another_id() {
    let mut group = two_regions(LEASED).await;
    cut_from_main_region(&group, &RECOVERY_NODES);
    consent(&group).await;
    let candidate = group.nodes[&id(4)].promised_to().unwrap();
    group.kill(candidate).await;
    group.hub.heal();
    let leader = group.leader().await;
    let promises = || group.nodes.values().filter(|node| node.promised_to().is_some()).count();
    rejoin(&leader, candidate, id(14)).await;
    tokio::time::sleep(LONG_TIMEOUT).await;
    assert_eq!(promises(), 2, "the candidate can be promoted from its former state until it has the new one");
    leader.propose(&root(), None, Op::SetNodeState { node: id(14), state: NodeState::Active }).await.unwrap();
    tokio::time::sleep(LONG_TIMEOUT).await;
    assert_eq!(promises(), 0);
    create(&leader, "aa").await.unwrap();
}
