//! Tests that a node which starts with its own folder waits for the blobs that have one other copy, and for no others.

use std::{fs, path::Path, time::Instant};

use cluster_tests::{Cluster, Image, cluster::Builder, shaper::Link, wait_for};

use super::admission::copy;
use crate::support::{
    cluster::wait_until_lost,
    common::{MIB, WAIT_TIMEOUT},
    damage::{blob_file_in, is_intact, start_accepting_pushes, wait_for_copies},
    push,
};

#[test]
fn a_leader_that_keeps_its_id_after_a_rollback_is_ready_only_with_its_second_copies() {
    check_brief_rollback(true);
}

#[test]
fn a_follower_that_keeps_its_id_after_a_rollback_is_ready_only_with_its_second_copies() {
    check_brief_rollback(false);
}

/// Rolls back two of three disks, and starts one of those nodes. The third node admits it, because it has no leader.
fn check_brief_rollback(of_leader: bool) {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 3).shaped(651));
    let (earlier, pushed) = (tempfile::tempdir().unwrap(), Image::oci(651, &[MIB; 4]));
    let node = (cluster.leader(0) + usize::from(!of_leader)) % 3;
    let (intact, absent) = ((node + 2) % 3, (node + 1) % 3);
    wait_until_settled_in(&cluster, node);
    cluster.freeze(node);
    copy(cluster.node(node).folder(), &earlier.path().join("data"));
    cluster.thaw(node);
    push::image(&push::root(&cluster, intact), "own/app", "v1", &pushed);
    let has_all =
        |node: &Path| pushed.blobs.iter().all(|blob| is_intact(&blob_file_in(node, blob), blob) == Some(true));
    wait_for("all copies", WAIT_TIMEOUT, || (0..3).all(|node| has_all(cluster.node(node).folder())));
    let folder = cluster.node(node).folder().to_owned();
    cluster.kill(absent);
    cluster.kill(node);
    fs::remove_dir_all(&folder).unwrap();
    copy(&earlier.path().join("data"), &folder);
    cluster.shaper().set_all(Link::PERFECT.bits_per_second(16_000_000));
    cluster.restart(node);
    wait_for("it to be ready", WAIT_TIMEOUT, || cluster.client(node).get("/readyz").status == 200);
    assert!(has_all(&folder), "a ready node lacks a blob that has one other copy");
}

#[test]
fn a_node_that_returns_does_not_wait_for_blobs_that_have_two_copies() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 3).shaped(652));
    let (leader, pushed) = (cluster.leader(0), Image::oci(652, &[32 * MIB]));
    let node = (leader + 1) % 3;
    wait_until_settled_in(&cluster, node);
    cluster.kill(node);
    push::image(&push::root(&cluster, leader), "own/app", "v1", &pushed);
    cluster.shaper().set_all(Link::PERFECT.bits_per_second(4_000_000));
    cluster.restart(node);
    assert_eq!(cluster.client(node).get("/readyz").status, 200);
    assert!(!blob_file_in(cluster.node(node).folder(), &pushed.layers()[0]).exists());
}

/// A lost node is not on the ring when it has caught up, and so does not yet know which blobs it must keep.
#[test]
fn a_lost_node_that_starts_again_is_ready_only_with_its_second_copies() {
    let builder = Builder::new(crate::FLOTILLA, 2).config("[raft]\nlost_after_seconds = 3").shaped(655);
    let (mut cluster, pushed) = (start_accepting_pushes(builder), Image::oci(655, &[MIB; 4]));
    wait_until_settled_in(&cluster, 1);
    cluster.kill(1);
    wait_until_lost(&cluster, 0, 1);
    let drained = format!("{:?}", cluster.aws(0).try_flotilla("DrainNode", &serde_json::json!({"node": "n2"})));
    assert!(drained.contains("'n2' is lost"), "{drained}");
    push::image(&push::root(&cluster, 0), "own/app", "v1", &pushed);
    cluster.shaper().set_all(Link::PERFECT.bits_per_second(16_000_000));
    cluster.restart(1);
    wait_for("it to be ready", WAIT_TIMEOUT, || cluster.client(1).get("/readyz").status == 200);
    let is_held = |blob| blob_file_in(cluster.node(1).folder(), blob).exists();
    assert!(pushed.blobs.iter().all(is_held), "a ready node lacks a blob that has one other copy");
}

fn two_nodes_that_repair_at(bytes_per_second: usize) -> Cluster {
    let config =
        format!("[raft]\nlost_after_seconds = 3\n[repair]\nbytes_per_second = {bytes_per_second}\nconcurrent = 1");
    let cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 2).config(&config).shaped(656));
    wait_until_settled_in(&cluster, 1);
    cluster
}

/// Lets the second node miss a push while it is lost, and waits until it is unready after its return.
fn resume_without(cluster: &Cluster, pushed: &Image) {
    cluster.shaper().isolate(cluster.link(1));
    wait_until_lost(cluster, 0, 1);
    push::image(&push::root(cluster, 0), "own/app", "v1", pushed);
    cluster.shaper().heal();
    wait_for("it to be unready", WAIT_TIMEOUT, || cluster.client(1).get("/readyz").status != 200);
}

#[test]
fn a_node_that_resumes_is_ready_without_its_second_copies_while_no_neighbour_is() {
    let (mut cluster, earlier) = (two_nodes_that_repair_at(1024), Image::oci(657, &[MIB; 3]));
    push::image(&push::root(&cluster, 0), "own/app", "v0", &earlier);
    resume_without(&cluster, &Image::oci(656, &[MIB; 3]));
    let files = Vec::from_iter(earlier.layers().iter().map(|it| blob_file_in(cluster.node(0).folder(), it)));
    cluster.kill(0);
    files.iter().for_each(|file| fs::remove_file(file).unwrap());
    cluster.restart(0);
    let is_waiting = || cluster.client(0).get("/readyz").body.ends_with(b"only one other node has\n");
    wait_for("the neighbour to wait too", WAIT_TIMEOUT, is_waiting);
    let is_heard =
        || cluster.nodes_seen_by(1).unwrap_or_default().iter().filter(|it| it["suspect"] != true).count() == 2;
    wait_for("it to hear the neighbour", WAIT_TIMEOUT, is_heard);
    // A node that counts on its neighbour stays ready only until its next count of the copies.
    let mut ready_since = None;
    wait_for("it to stay ready", WAIT_TIMEOUT, || {
        let is_ready = cluster.client(1).get("/readyz").status == 200;
        ready_since = ready_since.or_else(|| Some(Instant::now())).filter(|_| is_ready);
        ready_since.is_some_and(|since| since.elapsed().as_secs() >= 2)
    });
    assert!(is_waiting());
}

#[test]
fn one_node_of_a_region_that_returns_in_part_is_ready() {
    let builder = Builder::new(crate::FLOTILLA, 3).config("[repair]\nbytes_per_second = 1024\nconcurrent = 1");
    let (mut cluster, image) = (start_accepting_pushes(builder), Image::oci(658, &[MIB; 6]));
    (1..3).for_each(|node| wait_until_settled_in(&cluster, node));
    push::image(&push::root(&cluster, 0), "own/app", "v1", &image);
    image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 3));
    cluster.kill(2);
    for (node, layers) in image.layers().chunks(3).enumerate() {
        cluster.kill(node);
        layers.iter().for_each(|layer| fs::remove_file(blob_file_in(cluster.node(node).folder(), layer)).unwrap());
    }
    (0..2).for_each(|node| cluster.restart(node));
    let readiness = || [0, 1].map(|node| cluster.client(node).get("/readyz"));
    let mut ready_since = None;
    wait_for("exactly one node to stay ready", WAIT_TIMEOUT, || {
        let answers = readiness();
        let is_settled = answers.iter().any(|it| it.status == 200)
            && answers.iter().any(|it| it.body.ends_with(b"only one other node has\n"));
        ready_since = ready_since.or_else(|| Some(Instant::now())).filter(|_| is_settled);
        ready_since.is_some_and(|since| since.elapsed().as_secs() >= 3)
    });
}

#[test]
fn a_lost_node_that_resumes_without_a_restart_is_unready_until_it_has_its_second_copies() {
    let (cluster, pushed) = (two_nodes_that_repair_at(1 << 20), Image::oci(656, &[MIB; 6]));
    resume_without(&cluster, &pushed);
    wait_for("it to be ready", WAIT_TIMEOUT, || cluster.client(1).get("/readyz").status == 200);
    let is_held = |blob| blob_file_in(cluster.node(1).folder(), blob).exists();
    assert!(pushed.blobs.iter().all(is_held), "a ready node lacks a blob that has one other copy");
}

/// A snapshot can hold a blob's record without its file.
#[test]
fn a_node_waits_for_a_blob_whose_record_it_already_had() {
    check_lost_file(&["us-east-1"]);
}

#[test]
fn a_node_waits_for_a_blob_whose_other_copy_is_in_another_region() {
    check_lost_file(&["us-east-1", "eu-west-1", "ap-south-1"]);
}

fn check_lost_file(regions: &[&str]) {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 3).regions(regions).shaped(653));
    let (leader, pushed) = (cluster.leader(0), Image::oci(653, &[4 * MIB]));
    (0..3).for_each(|node| wait_until_settled_in(&cluster, node));
    push::image(&push::root(&cluster, leader), "own/app", "v1", &pushed);
    let files = [0, 1, 2].map(|node| blob_file_in(cluster.node(node).folder(), &pushed.layers()[0]));
    let node = (0..3).find(|node| *node != leader && files[*node].exists()).expect("a push has two copies");
    let absent = 3 - leader - node;
    cluster.kill(absent);
    cluster.kill(node);
    fs::remove_file(&files[node]).unwrap();
    cluster.shaper().set_all(Link::PERFECT.bits_per_second(8_000_000));
    cluster.restart(node);
    wait_for("it to be ready", WAIT_TIMEOUT, || cluster.client(node).get("/readyz").status == 200);
    assert!(files[node].exists(), "a ready node lacks a blob that has one other copy");
}

#[test]
fn a_node_that_has_its_second_copies_does_not_wait_for_a_dead_voter() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 4).shaped(654));
    let leader = cluster.leader(0);
    let nodes = cluster.nodes_seen_by(leader).unwrap();
    let votes = |at: &usize| nodes.iter().any(|it| it["nodeName"] == cluster.name(*at) && it["role"] != "LEARNER");
    let (learner, voter) =
        ((0..4).find(|at| !votes(at)).unwrap(), (0..4).filter(votes).find(|at| *at != leader).unwrap());
    wait_until_settled_in(&cluster, learner);
    cluster.kill(learner);
    push::image(&push::root(&cluster, leader), "own/app", "v1", &Image::oci(654, &[MIB / 4; 16]));
    cluster.kill(voter);
    cluster.shaper().set_all(Link::PERFECT.bits_per_second(4_000_000));
    cluster.restart(learner);
    wait_for("it to be ready", WAIT_TIMEOUT, || cluster.client(learner).get("/readyz").status == 200);
}

fn wait_until_settled_in(cluster: &Cluster, node: usize) {
    wait_for("the node to settle in", WAIT_TIMEOUT, || !cluster.node(node).folder().join("settling-in").exists());
}
