//! Tests forced promotion: the majority is lost, and one surviving node continues in a new epoch.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ClusterId, Epoch, NodeId, Timestamp, store::Store};
use flotilla_peer::{FaultKind, Peers, Protocol};
use flotilla_registry::NodeState;
use flotilla_runtime::Fault;
use flotilla_state::{ClusterNode, Promotion, View};
use tokio::time::Instant;

use super::{
    fixtures::{Machine, NOON, create, has_rule, state_hash},
    group::{Group, LONG_TIMEOUT, id, joining, root},
};
use crate::{
    Consensus, ConsensusHealth, PromotionConsent, PromotionError, ProposeError, RestartReason,
    network::protocol::{FollowedLeader, NeedsPromise},
};

/// Long enough for every follower to give up on a dead leader.
const LEADER_EXPIRY: Duration = Duration::from_secs(5);

fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

/// Starts five voters, lets them agree on ten rules, and then kills nodes 1, 2 and 3.
async fn without_majority() -> Group {
    let mut group = Group::voting(5).await;
    for n in 0..10 {
        create(&group.nodes[&id(1 + n % 5)], &format!("r{n}")).await.unwrap();
    }
    group.wait_until_applied().await;
    for node in group.nodes.values() {
        // Sync every state store: without a leader, a node could not learn again which entries were committed.
        node.state.applied().generation.make_durable().unwrap();
    }
    for n in 1..=3 {
        group.kill(id(n)).await;
    }
    tokio::time::sleep(LEADER_EXPIRY).await;
    group
}

pub fn promotion(of: &Consensus, consent: &PromotionConsent) -> Promotion {
    Promotion {
        cluster: ClusterId(9),
        epoch: consent.epoch,
        node: of.node,
        last: consent.last,
        last_made: consent.last_term_and_leader,
        at: Timestamp(NOON),
        authority: 1,
        signature: Bytes::new(),
    }
}

async fn decide_promotion(consensus: &Consensus, among: &[u64]) {
    let consent = consensus.prepare_promotion(&ids(among), false).await.unwrap();
    consensus.commit_promotion(promotion(consensus, &consent)).await.unwrap();
    assert_eq!(consensus.restart_required().await, RestartReason::Promoted);
}

/// Promotes `node` and restarts it, as the real process does.
async fn promote_and_restart(group: &mut Group, node: u64) -> Arc<Consensus> {
    decide_promotion(&group.nodes[&id(node)], &[4, 5]).await;
    group.kill(id(node)).await;
    group.start(id(node)).await
}

#[tokio::test(start_paused = true)]
async fn a_promoted_node_keeps_acknowledged_changes_and_accepts_writes() {
    let mut group = without_majority().await;
    let before = group.nodes[&id(4)].status();
    let again = promote_and_restart(&mut group, 4).await;
    let view = again.view().load();
    assert_eq!(view.meta.cluster_epoch, Epoch(2));
    assert!((0..10).all(|n| has_rule(&again, &format!("r{n}"))));
    assert!(again.status().applied > before.last_log && again.status().term > before.term + 1000);
    let present: Vec<NodeId> = view.cluster.present().map(ClusterNode::id).collect();
    assert_eq!(present, [id(4)]);
    assert_eq!(
        view.cluster.get(id(5)).unwrap().record.state,
        NodeState::Lost,
        "node 5 must be lost, so that it rejoins under a new id"
    );
    create(&again, "after").await.unwrap();
    again.read_barrier().await.unwrap();

    // Node 5 is bound by its promise, so it refuses both writes and read barriers.
    let other = group.nodes[&id(5)].clone();
    assert!(create(&other, "void").await.is_err() && other.read_barrier().await.is_err());
    group.kill(id(5)).await;
    group.machines.insert(id(6), Machine::new(id(6)));
    let newcomer = group.start(id(6)).await;
    // A new node that has the address of a lost node receives the promotion notice meant for that node.
    let begun = again.view().load().tables().promotion().unwrap().unwrap();
    newcomer.left_behind(&begun).await.unwrap();
    assert_eq!(
        (newcomer.restart_reason(), newcomer.promised_to()),
        (None, None),
        "a new node must ignore the notice of a promotion"
    );
    // A node that gave a promise and then lost its state would send this request.
    let needed = newcomer.leader_client.peers.call::<NeedsPromise>(id(4), &Epoch(2)).await.unwrap();
    assert!(needed.head, "a promise that led to a promotion must still be needed");
    again.propose(&root(), None, joining(id(6))).await.unwrap();
    let is_active = |view: &View| view.cluster.get(id(6)).is_some_and(|node| node.record.state == NodeState::Active);
    tokio::time::timeout(LONG_TIMEOUT, again.view().wait_until(is_active)).await.unwrap().unwrap();
    group.wait_until_applied().await;
    assert_eq!(state_hash(&group.nodes[&id(6)]), state_hash(&again));

    // A new node passes through the old epoch while it applies the log. Only nodes that were left in that epoch are
    // fenced (invariant 15).
    let old_epoch_peers = |node: u64| Peers::new(group.hub.port(id(node)), other.view());
    assert!(old_epoch_peers(6).call::<FollowedLeader>(id(4), &()).await.is_ok());
    let refused = old_epoch_peers(5).call::<FollowedLeader>(id(4), &()).await.err().unwrap();
    assert_eq!(refused.fault(), Some(FaultKind::Fenced));
}

/// After a promotion all other nodes rejoin at the same time with empty logs, and cannot serve clients until they have
/// the state.
#[tokio::test(start_paused = true)]
async fn a_promoted_node_writes_a_snapshot_for_rejoining_nodes() {
    let mut group = without_majority().await;
    let again = promote_and_restart(&mut group, 4).await;
    let begun = again.view().load().tables().promotion().unwrap().unwrap();
    let mut metrics = again.raft.metrics();
    let written =
        crate::types::wait_for_metrics(&mut metrics, |now| now.snapshot.is_some_and(|at| at.index > begun.last.0));
    let written = tokio::time::timeout(LONG_TIMEOUT, written).await;
    assert_eq!(written, Ok(true), "the promoted node must write a snapshot of the new epoch");
}

/// A request that waits for a majority would delay the restart, and no change is possible until the restart.
#[tokio::test(start_paused = true)]
async fn pending_requests_fail_at_once_when_a_promotion_is_decided() {
    let group = without_majority().await;
    let four = &group.nodes[&id(4)];
    let begun = Instant::now();
    let (written, read, ()) = tokio::join!(create(four, "late"), four.read_barrier(), decide_promotion(four, &[4, 5]));
    assert_eq!(written, Err(ProposeError::Stopped));
    assert!(read.is_err());
    assert_eq!(create(four, "later").await, Err(ProposeError::Stopped));
    four.stop().await;
    assert_eq!(begun.elapsed(), Duration::ZERO);
}

/// The lost nodes are asked which leader they follow, because they may be back. That request times out once, and no
/// second one is sent.
#[tokio::test(start_paused = true)]
async fn a_suspect_and_silent_node_is_not_asked_for_a_promise() {
    let group = Group::voting(5).await;
    for (lost, left) in [1, 2, 3].into_iter().flat_map(|lost| [4, 5].map(|left| (id(lost), id(left)))) {
        group.hub.cut_one_way(lost, left);
    }
    tokio::time::sleep(LEADER_EXPIRY).await;
    // The failure detector has not yet noticed that node 5 is reachable.
    group.suspect(id(4), &ids(&[1, 2, 3, 5]));
    let begun = Instant::now();
    let consent = group.nodes[&id(4)].prepare_promotion(&ids(&[4, 5]), false).await.unwrap();
    assert_eq!((consent.promised_by, begun.elapsed()), (ids(&[4, 5]), FollowedLeader::DEADLINE));
}

/// Invariant 15: the returning nodes are a majority of the old cluster, but must not acknowledge anything.
#[tokio::test(start_paused = true)]
async fn lost_nodes_that_return_acknowledge_nothing() {
    let mut group = without_majority().await;
    let again = promote_and_restart(&mut group, 4).await;
    let mut old = Vec::new();
    for n in 1..=3 {
        old.push(group.start(id(n)).await);
    }
    for node in &old {
        let reason = tokio::time::timeout(LONG_TIMEOUT, node.restart_required())
            .await
            .expect("a lost node must learn of the promotion");
        assert!(matches!(reason, RestartReason::LeftBehind { .. }), "{reason:?}");
        assert!(matches!(node.status().health, ConsensusHealth::Stopped(_)));
    }
    for node in &old {
        assert!(create(node, "void").await.is_err());
        assert!(node.read_barrier().await.is_err());
        assert!(has_rule(node, "r0"), "a lost node must still serve its state");
    }
    create(&again, "after").await.unwrap();
    assert!(!has_rule(&again, "void"));
}

#[tokio::test(start_paused = true)]
async fn only_one_of_two_candidates_can_be_promoted() {
    let group = without_majority().await;
    let (four, five) = (&group.nodes[&id(4)], &group.nodes[&id(5)]);
    let among = ids(&[4, 5]);
    let consent = four.prepare_promotion(&among, false).await.unwrap();
    assert_eq!((consent.epoch, &consent.promised_by), (Epoch(2), &among));
    let refused = five.prepare_promotion(&among, false).await.unwrap_err();
    assert!(matches!(refused, PromotionError::Promised { node: NodeId(5), to: NodeId(4) }), "{refused}");
    assert_eq!(
        four.prepare_promotion(&among, false).await.unwrap(),
        consent,
        "the same candidate must get the same consent again"
    );

    assert_eq!(four.withdraw_promise().await.unwrap(), Some(id(4)));
    assert_eq!((four.promised_to(), five.promised_to()), (None, None));
    decide_promotion(five, &[4, 5]).await;
    assert_eq!(
        five.withdraw_promise().await.unwrap(),
        None,
        "the promise for a decided promotion must not be withdrawn"
    );
    for by_force in [false, true] {
        let refused = four.prepare_promotion(&among, by_force).await.unwrap_err();
        assert!(matches!(refused, PromotionError::Promised { to: NodeId(5), .. }), "{refused}");
    }
}

/// A candidate that waits for a lease to expire asks for the promises again afterwards. By then the lost nodes may be
/// back, or the operator may have withdrawn the promotion.
#[tokio::test(start_paused = true)]
async fn a_failed_reconfirmation_releases_all_promises() {
    let mut group = without_majority().await;
    let (four, five) = (group.nodes[&id(4)].clone(), group.nodes[&id(5)].clone());
    let among = ids(&[4, 5]);
    four.prepare_promotion(&among, false).await.unwrap();
    assert!(four.reconfirm_promotion(&among, false).await.is_ok());
    four.withdraw_promise().await.unwrap();
    let taken_back = four.reconfirm_promotion(&among, false).await.unwrap_err();
    assert!(matches!(taken_back, PromotionError::NotPrepared), "{taken_back}");
    assert_eq!((four.promised_to(), five.promised_to()), (None, None));

    four.prepare_promotion(&among, false).await.unwrap();
    assert_eq!(five.promised_to(), Some(id(4)));
    for n in 1..=3 {
        group.start(id(n)).await;
    }
    group.leader().await;
    let needless = four.reconfirm_promotion(&among, false).await.unwrap_err();
    assert!(matches!(needless, PromotionError::HasLeader(_) | PromotionError::Majority { .. }), "{needless}");
    assert_eq!((four.promised_to(), five.promised_to()), (None, None));
}

/// The same applies when the operator stops waiting for the promotion.
#[tokio::test(start_paused = true)]
async fn promises_to_a_candidate_killed_before_deciding_are_released_when_it_restarts() {
    let mut group = without_majority().await;
    let five = group.nodes[&id(5)].clone();
    group.nodes[&id(4)].prepare_promotion(&ids(&[4, 5]), false).await.unwrap();
    group.kill(id(4)).await;
    tokio::time::sleep(LONG_TIMEOUT).await;
    assert_eq!(
        five.promised_to(),
        Some(id(4)),
        "a promise must hold while its candidate is down, because it may have decided"
    );
    let again = group.start(id(4)).await;
    let is_free = async {
        while five.promised_to().is_some() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(LONG_TIMEOUT, is_free)
        .await
        .expect("the promise must be released after the candidate restarts");
    assert_eq!(again.promised_to(), None);

    // A candidate that is still running keeps the promises of the other nodes.
    again.prepare_promotion(&ids(&[4, 5]), false).await.unwrap();
    tokio::time::sleep(LONG_TIMEOUT).await;
    assert_eq!((again.promised_to(), five.promised_to()), (Some(id(4)), Some(id(4))));
}

#[tokio::test(start_paused = true)]
async fn a_promotion_is_refused_with_a_live_leader_a_short_log_or_too_few_promises() {
    let mut group = Group::voting(5).await;
    let leader = group.leader().await.node;
    let others = group.nodes_except(leader);
    let (short, up_to_date) = (others[0], others[1]);
    let (two, four) = (BTreeSet::from([short, up_to_date]), others.iter().copied().collect::<BTreeSet<_>>());
    let healthy = group.nodes[&up_to_date].prepare_promotion(&two, true).await.unwrap_err();
    assert!(matches!(healthy, PromotionError::HasLeader(_)), "{healthy}");

    group.isolate(short);
    create(&group.nodes[&up_to_date], "more").await.unwrap();
    for lost in [leader, others[2], others[3]] {
        group.kill(lost).await;
    }
    group.hub.heal();
    tokio::time::sleep(LEADER_EXPIRY).await;
    let (short, up_to_date) = (&group.nodes[&short], &group.nodes[&up_to_date]);
    let behind = short.prepare_promotion(&two, true).await.unwrap_err();
    assert!(matches!(behind, PromotionError::Behind { node, .. } if node == up_to_date.node), "{behind}");
    assert_eq!(
        (short.promised_to(), up_to_date.promised_to()),
        (None, None),
        "a refused promotion must leave no promise behind"
    );
    let few = up_to_date.prepare_promotion(&four, false).await.unwrap_err();
    assert!(matches!(few, PromotionError::TooFew { promised: 2, of: 4 }), "{few}");
    assert!(up_to_date.prepare_promotion(&four, true).await.is_ok());
}

/// The leader keeps sending heartbeats to the one surviving follower, so that follower still reports a leader.
#[tokio::test(start_paused = true)]
async fn a_leader_without_a_majority_does_not_block_a_promotion() {
    let mut group = Group::voting(5).await;
    let leader = group.leader().await.node;
    let others = group.nodes_except(leader);
    for lost in &others[1..] {
        group.kill(*lost).await;
    }
    tokio::time::sleep(LEADER_EXPIRY).await;
    let among = BTreeSet::from([leader, others[0]]);
    for node in [others[0], leader] {
        let consent = group.nodes[&node].prepare_promotion(&among, false).await.unwrap();
        assert_eq!(consent.promised_by, among);
        assert_eq!(group.nodes[&node].withdraw_promise().await.unwrap(), Some(node));
    }
}

/// Whichever disk operation a crash interrupts, the next start completes the decided promotion exactly once.
#[tokio::test(start_paused = true)]
async fn a_decided_promotion_completes_after_power_loss_at_any_disk_step() {
    // Node 2 is not a voter, but it may still be promoted.
    let mut group = Group::voting(2).await;
    create(&group.nodes[&id(1)], "early").await.unwrap();
    group.wait_until_applied().await;
    group.kill(id(1)).await;
    tokio::time::sleep(LEADER_EXPIRY).await;
    decide_promotion(&group.nodes[&id(2)], &[2]).await;
    group.kill(id(2)).await;
    let decided = &group.machines[&id(2)];
    for step in 1.. {
        let machine = decided.crash(None);
        machine.disk.fail(Some(Fault::cut(step)));
        let started = machine.start().await.is_ok();
        let is_complete = machine.disk.steps() < step;
        assert!(started || !is_complete);
        for seed in [None, Some(step)] {
            let at = format!("cut at step {step}, seed {seed:?}");
            let again = match machine.crash(seed).start().await {
                Ok(again) => again,
                Err(error) => panic!("{at}: {error}"),
            };
            assert_eq!(again.view().load().meta.cluster_epoch, Epoch(2), "{at}");
            assert!(has_rule(&again, "early") && again.promised_to().is_none(), "{at}");
            create(&again, "after").await.unwrap();
        }
        if is_complete {
            assert!(step > 10, "{step}");
            break;
        }
    }
}
