//! Blobs that were encrypted for keys which the state then loses, through a promotion or a rolled-back volume.

use std::{fs, path::Path, process::Command, time::Duration};

use cluster_tests::{Cluster, Image, cluster::Builder, wait_for};
use serde_json::json;
use tempfile::TempDir;

use super::{
    external,
    fixture::{
        assert_nothing_quarantined, create_plain_repository, create_repository, encrypted_file, encrypted_with,
        is_encrypted, marked_image, set_aes256, wait_until_encrypted_everywhere,
    },
    key_service::KeyService,
};
use crate::support::{
    cluster::{assert_served, change_and_wait},
    common::WAIT_TIMEOUT,
    damage::{blob_file, wait_for_copies},
    push,
    runbook::{has_second_epoch, promote_one_of, run_on_node},
};

const APP: &str = "own/app";
const LOST: [usize; 2] = [0, 1];
const SURVIVOR: usize = 2;

/// Kills the survivor once it has all changes so far, and takes its copies of the image away.
fn leave_behind(cluster: &mut Cluster, image: &Image) {
    change_and_wait(cluster, 0, |aws| aws.ecr("CreateRepository", &json!({"repositoryName": "own/last"})));
    cluster.kill(SURVIVOR);
    for blob in &image.blobs {
        let files = [blob_file(cluster, SURVIVOR, blob), encrypted_file(cluster, SURVIVOR, blob)];
        assert!(files.iter().any(|file| fs::remove_file(file).is_ok()), "the survivor must have had the blob");
    }
    wait_for("a leader among the others", WAIT_TIMEOUT, || {
        cluster.aws(0).try_ecr("CreateRepository", &json!({"repositoryName": "own/first-void"})).is_ok()
            || cluster.aws(0).try_ecr("DeleteRepository", &json!({"repositoryName": "own/first-void"})).is_ok()
    });
}

fn promote(cluster: &mut Cluster) {
    LOST.iter().for_each(|node| cluster.kill(*node));
    cluster.restart(SURVIVOR);
    promote_one_of(cluster, &[SURVIVOR]);
    wait_for("the promoted node to lead", WAIT_TIMEOUT, || cluster.leader_seen_by(SURVIVOR) == Some(SURVIVOR));
}

fn bring_back(cluster: &mut Cluster) {
    LOST.iter().for_each(|node| cluster.restart(*node));
    wait_for("the lost nodes to rejoin", 2 * WAIT_TIMEOUT, || LOST.iter().all(|node| has_second_epoch(cluster, *node)));
    cluster.wait_until_healthy();
}

/// Rotates `key`, and waits until the earlier version no longer opens the image's layer on node 0, which took the push.
fn rotate_away(cluster: &Cluster, image: &Image, key: &str) {
    let first_slot = || fs::read(encrypted_file(cluster, 0, &image.layers()[0])).unwrap()[128..256].to_vec();
    assert_ne!(first_slot(), [0; 128]);
    cluster.aws(0).kms("RotateKeyOnDemand", &json!({"KeyId": key}));
    wait_for("the first version to be erased", WAIT_TIMEOUT, || first_slot() == [0; 128]);
}

#[test]
fn blobs_and_void_pushes_return_although_the_promoted_cluster_never_had_a_key() {
    let mut cluster = Builder::new(crate::FLOTILLA, 3).start();
    let (image, void) = (marked_image(1, 9000), marked_image(2, 9000));
    create_plain_repository(&cluster, APP);
    push::image(&push::root(&cluster, 0), APP, "v1", &image);
    image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 3));
    leave_behind(&mut cluster, &image);

    let aws = cluster.aws(0);
    aws.ecr("PutAccountSetting", &json!({"name": "AES256_ENCRYPTION", "value": "ENABLED"}));
    let encryption = encrypted_with(&aws.create_key());
    aws.ecr("CreateRepository", &json!({"repositoryName": "own/void", "encryptionConfiguration": encryption}));
    wait_for("the void push", WAIT_TIMEOUT, || push::try_image(&push::root(&cluster, 0), "own/void", "v1", &void));
    wait_for("the conversion", WAIT_TIMEOUT, || {
        LOST.iter().all(|node| image.blobs.iter().all(|blob| is_encrypted(&cluster, *node, blob)))
    });
    aws.flotilla("RotateClusterKey", &json!({}));
    promote(&mut cluster);
    bring_back(&mut cluster);

    assert_served(&push::root(&cluster, SURVIVOR), APP, "v1", &image);
    image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 3));
    // A returned node encrypts this key with the void cluster key, which the survivor must then have.
    create_repository(&cluster, "own/void", &cluster.aws(0).create_key());
    let replay = "flotilla dr divergence --data /var/lib/flotilla --replay own/void:v1";
    wait_for("the replay", WAIT_TIMEOUT, || run_on_node(&cluster, 0, replay).is_ok());
    wait_until_encrypted_everywhere(&cluster, &void);
    LOST.iter().for_each(|node| cluster.kill(*node));
    assert_served(&push::root(&cluster, SURVIVOR), "own/void", "v1", &void);
}

#[test]
fn a_node_that_is_away_when_a_void_key_returns_gets_it_afterwards() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr", "dr"]).start();
    let third = cluster.newcomer(&cluster.token(&json!({}))).1.start();
    cluster.adopt(third);
    change_and_wait(&cluster, 0, |aws| aws.ecr("CreateRepository", &json!({"repositoryName": APP})));
    cluster.kill(1);
    cluster.kill(2);
    wait_for("the void rotation", WAIT_TIMEOUT, || cluster.aws(0).try_flotilla("RotateClusterKey", &json!({})).is_ok());
    cluster.kill(0);
    cluster.restart(1);
    cluster.restart(2);
    let promoted = promote_one_of(&cluster, &[1, 2]);
    let away = if promoted == 1 { 2 } else { 1 };
    wait_for("the other survivor to rejoin", WAIT_TIMEOUT, || has_second_epoch(&cluster, away));
    cluster.kill(away);
    let keys = |cluster: &Cluster, node: usize| {
        let files = fs::read_dir(cluster.node(node).folder().join("keyring")).unwrap().flatten();
        files.filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>()
    };
    let before = keys(&cluster, promoted);
    cluster.restart(0);
    wait_for("the promoted node to get the key", 2 * WAIT_TIMEOUT, || keys(&cluster, promoted) > before);
    wait_for("the returned node to suspect the absent one", WAIT_TIMEOUT, || {
        let is_suspect = |node: &serde_json::Value| node["nodeName"] == cluster.name(away) && node["suspect"] == true;
        cluster.nodes_seen_by(0).is_ok_and(|nodes| nodes.iter().any(is_suspect))
    });
    // The absent node must miss a whole round of offers, whose end no node exposes.
    std::thread::sleep(Duration::from_secs(11));
    cluster.restart(away);
    wait_for("the absent node to get the key", WAIT_TIMEOUT, || keys(&cluster, away) > before);
}

#[test]
fn void_rotations_lock_no_blob_and_a_void_backup_is_not_the_newest() {
    let mut cluster = Builder::new(crate::FLOTILLA, 3).start();
    let (image, key) = (marked_image(3, 9000), cluster.aws(0).create_key());
    create_repository(&cluster, APP, &key);
    push::image(&push::root(&cluster, 0), APP, "v1", &image);
    wait_until_encrypted_everywhere(&cluster, &image);
    leave_behind(&mut cluster, &image);
    let layer = |cluster: &Cluster| fs::read(encrypted_file(cluster, 1, &image.layers()[0])).unwrap();
    let before = layer(&cluster);
    rotate_away(&cluster, &image, &key);
    wait_for("the other node to follow", WAIT_TIMEOUT, || layer(&cluster) != before);
    // Each rotation raises the id of the cluster key, which then probably exceeds the survivor's next one.
    for _ in 0..2 {
        cluster.aws(0).flotilla("RotateClusterKey", &json!({}));
    }
    for number in 0..20 {
        cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": format!("void/r{number}")}));
    }
    let folder = tempfile::tempdir().unwrap();
    let back_up = format!("flotilla backup --blobs none --to {} --data /var/lib/flotilla", folder.path().display());
    run_on_node(&cluster, 0, &back_up).unwrap();

    promote(&mut cluster);
    run_on_node(&cluster, SURVIVOR, &format!("{back_up} --keep 1")).unwrap();
    let index: serde_json::Value =
        serde_json::from_slice(&fs::read(folder.path().join("backup.json")).unwrap()).unwrap();
    let kept = index["backups"].as_array().unwrap();
    assert!(kept.len() == 2 && kept[1]["clusterEpoch"] == 2, "the promoted cluster's backup must be kept: {index}");
    assert_eq!(kept[0]["hasLostChanges"], true, "the void changes may have no other copy");
    let of_twin = index.to_string().replace(kept[1]["promotedNode"].as_str().unwrap(), "another");
    fs::write(folder.path().join("backup.json"), of_twin).unwrap();
    assert!(run_on_node(&cluster, SURVIVOR, &back_up).unwrap_err().contains("promoted separately"));
    cluster.aws(SURVIVOR).flotilla("RotateClusterKey", &json!({}));
    bring_back(&mut cluster);
    for node in 0..3 {
        assert_served(&push::root(&cluster, node), APP, "v1", &image);
    }
    assert_nothing_quarantined(&cluster);
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-aT").args([from, to]).status().unwrap().success());
}

/// Copies the folder of the only node, except its blobs.
fn take_snapshot(cluster: &mut Cluster) -> TempDir {
    let snapshot = TempDir::new().unwrap();
    cluster.kill(0);
    copy(cluster.node(0).folder(), snapshot.path());
    fs::remove_dir_all(snapshot.path().join("blobs")).unwrap();
    cluster.restart(0);
    snapshot
}

/// Stops the only node, and puts the snapshot back.
fn roll_back(cluster: &mut Cluster, snapshot: &TempDir) {
    cluster.kill(0);
    for name in ["raft", "state", "snapshot", "keyring", "identity"] {
        let _absent = fs::remove_dir_all(cluster.node(0).folder().join(name));
    }
    copy(snapshot.path(), cluster.node(0).folder());
}

#[test]
fn a_layer_that_moved_to_an_external_key_returns_after_a_rollback() {
    let service = KeyService::start();
    let (mut cluster, _credentials) = external::start(1, &service.address.to_string(), Duration::from_secs(300));
    let image = marked_image(6, 9000);
    create_plain_repository(&cluster, APP);
    push::image(&push::root(&cluster, 0), APP, "v1", &image);
    let snapshot = take_snapshot(&mut cluster);
    create_repository(&cluster, "own/void", &service.create_key());
    push::image(&push::root(&cluster, 0), "own/void", "v1", &image);
    cluster.aws(0).ecr("DeleteRepository", &json!({"repositoryName": APP, "force": true}));
    wait_until_encrypted_everywhere(&cluster, &image);
    roll_back(&mut cluster, &snapshot);
    cluster.restart(0);
    image.blobs.iter().for_each(|blob| wait_for_copies(&cluster, blob, 1));
    assert_served(&push::root(&cluster, 0), APP, "v1", &image);
}

#[test]
fn blobs_stay_readable_if_all_but_their_volume_is_rolled_back() {
    let mut cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (plain, encrypted, key) = (marked_image(4, 9000), marked_image(5, 9000), cluster.aws(0).create_key());
    create_plain_repository(&cluster, "own/plain");
    create_repository(&cluster, APP, &key);
    push::image(&push::root(&cluster, 0), "own/plain", "v1", &plain);
    push::image(&push::root(&cluster, 0), APP, "v1", &encrypted);
    let snapshot = take_snapshot(&mut cluster);
    rotate_away(&cluster, &encrypted, &key);
    set_aes256(&cluster, "ENABLED");
    wait_until_encrypted_everywhere(&cluster, &plain);
    cluster.aws(0).flotilla("RotateClusterKey", &json!({}));
    roll_back(&mut cluster, &snapshot);
    let file = cluster.node(0).folder().join("blobs/keys");
    let copies = || fs::metadata(&file).map(|file| file.len()).ok();
    let with_former_key = copies();

    cluster.restart(0);
    assert_served(&push::root(&cluster, 0), APP, "v1", &encrypted);
    assert_served(&push::root(&cluster, 0), "own/plain", "v1", &plain);
    wait_for("the former key to be forgotten", WAIT_TIMEOUT, || copies() < with_former_key);
    cluster.kill(0);
    cluster.restart(0);
    assert_served(&push::root(&cluster, 0), APP, "v1", &encrypted);
}
