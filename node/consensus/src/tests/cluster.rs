use std::time::Duration;

use tokio::time::Instant;

use super::{
    fixtures::{create, has_rule, state_hash},
    group::{Group, id, print_line},
};
use crate::ProposeError;

#[tokio::test(start_paused = true)]
async fn every_node_accepts_changes_and_all_reach_the_same_state() {
    let group = Group::voting(3).await;
    for n in 1..=3 {
        let node = &group.nodes[&id(n)];
        create(node, &format!("r{n}")).await.unwrap();
        assert!(has_rule(node, &format!("r{n}")), "a change must be applied on the node that proposed it");
    }
    group.wait_until_applied().await;
    let hashes: Vec<_> = group.nodes.values().map(|node| state_hash(node)).collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]));
    for node in group.nodes.values() {
        assert!((1..=3).all(|n| has_rule(node, &format!("r{n}"))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_barrier_on_a_follower_shows_what_another_node_acknowledged() {
    let group = Group::voting(3).await;
    let followers: Vec<_> = group.nodes_except(group.leader().await.node);
    for n in 0..20 {
        let name = format!("r{n}");
        create(&group.nodes[&followers[0]], &name).await.unwrap();
        group.nodes[&followers[1]].read_barrier().await.unwrap();
        assert!(has_rule(&group.nodes[&followers[1]], &name));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_leader_is_replaced_within_three_seconds() {
    let mut group = Group::voting(3).await;
    create(&group.nodes[&id(2)], "before").await.unwrap();
    let leader = group.leader().await.node;
    let follower = group.follower().await;
    group.kill(leader).await;
    let lost = Instant::now();
    create(&follower, "after").await.unwrap();
    let took = lost.elapsed();
    assert!(took < Duration::from_secs(3), "{took:?}");
    print_line(&format!("from the loss of the leader to the next write: {took:?}"));

    // The old leader restarts with its own log and catches up on the rest.
    let again = group.start(leader).await;
    group.wait_until_applied().await;
    assert!(has_rule(&again, "before") && has_rule(&again, "after"));
}

#[tokio::test(start_paused = true)]
async fn an_isolated_leader_refuses_writes_and_the_others_continue() {
    let group = Group::voting(3).await;
    let leader = group.leader().await;
    let follower = group.follower().await;
    group.isolate(leader.node);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let log = leader.status().last_log;
    let asked = Instant::now();
    let refused = create(&leader, "lost").await;
    assert!(matches!(refused, Err(ProposeError::Unavailable(_))), "{refused:?}");
    assert!(asked.elapsed() <= Duration::from_secs(5));
    assert_eq!(leader.status().last_log, log, "an isolated leader must not append to its log");
    assert!(leader.read_barrier().await.is_err());
    create(&follower, "kept").await.unwrap();
    // By now the isolation must show in each node's status and metrics.
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(leader.is_isolated() && !follower.is_isolated());
    assert_eq!((leader.metrics.has_leader.get(), follower.metrics.has_leader.get()), (0, 1));

    group.hub.heal();
    group.wait_until_applied().await;
    assert!(has_rule(&leader, "kept") && !has_rule(&leader, "lost"));
    create(&leader, "again").await.unwrap();
}

/// The follower keeps hearing from its leader, but it misses whatever the majority revokes in the meantime.
#[tokio::test(start_paused = true)]
async fn a_follower_of_a_leader_without_a_majority_is_isolated_too() {
    let group = Group::voting(6).await;
    let leader = group.leader().await;
    let members = leader.status().members.into_iter().filter(|member| member.node != leader.node);
    let (voters, learners): (Vec<_>, Vec<_>) = members.partition(|member| member.is_voter);
    let (voter, learner) = (&group.nodes[&voters[0].node], &group.nodes[&learners[0].node]);
    for gone in &voters[1..] {
        for left in [leader.node, voter.node, learner.node] {
            group.hub.cut(left, gone.node);
        }
    }
    group.advance_seconds(20).await;
    // Only the learner still gets heartbeats, because the voter must be free to elect another leader.
    assert_eq!([voter, learner].map(|left| left.status().leader), [None, Some(leader.node)]);
    assert!(leader.is_isolated());
    for left in [voter, learner] {
        assert!(left.is_isolated() && left.status().is_isolated);
        assert_eq!(left.metrics.has_leader.get(), 0);
    }
    assert!(!group.nodes[&voters[1].node].is_isolated());

    group.hub.heal();
    group.wait_until_applied().await;
    group.advance_seconds(2).await;
    assert!(group.nodes.values().all(|node| !node.is_isolated()));
}

#[tokio::test(start_paused = true)]
async fn an_operation_whose_response_was_lost_is_applied_once() {
    let group = Group::voting(3).await;
    let leader = group.leader().await.node;
    let follower = group.follower().await;
    // The follower's request arrives, but the response is lost until the link heals.
    group.hub.cut_one_way(leader, follower.node);
    let (answer, ()) = tokio::join!(create(&follower, "once"), async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(has_rule(&group.nodes[&leader], "once"));
        group.hub.heal();
    });
    // Applying the operation twice would fail, because a rule with this prefix already exists.
    answer.unwrap();
    group.wait_until_applied().await;
}

/// The learner hears from the former leader, which redirects it, but gets no responses from the new leader.
#[tokio::test(start_paused = true)]
async fn a_redirected_proposal_waits_for_the_new_leader_before_retrying() {
    let group = Group::voting(4).await;
    let first = group.leader().await;
    let learner = first.status().members.iter().find(|member| !member.is_voter).unwrap().node;
    for other in group.nodes_except(first.node).into_iter().filter(|other| *other != learner) {
        group.hub.cut_one_way(other, learner);
    }
    assert!(first.hand_over().await);
    let next = group.leader().await;
    assert_ne!(next.node, first.node);
    group.hub.set_delay(Duration::from_millis(5));
    let before = next.status().last_log.unwrap().0;
    assert!(create(&group.nodes[&learner], "once").await.is_err());
    assert!(has_rule(&next, "once"), "the proposal must reach the new leader");
    let entries = next.status().last_log.unwrap().0 - before;
    assert!(entries <= 3, "a proposal that is sent every two seconds was written {entries} times");
}

#[tokio::test(start_paused = true)]
async fn a_quickly_restarted_leader_reads_everything_it_acknowledged() {
    let mut group = Group::voting(3).await;
    let leader = group.leader().await;
    let term = leader.status().term;
    for n in 0..9 {
        create(&leader, &format!("r{n}")).await.unwrap();
    }
    let acknowledged = leader.view().load().applied;
    group.kill(leader.node).await;
    // The delay ensures that the restarted leader has applied nothing when the read barrier starts.
    group.hub.set_delay(Duration::from_millis(10));
    let again = group.start(leader.node).await;
    // The first barrier may time out during the election.
    let read = match again.read_barrier().await {
        Ok(read) => read,
        Err(_) => again.read_barrier().await.unwrap(),
    };
    assert!(again.status().term > term, "a restarted leader must not continue its term");
    assert!(read >= acknowledged, "the barrier at {read:?} must cover the acknowledged entry {acknowledged:?}");
    assert!(has_rule(&again, "r8"));
}

#[tokio::test(start_paused = true)]
async fn a_change_waits_for_an_election() {
    let mut group = Group::voting(3).await;
    let leader = group.leader().await.node;
    let followers = group.nodes_except(leader);
    group.kill(leader).await;
    let (one, two) =
        tokio::join!(create(&group.nodes[&followers[0]], "one"), create(&group.nodes[&followers[1]], "two"));
    one.unwrap();
    two.unwrap();
    group.nodes[&followers[0]].read_barrier().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn acknowledged_changes_survive_power_loss_on_all_nodes() {
    let mut group = Group::voting(3).await;
    for n in 0..9 {
        create(&group.nodes[&id(1 + n % 3)], &format!("r{n}")).await.unwrap();
    }
    for n in 1..=3 {
        group.kill(id(n)).await;
    }
    for n in 1..=3 {
        group.start(id(n)).await;
    }
    let back = Instant::now();
    create(&group.nodes[&id(3)], "after").await.unwrap();
    print_line(&format!("from the start of all to the first write: {:?}", back.elapsed()));
    group.wait_until_applied().await;
    for node in group.nodes.values() {
        assert!((0..9).all(|n| has_rule(node, &format!("r{n}"))) && has_rule(node, "after"));
    }
}

#[tokio::test(start_paused = true)]
async fn high_latency_causes_no_election_and_no_member_lags() {
    // The one-way delay is 150 ms, so use the WAN profile, whose heartbeat interval is one second.
    let group = Group::with_config(4, |machine| machine.config.profile = crate::Profile::Wan).await;
    group.hub.set_delay(Duration::from_millis(150));
    group.join_all().await;
    let term = group.leader().await.status().term;
    for n in 0..8 {
        create(&group.nodes[&id(1 + n % 4)], &format!("r{n}")).await.unwrap();
    }
    group.wait_until_applied().await;
    let status = group.leader().await.status();
    assert_eq!(status.term, term, "high latency must not cause an election");
    assert!(status.members.iter().all(|member| member.lag.is_some_and(|lag| lag < 10)), "{:?}", status.members);
}
