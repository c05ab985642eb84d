//! Tests blobs that only the bucket has, damaged objects, and the deletion of objects. They share one cluster, and the
//! others run while the deletion waits for its grace period.

use std::{thread, time::Duration};

use cluster_tests::{
    Cluster, Content, Image,
    clients::{ObjectServer, Trivy, required},
    scanning::images,
    wait_for,
};
use serde_json::json;

use super::fixture::{
    APP, bucket_table, count_blobs, empty_disk, gauge, objects, pull_from, push_through, restart_all, wait_until_stored,
};
use crate::{
    encryption::fixture::{create_plain_repository, create_repository, marked_image},
    scanning::fixture::{Fixture, ended, ids, latest},
    support::{
        cluster::holders,
        common::{MIB, WAIT_TIMEOUT, assert_complete, assert_incomplete, blob_path},
        push,
    },
};

const OTHER: &str = "own/other";
const SECRET: &str = "own/secret";
const DELETED: &str = "own/deleted";
const FOREIGN: [&str; 2] = ["registry/blobs/sha256/notes.txt", "registry/readme"];

#[test]
fn blobs_that_only_the_bucket_has_are_used_repaired_and_deleted() {
    let Some(server) = required(ObjectServer::minio(), "minio") else { return };
    let Some(trivy) = required(Trivy::find(), "trivy") else { return };
    let config = format!(
        "[scanning]\ntrivy = \"{}\"\n\
         [collection]\ngrace_seconds = 10\nobject_grace_seconds = 10\nevery_seconds = 1\n{}",
        trivy.path().display(),
        bucket_table(&server)
    );
    let mut fixture = Fixture::start_with(trivy, 3, |builder| builder.config(&config));
    let cluster = &mut fixture.cluster;
    [APP, OTHER, DELETED].into_iter().for_each(|name| create_plain_repository(cluster, name));
    cluster.aws(0).ecr("PutAccountSetting", &json!({"name": "BLOB_MOUNTING", "value": "ENABLED"}));
    create_repository(cluster, SECRET, &cluster.aws(0).create_key());
    let [reused, damaged, drained] = [4310, 4311, 4312].map(|seed| Image::oci(seed, &[200_000, 5000, 6000]));
    let (large, scanned, secret) =
        (Image::oci(4313, &[8 * MIB]), images::with_old_glibc(1), marked_image(4314, 2 * MIB));
    let deleted = Image::of_layers(4315, vec![Content::layer("own", 4315, 5000), drained.layers()[0].clone()]);
    let all = [&large, &reused, &damaged, &drained, &scanned];
    all.iter().for_each(|image| push_through(cluster, 0, APP, image));
    push::image(&push::root(cluster, 0), APP, "latest", &scanned);
    push_through(cluster, 1, SECRET, &secret);
    push_through(cluster, 2, DELETED, &deleted);
    (0..3).for_each(|node| wait_until_stored(cluster, node, count_blobs(all) + 4));
    restart_all(cluster, empty_disk);

    cluster.aws(0).ecr("DeleteRepository", &json!({"repositoryName": DELETED, "force": true}));
    let object = objects(&server, &drained.layers()[1]).remove(0);
    let orphan = format!("{}-{:016x}", object.rsplit_once('-').unwrap().0, 1);
    FOREIGN.iter().chain([&&*orphan]).for_each(|key| server.put(key, b"not the cluster's"));

    assert_a_rollout_reads_once(cluster, &server, &large.layers()[0]);
    assert_blobs_are_reused(cluster, &reused);
    let (layer, range) = (&secret.layers()[0], [("Range", "bytes=1500000-1500099")]);
    assert!(
        push::root(cluster, 1).request("GET", &blob_path(SECRET, layer), &range, b"").body
            == layer.range(1_500_000, 1_500_100)
    );
    pull_from(cluster, 2, SECRET, &secret);
    assert_eq!(holders(cluster, &scanned.layers()[0]), [0; 0]);
    wait_for("the scan to start", WAIT_TIMEOUT, || cluster.aws(0).try_ecr("StartImageScan", &latest(APP)).is_ok());
    assert_eq!(ids(&ended(&cluster.aws(0), APP)), ["CVE-2023-4911"]);
    assert_damage_is_never_served(cluster, &server, &damaged);
    assert_a_scrub_repairs_objects(cluster, &server, &reused);

    wait_for("the objects that nothing needs to be gone", WAIT_TIMEOUT, || {
        // State time advances only once a minute while nothing changes.
        thread::sleep(Duration::from_millis(200));
        cluster.aws(0).ecr("PutImageTagMutability", &json!({"repositoryName": APP, "imageTagMutability": "MUTABLE"}));
        objects(&server, &deleted.layers()[0]).is_empty() && objects(&server, &drained.layers()[1]) == [&*object]
    });
    FOREIGN.iter().for_each(|key| assert_eq!(server.get(key), b"not the cluster's"));

    cluster.node(0).run(&["node", "drain", "n3", "--wait", "--timeout", "120s"]);
    assert_eq!(holders(cluster, &drained.layers()[0]), [0; 0], "a drain must not fetch what only the bucket has");
    cluster.node(0).run(&["node", "remove", "n3"]);
    cluster.kill(2);
    (0..2).for_each(|node| pull_from(cluster, node, APP, &drained));
}

fn assert_a_rollout_reads_once(cluster: &Cluster, server: &ObjectServer, layer: &Content) {
    let before = server.sent_bytes();
    thread::scope(|scope| {
        for node in (0..9).map(|client| push::root(cluster, client % 3)) {
            scope.spawn(move || assert_complete(&node.fetch(&blob_path(APP, layer), &[]), layer));
        }
    });
    wait_for("MinIO to count the read", WAIT_TIMEOUT, || server.sent_bytes() - before >= layer.len());
    assert!(server.sent_bytes() - before < layer.len() + 2 * MIB, "{} bytes", server.sent_bytes() - before);
}

/// Checks what a client does to push an image whose layers the registry has.
fn assert_blobs_are_reused(cluster: &Cluster, image: &Image) {
    let (node, pushed_again) = (push::root(cluster, 1), &image.layers()[2]);
    for blob in &image.blobs {
        let head = node.head(&blob_path(APP, blob));
        assert_eq!((head.status, head.header("content-length")), (200, Some(&*blob.len().to_string())));
        let mount = format!("/v2/{OTHER}/blobs/uploads/?mount={}&from={APP}", blob.digest());
        assert_eq!(node.request("POST", &mount, &[], b"").status, 201);
    }
    assert_eq!(push::manifest(&node, OTHER, &image.digest()[7..15], image).status, 201);
    assert_eq!(holders(cluster, &image.layers()[0]), [0; 0], "no step may read the layers");
    push::blob(&node, OTHER, pushed_again);
    pull_from(cluster, 0, OTHER, image);
}

/// Changes a byte in the object of the image's first layer, shortens the second, and deletes the third.
fn damage(server: &ObjectServer, image: &Image) {
    let [changed, shortened, missing] = [0, 1, 2].map(|layer| objects(server, &image.layers()[layer]).remove(0));
    let mut bytes = server.get(&changed);
    bytes[100_000] ^= 1;
    server.put(&changed, &bytes);
    server.put(&shortened, &server.get(&shortened)[..1000]);
    server.delete(&missing);
}

fn has_intact_object(server: &ObjectServer, blob: &Content) -> bool {
    objects(server, blob).iter().any(|key| server.try_get(key).is_some_and(|bytes| bytes == blob.bytes()))
}

fn assert_damage_is_never_served(cluster: &Cluster, server: &ObjectServer, image: &Image) {
    damage(server, image);
    for (node, layer) in (0..3).flat_map(|node| image.layers().iter().map(move |layer| (node, layer))) {
        assert_incomplete(&push::root(cluster, node).fetch(&blob_path(APP, layer), &[]), layer);
    }
    wait_for("the damage to be reported", WAIT_TIMEOUT, || gauge(cluster, 0, "damaged_blobs") == 3.0);
    let node = push::root(cluster, 0);
    for layer in image.layers() {
        assert_eq!(node.head(&blob_path(APP, layer)).status, 404, "a push must not skip a lost layer");
        push::blob(&node, APP, layer);
    }
    wait_for("the push to repair the objects", WAIT_TIMEOUT, || gauge(cluster, 0, "damaged_blobs") == 0.0);
    assert!(image.layers().iter().all(|layer| has_intact_object(server, layer)));
    pull_from(cluster, 1, APP, image);
}

/// The image must be on a disk.
fn assert_a_scrub_repairs_objects(cluster: &Cluster, server: &ObjectServer, image: &Image) {
    damage(server, image);
    cluster.node(0).run(&["scrub", "--wait"]);
    let is_repaired = || image.layers().iter().all(|layer| has_intact_object(server, layer));
    wait_for("new objects", WAIT_TIMEOUT, is_repaired);
}
