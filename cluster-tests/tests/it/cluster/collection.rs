//! What nobody needs any more goes from every disk, and nothing else does.

use std::time::Duration;

use cluster_tests::{Cluster, Content, Image, Upstream, wait_for};
use serde_json::json;

use crate::support::{
    cluster::{all_recorded, holders, in_front_of},
    common::{APP, DOCKER_HUB, MIB, SOON, create_rule, manifest_path, pull},
    push,
};

const OTHER: &str = "docker-hub/library/other";
const PUSHED: &str = "own/app";
/// The grace, a look at the records, another one at the disks, and the unhurried machine of a test.
const GONE_WITHIN: Duration = Duration::from_secs(120);

/// A cluster whose nodes collect as soon as they may.
fn collecting(hub: &Upstream) -> Cluster {
    let cluster = in_front_of(hub, 3).config("[collection]\ngrace_seconds = 10\nevery_seconds = 1").start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    cluster
}

/// What two pushes leave whose node is killed: one blob is recorded and nobody was told, the other lies on that node alone.
fn killed_pushes(cluster: &mut Cluster) -> [Content; 2] {
    let [unanswered, alone] = [695, 696].map(|seed| Content::layer("cut", seed, 70_000));
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": PUSHED}));
    let [one, ..] = push::nodes(cluster);
    push::blob(&one, PUSHED, &unanswered);
    let upload = push::begin(&one, PUSHED);
    let path = format!("{upload}?digest={}", alone.digest());
    (1..3).for_each(|node| cluster.freeze(node));
    std::thread::scope(|scope| {
        // Its node dies with it.
        scope.spawn(|| one.try_request("PUT", &path, &[], &alone.bytes()));
        wait_for("the blob to lie on one node", SOON, || holders(cluster, &alone) == [0]);
        cluster.kill(0);
    });
    (1..3).for_each(|node| cluster.thaw(node));
    cluster.restart(0);
    cluster.wait_until_whole();
    [unanswered, alone]
}

#[test]
fn what_a_deleted_repository_and_killed_pushes_leave_vanishes_and_what_is_shared_is_served() {
    let (mut hub, shared) = (Upstream::start(), Content::layer("shared", 690, MIB));
    let image = Image::of_layers(691, vec![shared.clone(), Content::layer("own", 692, 70_000)]);
    let other = Image::of_layers(693, vec![shared.clone(), Content::layer("own", 694, 1000)]);
    hub.put("library/app", "latest", &image);
    hub.put("library/other", "latest", &other);
    let mut cluster = collecting(&hub);
    let left = killed_pushes(&mut cluster);
    for node in 0..3 {
        pull(&cluster.client(node), APP, "latest", &image);
        pull(&cluster.client(node), OTHER, "latest", &other);
    }
    all_recorded(&cluster);
    hub.off();
    let own: Vec<&Content> = image.blobs.iter().filter(|blob| blob.digest() != shared.digest()).collect();
    assert!(own.iter().all(|blob| !holders(&cluster, blob).is_empty()));
    cluster.aws(1).ecr("DeleteRepository", &json!({"repositoryName": APP, "force": true}));
    wait_for("its blobs to be gone", GONE_WITHIN, || {
        // State time moves with changes, and by itself once a minute.
        std::thread::sleep(Duration::from_millis(200));
        cluster.aws(0).ecr("PutImageTagMutability", &json!({"repositoryName": OTHER, "imageTagMutability": "MUTABLE"}));
        own.iter().copied().chain(&left).all(|blob| holders(&cluster, blob).is_empty())
    });
    for node in 0..3 {
        pull(&cluster.client(node), OTHER, "latest", &other);
        assert_ne!(cluster.client(node).get(&manifest_path(APP, "latest")).status, 200);
    }
    assert!(cluster.sum("flotilla_blobs_removed_total", &["reason=\"unreferenced\""]) >= own.len() as f64);
}
