use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{NodeId, Timestamp};
use flotilla_registry::NodeState;
use flotilla_state::{Op, View};

use super::{
    fixtures::{Machine, NOON, create, has_rule},
    group::{Group, LONG_TIMEOUT, id, joining, root},
};
use crate::ConsensusStatus;

fn voters(status: &ConsensusStatus) -> BTreeSet<NodeId> {
    status.members.iter().filter(|member| member.is_voter).map(|member| member.node).collect()
}

fn members(status: &ConsensusStatus) -> BTreeSet<NodeId> {
    status.members.iter().map(|member| member.node).collect()
}

fn ids(ids: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
    ids.into_iter().map(NodeId).collect()
}

#[tokio::test(start_paused = true)]
async fn recorded_nodes_become_members_active_and_voters() {
    let group = Group::new(5).await;
    let founder = group.leader().await;
    for n in 2..=5 {
        founder.propose(&root(), None, joining(id(n))).await.unwrap();
    }
    group.wait_for_status("all nodes must vote", |status| voters(status) == ids(1..=5)).await;
    let cluster = group.leader().await.view().load().cluster.clone();
    assert!(cluster.nodes.values().all(|node| node.record.state == NodeState::Active));
    assert_eq!(cluster.voters.set, ids(1..=5));
    let status = group.leader().await.status();
    assert!(status.members.iter().all(|member| member.lag.is_some()));
    assert!(!status.is_isolated && status.last_quorum_ack.is_some());
}

#[tokio::test(start_paused = true)]
async fn two_nodes_have_one_voter_and_four_nodes_have_three() {
    let group = Group::voting(2).await;
    assert_eq!(voters(&group.leader().await.status()), ids([1]));
    create(&group.nodes[&id(2)], "from-the-learner").await.unwrap();
    let group = Group::voting(4).await;
    assert_eq!(voters(&group.leader().await.status()).len(), 3);
    create(&group.nodes[&id(4)], "from-the-learner").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_draining_node_loses_its_vote_and_a_removed_node_leaves_the_group() {
    let group = Group::voting(4).await;
    let leader = group.leader().await;
    let leaves = *voters(&leader.status()).iter().find(|node| **node != leader.node).unwrap();
    let set = |state| Op::SetNodeState { node: leaves, state };
    leader.propose(&root(), None, set(NodeState::Draining)).await.unwrap();
    group
        .wait_for_status("another node must replace the draining voter", |status| {
            voters(status).len() == 3 && !voters(status).contains(&leaves)
        })
        .await;
    assert!(
        members(&group.leader().await.status()).contains(&leaves),
        "a draining node must stay a member of the group"
    );
    create(&group.nodes[&leaves], "by-the-leaver").await.unwrap();
    group.leader().await.propose(&root(), None, set(NodeState::Removed)).await.unwrap();
    group.wait_for_status("the node must leave the group", |status| !members(status).contains(&leaves)).await;
    create(&*group.leader().await, "after").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_draining_leader_is_replaced_without_pausing_writes() {
    let group = Group::voting(4).await;
    let leader = group.leader().await;
    let drain = Op::SetNodeState { node: leader.node, state: NodeState::Draining };
    leader.propose(&root(), None, drain).await.unwrap();
    let mut longest = Duration::ZERO;
    for n in 0..40 {
        let begin = tokio::time::Instant::now();
        create(&leader, &format!("r{n}")).await.unwrap();
        longest = longest.max(begin.elapsed());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(longest < Duration::from_millis(500), "{longest:?}");
    group
        .wait_for_status("the former leader must lose its vote", |status| !voters(status).contains(&leader.node))
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_stays_silent_is_lost_and_replaced() {
    let mut group = Group::with_config(4, |machine| machine.config.lost_after_seconds = 60).await;
    group.join_all().await;
    let leader = group.leader().await;
    let lost = *voters(&leader.status()).iter().find(|node| **node != leader.node).unwrap();
    group.kill(lost).await;
    tokio::time::sleep(Duration::from_secs(50)).await;
    assert!(voters(&leader.status()).contains(&lost), "a silent voter must keep its vote until it is declared lost");
    group
        .wait_for_status("the lost voter must be replaced", |status| {
            voters(status).len() == 3 && !voters(status).contains(&lost)
        })
        .await;
    group.wait_for_status("the node must leave the group", |status| !members(status).contains(&lost)).await;
    assert_eq!(leader.view().load().cluster.get(lost).unwrap().record.state, NodeState::Lost);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_answers_is_not_lost_however_short_the_timer() {
    let group = Group::with_config(3, |machine| machine.config.lost_after_seconds = 0).await;
    group.join_all().await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(group.leader().await.view().load().cluster.active(None).count(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_node_in_maintenance_keeps_its_vote() {
    let mut group = Group::with_config(4, |machine| machine.config.lost_after_seconds = 60).await;
    group.join_all().await;
    let leader = group.leader().await;
    let away = *voters(&leader.status()).iter().find(|node| **node != leader.node).unwrap();
    let until = Some(Timestamp(NOON + 24 * 3_600_000));
    leader.propose(&root(), None, Op::SetMaintenance { node: away, until }).await.unwrap();
    group.kill(away).await;
    tokio::time::sleep(Duration::from_secs(600)).await;
    let leader = group.leader().await;
    assert!(voters(&leader.status()).contains(&away));
    assert_eq!(leader.view().load().cluster.get(away).unwrap().record.state, NodeState::Active);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_never_returns_from_maintenance_does_not_freeze_state_time() {
    let mut group = Group::with_config(2, |machine| machine.config.lost_after_seconds = 60).await;
    group.join_all().await;
    let leader = group.leader().await;
    let is = |state| move |view: &View| view.cluster.get(id(2)).unwrap().record.state == state;
    tokio::time::timeout(LONG_TIMEOUT, leader.view().wait_until(is(NodeState::Active))).await.unwrap().unwrap();
    let until = Some(Timestamp(NOON + 1_800_000));
    leader.propose(&root(), None, Op::SetMaintenance { node: id(2), until }).await.unwrap();
    group.kill(id(2)).await;
    group.machines[&leader.node].advance(3 * 3_600_000);
    create(&leader, "early").await.unwrap();
    assert_eq!(
        leader.view().load().meta.time,
        Timestamp(NOON),
        "one clock of two must not advance state time by three hours"
    );
    tokio::time::timeout(3 * LONG_TIMEOUT, leader.view().wait_until(is(NodeState::Lost))).await.unwrap().unwrap();
    create(&leader, "late").await.unwrap();
    assert_eq!(leader.view().load().meta.time, Timestamp(NOON + 3 * 3_600_000));
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_voter_change_is_finished_by_the_next_leader() {
    let mut group = Group::new(4).await;
    let leader = group.leader().await;
    for n in 2..=4 {
        leader.propose(&root(), None, joining(id(n))).await.unwrap();
    }
    // The delay opens a window in which the joint configuration is in the log but the final one is not.
    group.hub.set_delay(Duration::from_millis(10));
    let mut metrics = leader.raft.metrics();
    let is_joint = |joint: usize| joint == 2;
    let joint = crate::types::wait_for_metrics(&mut metrics, |now| {
        is_joint(now.membership_config.membership().get_joint_config().len())
    });
    assert!(tokio::time::timeout(LONG_TIMEOUT, joint).await.unwrap());
    group.kill(leader.node).await;
    let mut again = group.start(leader.node).await;
    let wait = |consensus: &crate::Consensus| consensus.raft.wait(Some(LONG_TIMEOUT));
    wait(&again)
        .metrics(|now| now.membership_config.membership().get_joint_config().len() == 1, "the change is finished")
        .await
        .unwrap();
    again = group.leader().await;
    create(&again, "after").await.unwrap();
    group.wait_for_status("three nodes must vote", |status| voters(status).len() == 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_is_far_behind_gets_a_snapshot() {
    let group =
        Group::with_config(2, |machine: &mut Machine| machine.config.compact_after = flotilla_base::ByteLen::kib(2))
            .await;
    let leader = group.leader().await;
    for n in 0..40 {
        create(&leader, &format!("r{n}")).await.unwrap();
    }
    let wait = leader.raft.wait(Some(LONG_TIMEOUT));
    wait.metrics(|now| now.purged.is_some_and(|purged| purged.index > 5), "the log is cut").await.unwrap();
    leader.propose(&root(), None, joining(id(2))).await.unwrap();
    group.wait_for_status("node 2 must become a member", |status| members(status) == ids([1, 2])).await;
    group.wait_until_applied().await;
    let learner = &group.nodes[&id(2)];
    assert!(has_rule(learner, "r0") && has_rule(learner, "r39"));
    assert!(learner.state.snapshots.current().unwrap().is_some(), "the learner must have received a snapshot");
    assert_eq!(super::fixtures::state_hash(learner), super::fixtures::state_hash(&leader));
}

#[tokio::test(start_paused = true)]
async fn a_sole_voter_does_not_give_its_vote_to_a_node_that_has_just_died() {
    let mut group = Group::voting(2).await;
    let voter = group.nodes[&id(1)].clone();
    voter.view().wait_until(|view| view.cluster.active(None).count() == 2).await;
    group.kill(id(2)).await;
    voter.propose(&root(), None, Op::SetNodeState { node: id(1), state: NodeState::Draining }).await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    voter.propose(&root(), None, Op::SetWeight { node: id(2), weight: 2 }).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_sole_voter_that_restarts_while_it_gives_up_its_vote_finishes_the_change() {
    let mut group = Group::voting(2).await;
    let mut view = group.nodes[&id(1)].view();
    view.wait_until(|view| view.cluster.active(None).count() == 2).await;
    let [old, new] = [1, 2].map(|node| group.nodes[&id(node)].clone());
    group.hub.set_delay(Duration::from_millis(20));
    old.propose(&root(), None, Op::SetNodeState { node: id(1), state: NodeState::Draining }).await.unwrap();
    let until_voters = async |node: &crate::Consensus, sets: &[BTreeSet<NodeId>]| {
        let has_sets = |now: &crate::types::RaftMetrics| now.membership_config.membership().get_joint_config() == sets;
        node.raft.wait(Some(LONG_TIMEOUT)).metrics(has_sets, "the voters change").await.unwrap();
    };
    until_voters(&new, &[ids([1]), ids([2])]).await;
    group.hub.cut_one_way(id(1), id(2));
    until_voters(&old, &[ids([2])]).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(old.log.last() > new.log.last(), "only the former voter must have the last step");
    group.kill(id(1)).await;
    group.hub.heal();
    group.start(id(1)).await;
    group.wait_for_status("node 2 must lead", |status| status.leader == Some(id(2))).await;
}
