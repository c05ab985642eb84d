//! Keys that an external key service holds.

use std::{
    fs,
    io::Write,
    time::{Duration, Instant},
};

use cluster_tests::{
    Client, Cluster, Image, Upstream,
    clients::{Moto, required},
    cluster::Builder,
    wait_for, wait_for_some,
};
use serde_json::json;
use tempfile::NamedTempFile;

use super::{
    fixture::{
        assert_no_marker, assert_nothing_quarantined, assert_pulls_denied, assert_pushes_denied, create_repository,
        encrypted_file, encrypted_with, flotilla, marked_image, node_files_with, wait_until_encrypted_everywhere,
    },
    key_service::{ACCESS_KEY_ID, DATA_KEY_MARKER, KeyService, REGION},
};
use crate::support::{
    cluster::{cluster_with_hub, wait_until_all_recorded},
    common::{DOCKER_HUB, MIB, WAIT_TIMEOUT, blob_path, create_rule, manifest_path, pull},
    push,
};

const OWN: &str = "own/app";
const OTHER: &str = "other/app";
/// The time by which a busy machine may delay a change that the cache time bounds.
const SLACK: Duration = Duration::from_secs(15);

/// Starts a cluster that uses the key service at `host`. Also returns the file with its credentials.
pub fn start(nodes: usize, host: &str, cache: Duration) -> (Cluster, NamedTempFile) {
    start_with(Builder::new(crate::FLOTILLA, nodes), host, cache)
}

fn start_with(builder: Builder, host: &str, cache: Duration) -> (Cluster, NamedTempFile) {
    let mut credentials = NamedTempFile::new().unwrap();
    write!(credentials, "[default]\naws_access_key_id = {ACCESS_KEY_ID}\naws_secret_access_key = any\n").unwrap();
    let config = format!(
        "[upstream]\nallow_hosts = [\"{host}\"]\n\
         [kms]\nendpoint = \"http://{host}\"\nregion = \"{REGION}\"\ncredentials_file = {:?}\ncache_seconds = {}",
        credentials.path(),
        cache.as_secs()
    );
    (builder.config(&config).start(), credentials)
}

/// Restarts a node with credentials that the key service rejects, and returns their file.
fn lock_out(cluster: &mut Cluster, node: usize) -> NamedTempFile {
    let wrong = NamedTempFile::new().unwrap();
    fs::write(&wrong, "[default]\naws_access_key_id = AKIADELETED\naws_secret_access_key = any\n").unwrap();
    cluster.kill(node);
    cluster.node_mut(node).set_env("FLOTILLA_KMS_CREDENTIALS_FILE", wrong.path().to_str().unwrap());
    cluster.restart(node);
    wrong
}

/// Waits until each node answers a request for `repository:latest` with `status`.
#[track_caller]
fn wait_for_status(nodes: &[Client], repository: &str, status: u16, deadline: Duration) {
    wait_for(&format!("every node to answer {status} for {repository}"), deadline, || {
        nodes.iter().all(|node| node.get(&manifest_path(repository, "latest")).status == status)
    });
}

#[test]
fn a_key_in_moto_encrypts_a_repository_across_a_restart() {
    let Some(moto) = required(Moto::start(), "moto") else { return };
    let key = moto.aws(REGION).create_key();
    moto.aws(REGION).kms("CreateAlias", &json!({"AliasName": "alias/registry", "TargetKeyId": key}));
    let (mut cluster, _credentials) = start(1, &moto.host(), Duration::from_secs(300));
    assert_eq!(create_repository(&cluster, OWN, "alias/registry")["encryptionConfiguration"], encrypted_with(&key));

    let image = marked_image(1, MIB + 9000);
    push::image(&push::root(&cluster, 0), OWN, "latest", &image);
    wait_until_encrypted_everywhere(&cluster, &image);
    cluster.kill(0);
    cluster.restart(0);
    wait_for_status(&[cluster.client(0)], OWN, 200, WAIT_TIMEOUT);
    pull(&cluster.client(0), OWN, "latest", &image);
    assert_nothing_quarantined(&cluster);
    assert_no_marker(&cluster);

    let unknown = json!({"repositoryName": OTHER, "encryptionConfiguration": encrypted_with("alias/unknown")});
    let refused = cluster.aws(0).try_ecr("CreateRepository", &unknown).unwrap_err();
    assert_eq!(refused.code(), "KmsException", "{refused}");
}

#[test]
fn a_credential_process_signs_the_calls_and_rejected_keys_are_no_outage() {
    let (service, keys, profiles) = (KeyService::start(), NamedTempFile::new().unwrap(), NamedTempFile::new().unwrap());
    // Keys that have expired are fetched again a second later.
    let issue = |id: &str| {
        let issued =
            json!({"Version": 1, "AccessKeyId": id, "SecretAccessKey": "s", "Expiration": "2020-01-01T00:00:00Z"});
        fs::write(&keys, issued.to_string()).unwrap();
    };
    issue("AKIADELETED");
    fs::write(&profiles, format!("[profile kms]\ncredential_process = cat {:?}", keys.path())).unwrap();
    let host = service.address;
    let config =
        format!("[upstream]\nallow_hosts = ['{host}']\n[kms]\nendpoint = 'http://{host}'\nregion = '{REGION}'");
    let builder = Builder::new(crate::FLOTILLA, 1).env("AWS_CONFIG_FILE", profiles.path().to_str().unwrap());
    let cluster = builder.config(&format!("{config}\n[aws]\nprofile = 'kms'")).start();
    let input = json!({"repositoryName": OWN, "encryptionConfiguration": encrypted_with(&service.create_key())});
    let refused = cluster.aws(0).try_ecr("CreateRepository", &input).unwrap_err();
    assert!(refused.code() == "KmsException" && refused.to_string().contains("were rejected"), "{refused}");
    issue(ACCESS_KEY_ID);
    wait_for("the new keys to be used", WAIT_TIMEOUT, || cluster.aws(0).try_ecr("CreateRepository", &input).is_ok());
}

#[test]
fn a_region_that_cannot_use_a_key_is_not_safe() {
    let (service, builder) = (KeyService::start(), Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]));
    let (mut cluster, _credentials) = start_with(builder, &service.address.to_string(), Duration::from_secs(3));
    let (key, image) = (service.create_key(), marked_image(6, 9000));
    create_repository(&cluster, OWN, &key);
    push::image(&push::root(&cluster, 0), OWN, "latest", &image);
    let wait_until_behind = |cluster: &Cluster, blobs: usize| {
        wait_for(&format!("the recovery region to answer, and to lack {blobs} blobs"), WAIT_TIMEOUT, || {
            let status = cluster.aws(0).flotilla("GetRecoveryStatus", &json!({}));
            let far = &status["regions"][0];
            far["answering"] == 1 && far["blobsBehind"] == blobs && far["safe"] == (blobs == 0)
        });
    };
    wait_until_behind(&cluster, 0);

    let _wrong = lock_out(&mut cluster, 1);
    wait_until_behind(&cluster, image.blobs.len());
    wait_for("a warning at home", WAIT_TIMEOUT, || {
        cluster.aws(0).flotilla("GetStatus", &json!({}))["warnings"].to_string().contains("'n2' cannot use a KMS key")
    });
    let is_home_safe = || cluster.aws(0).flotilla("GetRecoveryStatus", &json!({}))["regions"][1]["safe"] == true;
    service.set_down(true);
    wait_for("a key that no node can use to make every region unsafe", WAIT_TIMEOUT, || !is_home_safe());
    wait_until_behind(&cluster, image.blobs.len());
    service.set_enabled(&key, false);
    service.set_down(false);
    wait_for("a key that its owner has closed not to count against a region", WAIT_TIMEOUT, is_home_safe);
}

#[test]
fn a_push_cannot_skip_a_layer_that_its_holders_cannot_decrypt() {
    let (service, builder) = (KeyService::start(), Builder::new(crate::FLOTILLA, 3).regions(&["home", "far", "far"]));
    let (mut cluster, _credentials) = start_with(builder, &service.address.to_string(), Duration::from_secs(300));
    let image = marked_image(7, 9000);
    create_repository(&cluster, OWN, &service.create_key());
    push::image(&push::root(&cluster, 1), OWN, "latest", &image);
    let home = push::root(&cluster, 0).with("User-Agent", "skopeo/1.16.0");
    let lookup = || home.head(&blob_path(OWN, &image.layers()[0])).status;
    assert_eq!(lookup(), 200);

    let _wrong = [1, 2].map(|node| lock_out(&mut cluster, node));
    cluster.wait_until_healthy();
    assert_eq!(lookup(), 404);
    wait_for("a new upload", WAIT_TIMEOUT, || push::try_image(&home, OWN, "again", &image));
    pull(&home, OWN, "again", &image);
}

#[test]
fn a_disabled_key_closes_only_its_own_repository_and_loses_nothing() {
    let (service, cache) = (KeyService::start(), Duration::from_secs(3));
    let (cluster, _credentials) = start(3, &service.address.to_string(), cache);
    let (nodes, key) = (push::nodes(&cluster), service.create_key());
    let own = marked_image(2, MIB + 9000);
    let other = Image::of_layers(3, own.layers().to_vec());
    create_repository(&cluster, OWN, &key);
    create_repository(&cluster, OTHER, &service.create_key());
    push::image(&nodes[1], OWN, "latest", &own);
    wait_until_encrypted_everywhere(&cluster, &own);

    service.set_enabled(&key, false);
    wait_for_status(&nodes, OWN, 403, cache + SLACK);
    for node in &nodes {
        assert_pulls_denied(node, OWN, &own, &key);
        assert_pushes_denied(node, OWN, &own, &key);
    }
    let locked = [0, 1, 2].map(|node| fs::read(encrypted_file(&cluster, node, &own.layers()[0])).unwrap());
    let scrubbed = flotilla(&cluster, "scrub --wait", 1);
    assert!(scrubbed.contains("6 copies could not be opened"), "{scrubbed}");
    assert_nothing_quarantined(&cluster);

    push::image(&nodes[2], OTHER, "latest", &other);
    let shared = |node| fs::read(encrypted_file(&cluster, node, &own.layers()[0])).ok();
    wait_for("repair to replace every locked copy", WAIT_TIMEOUT, || {
        (0..3).all(|node| shared(node).is_some_and(|file| file[4096..] != locked[node][4096..]))
    });
    for node in &nodes {
        pull(node, OTHER, "latest", &other);
        assert_pulls_denied(node, OWN, &own, &key);
    }

    service.set_enabled(&key, true);
    wait_for_status(&nodes, OWN, 200, cache + SLACK);
    for node in &nodes {
        pull(node, OWN, "latest", &own);
        pull(node, OTHER, "latest", &other);
    }
    assert_nothing_quarantined(&cluster);
    assert_no_marker(&cluster);
    assert_eq!(node_files_with(DATA_KEY_MARKER, &cluster), [""; 0]);
}

#[test]
fn a_pull_through_another_repository_replaces_the_copies_that_a_disabled_key_has_locked() {
    let (service, cache, hub) = (KeyService::start(), Duration::from_secs(3), Upstream::start());
    let (cluster, _credentials) = start_with(cluster_with_hub(&hub, 3), &service.address.to_string(), cache);
    let (nodes, image, keys) =
        (push::nodes(&cluster), marked_image(5, MIB + 9000), [(); 2].map(|()| service.create_key()));
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    let names = ["library/first", "library/second"].map(|name| {
        hub.put(name, "latest", &image);
        format!("docker-hub/{name}")
    });
    names.iter().zip(&keys).for_each(|(name, key)| drop(create_repository(&cluster, name, key)));
    nodes.iter().for_each(|node| pull(node, &names[0], "latest", &image));
    wait_until_all_recorded(&cluster);
    wait_until_encrypted_everywhere(&cluster, &image);

    service.set_enabled(&keys[0], false);
    wait_for_status(&nodes, &names[0], 403, cache + SLACK);
    nodes.iter().for_each(|node| pull(node, &names[1], "latest", &image));
    service.set_enabled(&keys[0], true);
    wait_for_status(&nodes, &names[0], 200, cache + SLACK);
    nodes.iter().for_each(|node| pull(node, &names[0], "latest", &image));
    assert_nothing_quarantined(&cluster);
    assert_no_marker(&cluster);
}

#[test]
fn without_the_service_pulls_go_on_for_the_cache_time_and_resume_when_it_returns() {
    let (service, cache) = (KeyService::start(), Duration::from_secs(6));
    let host = service.address.to_string();
    let (mut cluster, _credentials) = start(1, &host, cache);
    let (node, key, image) = (push::root(&cluster, 0), service.create_key(), marked_image(4, 50_000));
    let layer = &image.layers()[0];
    create_repository(&cluster, OWN, &key);
    push::image(&node, OWN, "latest", &image);
    let stored = fs::read(encrypted_file(&cluster, 0, layer)).unwrap();

    service.set_down(true);
    let outage = Instant::now();
    let refused = wait_for_some("pulls to end", cache + SLACK, || {
        let answer = node.get(&blob_path(OWN, layer));
        assert!(answer.status != 200 || answer.body == layer.bytes());
        Some(answer).filter(|answer| answer.status != 200)
    });
    // The node renews the key every third of the cache time, so about two thirds were left.
    assert!(outage.elapsed() > cache / 2, "pulls ended after {:?}", outage.elapsed());
    let text = refused.text();
    assert!(refused.status == 503 && text.contains(&key) && text.contains(&host), "{}: {text}", refused.status);

    // The node must also start without the service, and leave alone the files that it cannot open.
    cluster.kill(0);
    cluster.restart(0);
    assert_eq!(node.get(&blob_path(OWN, layer)).status, 503);
    service.set_down(false);
    wait_for_status(std::slice::from_ref(&node), OWN, 200, cache + SLACK);
    pull(&node, OWN, "latest", &image);
    assert!(fs::read(encrypted_file(&cluster, 0, layer)).unwrap() == stored);
    assert_nothing_quarantined(&cluster);
}

/// Its object in the bucket would need the source's key until it was uploaded again.
#[test]
fn a_layer_under_an_external_key_is_mounted_only_under_the_same_key() {
    let service = KeyService::start();
    let (cluster, _credentials) = start(1, &service.address.to_string(), Duration::from_secs(3));
    let (aws, root, key, image) =
        (cluster.aws(0), push::root(&cluster, 0), service.create_key(), marked_image(9, 9000));
    aws.ecr("PutAccountSetting", &json!({"name": "BLOB_MOUNTING", "value": "ENABLED"}));
    for (repository, key) in [(OWN, &key), ("same/app", &key), (OTHER, &aws.create_key())] {
        create_repository(&cluster, repository, key);
    }
    push::image(&root, OWN, "latest", &image);
    let mount = |to: &str| format!("/v2/{to}/blobs/uploads/?mount={}&from={OWN}", image.layers()[0].digest());
    assert_eq!(["same/app", OTHER].map(|to| root.request("POST", &mount(to), &[], b"").status), [201, 202]);
}
