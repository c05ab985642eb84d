use std::time::Duration;

use flotilla_base::ByteLen;

use super::{
    fixtures::{create, has_rule},
    group::{Group, LONG_TIMEOUT},
};

#[tokio::test(start_paused = true)]
async fn a_voter_returning_from_isolation_does_not_depose_the_leader() {
    let group = Group::voting(3).await;
    let leader = group.leader().await;
    let term = leader.status().term;
    let away = group.nodes[&group.nodes_except(leader.node)[0]].clone();
    for round in 0..3 {
        group.isolate(away.node);
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(away.status().leader, None, "an isolated voter must report no leader");
        create(&leader, &format!("r{round}")).await.unwrap();
        group.hub.heal();
        group.wait_until_applied().await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(leader.status().is_leader);
        assert_eq!((leader.status().term, away.status().term), (term, term));
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_receiving_a_slow_snapshot_does_not_start_an_election() {
    let mut group = Group::with_config(3, |machine| machine.config.compact_after = ByteLen::kib(2)).await;
    group.join_all().await;
    let leader = group.leader().await;
    let term = leader.status().term;
    let [behind, other] = group.nodes_except(leader.node)[..] else { panic!("the group must have three nodes") };
    group.kill(behind).await;
    let end = leader.status().last_log.unwrap();
    for n in 0..40 {
        create(&leader, &format!("r{n}")).await.unwrap();
    }
    let wait = leader.raft.wait(Some(LONG_TIMEOUT));
    wait.metrics(|now| now.purged.is_some_and(|purged| purged.index > end.0), "the log is cut").await.unwrap();
    // With the third voter dead, no other node can tell the returning voter that there is a leader.
    group.kill(other).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    group.set_snapshot_duration(Duration::from_secs(10));
    let again = group.start(behind).await;
    group.wait_until_applied().await;
    assert!(has_rule(&again, "r0") && has_rule(&again, "r39"));
    assert_eq!(
        (leader.status().is_leader, leader.status().term),
        (true, term),
        "the leader must not be deposed during the snapshot"
    );
}

/// Each round ends with a node restarting with a shorter log. This is the case that slows down openraft's own election
/// timer.
#[tokio::test(start_paused = true)]
async fn the_worst_of_thirty_fail_overs_takes_at_most_two_and_a_half_seconds() {
    let mut group = Group::voting(3).await;
    let mut took = Vec::new();
    for round in 0..30 {
        let leader = group.leader().await;
        // One follower misses the last entry, so it must lose any election that it starts.
        let behind = group.nodes_except(leader.node)[round % 2];
        group.hub.cut(leader.node, behind);
        create(&leader, &format!("r{round}")).await.unwrap();
        group.kill(leader.node).await;
        group.hub.heal();
        let killed = tokio::time::Instant::now();
        while !group.nodes.values().any(|node| node.status().is_leader) {
            assert!(killed.elapsed() < LONG_TIMEOUT, "no leader in round {round}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        took.push(killed.elapsed());
        group.start(leader.node).await;
        group.wait_until_applied().await;
    }
    assert!(took.iter().all(|took| *took <= Duration::from_millis(2_500)), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_majority_lets_its_last_follower_vote_for_another() {
    let mut group = Group::voting(5).await;
    let leader = group.leader().await;
    let [follower, first, second, dead] = group.nodes_except(leader.node)[..] else { panic!("not five nodes") };
    // No failure detector suspects this node, as none would suspect a halted one.
    group.kill(dead).await;
    for node in [first, second] {
        group.hub.cut(leader.node, node);
    }
    // The follower gets an entry that the leader cannot commit, so only it can win.
    let _unknown = create(&leader, "uncommitted").await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(group.leader().await.node, follower);
    create(&group.nodes[&first], "after").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_gives_way_and_stands_for_no_election() {
    let mut group = Group::voting(3).await;
    let sick = group.leader().await;
    let hang = sick.halt.hang();
    tokio::time::sleep(Duration::from_secs(5)).await;
    let successor = group.leader().await;
    assert_ne!(successor.node, sick.node);

    // The third node lacks an entry, so the node with the hanging disk would win.
    let third = group.nodes_except(sick.node).into_iter().find(|node| *node != successor.node).unwrap();
    group.hub.cut(successor.node, third);
    create(&successor, "last").await.unwrap();
    group.kill(successor.node).await;
    let term = sick.status().term;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(sick.status().term, term);
    drop(hang);
    assert_eq!(group.leader().await.node, sick.node);
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_disk_hangs_takes_no_leadership_over() {
    let group = Group::voting(3).await;
    let (leader, sick) = (group.leader().await, group.follower().await);
    let _hang = sick.halt.hang();
    assert!(!leader.leader_client.hand_over_to(&[sick.node].into()).await);
}
