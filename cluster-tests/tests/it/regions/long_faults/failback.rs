//! Tests the time between a promotion and the return of the lost nodes, in which machines join or are replaced.

use std::fs;

use cluster_tests::{Cluster, Image, cluster::Builder, wait_for};
use serde_json::{Value, json};

use super::{OWN, listed_by};
use crate::{
    cluster::admission::copy,
    regions::returning_voters::Killed,
    support::{
        common::{WAIT_TIMEOUT, manifest_path},
        damage::start_accepting_pushes,
        push,
        runbook::{has_second_epoch, promote_one_of, run_on_node},
    },
};

fn token(cluster: &Cluster, asked: usize) -> String {
    cluster.aws(asked).flotilla("CreateJoinToken", &json!({}))["token"].as_str().unwrap().to_owned()
}

fn wait_for_voters(cluster: &Cluster, asked: usize, count: usize) {
    let is_voter = |node: &&Value| node["state"] == "ACTIVE" && node["role"] != "LEARNER" && node["suspect"] != true;
    wait_for(&format!("{count} voters"), WAIT_TIMEOUT, || {
        cluster.nodes_seen_by(asked).is_ok_and(|nodes| nodes.iter().filter(is_voter).count() == count)
    });
}

fn remove(cluster: &Cluster, asked: usize, name: &str) {
    wait_for("the removal", WAIT_TIMEOUT, || {
        cluster.aws(asked).try_flotilla("RemoveNode", &json!({"node": name})).is_ok()
    });
}

#[test]
fn three_nodes_vote_again_after_a_replacement_although_a_home_node_has_never_returned() {
    let mut cluster = Builder::new(crate::FLOTILLA, 4).regions(&["home", "home", "home", "dr", "home"]).start();
    (0..3).for_each(|node| cluster.kill(node));
    promote_one_of(&cluster, &[3]);
    [0, 1].into_iter().for_each(|node| cluster.restart(node));
    wait_for_voters(&cluster, 3, 3);
    cluster.kill(1);
    ["n2", "n3"].into_iter().for_each(|name| remove(&cluster, 3, name));
    wait_for_voters(&cluster, 3, 1);
    let token = token(&cluster, 3);
    let _replacement = cluster.newcomer(&token).1.start();
    wait_for_voters(&cluster, 3, 3);
}

#[test]
fn a_promoted_node_that_is_restored_from_a_snapshot_rejoins_or_halts_but_leads_no_second_cluster() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr", "home"]).start();
    let (folder, snapshots) = (cluster.node(1).folder().to_owned(), tempfile::tempdir().unwrap());
    let take = |cluster: &Cluster, name: &str| {
        cluster.freeze(1);
        copy(&folder, &snapshots.path().join(name));
        cluster.thaw(1);
    };
    let restore = |name: &str| {
        fs::remove_dir_all(&folder).unwrap();
        copy(&snapshots.path().join(name), &folder);
    };
    take(&cluster, "learner");
    cluster.kill(0);
    promote_one_of(&cluster, &[1]);
    wait_for("the promotion", WAIT_TIMEOUT, || has_second_epoch(&cluster, 1));
    take(&cluster, "sole voter");
    // The snapshots know neither the new leader nor the key with which it would prove who it is.
    remove(&cluster, 1, "n1");
    let token = token(&cluster, 1);
    let successor = cluster.newcomer(&token).1.start();
    cluster.adopt(successor);
    wait_for("the home node to lead", WAIT_TIMEOUT, || listed_by(&cluster, 1, "n3")["role"] == "LEADER");
    cluster.aws(2).flotilla("RotateClusterKey", &json!({}));

    cluster.kill(1);
    restore("sole voter");
    let halting = Killed(cluster.spawn_again(1));
    wait_for("the node to halt", WAIT_TIMEOUT, || folder.join("raft/forked").exists());
    assert!(cluster.aws(2).try_flotilla("CreateJoinToken", &json!({})).is_ok(), "the cluster must go on");
    drop(halting);
    restore("learner");
    cluster.restart(1);
    wait_for("the node to rejoin", WAIT_TIMEOUT, || has_second_epoch(&cluster, 1));
}

#[test]
fn a_lost_node_rejoins_although_all_machines_were_replaced_since_the_promotion() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr", "dr"]).start();
    cluster.kill(0);
    promote_one_of(&cluster, &[1]);
    let token = token(&cluster, 1);
    let successor = cluster.newcomer(&token).1.start();
    cluster.adopt(successor);
    wait_for("the drain to begin", WAIT_TIMEOUT, || {
        listed_by(&cluster, 2, "n3")["state"] == "ACTIVE"
            && cluster.aws(2).try_flotilla("DrainNode", &json!({"node": "n2"})).is_ok()
    });
    wait_for("the drain", WAIT_TIMEOUT, || listed_by(&cluster, 2, "n2")["drained"] == true);
    remove(&cluster, 2, "n2");
    cluster.kill(1);
    cluster.restart(0);
    wait_for("the first node to rejoin", WAIT_TIMEOUT, || has_second_epoch(&cluster, 0));
}

#[test]
fn a_node_without_a_state_joins_a_promoted_node_that_has_missed_its_admission() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr", "home"]).shaped(918).start();
    cluster.kill(1);
    let token = token(&cluster, 0);
    let (index, newcomer) = cluster.newcomer(&token);
    // The join request comes from a temporary port, which this cut does not affect.
    cluster.shaper().cut(0, index);
    let certificates = cluster.node(0).folder().with_file_name("n3").join("identity/certificates.pem");
    let _third = std::thread::scope(|scope| {
        let starting = scope.spawn(|| newcomer.start());
        wait_for("the admission", WAIT_TIMEOUT, || certificates.exists());
        cluster.kill(0);
        cluster.restart(1);
        promote_one_of(&cluster, &[1]);
        starting.join().expect("the node joins")
    });
    wait_for("the node to be active", WAIT_TIMEOUT, || listed_by(&cluster, 1, "n3")["state"] == "ACTIVE");
}

#[test]
fn right_after_a_promotion_no_client_is_told_that_it_may_skip_a_missing_image() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 2));
    push::image(&push::root(&cluster, 1), OWN, "v1", &Image::oci(919, &[1000]));
    [0, 1].into_iter().for_each(|node| cluster.kill(node));
    fs::remove_dir_all(cluster.node(1).folder().join("blobs")).unwrap();
    cluster.restart(1);
    promote_one_of(&cluster, &[1]);
    wait_for("the promotion", WAIT_TIMEOUT, || has_second_epoch(&cluster, 1));
    let crane = push::root(&cluster, 1).with("User-Agent", "crane/0.20.2 go-containerregistry/0.20.2");
    assert_eq!(crane.head(&manifest_path(OWN, "v1")).status, 404);
}

#[test]
fn a_home_node_can_be_promoted_if_the_promoted_node_dies_after_all_have_heard_of_it() {
    let mut cluster = Builder::new(crate::FLOTILLA, 4).regions(&["home", "home", "home", "dr"]).start();
    (0..3).for_each(|node| cluster.kill(node));
    promote_one_of(&cluster, &[3]);
    cluster.kill(3);
    (0..3).for_each(|node| cluster.restart(node));
    let obstacles = [0, 1, 2].map(|node| cluster.node(node).folder().join("rejoin.partial"));
    obstacles.iter().for_each(|file| fs::write(file, "A file in this place makes each download fail.").unwrap());
    cluster.restart(3);
    wait_for("new ids", WAIT_TIMEOUT, || {
        (0..3).all(|node| cluster.node(node).log().iter().any(|line| line.contains("under a new id")))
    });
    (0..4).for_each(|node| cluster.kill(node));
    obstacles.iter().for_each(|file| fs::remove_file(file).unwrap());
    (0..3).for_each(|node| cluster.restart(node));
    let command = "flotilla dr promote --yes --force --nodes n1,n2,n3 --data /var/lib/flotilla";
    wait_for("a promotion", WAIT_TIMEOUT, || {
        (0..3).any(|node| has_second_epoch(&cluster, node) || run_on_node(&cluster, node, command).is_ok())
    });
    wait_for("the others to rejoin", WAIT_TIMEOUT, || (0..3).all(|node| has_second_epoch(&cluster, node)));
}
