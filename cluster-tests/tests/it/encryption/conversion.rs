//! The setting `AES256_ENCRYPTION`, and the conversion of the blobs that a node already has.

use cluster_tests::{Cluster, Image, cluster::Builder, wait_for, wait_for_some};
use serde_json::{Value, json};

use super::fixture::{
    MARKER, assert_no_marker, assert_nothing_quarantined, blob_files, create_plain_repository, flotilla,
    has_encrypted_name, is_encrypted, marked_image, marked_layer, node_files_with, set_aes256, settings,
    wait_until_encrypted_everywhere,
};
use crate::support::{
    common::{MIB, WAIT_TIMEOUT, pull},
    damage::intact_copies,
    push,
};

const OWN: &str = "own/app";
/// Makes a conversion take some seconds, so that the test can interrupt it.
const SLOW: &str = "[repair]\nscrub_bytes_per_second = 2097152";

fn status(cluster: &Cluster) -> Value {
    cluster.aws(0).flotilla("GetStatus", &json!({}))["encryption"].take()
}

#[track_caller]
fn wait_until_finished(cluster: &Cluster) {
    wait_for("the status to list no conversion", WAIT_TIMEOUT, || status(cluster)["conversions"] == json!([]));
}

#[test]
fn aes256_converts_existing_blobs_across_a_kill_and_turning_it_off_converts_them_back() {
    let mut cluster = Builder::new(crate::FLOTILLA, 1).config(SLOW).start();
    let image = Image::of_layers(1, (0..8).map(|seed| marked_layer(MARKER, seed, MIB + 5000)).collect());
    create_plain_repository(&cluster, OWN);
    push::image(&push::root(&cluster, 0), OWN, "latest", &image);
    assert_eq!(node_files_with(MARKER, &cluster).len(), 8);
    assert_eq!(status(&cluster)["aes256"], false);
    assert_eq!(settings(&cluster.aws(0), OWN)["encryptedWith"], "NONE");

    set_aes256(&cluster, "ENABLED");
    let running = wait_for_some("the status to show progress", WAIT_TIMEOUT, || {
        Some(status(&cluster)).filter(|status| status["conversions"][0]["bytesDone"].as_u64() > Some(MIB))
    });
    cluster.kill(0);
    let progress = &running["conversions"][0];
    assert!(running["aes256"] == true && progress["nodeName"] == "n1", "{running}");
    assert!(progress["bytesDone"].as_u64() < progress["bytesTotal"].as_u64(), "{running}");
    let converted = image.layers().iter().filter(|layer| is_encrypted(&cluster, 0, layer)).count();
    assert!((1..8).contains(&converted), "the kill missed the conversion: {converted} of 8");

    cluster.restart(0);
    pull(&cluster.client(0), OWN, "latest", &image);
    let later = marked_image(20, 50_000);
    push::image(&push::root(&cluster, 0), OWN, "later", &later);
    assert!(later.blobs.iter().all(|blob| is_encrypted(&cluster, 0, blob)));
    wait_until_encrypted_everywhere(&cluster, &image);
    wait_until_finished(&cluster);
    assert_no_marker(&cluster);
    assert_eq!(settings(&cluster.aws(0), OWN)["encryptedWith"], "CLUSTER_KEY");
    let printed = flotilla(&cluster, "status", 0);
    assert!(printed.contains("AES256 is on:"), "{printed}");

    // With one node and no upstream, a pull can only come from these files.
    cluster.aws(0).flotilla("RotateClusterKey", &json!({}));
    cluster.kill(0);
    cluster.restart(0);
    pull(&cluster.client(0), OWN, "latest", &image);

    set_aes256(&cluster, "DISABLED");
    wait_for("all blobs to be plain again", WAIT_TIMEOUT, || {
        !blob_files(&cluster, 0, "sealed").iter().any(|file| has_encrypted_name(file))
    });
    wait_until_finished(&cluster);
    assert_eq!(status(&cluster)["aes256"], false);
    assert!(image.blobs.iter().chain(&later.blobs).all(|blob| intact_copies(&cluster, blob) == [0]));
    pull(&cluster.client(0), OWN, "latest", &image);
    assert_nothing_quarantined(&cluster);
}
