//! Layers that repositories with different keys, or with none, have in common.

use cluster_tests::{Image, cluster::Builder, wait_for};
use serde_json::json;

use super::fixture::{
    MARKER, assert_no_marker, assert_nothing_quarantined, assert_pulls_denied, blob_files, change_key,
    create_plain_repository, create_repository, is_encrypted, key_id, marked_image, marked_layer, node_files_with,
    wait_until_encrypted_everywhere,
};
use crate::support::{
    common::{MIB, WAIT_TIMEOUT, blob_path, pull},
    damage::wait_for_copies,
    push,
};

#[test]
fn a_shared_layer_opens_with_either_key_and_is_plain_only_while_a_plain_repository_has_it() {
    let cluster = Builder::new(crate::FLOTILLA, 3).start();
    let (aws, nodes) = (cluster.aws(0), push::nodes(&cluster));
    let layer = marked_layer(MARKER, 1, MIB + 9000);
    let [first, second, plain] = [1, 2, 3].map(|seed| Image::of_layers(seed, vec![layer.clone()]));
    let encrypted = [("first", &first, aws.create_key()), ("second", &second, aws.create_key())];
    for (node, (repository, image, key)) in nodes.iter().zip(&encrypted) {
        create_repository(&cluster, repository, key);
        push::image(node, repository, "latest", image);
        wait_until_encrypted_everywhere(&cluster, image);
    }
    assert_eq!(blob_files(&cluster, 0, "sealed").len(), 3, "the node must store two configs and one copy of the layer");

    for (closed, open) in [(0, 1), (1, 0)] {
        let ((repository, image, key), (other_repository, other_image, _)) = (&encrypted[closed], &encrypted[open]);
        change_key(&cluster, "DisableKey", key);
        for node in &nodes {
            assert_pulls_denied(node, repository, image, key_id(key));
            pull(node, other_repository, "latest", other_image);
        }
        change_key(&cluster, "EnableKey", key);
    }
    assert_no_marker(&cluster);

    create_plain_repository(&cluster, "plain");
    push::image(&nodes[2], "plain", "latest", &plain);
    wait_for_copies(&cluster, &layer, 3);
    assert!(!node_files_with(MARKER, &cluster).is_empty());
    for (number, node) in nodes.iter().enumerate() {
        assert!(
            is_encrypted(&cluster, number, &first.blobs[0]),
            "the config, which is not shared, must stay encrypted"
        );
        pull(node, "first", "latest", &first);
        pull(node, "plain", "latest", &plain);
    }

    aws.ecr("DeleteRepository", &json!({"repositoryName": "plain", "force": true}));
    wait_until_encrypted_everywhere(&cluster, &first);
    wait_for("the plaintext to be removed", WAIT_TIMEOUT, || node_files_with(MARKER, &cluster).is_empty());
    for node in &nodes {
        encrypted.iter().for_each(|(repository, image, _)| pull(node, repository, "latest", image));
    }
    assert_nothing_quarantined(&cluster);
}

#[test]
fn a_layer_is_encrypted_on_every_node_once_its_image_has_left_the_plain_repository() {
    let cluster =
        Builder::new(crate::FLOTILLA, 3).config("[collection]\ngrace_seconds = 10\nevery_seconds = 1").start();
    let (aws, nodes) = (cluster.aws(0), push::nodes(&cluster));
    let (moved, shared) = (marked_image(4, 9000), Image::oci(5, &[9000]));
    create_plain_repository(&cluster, "old");
    create_repository(&cluster, "secret", &aws.create_key());
    for repository in ["old", "secret"] {
        push::image(&nodes[0], repository, "moved", &moved);
        push::image(&nodes[0], repository, "shared", &shared);
    }
    wait_for_copies(&cluster, &moved.layers()[0], 3);
    aws.ecr("BatchDeleteImage", &json!({"repositoryName": "old", "imageIds": [{"imageTag": "moved"}]}));

    wait_for("the plaintext to be removed", WAIT_TIMEOUT, || {
        // The state's time advances only with a change, or once a minute.
        aws.ecr("PutImageTagMutability", &json!({"repositoryName": "old", "imageTagMutability": "MUTABLE"}));
        node_files_with(MARKER, &cluster).is_empty()
    });
    for node in &nodes {
        assert_eq!(node.get(&blob_path("old", &moved.layers()[0])).status, 404);
        pull(node, "secret", "moved", &moved);
        pull(node, "old", "shared", &shared);
    }
}
