//! The life of nodes under load: rolling restarts, drains, removals, replacements. No pull fails.

use cluster_tests::{Cluster, Content, Image, wait_for};
use serde_json::json;

use crate::support::{
    cluster::{all_recorded, holders, sent_once, some_images, under_load, with_image},
    common::{APP, SOON, pull},
};

#[test]
fn a_rolling_restart_fails_no_pull() {
    let (hub, mut cluster) = with_image(&Image::oci(650, &[1000]), 3);
    let images = some_images(&hub);
    let pulls = under_load(&mut cluster, &images, |cluster| {
        // What a node that stops has begun the next one may have to begin anew, and what others have they may be too busy to say.
        wait_for("each blob to have come to each node", SOON, || {
            let is_there = |blob: &Content| holders(cluster, blob).len() == 3;
            images.iter().flat_map(|image| &image.blobs).all(is_there)
                && cluster.sum("flotilla_fills_in_flight", &[]) == 0.0
        });
        all_recorded(cluster);
        images.iter().flat_map(|image| &image.blobs).for_each(|blob| sent_once(&hub, cluster, blob));
        hub.forget_requests();
        for node in [1, 2, 0] {
            assert!(cluster.node_mut(node).terminate().success(), "n{}", node + 1);
            cluster.restart(node);
            cluster.wait_until_whole();
        }
    });
    assert!(pulls > 0);
    for blob in images.iter().flat_map(|image| &image.blobs) {
        assert_eq!(hub.blob_bytes_sent(blob.digest()), 0, "nobody asks again, whoever is away");
    }
}

#[test]
fn a_node_is_drained_removed_and_replaced_under_its_name() {
    let (mut hub, mut cluster) = with_image(&Image::oci(651, &[1000]), 3);
    let images = some_images(&hub);
    images.iter().for_each(|image| pull(&cluster.client(2), APP, image.digest(), image));
    let token = cluster.token(&json!({}));
    let (_, newcomer) = cluster.newcomer(&token);
    let pulls = under_load(&mut cluster, &images, |cluster| {
        let fourth = newcomer.start();
        cluster.adopt(fourth);
        cluster.wait_until_whole();
        cluster.aws(0).flotilla("DrainNode", &json!({"node": "n3"}));
        wait_for("the node to vote no more", SOON, || {
            let seen = cluster.nodes_seen_by(0).unwrap_or_default();
            let drained = |node: &serde_json::Value| {
                node["nodeName"] == "n3" && node["role"] != "VOTER" && node["role"] != "LEADER"
            };
            seen.iter().any(drained)
        });
        // What it alone has is not waited for here: the upstream has it too.
        assert!(cluster.node_mut(2).terminate().success());
        cluster.aws(0).flotilla("RemoveNode", &json!({"node": "n3"}));
    });
    assert!(pulls > 0);
    wait_for("all to know that it is gone", SOON, || {
        (0..2).all(|node| cluster.nodes_seen_by(node).is_ok_and(|seen| seen.len() == 3))
    });
    let renamed = cluster.token(&json!({"nodeName": "n3"}));
    let newcomer = cluster.replacement(2, &renamed);
    let third = newcomer.start();
    wait_for("the replacement to be active", SOON, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        seen.iter().filter(|node| node["state"] == "ACTIVE" && node["suspect"] != true).count() == 4
    });
    let client = third.client().with("Accept", cluster_tests::image::ACCEPT_ALL);
    images.iter().for_each(|image| pull(&client, APP, image.digest(), image));
    hub.off();
    images.iter().for_each(|image| pull(&client, APP, image.digest(), image));
}

/// The others fetch what they own now from whoever has it, and the drain ends when they have.
#[test]
fn what_a_drained_node_held_is_with_the_others_and_upstream_was_not_asked_for_it() {
    let (mut hub, mut cluster) = with_image(&Image::oci(653, &[1000]), 3);
    let images = some_images(&hub);
    images.iter().for_each(|image| pull(&cluster.client(2), APP, image.digest(), image));
    all_recorded(&cluster);
    hub.forget_requests();
    cluster.aws(0).flotilla("DrainNode", &json!({"node": "n3"}));
    wait_for("the node to be drained", SOON, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        seen.iter().any(|node| node["nodeName"] == "n3" && node["drained"] == true)
    });
    assert!(cluster.node_mut(2).terminate().success());
    cluster.aws(0).flotilla("RemoveNode", &json!({"node": "n3"}));
    for blob in images.iter().flat_map(|image| &image.blobs) {
        assert_eq!(hub.blob_bytes_sent(blob.digest()), 0, "the others took it from the node");
    }
    hub.off();
    for node in [0, 1] {
        images.iter().for_each(|image| pull(&cluster.client(node), APP, image.digest(), image));
    }
}

/// Maintenance is not leaving: the node keeps its vote and its place.
#[test]
fn maintenance_skips_a_node_and_ends() {
    let image = Image::oci(652, &[1000]);
    let (_hub, cluster) = with_image(&image, 3);
    cluster.aws(1).flotilla("SetMaintenance", &json!({"node": "n3", "forSeconds": 600}));
    for node in 0..3 {
        wait_for("all to know of it, and the node to keep its vote", SOON, || {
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
    wait_for("it to be over", SOON, || {
        let seen = cluster.nodes_seen_by(0).unwrap_or_default();
        !seen.is_empty() && seen.iter().all(|node| node["maintenanceUntil"].is_null())
    });
}

/// Nobody takes it for lost while it restarts.
#[test]
fn a_clean_stop_is_maintenance_until_the_node_is_back() {
    let (_hub, mut cluster) = with_image(&Image::oci(654, &[1000]), 3);
    // Nothing while there is no answer, as when the node that stops has led.
    let is_away = |cluster: &Cluster| {
        let seen = cluster.nodes_seen_by(0).ok()?;
        Some(seen.iter().any(|node| node["nodeName"] == "n3" && node["maintenanceUntil"].is_number()))
    };
    assert!(cluster.node_mut(2).terminate().success());
    wait_for("the others to know that it comes back", SOON, || is_away(&cluster) == Some(true));
    cluster.restart(2);
    wait_for("it to be back", SOON, || is_away(&cluster) == Some(false));
    // The last ones have nobody to tell, and end all the same.
    for node in 0..3 {
        assert!(cluster.node_mut(node).terminate().success(), "n{}", node + 1);
    }
}
