use std::time::Duration;

use tokio::time::Instant;

use super::{
    group::{Group, id, say},
    world::{create, has_rule, state_hash},
};
use crate::ProposeError;

#[tokio::test(start_paused = true)]
async fn three_nodes_take_changes_on_each_and_agree() {
    let group = Group::voting(3).await;
    for n in 1..=3 {
        let node = &group.nodes[&id(n)];
        create(node, &format!("r{n}")).await.unwrap();
        assert!(has_rule(node, &format!("r{n}")), "it is applied where it was asked for");
    }
    group.settled().await;
    let hashes: Vec<_> = group.nodes.values().map(|node| state_hash(node)).collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]));
    for node in group.nodes.values() {
        assert!((1..=3).all(|n| has_rule(node, &format!("r{n}"))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_barrier_on_a_follower_shows_what_another_node_acknowledged() {
    let group = Group::voting(3).await;
    let followers: Vec<_> = group.everyone_but(group.leader().await.node);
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
    say(&format!("from the loss of the leader to the next write: {took:?}"));

    // It comes back with what it had, and hears the rest.
    let again = group.start(leader).await;
    group.settled().await;
    assert!(has_rule(&again, "before") && has_rule(&again, "after"));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_cut_off_refuses_and_the_others_go_on() {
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
    assert_eq!(leader.status().last_log, log, "what cannot be agreed on does not grow the log");
    assert!(leader.read_barrier().await.is_err());
    create(&follower, "kept").await.unwrap();
    // What their operators see by then.
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(leader.is_isolated() && !follower.is_isolated());
    assert_eq!((leader.metrics.has_leader.get(), follower.metrics.has_leader.get()), (0, 1));

    group.hub.heal();
    group.settled().await;
    assert!(has_rule(&leader, "kept") && !has_rule(&leader, "lost"));
    create(&leader, "again").await.unwrap();
}

/// It hears a leader all the time, and what was taken away meanwhile it does not hear.
#[tokio::test(start_paused = true)]
async fn who_is_left_with_a_leader_without_a_majority_is_isolated_too() {
    let group = Group::voting(5).await;
    let leader = group.leader().await;
    let others = group.everyone_but(leader.node);
    let (left, most) = (&group.nodes[&others[0]], &others[1..]);
    for gone in most {
        group.hub.cut(leader.node, *gone);
        group.hub.cut(left.node, *gone);
    }
    group.pass(20).await;
    assert_eq!(left.status().leader, Some(leader.node));
    assert!(leader.is_isolated() && left.is_isolated() && left.status().is_isolated);
    assert_eq!(left.metrics.has_leader.get(), 0);
    assert!(!group.nodes[&most[0]].is_isolated());

    group.hub.heal();
    group.settled().await;
    group.pass(2).await;
    assert!(group.nodes.values().all(|node| !node.is_isolated()));
}

#[tokio::test(start_paused = true)]
async fn an_operation_whose_answer_was_lost_happens_once() {
    let group = Group::voting(3).await;
    let leader = group.leader().await.node;
    let follower = group.follower().await;
    // What it asks arrives; what it is told does not, until the link is whole again.
    group.hub.cut_one_way(leader, follower.node);
    let (answer, ()) = tokio::join!(create(&follower, "once"), async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(has_rule(&group.nodes[&leader], "once"));
        group.hub.heal();
    });
    // A second attempt would be refused: there is a rule of this prefix.
    answer.unwrap();
    group.settled().await;
}

/// It hears the leader of before, which sends it on, and not the one that it is sent to.
#[tokio::test(start_paused = true)]
async fn who_is_sent_to_another_leader_waits_for_its_answer() {
    let group = Group::voting(4).await;
    let first = group.leader().await;
    let learner = first.status().members.iter().find(|member| !member.is_voter).unwrap().node;
    for other in group.everyone_but(first.node).into_iter().filter(|other| *other != learner) {
        group.hub.cut_one_way(other, learner);
    }
    assert!(first.hand_over().await);
    let next = group.leader().await;
    assert_ne!(next.node, first.node);
    group.hub.set_delay(Duration::from_millis(5));
    let before = next.status().last_log.unwrap().0;
    assert!(create(&group.nodes[&learner], "once").await.is_err());
    assert!(has_rule(&next, "once"), "it arrived");
    let entries = next.status().last_log.unwrap().0 - before;
    assert!(entries <= 3, "sent every two seconds, and written {entries} times");
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_back_at_once_reads_all_that_it_acknowledged() {
    let mut group = Group::voting(3).await;
    let leader = group.leader().await;
    let term = leader.status().term;
    for n in 0..9 {
        create(&leader, &format!("r{n}")).await.unwrap();
    }
    let acknowledged = leader.view().load().applied;
    group.kill(leader.node).await;
    // It has applied nothing yet when it is asked.
    group.hub.set_delay(Duration::from_millis(10));
    let again = group.start(leader.node).await;
    let read = again.read_barrier().await.unwrap();
    assert_eq!((again.status().is_leader, again.status().term), (true, term), "it goes on in its term");
    assert!(read >= acknowledged, "{read:?} of {acknowledged:?}");
    assert!(has_rule(&again, "r8"));
}

#[tokio::test(start_paused = true)]
async fn a_change_waits_for_an_election() {
    let mut group = Group::voting(3).await;
    let leader = group.leader().await.node;
    let followers = group.everyone_but(leader);
    group.kill(leader).await;
    let (one, two) =
        tokio::join!(create(&group.nodes[&followers[0]], "one"), create(&group.nodes[&followers[1]], "two"));
    one.unwrap();
    two.unwrap();
    group.nodes[&followers[0]].read_barrier().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn all_lose_power_and_nothing_acknowledged_is_lost() {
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
    say(&format!("from the start of all to the first write: {:?}", back.elapsed()));
    group.settled().await;
    for node in group.nodes.values() {
        assert!((0..9).all(|n| has_rule(node, &format!("r{n}"))) && has_rule(node, "after"));
    }
}

#[tokio::test(start_paused = true)]
async fn far_members_vote_and_a_far_learner_keeps_up() {
    // 150 ms one way: the profile for it has a heartbeat of a second.
    let group = Group::with(4, |machine| machine.config.profile = crate::Profile::Wan).await;
    group.hub.set_delay(Duration::from_millis(150));
    group.enlist().await;
    let term = group.leader().await.status().term;
    for n in 0..8 {
        create(&group.nodes[&id(1 + n % 4)], &format!("r{n}")).await.unwrap();
    }
    group.settled().await;
    let status = group.leader().await.status();
    assert_eq!(status.term, term, "nobody was elected");
    assert!(status.members.iter().all(|member| member.lag.is_some_and(|lag| lag < 10)), "{:?}", status.members);
}
