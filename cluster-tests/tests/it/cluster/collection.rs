//! Tests that garbage collection deletes unreferenced blobs from every node, and keeps all other blobs.

use std::time::Duration;

use cluster_tests::{Cluster, Content, Image, Upstream, wait_for};
use serde_json::json;

use crate::support::{
    cluster::{cluster_with_hub, holders, wait_until_all_recorded},
    common::{APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, create_rule, manifest_path, pull},
    push,
};

const OTHER: &str = "docker-hub/library/other";
const PUSHED: &str = "own/app";
/// Timeout for a blob to be deleted. It covers the grace period, one pass over the records, one pass over the disks,
/// and a slow test machine.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a cluster with a short grace period that runs garbage collection every second.
fn cluster_with_fast_collection(hub: &Upstream) -> Cluster {
    let cluster = cluster_with_hub(hub, 3).config("[collection]\ngrace_seconds = 10\nevery_seconds = 1").start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    cluster
}

/// Returns two blobs left over from interrupted pushes. The first is recorded, but no manifest references it. The
/// second exists only on the disk of a node that was killed mid-upload.
fn interrupt_two_pushes(cluster: &mut Cluster) -> [Content; 2] {
    let [unanswered, alone] = [695, 696].map(|seed| Content::layer("cut", seed, 70_000));
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": PUSHED}));
    let [one, ..] = push::nodes(cluster);
    push::blob(&one, PUSHED, &unanswered);
    let upload = push::begin(&one, PUSHED);
    let path = format!("{upload}?digest={}", alone.digest());
    (1..3).for_each(|node| cluster.freeze(node));
    std::thread::scope(|scope| {
        // This request fails when its node is killed, so its result is ignored.
        scope.spawn(|| one.try_request("PUT", &path, &[], &alone.bytes()));
        wait_for("the blob to lie on one node", WAIT_TIMEOUT, || holders(cluster, &alone) == [0]);
        cluster.kill(0);
    });
    (1..3).for_each(|node| cluster.thaw(node));
    cluster.restart(0);
    cluster.wait_until_healthy();
    [unanswered, alone]
}

#[test]
fn blobs_of_deleted_repositories_and_interrupted_pushes_are_collected_but_shared_blobs_stay() {
    let (mut hub, shared) = (Upstream::start(), Content::layer("shared", 690, MIB));
    let image = Image::of_layers(691, vec![shared.clone(), Content::layer("own", 692, 70_000)]);
    let other = Image::of_layers(693, vec![shared.clone(), Content::layer("own", 694, 1000)]);
    hub.put("library/app", "latest", &image);
    hub.put("library/other", "latest", &other);
    let mut cluster = cluster_with_fast_collection(&hub);
    let leftovers = interrupt_two_pushes(&mut cluster);
    for node in 0..3 {
        pull(&cluster.client(node), APP, "latest", &image);
        pull(&cluster.client(node), OTHER, "latest", &other);
    }
    wait_until_all_recorded(&cluster);
    hub.off();
    let own: Vec<&Content> = image.blobs.iter().filter(|blob| blob.digest() != shared.digest()).collect();
    assert!(own.iter().all(|blob| !holders(&cluster, blob).is_empty()));
    cluster.aws(1).ecr("DeleteRepository", &json!({"repositoryName": APP, "force": true}));
    wait_for("its blobs to be gone", COLLECTION_TIMEOUT, || {
        // The grace period is measured in state time, which advances only once a minute while idle. Make a change to
        // advance it sooner.
        std::thread::sleep(Duration::from_millis(200));
        cluster.aws(0).ecr("PutImageTagMutability", &json!({"repositoryName": OTHER, "imageTagMutability": "MUTABLE"}));
        own.iter().copied().chain(&leftovers).all(|blob| holders(&cluster, blob).is_empty())
    });
    for node in 0..3 {
        pull(&cluster.client(node), OTHER, "latest", &other);
        assert_ne!(cluster.client(node).get(&manifest_path(APP, "latest")).status, 200);
    }
    assert!(cluster.sum("flotilla_blobs_removed_total", &["reason=\"unreferenced\""]) >= own.len() as f64);
}
