//! Tests a disk that fails for a while.

use std::{io, time::Duration};

use flotilla_runtime::{Blocking, Fault};
use tokio::time::{sleep, timeout};

use super::{
    fixtures::{create, has_rule},
    group::{Group, LONG_TIMEOUT, id},
};
use crate::{ConsensusHealth, disk_watch::watched, halt::Halt, proposal::visibility::VISIBILITY_TIMEOUT};

#[tokio::test(start_paused = true)]
async fn a_node_asks_for_a_restart_once_its_disk_takes_writes_again() {
    let (full, broken) = (io::ErrorKind::StorageFull, io::ErrorKind::Other);
    for (nodes, sick, kind) in [(1, 1, full), (3, 1, full), (3, 2, full), (3, 2, broken)] {
        let mut group = Group::voting(nodes).await;
        let node = group.nodes[&id(sick)].clone();
        create(&node, "before").await.unwrap();
        group.machines[&id(sick)].disk.fail(Some(Fault { kind, ..Fault::cut(1) }));
        assert!(create(&node, "during").await.is_err());
        sleep(Duration::from_secs(30)).await;
        assert_ne!(node.status().health, ConsensusHealth::Healthy);
        assert_eq!(node.restart_reason(), None, "a node that could not start again must keep serving pulls");
        group.machines[&id(sick)].disk.fail(None);
        timeout(LONG_TIMEOUT, node.restart_required()).await.expect("the node stays halted");
        node.stop().await;
        group.kill(id(sick)).await;
        let node = group.start(id(sick)).await;
        group.wait_until_applied().await;
        create(&node, "after").await.unwrap();
        assert!(has_rule(&node, "before"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_full_disk_slows_no_change() {
    let group = Group::voting(3).await;
    let (leader, sick) = (group.leader().await, group.follower().await);
    group.machines[&sick.node].disk.fail(Some(Fault { kind: io::ErrorKind::StorageFull, ..Fault::cut(1) }));
    create(&leader, "first").await.unwrap();
    assert_ne!(sick.status().health, ConsensusHealth::Healthy);
    timeout(VISIBILITY_TIMEOUT / 2, create(&leader, "second")).await.expect("the change waits").unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_disk_stays_broken_asks_for_a_restart_but_one_with_a_full_disk_waits() {
    for (kind, restarts) in [(io::ErrorKind::StorageFull, false), (io::ErrorKind::ReadOnlyFilesystem, true)] {
        let group = Group::voting(1).await;
        group.machines[&id(1)].disk.fail(Some(Fault { kind, ..Fault::cut(1) }));
        assert!(create(&group.nodes[&id(1)], "during").await.is_err());
        sleep(Duration::from_secs(400)).await;
        assert_eq!(group.nodes[&id(1)].restart_reason().is_some(), restarts, "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_is_unhealthy_for_as_long_as_its_disk_hangs() {
    let (halt, (release, hung)) = (Halt::default(), std::sync::mpsc::channel::<()>());
    let write = watched(Blocking::Pool, &halt, move || hung.recv());
    let observe = async {
        tokio::time::advance(Duration::from_secs(5)).await;
        tokio::task::yield_now().await;
        assert_eq!(halt.health(), ConsensusHealth::Healthy, "a slow write is no fault");
        tokio::time::advance(Duration::from_secs(6)).await;
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        assert_ne!(halt.health(), ConsensusHealth::Healthy);
        drop(release);
    };
    let _ = tokio::join!(write, observe);
    assert_eq!(halt.health(), ConsensusHealth::Healthy);
}
