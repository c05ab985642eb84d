//! Tests node maintenance: rolling restarts, drains, removals and replacements. No pull may fail during any of them.

use cluster_tests::{Cluster, Content, Image, wait_for};
use serde_json::json;

use crate::support::{
    cluster::{add_untagged_images, assert_sent_once, holders, under_load, wait_until_all_recorded, with_image},
    common::{APP, WAIT_TIMEOUT, pull},
};

#[test]
fn a_rolling_restart_fails_no_pull() {
    let (hub, mut cluster) = with_image(&Image::oci(650, &[1000]), 3);
    let images = add_untagged_images(&hub);
    let pulls = under_load(&mut cluster, &images, |cluster| {
        // Wait until every node has every blob. Otherwise an interrupted fill, or a peer that is too busy to answer,
        // could cause a legitimate second download.
        wait_for("each blob to have come to each node", WAIT_TIMEOUT, || {
            let is_there = |blob: &Content| holders(cluster, blob).len() == 3;
            images.iter().flat_map(|image| &image.blobs).all(is_there)
                && cluster.sum("flotilla_fills_in_flight", &[]) == 0.0
        });
        wait_until_all_recorded(cluster);
        images.iter().flat_map(|image| &image.blobs).for_each(|blob| assert_sent_once(&hub, cluster, blob));
        hub.forget_requests();
        for node in [1, 2, 0] {
            assert!(cluster.node_mut(node).terminate().success(), "n{}", node + 1);
            cluster.restart(node);
            cluster.wait_until_healthy();
        }
    });
    assert!(pulls > 0);
    for blob in images.iter().flat_map(|image| &image.blobs) {
        assert_eq!(hub.blob_bytes_sent(blob.digest()), 0, "a restart must not cause a download from the upstream");
    }
}

#[test]
fn a_node_is_drained_removed_and_replaced_under_its_name() {
    let (mut hub, mut cluster) = with_image(&Image::oci(651, &[1000]), 3);
    let images = add_untagged_images(&hub);
    images.iter().for_each(|image| pull(&cluster.client(2), APP, image.digest(), image));
    let token = cluster.token(&json!({}));
    let (_, newcomer) = cluster.newcomer(&token);
    let pulls = under_load(&mut cluster, &images, |cluster| {
        let fourth = newcomer.start();
        cluster.adopt(fourth);
        cluster.wait_until_healthy();
        cluster.aws(0).flotilla("DrainNode", &json!({"node": "n3"}));
        wait_for("the node to vote no more", WAIT_TIMEOUT, || {
            let seen = cluster.nodes_seen_by(0).unwrap_or_default();
            let drained = |node: &serde_json::Value| {
                node["nodeName"] == "n3" && node["role"] != "VOTER" && node["role"] != "LEADER"
            };
            seen.iter().any(drained)
        });
        // Do not wait for the drain to hand over the node's blobs, because the upstream has them too.
        assert!(cluster.node_mut(2).terminate().success());
        cluster.aws(0).flotilla("RemoveNode", &json!({"node": "n3"}));
    });
    assert!(pulls > 0);
    wait_for("all to know that it is gone", WAIT_TIMEOUT, || {
        (0..2).all(|node| cluster.nodes_seen_by(node).is_ok_and(|seen| seen.len() == 3))
    });
    let renamed = cluster.token(&json!({"nodeName": "n3"}));
    let newcomer = cluster.replacement(2, &renamed);
    let third = newcomer.start();
    wait_for("the replacement to be active", WAIT_TIMEOUT, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        seen.iter().filter(|node| node["state"] == "ACTIVE" && node["suspect"] != true).count() == 4
    });
    let client = third.client().with("Accept", cluster_tests::image::ACCEPT_ALL);
    images.iter().for_each(|image| pull(&client, APP, image.digest(), image));
    hub.off();
    images.iter().for_each(|image| pull(&client, APP, image.digest(), image));
}

/// The other nodes copy the blobs that they now own from their peers. The drain finishes only once they have them.
#[test]
fn a_drain_moves_blobs_to_other_nodes_without_using_the_upstream() {
    let (mut hub, mut cluster) = with_image(&Image::oci(653, &[1000]), 3);
    let images = add_untagged_images(&hub);
    images.iter().for_each(|image| pull(&cluster.client(2), APP, image.digest(), image));
    wait_until_all_recorded(&cluster);
    hub.forget_requests();
    cluster.aws(0).flotilla("DrainNode", &json!({"node": "n3"}));
    wait_for("the node to be drained", WAIT_TIMEOUT, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        seen.iter().any(|node| node["nodeName"] == "n3" && node["drained"] == true)
    });
    assert!(cluster.node_mut(2).terminate().success());
    cluster.aws(0).flotilla("RemoveNode", &json!({"node": "n3"}));
    for blob in images.iter().flat_map(|image| &image.blobs) {
        assert_eq!(hub.blob_bytes_sent(blob.digest()), 0, "the other nodes must copy the blob from the draining node");
    }
    hub.off();
    for node in [0, 1] {
        images.iter().for_each(|image| pull(&cluster.client(node), APP, image.digest(), image));
    }
}

/// A node in maintenance stays an active member and keeps its vote.
#[test]
fn a_node_in_maintenance_keeps_its_vote_and_maintenance_can_be_ended() {
    let image = Image::oci(652, &[1000]);
    let (_hub, cluster) = with_image(&image, 3);
    cluster.aws(1).flotilla("SetMaintenance", &json!({"node": "n3", "forSeconds": 600}));
    for node in 0..3 {
        wait_for("all to know of it, and the node to keep its vote", WAIT_TIMEOUT, || {
            let seen = cluster.nodes_seen_by(node).unwrap_or_default();
            seen.iter().any(|third| {
                third["nodeName"] == "n3"
                    && third["maintenanceUntil"].is_number()
                    && third["state"] == "ACTIVE"
                    && (third["role"] == "VOTER" || third["role"] == "LEADER")
            })
        });
    }
    pull(&cluster.client(0), APP, "latest", &image);
    cluster.aws(2).flotilla("SetMaintenance", &json!({"node": "n3"}));
    wait_for("it to be over", WAIT_TIMEOUT, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        !seen.is_empty() && seen.iter().all(|node| node["maintenanceUntil"].is_null())
    });
}

/// Maintenance keeps the cluster from declaring the node lost while it restarts.
#[test]
fn a_clean_stop_is_maintenance_until_the_node_is_back() {
    let (_hub, mut cluster) = with_image(&Image::oci(654, &[1000]), 3);
    // Returns `None` if the query fails, for example because the stopped node was the leader.
    let is_away = |cluster: &Cluster| {
        let seen = cluster.nodes_seen_by(0).ok()?;
        Some(seen.iter().any(|node| node["nodeName"] == "n3" && node["maintenanceUntil"].is_number()))
    };
    assert!(cluster.node_mut(2).terminate().success());
    wait_for("the others to know that it comes back", WAIT_TIMEOUT, || is_away(&cluster) == Some(true));
    cluster.restart(2);
    wait_for("it to be back", WAIT_TIMEOUT, || is_away(&cluster) == Some(false));
    // The last nodes to stop have no majority to record their maintenance, but must still exit cleanly.
    let leader = cluster.leader(0);
    for node in [(leader + 1) % 3, (leader + 2) % 3, leader] {
        assert!(cluster.node_mut(node).terminate().success(), "n{}", node + 1);
    }
    // The leader's proposal is in its log, and may be committed now.
    cluster.restart_all();
    wait_for("all to be back", WAIT_TIMEOUT, || {
        cluster.nodes_seen_by(0).is_ok_and(|seen| seen.iter().all(|node| node["maintenanceUntil"].is_null()))
    });
}
