//! The life of an encrypted blob in a cluster: upload, fill, ranges, repair, key rotation and replication.

use std::{
    fs,
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use cluster_tests::{
    Client, Cluster, Content, Image,
    cluster::Builder,
    upstream::{Fault, On, Times},
    wait_for,
};
use serde_json::json;

use super::fixture::{
    assert_no_marker, assert_nothing_quarantined, blob_files, change_key, create_repository, encrypted_file,
    encrypted_with, flotilla, has_encrypted_name, marked_image, wait_until_encrypted_everywhere,
};
use crate::support::{
    cluster::{assert_sent_once, change_and_wait, download_with_progress, with_image},
    common::{APP, MIB, WAIT_TIMEOUT, assert_complete, blob_path, pull},
    damage::Damage,
    push,
};

const OWN: &str = "own/app";
/// The plaintext bytes in one frame of an encrypted file.
const FRAME: u64 = 32 << 10;

/// Asserts that some node has at least `bytes` in a file of this folder of its blob store, and none has plaintext.
#[track_caller]
fn assert_unfinished_is_encrypted(cluster: &Cluster, folder: &str, bytes: u64) {
    let files = || (0..cluster.len()).flat_map(|node| blob_files(cluster, node, folder));
    wait_for(&format!("{bytes} B in {folder}"), WAIT_TIMEOUT, || {
        files().any(|file| fs::metadata(file).is_ok_and(|file| file.len() >= bytes))
    });
    files().for_each(|file| assert!(has_encrypted_name(&file), "{}", file.display()));
    assert_no_marker(cluster);
}

/// Reads ranges that begin and end at and beside the borders of frames and of 1 MiB pieces.
#[track_caller]
fn assert_ranges(node: &Client, repository: &str, layer: &Content) {
    let len = layer.len();
    let ranges = [(0, 1), (FRAME - 1, FRAME + 1), (FRAME, 2 * FRAME), (MIB - 3, 2 * MIB + 5), (len - 1, len), (7, len)];
    for (start, end) in ranges {
        let range = format!("bytes={start}-{}", end - 1);
        let answer = node.request("GET", &blob_path(repository, layer), &[("Range", &range)], b"");
        assert!(answer.status == 206 && answer.body == layer.range(start, end), "{range}: {}", answer.status);
    }
}

#[test]
fn an_upload_and_a_fill_are_ciphertext_while_they_are_half_done() {
    let (cached, own) = (marked_image(1, 5 * MIB + 777), marked_image(2, 3 * MIB));
    let (hub, cluster) = with_image(&cached, 3);
    let key = cluster.aws(0).create_key();
    let nodes = push::nodes(&cluster);

    create_repository(&cluster, OWN, &key);
    let layer = &own.layers()[0];
    let upload = push::begin(&nodes[0], OWN);
    // The chunks end within frames, and go through different nodes.
    for (node, start, end) in [(0, 0, 5000), (1, 5000, MIB + 4321)] {
        assert_eq!(push::append(&nodes[node], &upload, layer, start, end).status, 202);
    }
    assert_unfinished_is_encrypted(&cluster, "uploads", MIB);
    push::finish(&nodes[2], &upload, layer, MIB + 4321);
    assert_no_marker(&cluster);
    push::blob(&nodes[0], OWN, &own.blobs[0]);
    assert_eq!(push::manifest(&nodes[0], OWN, "latest", &own).status, 201);
    wait_until_encrypted_everywhere(&cluster, &own);
    nodes.iter().for_each(|node| assert_ranges(node, OWN, layer));

    let encryption = encrypted_with(&key);
    let template =
        json!({"prefix": "docker-hub", "appliedFor": ["PULL_THROUGH_CACHE"], "encryptionConfiguration": encryption});
    change_and_wait(&cluster, 0, |aws| aws.ecr("CreateRepositoryCreationTemplate", &template));
    let layer = &cached.layers()[0];
    hub.fault(On::blob(layer.digest()).by("GET"), Times::Once, Fault::Pause { after_bytes: 5 * MIB / 2 + 99 });
    let received = [0, 0, 0].map(AtomicU64::new);
    thread::scope(|scope| {
        for (node, got) in received.iter().enumerate() {
            let client = [cluster.client(node)];
            scope.spawn(move || download_with_progress(&client, APP, layer, WAIT_TIMEOUT, got).unwrap());
        }
        wait_for("every client to stream the first pieces", WAIT_TIMEOUT, || {
            received.iter().all(|got| got.load(Ordering::Relaxed) >= 2 * MIB)
        });
        assert_unfinished_is_encrypted(&cluster, "partial", 2 * MIB);
        assert!(received.iter().all(|got| got.load(Ordering::Relaxed) < layer.len()));
        hub.heal();
    });
    for node in &nodes {
        pull(node, APP, "latest", &cached);
        assert_ranges(node, APP, layer);
    }
    cached.blobs.iter().for_each(|blob| assert_sent_once(&hub, &cluster, blob));
    assert_nothing_quarantined(&cluster);
    assert_no_marker(&cluster);
}

/// Returns how many copies each of three nodes has repaired.
fn repaired(cluster: &Cluster) -> [f64; 3] {
    [0, 1, 2].map(|node| cluster.node(node).metrics().sum("flotilla_blobs_repaired_total", &[]).unwrap())
}

#[test]
fn a_damaged_file_is_repaired_also_while_its_key_is_disabled_and_rotations_lose_nothing() {
    let mut cluster = Builder::new(crate::FLOTILLA, 3).start();
    let (key, image) = (cluster.aws(0).create_key(), marked_image(3, 5 * MIB / 2));
    let layer = &image.layers()[0];
    create_repository(&cluster, OWN, &key);
    push::image(&push::root(&cluster, 0), OWN, "latest", &image);
    wait_until_encrypted_everywhere(&cluster, &image);

    Damage::Flip(MIB + 50_000).apply(&encrypted_file(&cluster, 1, layer)).unwrap();
    assert_complete(&cluster.client(1).fetch(&blob_path(OWN, layer), &[]), layer);
    wait_for("the copy to be repaired", WAIT_TIMEOUT, || repaired(&cluster) == [0.0, 1.0, 0.0]);
    let quarantined = blob_files(&cluster, 1, "quarantine");
    assert!(quarantined.len() == 1 && has_encrypted_name(&quarantined[0]), "{quarantined:?}");

    change_key(&cluster, "DisableKey", &key);
    Damage::Truncate(MIB).apply(&encrypted_file(&cluster, 2, layer)).unwrap();
    // This byte is in the header's only key slot.
    Damage::Flip(200).apply(&encrypted_file(&cluster, 0, &image.blobs[0])).unwrap();
    flotilla(&cluster, "scrub --wait", 0);
    assert_eq!(repaired(&cluster), [1.0; 3]);
    wait_until_encrypted_everywhere(&cluster, &image);
    assert_no_marker(&cluster);
    change_key(&cluster, "EnableKey", &key);

    change_key(&cluster, "RotateKeyOnDemand", &key);
    flotilla(&cluster, "key rotate --cluster", 0);
    let later = marked_image(4, 50_000);
    push::image(&push::root(&cluster, 2), OWN, "later", &later);
    wait_until_encrypted_everywhere(&cluster, &later);
    // A restarted node has only the keys on its disk, and without its peers only its own files.
    cluster.kill(1);
    cluster.restart(1);
    cluster.wait_until_healthy();
    for node in 0..3 {
        pull(&cluster.client(node), OWN, "latest", &image);
    }
    [0, 2].into_iter().for_each(|node| cluster.kill(node));
    pull(&cluster.client(1), OWN, "latest", &image);
    pull(&cluster.client(1), OWN, "later", &later);
    assert_no_marker(&cluster);
}

#[test]
fn a_replicated_image_is_ciphertext_in_the_other_region() {
    let mut cluster = Builder::new(crate::FLOTILLA, 3).regions(&["us-east-1", "eu-west-1"]).start();
    let (aws, image) = (cluster.aws(0), marked_image(5, 3 * MIB / 2));
    let rule = json!({"destinations": [{"region": "eu-west-1", "registryId": "000000000000"}]});
    aws.ecr("PutReplicationConfiguration", &json!({"replicationConfiguration": {"rules": [rule]}}));
    create_repository(&cluster, OWN, &aws.create_key());
    push::image(&push::root(&cluster, 0), OWN, "latest", &image);
    wait_for("the image to be replicated", WAIT_TIMEOUT, || {
        let input = json!({"repositoryName": OWN, "imageId": {"imageTag": "latest"}});
        aws.ecr("DescribeImageReplicationStatus", &input)["replicationStatuses"][0]["status"] == "COMPLETE"
    });
    wait_until_encrypted_everywhere(&cluster, &image);
    assert_no_marker(&cluster);
    cluster.in_region("us-east-1").into_iter().for_each(|node| cluster.kill(node));
    pull(&cluster.client(1), OWN, "latest", &image);
}

/// An upload is copied in segments of 64 MiB.
#[test]
fn a_large_upload_has_an_encrypted_second_copy_before_its_end() {
    let cluster = Builder::new(crate::FLOTILLA, 2).start();
    create_repository(&cluster, OWN, &cluster.aws(0).create_key());
    let (image, node) = (Image::oci(90, &[66 * MIB]), push::root(&cluster, 0));
    let (layer, upload) = (&image.layers()[0], push::begin(&node, OWN));
    assert_eq!(push::append(&node, &upload, layer, 0, 65 * MIB).status, 202);
    wait_for("the first segment to reach the other node", WAIT_TIMEOUT, || {
        let is_segment = |file: &PathBuf| has_encrypted_name(file) && fs::metadata(file).unwrap().len() >= 64 * MIB;
        blob_files(&cluster, 1, "uploads").iter().any(is_segment)
    });
    push::finish(&node, &upload, layer, 65 * MIB);
    assert!(blob_files(&cluster, 1, "uploads").is_empty() && encrypted_file(&cluster, 1, layer).exists());
    assert_complete(&push::root(&cluster, 1).fetch(&blob_path(OWN, layer), &[]), layer);
}
