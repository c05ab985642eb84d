//! Tests of a node that needs long to get the cluster's state.

use std::{sync::Arc, time::Duration};

use flotilla_base::ByteLen;
use flotilla_peer::Router;
use flotilla_registry::NodeState;
use flotilla_runtime::Disk;
use tokio::time::{sleep, timeout};

use super::{
    fixtures::{Machine, create, has_rule},
    group::{Group, LONG_TIMEOUT, id, joining, root},
};
use crate::{Consensus, catch_up::progress::IncomingSnapshot, proposal::visibility::VISIBILITY_TIMEOUT};

/// Returns a leader, and a node that has begun to receive its snapshot. That takes longer than a node may be silent.
async fn slow_join() -> (Group, Arc<Consensus>, Arc<Consensus>) {
    let group = Group::with_config(2, |machine| {
        machine.config.compact_after = ByteLen::kib(2);
        machine.config.lost_after_seconds = 10;
    })
    .await;
    let (leader, new) = (group.leader().await, group.nodes[&id(2)].clone());
    for n in 0..20 {
        create(&leader, &format!("before{n}")).await.unwrap();
    }
    sleep(Duration::from_secs(1)).await;
    assert!(leader.log.purged().is_some());
    group.set_snapshot_duration(Duration::from_secs(25));
    leader.propose(&root(), None, joining(new.node)).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    (group, leader, new)
}

fn state_of_new(leader: &Consensus) -> NodeState {
    leader.view().load().cluster.get(id(2)).unwrap().record.state
}

#[tokio::test(start_paused = true)]
async fn changes_wait_for_a_new_node_only_once_it_is_ready() {
    let (_group, leader, new) = slow_join().await;
    create(&leader, "meanwhile").await.unwrap();
    assert_eq!(leader.metrics.visibility_timeouts.get(), 0);
    new.until_may_serve().await;
    assert!(has_rule(&new, "meanwhile"));
    create(&leader, "after").await.unwrap();
    assert!(has_rule(&new, "after"));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_receives_a_snapshot_is_neither_lost_nor_isolated() {
    let (_group, leader, new) = slow_join().await;
    sleep(Duration::from_secs(20)).await;
    assert_eq!((state_of_new(&leader), new.is_isolated()), (NodeState::Joining, false));
    sleep(Duration::from_secs(10)).await;
    assert_eq!(state_of_new(&leader), NodeState::Active);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_dies_during_its_snapshot_is_lost() {
    let (mut group, leader, new) = slow_join().await;
    group.kill(new.node).await;
    sleep(Duration::from_secs(20)).await;
    assert_eq!(state_of_new(&leader), NodeState::Lost);
}

#[tokio::test(start_paused = true)]
async fn the_leader_keeps_the_log_that_follows_a_snapshot_on_its_way() {
    let (_group, leader, _) = slow_join().await;
    let purged = leader.log.purged();
    for n in 0..30 {
        create(&leader, &format!("r{n}")).await.unwrap();
    }
    sleep(Duration::from_secs(1)).await;
    assert_eq!(leader.log.purged(), purged);
    sleep(Duration::from_secs(30)).await;
    assert!(leader.log.purged() > purged, "the log must be compacted after the join");
}

#[tokio::test(start_paused = true)]
async fn a_node_reports_its_progress_and_is_not_activated_before_the_end() {
    let group = Group::new(2).await;
    let (leader, new) = (group.leader().await, &group.nodes[&id(2)]);
    let progress = async || leader.progress_of(new.node).await.map(|it| it.to_string()).unwrap_or_default();
    let snapshot = IncomingSnapshot::new(new.state.snapshots.create_receive_file().unwrap(), ByteLen(100));
    new.catch_up.follow(&snapshot);
    snapshot.for_receiving().0.write_at(0, &[0; 60]).unwrap();
    assert!(progress().await.starts_with("receiving the state, 60 %"));
    let file = snapshot.for_installing();
    file.0.read_at(0, &mut [0; 25]).unwrap();
    assert!(progress().await.starts_with("installing the state, 25 %"));
    leader.propose(&root(), None, joining(new.node)).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    assert_eq!(state_of_new(&leader), NodeState::Joining);
    drop(file);
    sleep(Duration::from_secs(5)).await;
    assert_eq!((state_of_new(&leader), progress().await), (NodeState::Active, String::new()));
}

#[tokio::test(start_paused = true)]
async fn a_new_node_does_not_serve_without_the_changes_that_it_has_confirmed() {
    let (mut group, leader, new) = slow_join().await;
    create(&leader, "meanwhile").await.unwrap();
    group.kill(leader.node).await;
    sleep(Duration::from_secs(90)).await;
    assert!(new.is_isolated() && !has_rule(&new, "meanwhile"));
    assert!(!new.is_ready());
}

#[tokio::test(start_paused = true)]
async fn a_new_node_that_restarts_before_it_has_caught_up_still_serves_nothing() {
    let mut group = Group::new(2).await;
    let leader = group.leader().await;
    // The leader sends its log, but answers no request, so the new node never learns how far it must come.
    group.hub.remove(leader.node);
    group.hub.port(leader.node).serve(Arc::new(Router::new(leader.view())));
    leader.propose(&root(), None, joining(id(2))).await.unwrap();
    create(&leader, "meanwhile").await.unwrap();
    group.wait_until_applied().await;
    group.nodes[&id(2)].stop().await;
    group.kill(id(2)).await;
    group.kill(leader.node).await;
    let new = group.start(id(2)).await;
    assert!(new.view().load().cluster.get(new.node).is_some(), "only the marker may show that the node is new");
    assert!(timeout(LONG_TIMEOUT, new.until_may_serve()).await.is_err() && !new.is_ready());

    group.start(leader.node).await;
    timeout(LONG_TIMEOUT, new.until_may_serve()).await.unwrap();
    group.kill(new.node).await;
    group.kill(leader.node).await;
    timeout(Duration::ZERO, group.start(new.node).await.until_may_serve()).await.expect("the node is no longer new");
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_snapshot_delays_its_answers_is_not_lost() {
    let (group, leader, _) = slow_join().await;
    group.hub.set_delay(Duration::from_millis(400));
    sleep(Duration::from_secs(20)).await;
    assert_eq!(state_of_new(&leader), NodeState::Joining);
}

#[tokio::test(start_paused = true)]
async fn changes_wait_for_a_returning_node_only_once_it_has_caught_up() {
    for restarts in [true, false] {
        let mut group = Group::with_config(2, |machine| machine.config.compact_after = ByteLen::kib(2)).await;
        group.join_all().await;
        let leader = group.leader().await;
        sleep(Duration::from_secs(2)).await;
        create(&leader, "before").await.unwrap();
        group.isolate(id(2));
        for n in 0..30 {
            create(&leader, &format!("r{n}")).await.unwrap();
        }
        sleep(Duration::from_secs(15)).await;
        group.set_snapshot_duration(Duration::from_secs(25));
        if restarts {
            group.kill(id(2)).await;
            group.start(id(2)).await;
        }
        group.hub.heal();
        sleep(Duration::from_secs(8)).await;
        let (back, unconfirmed) = (&group.nodes[&id(2)], leader.metrics.visibility_timeouts.get());
        assert!(!has_rule(back, "r0"));
        timeout(VISIBILITY_TIMEOUT / 2, create(&leader, "meanwhile")).await.expect("the change waits").unwrap();
        assert_eq!(leader.metrics.visibility_timeouts.get(), unconfirmed + 1, "a serving node must not confirm");
        group.wait_until_applied().await;
        sleep(Duration::from_secs(2)).await;
        group.limit_entry_rate(5_000);
        create(&leader, "after").await.unwrap();
        assert!(has_rule(back, "after"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_joins_although_the_leaders_snapshot_is_damaged_or_missing() {
    // The first offset is in the header, and the second one in the rows.
    for offset in [Some(3), Some(200), None] {
        let group = Group::with_config(2, |machine| machine.config.compact_after = ByteLen::kib(32)).await;
        let (leader, new) = (group.leader().await, &group.nodes[&id(2)]);
        create(&leader, "before").await.unwrap();
        leader.log.request_compaction();
        // The first periodic check must be over.
        sleep(Duration::from_secs(130)).await;
        assert!(leader.log.purged().is_some());
        let disk = &group.machines[&leader.node].disk;
        let path = disk.list(&Machine::dir().join("snapshot")).unwrap().remove(0);
        match offset {
            Some(offset) => disk.corrupt(&path, offset),
            None => disk.remove(&path).unwrap(),
        }
        leader.propose(&root(), None, joining(new.node)).await.unwrap();
        assert!(timeout(Duration::from_secs(30), new.until_may_serve()).await.is_ok(), "offset {offset:?}");
        assert!(has_rule(new, "before"));
        create(&leader, "after").await.unwrap();
    }
}

/// Returns a group in which node 2 has returned after the leader has purged what it lacks.
async fn slow_return() -> (Group, Arc<Consensus>) {
    let group = Group::with_config(2, |machine| machine.config.compact_after = ByteLen::kib(2)).await;
    group.join_all().await;
    let leader = group.leader().await;
    sleep(Duration::from_secs(2)).await;
    group.isolate(id(2));
    for n in 0..30 {
        create(&leader, &format!("before{n}")).await.unwrap();
    }
    sleep(Duration::from_secs(15)).await;
    group.set_snapshot_duration(Duration::from_secs(25));
    group.hub.heal();
    sleep(Duration::from_secs(8)).await;
    (group, leader)
}

#[tokio::test(start_paused = true)]
async fn the_leader_keeps_the_log_for_a_returning_node_too() {
    let (_group, leader) = slow_return().await;
    let purged = leader.log.purged();
    for n in 0..30 {
        create(&leader, &format!("r{n}")).await.unwrap();
        sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(leader.log.purged(), purged);
}
