//! Tests that a new node is ready only when the next machine can be replaced.

use std::fs;

use cluster_tests::{Client, Cluster, Image, cluster::Builder, wait_for, wait_for_some};
use serde_json::json;

use super::{OWN, is_ready, is_recovery_safe, listed, warnings};
use crate::support::{
    common::{MIB, WAIT_TIMEOUT, pull},
    damage::{blob_file_in, is_intact, start_accepting_pushes, wait_for_copies},
    push,
};

#[test]
fn a_replacement_serves_at_once_and_is_ready_when_the_blobs_have_their_copies() {
    let slow_repair = "[repair]\nbytes_per_second = 1048576";
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 3).config(slow_repair));
    let [kept, pulled] = [Image::oci(906, &[MIB; 5]), Image::oci(907, &[1000])];
    for (tag, image) in [("kept", &kept), ("pulled", &pulled)] {
        push::image(&push::root(&cluster, 0), OWN, tag, image);
        image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 3));
    }
    cluster.kill(2);
    wait_for("the removal", WAIT_TIMEOUT, || cluster.aws(0).try_flotilla("RemoveNode", &json!({"node": "n3"})).is_ok());
    let token = cluster.token(&json!({}));
    let new = cluster.replacement(2, &token).start();
    let client = new.client().with("Accept", cluster_tests::image::ACCEPT_ALL);
    pull(&client, OWN, "pulled", &pulled);
    wait_for("the replacement to be ready", WAIT_TIMEOUT, || is_ready(&client));
    for blob in &kept.blobs {
        assert_eq!(is_intact(&blob_file_in(new.folder(), blob), blob), Some(true), "a ready node lacks a pushed blob");
    }
    wait_for("the first node to know of the new voter", WAIT_TIMEOUT, || listed(&cluster, "n3")["role"] != "LEARNER");
}

/// Gives the last node a new blob disk while the home region is down, and then stops its only neighbour.
fn isolate_new_blob_disk(regions: &[&str], pushed: Option<&Image>) -> (Cluster, Client) {
    let (neighbour, last) = (regions.len() - 2, regions.len() - 1);
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, last).regions(regions));
    let token = cluster.token(&json!({}));
    let small = cluster.newcomer(&token).1.env("FLOTILLA_STORAGE_MAX_BYTES", "2 MiB").start();
    cluster.adopt(small);
    wait_for("the new node to be ready", WAIT_TIMEOUT, || is_ready(&cluster.client(last)));
    wait_for("settled nodes", WAIT_TIMEOUT, || {
        let status = cluster.aws(last).flotilla("GetStatus", &json!({}));
        status["cluster"]["unsettledEpochs"] == json!([]) && is_ready(&cluster.client(neighbour))
    });
    if let Some(image) = pushed {
        push::image(&push::root(&cluster, neighbour), OWN, "v1", image);
        let input = json!({"repositoryName": OWN, "imageIds": [{"imageTag": "v1"}]});
        wait_for("the last node to know the image", WAIT_TIMEOUT, || {
            cluster.aws(last).try_ecr("DescribeImages", &input).is_ok()
        });
    }
    (0..neighbour).chain([last]).for_each(|node| cluster.kill(node));
    fs::remove_dir_all(cluster.node(last).folder().join("blobs")).unwrap();
    cluster.restart(last);
    let client = cluster.client(last);
    wait_for("an isolated node that is not ready", WAIT_TIMEOUT, || {
        let warnings = cluster.aws(last).flotilla("GetStatus", &json!({}))["warnings"].to_string();
        warnings.contains("isolated") && client.get("/readyz").text().contains("this node serves, but")
    });
    cluster.kill(neighbour);
    (cluster, client)
}

/// The fourth node has no vote, and waits for the silent voters.
#[test]
fn an_isolated_node_with_a_new_blob_disk_is_ready_only_while_no_neighbour_serves() {
    let (_cluster, last) = isolate_new_blob_disk(&["home", "home", "far", "far"], None);
    wait_for("the region's last node to be ready", WAIT_TIMEOUT, || is_ready(&last));
}

/// The layer is too large for the node. Its silent neighbour may merely be cut off, and would be replaced next.
#[test]
fn an_isolated_node_is_not_ready_while_a_silent_neighbour_has_the_blobs_that_it_lacks() {
    let (_cluster, last) = isolate_new_blob_disk(&["home", "dr", "dr"], Some(&Image::oci(914, &[3 * MIB])));
    wait_for("the node to miss its neighbour", WAIT_TIMEOUT, || {
        let answer = last.get("/readyz");
        assert_eq!(answer.status, 503, "a ready node lacks a pushed blob");
        answer.text().contains("a silent node may have")
    });
}

#[test]
fn an_isolated_node_that_is_alone_in_its_region_is_not_ready_without_its_blobs() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]));
    push::image(&push::root(&cluster, 0), OWN, "v1", &Image::oci(915, &[1000]));
    wait_for("a safe recovery region", WAIT_TIMEOUT, || is_recovery_safe(&cluster, 0) == Some(true));
    assert!(cluster.node_mut(1).terminate().success());
    cluster.kill(0);
    fs::remove_dir_all(cluster.node(1).folder().join("blobs")).unwrap();
    cluster.restart(1);
    wait_for("the node to miss its blobs", WAIT_TIMEOUT, || {
        let answer = cluster.client(1).get("/readyz");
        assert_eq!(answer.status, 503, "a ready node lacks a pushed blob");
        answer.text().contains("a silent node may have")
    });
}

#[test]
fn a_new_node_is_ready_beside_one_that_has_reached_its_storage_limit() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 1));
    push::image(&push::root(&cluster, 0), OWN, "v1", &Image::oci(909, &[MIB; 4]));
    let token = cluster.token(&json!({}));
    let small = cluster.newcomer(&token).1.env("FLOTILLA_STORAGE_MAX_BYTES", "2 MiB").start();
    cluster.adopt(small);
    wait_for("a full node", WAIT_TIMEOUT, || warnings(&cluster).contains("node 'n2' has no room"));
    let token = cluster.token(&json!({}));
    let larger = cluster.newcomer(&token).1.start();
    wait_for("the new node to be ready", WAIT_TIMEOUT, || is_ready(&larger.client()));
}

#[test]
fn a_replacement_under_a_new_name_is_not_ready_while_a_dead_node_keeps_its_vote() {
    check_replacement_of_a_voter(start_accepting_pushes(Builder::new(crate::FLOTILLA, 3)), 2);
}

/// Recovery nodes vote after a promotion, as they do after the drain of all other nodes.
#[test]
fn a_replacement_is_not_ready_while_a_dead_recovery_node_keeps_its_vote() {
    let mut cluster = Builder::new(crate::FLOTILLA, 1).regions(&["home", "dr", "dr", "dr", "dr"]).start();
    for _ in 0..3 {
        let token = cluster.token(&json!({}));
        let recovery = cluster.newcomer(&token).1.start();
        cluster.adopt(recovery);
    }
    wait_for("active nodes", WAIT_TIMEOUT, || (1..4).all(|at| listed(&cluster, cluster.name(at))["state"] == "ACTIVE"));
    cluster.aws(0).flotilla("DrainNode", &json!({"node": "n1"}));
    let voter = wait_for_some("the recovery nodes to vote", WAIT_TIMEOUT, || {
        let followers = Vec::from_iter((1..4).filter(|at| listed(&cluster, cluster.name(*at))["role"] == "VOTER"));
        (followers.len() == 2 && listed(&cluster, "n1")["role"] == "LEARNER").then(|| followers[0])
    });
    check_replacement_of_a_voter(cluster, voter);
}

fn check_replacement_of_a_voter(mut cluster: Cluster, voter: usize) {
    cluster.kill(voter);
    let token = cluster.token(&json!({}));
    let (index, new) = cluster.newcomer(&token);
    let new = new.start();
    let client = new.client();
    wait_for("the new node to have its blobs", WAIT_TIMEOUT, || {
        listed(&cluster, cluster.name(index))["placedEpoch"].as_u64().is_some_and(|epoch| epoch > 0)
    });
    assert!(!is_ready(&client), "the loss of the next machine would end the majority");
    let removal = json!({"node": cluster.name(voter)});
    wait_for("the removal", WAIT_TIMEOUT, || cluster.aws(0).try_flotilla("RemoveNode", &removal).is_ok());
    wait_for("the new node to be ready", WAIT_TIMEOUT, || is_ready(&client));
}

#[test]
fn a_new_node_beside_a_dead_region_is_ready_only_when_another_voter_can_be_spared() {
    let builder = Builder::new(crate::FLOTILLA, 5).regions(&["home", "home", "home", "far", "far", "home"]);
    let mut cluster = builder.config("[raft]\nlost_after_seconds = 10").start();
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": OWN}));
    let token = cluster.token(&json!({}));
    [3, 4].into_iter().for_each(|node| cluster.kill(node));
    let new = cluster.newcomer(&token).1.start();
    wait_for("the new node to be ready", WAIT_TIMEOUT, || is_ready(&new.client()));
    cluster.kill(2);
    let policy = json!({"repositoryName": OWN, "imageTagMutability": "IMMUTABLE"});
    wait_for("a change", WAIT_TIMEOUT, || cluster.aws(0).try_ecr("PutImageTagMutability", &policy).is_ok());
}
