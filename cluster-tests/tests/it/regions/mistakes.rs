//! Tests that an operator's mistake after a fault is refused or reported if it loses acknowledged pushes.

use cluster_tests::{Cluster, Image, cluster::Builder, wait_for, wait_for_some};
use serde_json::{Value, json};

use crate::support::{
    cluster::{cluster_with_hub, start_with_image, wait_until_all_recorded},
    common::{APP, MIB, WAIT_TIMEOUT, pull},
    damage::{blob_file, intact_copies, start_accepting_pushes, wait_for_copies},
    push,
    runbook::run_on_node,
};

/// Starts three nodes, of which only the first has room for the layer of a pushed image.
fn start_with_last_copy() -> Cluster {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 1));
    let image = Image::oci(920, &[3 * MIB]);
    push::image(&push::root(&cluster, 0), "own/app", "v1", &image);
    for _ in 0..2 {
        let token = cluster.token(&json!({}));
        let too_small = cluster.newcomer(&token).1.env("FLOTILLA_STORAGE_MAX_BYTES", "2 MiB").start();
        cluster.adopt(too_small);
    }
    cluster.wait_until_healthy();
    wait_for("a copy of the config", WAIT_TIMEOUT, || intact_copies(&cluster, &image.blobs[0]).len() > 1);
    cluster
}

#[test]
fn a_stopped_node_with_last_copies_is_removed_only_once_it_is_given_up() {
    let mut cluster = start_with_last_copy();
    assert!(cluster.node_mut(0).terminate().success());
    let remove = || cluster.aws(1).try_flotilla("RemoveNode", &json!({"node": "n1"}));
    wait_for("a refusal", WAIT_TIMEOUT, || format!("{:?}", remove().unwrap_err()).contains("last copies of 1 pushed"));

    cluster.aws(1).flotilla("SetMaintenance", &json!({"node": "n1"}));
    assert!(remove().unwrap()["warnings"].to_string().contains("`blobs/`"));
}

/// A lost node that reaches only a learner resumes again and again, and is `joining` meanwhile.
#[test]
fn a_running_node_with_last_copies_is_not_removed_while_it_returns() {
    let image = Image::oci(923, &[1000]);
    let (_hub, mut cluster) = start_with_image(&image, |hub| {
        let builder = cluster_with_hub(hub, 2).regions(&["home", "home", "dr"]);
        builder.config("[raft]\nlost_after_seconds = 3").shaped(923)
    });
    let token = cluster.token(&json!({}));
    let recovery = cluster.newcomer(&token).1.start();
    cluster.adopt(recovery);
    pull(&cluster.client(2), APP, "latest", &image);
    wait_until_all_recorded(&cluster);
    cluster.aws(0).ecr("DeletePullThroughCacheRule", &json!({"ecrRepositoryPrefix": "docker-hub"}));
    // The first node has the only vote.
    let asked = 1;
    cluster.shaper().cut(cluster.link(0), cluster.link(2));
    wait_for("the node to return", WAIT_TIMEOUT, || {
        let has_returned = |node: &Value| node["state"] == "JOINING" && node["suspect"] != true;
        cluster.nodes_seen_by(asked).is_ok_and(|nodes| nodes.iter().any(has_returned))
    });
    let answer = format!("{:?}", cluster.aws(asked).try_flotilla("RemoveNode", &json!({"node": "n3"})));
    assert!(answer.contains("'n3' may have the last copies of 2 cached blobs"), "{answer}");
}

#[test]
fn the_removal_of_a_drained_node_warns_of_blobs_that_the_others_have_lost_since() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 1).regions(&["home", "dr", "dr"]));
    let image = Image::oci(924, &[1000]);
    push::image(&push::root(&cluster, 0), "own/app", "v1", &image);
    let token = cluster.token(&json!({}));
    let leaving = cluster.newcomer(&token).1.start();
    cluster.adopt(leaving);
    image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 2));
    wait_for("the drain", WAIT_TIMEOUT, || {
        cluster.aws(0).try_flotilla("DrainNode", &json!({"node": "n2"})).is_ok_and(|it| it["node"]["drained"] == true)
    });
    // A running node would delete its copies, or the first one would copy the layer back from it.
    cluster.kill(1);
    std::fs::remove_file(blob_file(&cluster, 0, &image.layers()[0])).unwrap();
    let remove = || cluster.aws(0).try_flotilla("RemoveNode", &json!({"node": "n2"})).ok();
    let warnings = wait_for_some("the removal", WAIT_TIMEOUT, remove)["warnings"].to_string();
    assert!(warnings.contains("'n2' may have the last copies of 1 pushed blob"), "{warnings}");
}

#[test]
fn a_removal_warns_of_cached_blobs_that_cannot_be_fetched_again() {
    let image = Image::oci(922, &[1000]);
    let (_hub, mut cluster) = start_with_image(&image, |hub| cluster_with_hub(hub, 2).regions(&["home", "far"]));
    pull(&cluster.client(1), APP, "latest", &image);
    wait_until_all_recorded(&cluster);
    cluster.aws(0).ecr("DeletePullThroughCacheRule", &json!({"ecrRepositoryPrefix": "docker-hub"}));
    cluster.kill(1);
    let remove = || cluster.aws(0).try_flotilla("RemoveNode", &json!({"node": "n2"})).ok();
    let warnings = wait_for_some("the removal", WAIT_TIMEOUT, remove)["warnings"].to_string();
    assert!(warnings.contains("last copies of 2 cached blobs that cannot be fetched again"), "{warnings}");
}

#[test]
fn the_removal_of_a_compromised_node_names_the_blobs_that_it_has_cost() {
    let cluster = start_with_last_copy();
    let removed = cluster.aws(1).flotilla("RemoveNode", &json!({"node": "n1", "compromised": true}));
    assert!(removed["warnings"].to_string().contains("last copies of 1 pushed"), "{removed}");
}

#[test]
fn a_node_is_not_promoted_beside_one_that_joined_in_its_absence() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr", "dr"]).start();
    cluster.kill(1);
    let token = cluster.token(&json!({}));
    let newer = cluster.newcomer(&token).1.start();
    cluster.adopt(newer);
    cluster.kill(0);
    cluster.restart(1);
    let promote = |node| run_on_node(&cluster, node, "flotilla dr promote --yes --data /var/lib/flotilla");
    assert!(promote(1).unwrap_err().contains("promote that node"));
    wait_for("the promotion", WAIT_TIMEOUT, || promote(2).is_ok());
    wait_for("the older node to rejoin", WAIT_TIMEOUT, || {
        cluster.aws(1).try_flotilla("GetStatus", &json!({})).is_ok_and(|it| it["cluster"]["clusterEpoch"] == 2)
    });
}

#[test]
fn neither_a_retry_nor_a_removal_gets_past_a_silent_recovery_region() {
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]));
    let (root, client) = (cluster.aws(0), push::root(&cluster, 0));
    let image = Image::oci(921, &[100]);
    push::image(&client, "own/app", "v1", &image);
    let robot = root.flotilla("CreateRobot", &json!({"robotName": "ci"}));
    root.flotilla("PutRecoverySettings", &json!({"fence": "LEASE", "leaseSeconds": 600, "sync": true}));
    root.flotilla("CreateRobot", &json!({"robotName": "acknowledged"}));
    cluster.kill(1);
    let disabled = json!({"accessKeyId": robot["accessKey"]["accessKeyId"], "enabled": false});
    for attempt in 1..=2 {
        let answer = format!("{:?}", root.try_flotilla("UpdateAccessKey", &disabled));
        assert!(answer.contains("status: 503"), "attempt {attempt}: {answer}");
    }
    // containerd skips the push of an image that it finds with this header.
    let as_pusher = [("Accept", "application/vnd.oci.image.manifest.v1+json, */*")];
    let pusher = push::signed_in(cluster.node(0).client(), &root);
    assert_eq!(pusher.request("HEAD", "/v2/own/app/manifests/v1", &as_pusher, b"").status, 503);
    // oras takes a missing image for a deleted one, so the refused deletion must not have happened.
    let path = format!("/v2/own/app/manifests/{}", image.digest());
    assert_eq!(client.request("DELETE", &path, &[], b"").status, 503);
    let deletion = json!({"repositoryName": "own/app", "imageIds": [{"imageTag": "v1"}]});
    assert!(root.try_ecr("BatchDeleteImage", &deletion).is_err());
    assert_eq!(client.get(&path).status, 200);
    let node = json!({"node": "n2"});
    wait_for("a refusal", WAIT_TIMEOUT, || {
        format!("{:?}", root.try_flotilla("RemoveNode", &node).unwrap_err()).contains("--fence operator --force")
    });
    let removed = root.flotilla("RemoveNode", &json!({"node": "n2", "compromised": true}));
    assert!(removed["warnings"].to_string().contains("on the strength of the fence"), "{removed}");
    root.flotilla("UpdateAccessKey", &disabled);
}

#[test]
fn a_silent_recovery_node_that_has_missed_a_removal_is_not_removed_behind_the_fence() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr", "dr", "dr"]).shaped(925).start();
    for _ in 0..2 {
        let recovery_node = cluster.newcomer(&cluster.token(&json!({}))).1.start();
        cluster.adopt(recovery_node);
    }
    wait_for("all nodes to be active", WAIT_TIMEOUT, || {
        cluster.nodes_seen_by(0).unwrap().iter().filter(|node| node["state"] == "ACTIVE").count() == 4
    });
    let root = cluster.aws(0);
    root.flotilla("PutRecoverySettings", &json!({"fence": "LEASE", "leaseSeconds": 600}));
    let remove = |node: &str| root.try_flotilla("RemoveNode", &json!({"node": node}));
    let is_suspect = |cluster: &Cluster, name: &str| {
        cluster.nodes_seen_by(0).unwrap().iter().any(|node| node["nodeName"] == name && node["suspect"] == true)
    };
    cluster.kill(3);
    wait_for("the first node to be silent", WAIT_TIMEOUT, || is_suspect(&cluster, "n4"));
    cluster.shaper().isolate(cluster.link(2));
    root.flotilla("RemoveNode", &json!({"node": "n4", "compromised": true}));
    wait_for("the second node to be silent", WAIT_TIMEOUT, || is_suspect(&cluster, "n3"));
    assert!(format!("{:?}", remove("n3")).contains("--fence operator --force"));
    assert!(cluster.node_mut(0).terminate().success());
    cluster.restart(0);
    wait_for("the node to be silent again", WAIT_TIMEOUT, || is_suspect(&cluster, "n3"));
    assert!(format!("{:?}", remove("n3")).contains("--fence operator --force"), "a restart must not end the refusal");

    cluster.shaper().heal();
    wait_for("it to catch up", WAIT_TIMEOUT, || {
        let nodes = cluster.nodes_seen_by(0).unwrap();
        nodes.iter().any(|node| node["nodeName"] == "n3" && node["suspect"] != true && node["appliedLag"] == 0)
    });
    cluster.kill(2);
    wait_for("the removal", WAIT_TIMEOUT, || remove("n3").is_ok());
}
