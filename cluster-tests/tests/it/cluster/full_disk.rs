//! Tests a cluster in which one node's disk is full. That node passes blobs through and reports its state, and the
//! cluster keeps serving.

use cluster_tests::{Content, Image, Upstream, wait_for};

use crate::{
    node::full_disk::Tmpfs,
    support::{
        cluster::cluster_with_hub,
        common::{APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, assert_complete, blob_path, create_rule, pull},
    },
};

#[test]
fn a_node_with_a_full_disk_passes_blobs_through_and_reports_it() {
    let Some(disk) = Tmpfs::mount("12g") else { return };
    let image = Image::oci(660, &[MIB]);
    let hub = Upstream::start();
    hub.put("library/app", "latest", &image);
    let cluster = cluster_with_hub(&hub, 3).data(1, &disk.path().join("data")).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    pull(&cluster.client(1), APP, "latest", &image);
    wait_for("the node to settle in", WAIT_TIMEOUT, || cluster.client(1).get("/readyz").status == 200);
    cluster.freeze(1);
    disk.shrink_to_leave(8 * MIB);
    cluster.thaw(1);
    let blobs: Vec<Content> = (6600..6606).map(|seed| Content::seeded(seed, 16 * MIB)).collect();
    for blob in &blobs {
        hub.put_blob("library/app", blob);
        for node in [1, 0, 2] {
            assert_complete(&cluster.client(node).fetch(&blob_path(APP, blob), &[]), blob);
        }
    }
    wait_for("the node to say that it passes blobs through", WAIT_TIMEOUT, || {
        cluster.node(1).metrics().sum("flotilla_passthrough_total", &[]).is_some_and(|blobs| blobs > 0.0)
    });
    wait_for("the others to know that its disk is full", WAIT_TIMEOUT, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        seen.iter().any(|node| node["nodeName"] == "n2" && node["diskFull"] == true)
    });
    assert_eq!(cluster.client(1).get("/readyz").status, 200);
    pull(&cluster.client(1), APP, "latest", &image);
    // The other nodes have stored all blobs, so they serve them without the upstream.
    hub.forget_requests();
    for blob in &blobs {
        for node in [0, 2] {
            assert_complete(&cluster.client(node).fetch(&blob_path(APP, blob), &[]), blob);
        }
        assert_eq!(hub.blob_bytes_sent(blob.digest()), 0);
    }
}
