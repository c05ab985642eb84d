//! One node's disk is full: the cluster serves, and the node passes blobs through and says so.

use cluster_tests::{Content, Image, Upstream, wait_for};

use crate::{
    node::full_disk::Tmpfs,
    support::{
        cluster::in_front_of,
        common::{APP, DOCKER_HUB, MIB, SOON, blob_path, create_rule, pull, whole},
    },
};

#[test]
fn a_node_with_a_full_disk_passes_through_and_says_so() {
    let Some(disk) = Tmpfs::mount("12g") else { return };
    let image = Image::oci(660, &[MIB]);
    let hub = Upstream::start();
    hub.put("library/app", "latest", &image);
    let cluster = in_front_of(&hub, 3).data(1, &disk.path().join("data")).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    pull(&cluster.client(1), APP, "latest", &image);
    cluster.freeze(1);
    disk.shrink_to_leave(8 * MIB);
    cluster.thaw(1);
    let blobs: Vec<Content> = (6600..6606).map(|seed| Content::seeded(seed, 16 * MIB)).collect();
    for blob in &blobs {
        hub.put_blob("library/app", blob);
        for node in [1, 0, 2] {
            whole(&cluster.client(node).fetch(&blob_path(APP, blob), &[]), blob);
        }
    }
    wait_for("the node to say that it passes blobs through", SOON, || {
        cluster.node(1).metrics().sum("flotilla_passthrough_total", &[]).is_some_and(|blobs| blobs > 0.0)
    });
    wait_for("the others to know that its disk is full", SOON, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        seen.iter().any(|node| node["nodeName"] == "n2" && node["diskFull"] == true)
    });
    assert_eq!(cluster.client(1).get("/readyz").status, 200);
    pull(&cluster.client(1), APP, "latest", &image);
    // The others hold everything: nobody asks the upstream again.
    hub.forget_requests();
    for blob in &blobs {
        for node in [0, 2] {
            whole(&cluster.client(node).fetch(&blob_path(APP, blob), &[]), blob);
        }
        assert_eq!(hub.blob_bytes_sent(blob.digest()), 0);
    }
}
