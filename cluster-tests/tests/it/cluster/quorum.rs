//! Tests a cluster without a majority: cached content is served, misses are passed through, and writes are refused with
//! 503.

use std::time::Duration;

use cluster_tests::{Image, aws::AwsError, wait_for};
use serde_json::{Value, json};

use crate::support::{
    cluster::{holders, wait_until_all_recorded, wait_until_recorded, with_image},
    common::{APP, WAIT_TIMEOUT, manifest_path, pull},
};

#[test]
fn one_node_of_three_serves_and_refuses_to_write() {
    let (image, other) = (Image::oci(630, &[70_000]), Image::oci(631, &[50_000, 1000]));
    let (mut hub, mut cluster) = with_image(&image, 3);
    hub.put("library/other", "latest", &other);
    // Only node 1 has asked the upstream so far, and node 0 can report that.
    assert_eq!(cluster.client(1).get(&format!("/v2/{APP}/tags/list")).status, 200);
    let root = cluster.aws(0);
    let contact = |operation| root.flotilla(operation, &json!({}))["upstreams"][0]["lastRequest"].take();
    assert_eq!([contact("GetStatus"), contact("DescribeUpstreams")], ["NONE", "ANSWERED"]);
    assert!(!cluster.node(0).run(&["status"]).contains("not contacted yet"), "the table must describe all nodes");
    pull(&cluster.client(1), APP, "latest", &image);
    pull(&cluster.client(0), APP, "latest", &image);
    wait_until_all_recorded(&cluster);
    let latest = json!({"repositoryName": APP, "imageId": {"imageTag": "latest"}});
    // A client has the last byte before its node has synced and published the file.
    wait_for("both nodes to store what was pulled through them", WAIT_TIMEOUT, || {
        let content = cluster.aws(2).flotilla("DescribeImageContent", &latest);
        let is_stored = |blob: &Value| {
            let names = blob["nodeNames"].as_array().unwrap();
            blob["copies"] == names.len() && [0, 1].iter().all(|node| names.contains(&json!(cluster.name(*node))))
        };
        content["platform"] == "linux/amd64" && is_stored(&content["blobs"][0]) && is_stored(&content["blobs"][1])
    });
    cluster.kill(1);
    cluster.kill(2);

    let content = root.flotilla("DescribeImageContent", &latest);
    assert_eq!(content["blobs"][1]["nodeNames"], json!([cluster.name(0)]));
    assert!(content["omissions"].to_string().contains("their copies are not counted"), "{content}");
    assert_ne!(contact("DescribeUpstreams"), json!(null));
    pull(&cluster.client(0), APP, "latest", &image);
    let refused = cluster.aws(0).try_ecr("CreateRepository", &json!({"repositoryName": "own/one"}));
    match refused {
        Err(AwsError::Refused { status, .. }) => assert_eq!(status, 503),
        other => panic!("a write without a majority: {other:?}"),
    }
    // An uncached image is passed through. The node can then serve it without the upstream, but does not list its
    // repository yet.
    let first = cluster.client(0).with_timeout(Duration::from_secs(60));
    pull(&first, "docker-hub/library/other", "latest", &other);
    hub.off();
    pull(&first, "docker-hub/library/other", "latest", &other);
    pull(&first, APP, "latest", &image);
    assert_eq!(
        cluster.aws(0).ecr("DescribeRepositories", &json!({}))["repositories"].as_array().map(Vec::len),
        Some(1)
    );
    wait_for("the node to tell its clients that it is isolated", WAIT_TIMEOUT, || {
        first.get(&manifest_path(APP, "latest")).header("x-flotilla-isolated") == Some("true")
    });
    assert_eq!(cluster.node(0).metrics().sum("flotilla_raft_has_leader", &[]), Some(0.0));
    let listed = cluster.node(0).command(&["image", "list", "--blocked"]).output().unwrap();
    assert!(listed.status.success() && String::from_utf8_lossy(&listed.stderr).contains("isolated"), "{listed:?}");
    let waited = cluster.node(0).command(&["cache", "list", "--wait", "--every-ms", "1"]).output().unwrap();
    assert!(!waited.status.success(), "the node may not know of a running job: {waited:?}");

    cluster.restart(1);
    wait_for("writes to be accepted again", WAIT_TIMEOUT, || {
        cluster.aws(0).try_ecr("CreateRepository", &json!({"repositoryName": "own/two"})).is_ok()
    });
    // With the majority restored, the image is recorded, and other nodes can serve it without the upstream.
    wait_until_recorded(&[cluster.client(0)]);
    let back = cluster.client(1);
    wait_for("the node that came back to have heard of it", WAIT_TIMEOUT, || {
        back.get("/v2/docker-hub/library/other/manifests/latest").status == 200
    });
    pull(&back, "docker-hub/library/other", "latest", &other);
    cluster.restart(2);
    cluster.wait_until_healthy();
}

/// After a restart of the whole cluster with the upstream down, every node serves the cached image.
#[test]
fn cached_images_are_served_after_all_nodes_are_killed_and_restarted() {
    let image = Image::oci(632, &[MIB_AND_A_BIT, 1000]);
    let (mut hub, mut cluster) = with_image(&image, 3);
    pull(&cluster.client(1), APP, "latest", &image);
    wait_until_all_recorded(&cluster);
    wait_for("the node to publish the files that it has served", WAIT_TIMEOUT, || {
        image.blobs.iter().all(|blob| holders(&cluster, blob).contains(&1))
    });
    hub.off();
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.restart(node));
    cluster.wait_until_healthy();
    (0..3).for_each(|node| pull(&cluster.client(node), APP, "latest", &image));
}

const MIB_AND_A_BIT: u64 = (1 << 20) + 4711;
