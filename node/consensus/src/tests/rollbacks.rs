//! Tests nodes whose disks are put back to an earlier state.

use std::time::Duration;

use flotilla_base::{BootId, ByteLen, NodeId, OpId};
use flotilla_state::Command;
use tokio::time::sleep;

use super::{
    fixtures::{Machine, NOON, create, has_rule, rule, state_hash},
    group::{Group, LONG_TIMEOUT, id, joining, root},
};
use crate::{Consensus, ConsensusHealth};

fn copy_disks(group: &Group, nodes: &[NodeId]) -> Vec<Machine> {
    nodes.iter().map(|node| group.machines[node].crash(None)).collect()
}

/// Kills the nodes, and starts them again from the copies.
async fn roll_back(group: &mut Group, copies: Vec<Machine>) {
    for copy in &copies {
        group.kill(copy.node).await;
    }
    for copy in copies {
        let node = copy.node;
        group.machines.insert(node, copy);
        group.start(node).await;
    }
}

async fn create_rules(group: &Group, prefix: &str, count: usize) {
    let leader = group.leader().await;
    for n in 0..count {
        create(&leader, &format!("{prefix}{n}")).await.unwrap();
    }
}

async fn assert_all_agree_and_have(group: &Group, prefix: &str) {
    create_rules(group, "after", 8).await;
    group.wait_until_applied().await;
    let leader = group.leader().await;
    for node in group.nodes.values() {
        assert!(has_rule(node, prefix) && has_rule(node, "after0"), "node {} lacks an acknowledged rule", node.node);
        assert_eq!(state_hash(node), state_hash(&leader));
        assert_eq!(node.status().health, ConsensusHealth::Healthy);
    }
}

async fn until_stopped(consensus: &Consensus) -> String {
    let stopped = tokio::time::timeout(LONG_TIMEOUT, consensus.halt.wait()).await;
    assert!(stopped.is_ok(), "node {} goes on with another log", consensus.node);
    consensus.halt.reason().unwrap().to_owned()
}

#[tokio::test(start_paused = true)]
async fn nodes_that_were_rolled_back_a_moment_catch_up_from_a_node_with_the_whole_log() {
    for nodes in [&[1][..], &[2], &[1, 2], &[2, 3]] {
        let mut group = Group::voting(3).await;
        assert_eq!(group.leader().await.node, id(1));
        let copies = copy_disks(&group, &nodes.iter().copied().map(id).collect::<Vec<_>>());
        create_rules(&group, "kept", 5).await;
        group.wait_until_applied().await;
        roll_back(&mut group, copies).await;
        assert_all_agree_and_have(&group, "kept4").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_rolled_back_leader_does_not_help_to_elect_a_node_that_lacks_acknowledged_changes() {
    let mut group = Group::voting(3).await;
    let copies = copy_disks(&group, &[id(1)]);
    group.isolate(id(3));
    create_rules(&group, "kept", 5).await;
    let mut view = group.nodes[&id(2)].view();
    view.wait_until(|view| view.rules.get(&"kept4".parse().unwrap()).is_some()).await.unwrap();
    roll_back(&mut group, copies).await;
    group.hub.heal();
    assert_all_agree_and_have(&group, "kept4").await;
}

#[tokio::test(start_paused = true)]
async fn changes_through_a_rolled_back_node_are_not_taken_for_retries() {
    let mut group = Group::voting(3).await;
    let copies = copy_disks(&group, &[id(2)]);
    for prefix in ["first", "second"] {
        group.advance_seconds(2).await;
        roll_back(&mut group, copies.iter().map(|copy| copy.crash(None)).collect()).await;
        group.wait_until_applied().await;
        create(&group.nodes[&id(2)], prefix).await.unwrap();
        assert!(has_rule(&group.nodes[&id(2)], prefix), "an acknowledged change must take effect");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_can_make_changes_again_after_a_copy_of_it_has_made_some() {
    let group = Group::voting(3).await;
    let of_copy = OpId { node: id(2), boot: BootId(NOON + 60_000), seq: 0 };
    let command = Command { id: of_copy, acked_below: 0, by: root(), idempotency: None, op: rule("copy") };
    group.leader().await.leader_client.writer.write(vec![command]).await.unwrap();
    for _ in 0..4 {
        let _ = create(&group.nodes[&id(2)], "original").await;
    }
    assert!(has_rule(&group.nodes[&id(2)], "original"));
}

/// Rolls back nodes 1 and 2 while node 3 is off, and lets them make `changes` changes before node 3 returns.
/// `elections` is the number of elections between the copy and the rollback.
async fn fork(elections: usize, changes: usize, compact_after: ByteLen) {
    let mut group = Group::with_config(3, |machine| machine.config.compact_after = compact_after).await;
    group.join_all().await;
    let copies = copy_disks(&group, &[id(1), id(2)]);
    group.kill(id(3)).await;
    for _ in 0..elections {
        let current = copy_disks(&group, &[id(1), id(2)]);
        roll_back(&mut group, current).await;
        group.leader().await;
    }
    group.start(id(3)).await;
    create_rules(&group, "kept", 5).await;
    group.wait_until_applied().await;
    group.nodes[&id(3)].stop().await;
    group.kill(id(3)).await;
    roll_back(&mut group, copies).await;
    create_rules(&group, "other", changes).await;
    let leader = group.leader().await;
    let term = leader.status().term;

    let third = group.start(id(3)).await;
    let last = third.log.last();
    let reason = until_stopped(&third).await;
    assert!(reason.contains("rolled back"), "{reason}");
    assert!(has_rule(&third, "kept4") && !has_rule(&third, "other0"));
    assert_eq!(third.log.last(), last, "the only log with the acknowledged changes must stay as it is");
    assert!(third.read_barrier().await.is_err(), "the node must not say that it is up to date");
    create(&leader, "after").await.unwrap();
    assert_eq!(leader.status().term, term, "the third node must not depose the leader");

    group.kill(id(3)).await;
    let refused = group.machines[&id(3)].start().await.err().expect("a restart must not end the halt");
    assert!(refused.to_string().contains("rolled back"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn a_node_stops_and_keeps_its_log_if_the_majority_went_on_from_older_disks() {
    for elections in 0..3 {
        for changes in [1, 20] {
            fork(elections, changes, ByteLen::mib(64)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_does_not_replace_a_log_that_has_other_acknowledged_changes() {
    fork(0, 100, ByteLen::kib(2)).await;
}

#[tokio::test(start_paused = true)]
async fn the_second_of_two_nodes_stops_if_the_voter_was_rolled_back() {
    let mut group = Group::voting(2).await;
    let copies = copy_disks(&group, &[id(1)]);
    create_rules(&group, "kept", 5).await;
    group.wait_until_applied().await;
    roll_back(&mut group, copies).await;
    until_stopped(&group.nodes[&id(2)]).await;
    assert!(has_rule(&group.nodes[&id(2)], "kept4"));
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_neither_of_two_nodes_with_different_logs_is_healthy() {
    let mut group = Group::voting(3).await;
    let copies = copy_disks(&group, &[id(1), id(2)]);
    create_rules(&group, "kept", 5).await;
    group.wait_until_applied().await;
    group.nodes[&id(3)].stop().await;
    group.kill(id(3)).await;
    roll_back(&mut group, copies).await;
    create_rules(&group, "other", 2).await;
    group.wait_until_applied().await;
    let leader = group.leader().await.node;
    group.kill(leader).await;
    sleep(Duration::from_secs(5)).await;
    group.start(id(3)).await;
    sleep(Duration::from_secs(20)).await;
    for node in group.nodes.values() {
        assert_ne!(node.status().health, ConsensusHealth::Healthy, "node {}", node.node);
    }
    assert!(has_rule(&group.nodes[&id(3)], "kept4"));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_rolled_back_to_its_time_as_the_only_voter_stops_no_other_voter() {
    let mut group = Group::new(3).await;
    let founder = group.leader().await;
    founder.propose(&root(), None, joining(id(2))).await.unwrap();
    group.wait_for_status("the second node must be a member", |status| status.members.len() == 2).await;
    let copies = copy_disks(&group, &[id(1)]);
    founder.propose(&root(), None, joining(id(3))).await.unwrap();
    group.wait_for_status("all must vote", |status| status.members.iter().filter(|it| it.is_voter).count() == 3).await;
    create_rules(&group, "kept", 5).await;
    group.wait_until_applied().await;
    drop(founder);
    roll_back(&mut group, copies).await;
    create(&group.nodes[&id(1)], "other").await.unwrap();
    sleep(Duration::from_secs(30)).await;
    // After a common restart, the second node hears the first one before the third has started.
    for node in [2, 3] {
        group.kill(id(node)).await;
    }
    for node in [2, 3] {
        group.start(id(node)).await;
        sleep(Duration::from_secs(5)).await;
    }
    for node in [2, 3].map(|number| &group.nodes[&id(number)]) {
        create(node, &format!("after{}", node.node.0)).await.unwrap();
        assert!(has_rule(node, "kept4") && !has_rule(node, "other"));
    }
}
