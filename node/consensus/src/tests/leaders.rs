use std::time::Duration;

use flotilla_base::{OpId, Timestamp};
use flotilla_oci::Digest;
use flotilla_state::{Command, Op, PART_LIMIT};
use tokio::time::Instant;

use super::{
    fixtures::{NOON, create, has_rule},
    group::{Group, id, joining, print_line, root},
};
use crate::{ConsensusConfig, ProposeError};

#[tokio::test(start_paused = true)]
async fn a_hand_over_does_not_pause_writes() {
    let group = Group::voting(3).await;
    let leader = group.leader().await;
    let begin = Instant::now();
    assert!(leader.hand_over().await);
    assert!(!leader.status().is_leader);
    create(&leader, "after").await.unwrap();
    let took = begin.elapsed();
    assert!(took < Duration::from_millis(200), "{took:?}");
    let again = group.leader().await;
    assert_ne!(again.node, leader.node);
    assert!(again.hand_over().await);
    assert_ne!(group.leader().await.node, again.node);
}

#[tokio::test(start_paused = true)]
async fn a_hand_over_among_five_voters_takes_less_than_two_seconds() {
    let group = Group::voting(5).await;
    for n in 0..5 {
        // Let the leader lease from the last election expire first. Otherwise it would delay the hand-over.
        tokio::time::sleep(Duration::from_secs(3)).await;
        let leader = group.leader().await;
        let begin = Instant::now();
        assert!(leader.hand_over().await);
        create(&leader, &format!("after-{n}")).await.unwrap();
        let took = begin.elapsed();
        print_line(&format!("five voters, from the wish to the next write: {took:?}"));
        assert!(took < Duration::from_secs(2), "{took:?}");
        group.wait_until_applied().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_waits_for_its_proposals_only_while_a_majority_is_reachable() {
    let group = Group::voting(3).await;
    let leader = group.leader().await;
    group.hosts[&leader.node].tasks.begin_drain();
    create(&leader, "committed").await.unwrap();
    group.isolate(leader.node);
    group.suspect(leader.node, &group.nodes_except(leader.node).into_iter().collect());
    let begin = Instant::now();
    assert!(matches!(create(&leader, "abandoned").await, Err(ProposeError::Unavailable(_))));
    leader.stop().await;
    assert!(begin.elapsed() < Duration::from_secs(1), "{:?}", begin.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_stops_hands_over_first() {
    let mut group = Group::voting(3).await;
    let leader = group.leader().await;
    let follower = group.follower().await;
    leader.stop().await;
    group.hub.remove(leader.node);
    group.nodes.remove(&leader.node);
    let begin = Instant::now();
    create(&follower, "after").await.unwrap();
    assert!(begin.elapsed() < Duration::from_millis(200), "{:?}", begin.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_hand_over_fails_without_a_reachable_successor() {
    let group = Group::voting(3).await;
    let leader = group.leader().await;
    group.isolate(leader.node);
    assert!(!leader.hand_over().await);
    group.hub.heal();
    group.wait_until_applied().await;
    create(&leader, "after").await.unwrap();
    let alone = Group::new(1).await;
    assert!(!alone.leader().await.hand_over().await);
    create(&alone.nodes[&id(1)], "after").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn leadership_returns_to_the_region_with_most_voters_and_stays_there() {
    let mut group = Group::new(3).await;
    group.rtt = Some(Duration::from_millis(80));
    let founder = group.leader().await;
    let Op::PutNode(mut far) = joining(id(3)) else { panic!("`joining` must return `PutNode`") };
    far.region = "far".into();
    for record in [joining(id(2)), Op::PutNode(far)] {
        founder.propose(&root(), None, record).await.unwrap();
    }
    group
        .wait_for_status("all nodes must vote", |status| {
            status.members.iter().filter(|member| member.is_voter).count() == 3
        })
        .await;
    group.wait_until_applied().await;
    assert!(founder.leader_client.hand_over_to(&[id(3)].into()).await);
    assert_eq!(group.leader().await.node, id(3));
    group.advance_seconds(280).await;
    assert_eq!(
        group.leader().await.node,
        id(3),
        "leadership must not return before a candidate has been healthy for five minutes"
    );
    group.advance_seconds(60).await;
    let leader = group.leader().await;
    assert_ne!(leader.node, id(3));
    let term = leader.status().term;
    group.advance_seconds(600).await;
    assert_eq!(group.leader().await.status().term, term);
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_clock_is_a_year_ahead_hands_over_without_advancing_state_time() {
    let group = Group::voting(3).await;
    group.advance_seconds(5).await;
    let leader = group.leader().await;
    create(&leader, "before").await.unwrap();
    assert_eq!(leader.view().load().meta.time, Timestamp(NOON + 5_000), "with samples time follows the clock");

    group.machines[&leader.node].advance(365 * 86_400_000);
    // Write once before new clock samples of the other nodes arrive, and once after.
    create(&leader, "at-once").await.unwrap();
    assert!(leader.view().load().meta.time.0 < NOON + 60_000);
    group.advance_seconds(3).await;
    let next = group.leader().await;
    assert_ne!(next.node, leader.node, "the leader with the wrong clock must hand over");
    assert!(leader.status().clock_offset_ms.unwrap() > 86_400_000);
    group.advance_seconds(120).await;
    create(&leader, "by-the-wrong-one").await.unwrap();
    let time = next.view().load().meta.time.0;
    assert!((NOON + 60_000..NOON + 300_000).contains(&time), "{time}");
    assert_ne!(group.leader().await.node, leader.node);
}

#[tokio::test(start_paused = true)]
async fn a_large_time_step_needs_the_clocks_of_a_majority() {
    let group = Group::voting(3).await;
    for machine in group.machines.values() {
        machine.advance(8 * 3_600_000);
    }
    create(&group.nodes[&id(1)], "too-early").await.unwrap();
    assert_eq!(
        group.leader().await.view().load().meta.time,
        Timestamp(NOON),
        "state time must not jump before a majority of clocks confirms the step"
    );
    group.advance_seconds(3).await;
    create(&group.nodes[&id(1)], "later").await.unwrap();
    assert_eq!(group.leader().await.view().load().meta.time, Timestamp(NOON + 8 * 3_600_000 + 3_000));
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_time_step_releases_its_operation_id() {
    let group = Group::voting(3).await;
    let leader = group.leader().await;
    for machine in group.machines.values() {
        machine.advance(8 * 3_600_000);
    }
    group.publish_health();
    group.isolate(leader.node);
    let writer = &leader.leader_client.writer;
    let cut = tokio::time::timeout(Duration::from_millis(100), writer.write(vec![])).await;
    assert!(cut.is_err(), "an isolated leader must not commit the time step");
    let op = Op::Tick;
    let next = Command { id: OpId::default(), acked_below: 0, by: root(), idempotency: None, op };
    let next = writer.op_ids.assign(next);
    assert!(next.id.seq > 0);
    assert_eq!(next.acked_below, next.id.seq);
}

#[tokio::test(start_paused = true)]
async fn a_rule_change_is_acknowledged_once_all_reachable_nodes_applied_it() {
    let group = Group::voting(4).await;
    for n in 0..10 {
        let name = format!("r{n}");
        create(&group.nodes[&id(1 + n % 4)], &name).await.unwrap();
        assert!(
            group.nodes.values().all(|node| has_rule(node, &name)),
            "every node must have the rule when the call returns"
        );
    }
    // An unresponsive node delays the acknowledgement by at most a second.
    let leader = group.leader().await;
    let silent = *group.nodes_except(leader.node).last().unwrap();
    group.isolate(silent);
    let begin = Instant::now();
    create(&leader, "without-one").await.unwrap();
    assert!(begin.elapsed() <= Duration::from_millis(1_200), "{:?}", begin.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_operation_above_the_cluster_level_is_refused_until_the_level_rises() {
    use super::fixtures::{Machine, NODE, founding};
    let machine = Machine::new(NODE);
    let consensus = machine.start().await.unwrap();
    let mut old = founding(NODE);
    old.node.max_level = 8;
    consensus.found(old).await.unwrap();
    let op = Op::CountPulls(Vec::new());
    let refused = consensus.propose(&root(), None, op.clone()).await;
    assert_eq!(refused, Err(ProposeError::Level { needed: 9, cluster: 8 }));
    // The node reports that it supports level 9. The leader raises the cluster's level after `upgrade_after_seconds`.
    let mut record = founding(NODE).node;
    record.max_level = 9;
    consensus.propose(&root(), None, Op::PutNode(Box::new(record))).await.unwrap();
    tokio::time::sleep(Duration::from_secs(ConsensusConfig::default().upgrade_after_seconds - 5)).await;
    assert_eq!(consensus.view().load().meta.level, 8);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(consensus.view().load().meta.level, 9);
    consensus.propose(&root(), None, op).await.unwrap();
}

/// The simulated bandwidth, 10 Mbit/s. The transfer time of an append is its size divided by this rate.
const BYTES_PER_SECOND: u64 = 1_250_000;

#[tokio::test(start_paused = true)]
async fn a_four_mib_manifest_crosses_a_slow_link_without_an_election() {
    let group = Group::voting(3).await;
    let leader = group.leader().await;
    let term = leader.status().term;
    // At this rate an append of 128 KiB takes 105 ms. With 20 ms of latency each way, it still fits into one heartbeat
    // interval.
    let append = Duration::from_millis(131_072 * 1000 / BYTES_PER_SECOND);
    group.hub.set_delay(Duration::from_millis(20) + append / 2);
    let bytes = vec![b' '; 4 << 20];
    let digest: Digest = format!("sha256:{}", "0".repeat(64)).parse().unwrap();
    let limit = usize::try_from(PART_LIMIT.0).unwrap();
    let follower = group.nodes[&group.nodes_except(leader.node)[0]].clone();
    for (index, part) in bytes.chunks(limit).enumerate() {
        let bytes = bytes::Bytes::copy_from_slice(part);
        let part = Op::PutManifestPart { digest, index: u16::try_from(index).unwrap(), bytes };
        follower.propose(&root(), None, part).await.unwrap();
    }
    assert_eq!(group.leader().await.status().term, term, "a large manifest must not cause an election");
    assert_eq!(group.leader().await.node, leader.node);
    group.wait_until_applied().await;
}
