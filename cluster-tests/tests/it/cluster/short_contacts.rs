//! Tests that a link which works for a moment, or fails in the middle of a procedure, leaves no node worse off.

use std::{fs, thread, time::Duration};

use cluster_tests::{Client, Cluster, Image, cluster::Builder, wait_for};
use serde_json::json;

use super::admission::copy;
use crate::support::{
    common::{MIB, WAIT_TIMEOUT},
    damage::start_accepting_pushes,
    push,
};

fn readiness(node: &Client) -> (u16, String) {
    let answer = node.get("/readyz");
    (answer.status, answer.text())
}

#[test]
fn a_node_that_has_missed_a_key_rotation_has_the_key_before_the_secrets() {
    let cluster = Builder::new(crate::FLOTILLA, 3).config("[raft]\nlost_after_seconds = 3").shaped(660).start();
    let (leader, late) = (cluster.leader(0), json!({"repositoryNames": ["own/late"]}));
    let away = (leader + 1) % 3;
    cluster.shaper().isolate(cluster.link(away));
    cluster.aws(leader).flotilla("RotateClusterKey", &json!({}));
    cluster.aws(leader).ecr("CreateRepository", &json!({"repositoryName": "own/late"}));
    cluster.shaper().heal();
    wait_for("the node to catch up", WAIT_TIMEOUT, || {
        let answer = cluster.aws(away).try_ecr("DescribeRepositories", &late);
        assert!(!format!("{answer:?}").contains("ServerException"), "the node cannot check a signature: {answer:?}");
        answer.is_ok()
    });
    cluster.shaper().isolate(cluster.link(away));
    cluster.aws(away).ecr("DescribeRepositories", &late);
}

/// The new node is the third at home, and two of the five voters are far away.
#[test]
fn a_new_node_stays_unready_if_voters_fall_silent_while_it_copies() {
    let builder = Builder::new(crate::FLOTILLA, 4).regions(&["home", "home", "far", "far", "home"]).shaped(661);
    let mut cluster = start_accepting_pushes(builder.config("[repair]\nbytes_per_second = 524288\nconcurrent = 1"));
    push::image(&push::root(&cluster, 0), "own/app", "v1", &Image::oci(661, &[MIB; 6]));
    let token = cluster.token(&json!({}));
    let new = cluster.newcomer(&token).1.start();
    let says = |words: &str| readiness(&new.client()).1.contains(words);
    wait_for("the node to copy", WAIT_TIMEOUT, || says("have their copies"));
    cluster.shaper().partition(&[cluster.link(2), cluster.link(3)]);
    wait_for("the node to wait for the voters", WAIT_TIMEOUT, || {
        assert_eq!(readiness(&new.client()).0, 503, "the next replacement would end the majority");
        says("could not spare another voter")
    });
    cluster.shaper().heal();
    wait_for("the node to be ready", WAIT_TIMEOUT, || readiness(&new.client()).0 == 200);
}

#[test]
fn a_region_whose_disks_were_all_rolled_back_keeps_a_ready_node_while_they_rejoin() {
    let mut cluster = Builder::new(crate::FLOTILLA, 1).regions(&["home", "dr", "dr"]).start();
    for node in [1, 2] {
        let token = cluster.token(&json!({}));
        let recovery = cluster.newcomer(&token).1.start();
        cluster.adopt(recovery);
        wait_for("the node to be ready", WAIT_TIMEOUT, || readiness(&cluster.client(node)).0 == 200);
    }
    roll_back(&mut cluster, [1, 2]);
    let knows = |node: usize| cluster.node(node).log().iter().any(|line| line.contains("under a new id"));
    wait_for("both to begin their rejoins", WAIT_TIMEOUT, || knows(1) && knows(2));
    let ready = || [1, 2].into_iter().filter(|node| readiness(&cluster.client(*node)).0 == 200).count();
    wait_for("a ready node", WAIT_TIMEOUT, || ready() > 0);
    assert_eq!(ready(), 1, "the node that has applied less may lack pushes");
}

/// Starts the nodes on earlier copies of their folders, in which every download of a new state fails.
fn roll_back(cluster: &mut Cluster, nodes: [usize; 2]) {
    let earlier = tempfile::tempdir().unwrap();
    for node in nodes {
        cluster.freeze(node);
        copy(cluster.node(node).folder(), &earlier.path().join(node.to_string()));
        cluster.thaw(node);
    }
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": "own/late"}));
    // A position counts once it is 20 s old, which no node exposes.
    thread::sleep(Duration::from_secs(25));
    cluster.freeze(0);
    nodes.into_iter().for_each(|node| cluster.kill(node));
    for node in nodes {
        let folder = cluster.node(node).folder().to_owned();
        fs::remove_dir_all(&folder).unwrap();
        copy(&earlier.path().join(node.to_string()), &folder);
        cluster.restart(node);
        fs::write(folder.join("rejoin.partial"), "A file in this place makes each download fail.").unwrap();
    }
    cluster.thaw(0);
}

#[test]
fn a_node_returns_although_all_others_and_the_cluster_key_were_replaced_in_its_absence() {
    let builder = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr", "home"]);
    let mut cluster = builder.config("[raft]\nlost_after_seconds = 3").start();
    cluster.kill(1);
    let token = cluster.token(&json!({}));
    let successor = cluster.newcomer(&token).1.start();
    cluster.adopt(successor);
    wait_for("the drain to begin", WAIT_TIMEOUT, || {
        cluster.aws(2).try_flotilla("DrainNode", &json!({"node": "n1"})).is_ok()
    });
    wait_for("the removal", WAIT_TIMEOUT, || cluster.aws(2).try_flotilla("RemoveNode", &json!({"node": "n1"})).is_ok());
    cluster.kill(0);
    cluster.aws(2).flotilla("RotateClusterKey", &json!({}));
    cluster.restart(1);
    wait_for("a change through the returned node", WAIT_TIMEOUT, || {
        cluster.aws(1).try_ecr("CreateRepository", &json!({"repositoryName": "own/late"})).is_ok()
    });
}

#[test]
fn a_new_recovery_node_is_ready_while_a_voter_at_home_is_away() {
    let mut cluster = Builder::new(crate::FLOTILLA, 4).regions(&["home", "home", "home", "home", "dr"]).start();
    let (leader, token) = (cluster.leader(0), cluster.token(&json!({})));
    let nodes = cluster.nodes_seen_by(leader).unwrap();
    let is_voter = |at: &usize| nodes.iter().any(|it| it["nodeName"] == cluster.name(*at) && it["role"] == "VOTER");
    let away = (1..4).find(is_voter).expect("a follower besides the first node");
    cluster.kill(away);
    let recovery = cluster.newcomer(&token).1.start();
    wait_for("the recovery node to be ready", WAIT_TIMEOUT, || readiness(&recovery.client()).0 == 200);
}
