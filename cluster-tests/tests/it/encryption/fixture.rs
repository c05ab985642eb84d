//! Images with a marker, the search for it, and checks of encrypted repositories.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::{Client, Cluster, Content, Image, aws::Aws, http::Response, process::files_below, wait_for};
use serde_json::{Value, json};

use crate::support::{
    cluster::change_and_wait,
    common::{WAIT_TIMEOUT, blob_path, manifest_path},
    damage::blob_file,
    push,
};

pub const MARKER: &str = "marker-of-a-confidential-layer";

/// Returns an uncompressed layer that has `marker` in every KiB, so that any stored part of it contains the marker.
pub fn marked_layer(marker: &str, seed: u64, file_bytes: u64) -> Content {
    let mut bytes = Content::seeded(seed, file_bytes).bytes().to_vec();
    bytes
        .as_chunks_mut::<1024>()
        .0
        .iter_mut()
        .for_each(|chunk| chunk[..marker.len()].copy_from_slice(marker.as_bytes()));
    Content::files(&[("data", 0o644, bytes.into())])
}

/// Returns an image whose only layer has the [`MARKER`].
pub fn marked_image(seed: u64, file_bytes: u64) -> Image {
    Image::of_layers(seed, vec![marked_layer(MARKER, seed, file_bytes)])
}

/// Returns the files below `folder` that contain `text`.
pub fn files_with(text: &str, folder: &Path) -> Vec<String> {
    assert!(folder.is_dir(), "{}", folder.display());
    // grep is far faster than this crate, which is not optimised. It exits with 2 if a node removes a file meanwhile.
    let output = Command::new("grep").env("LC_ALL", "C").args(["-rlsF", text]).arg(folder).output().unwrap();
    assert!(output.status.code().is_some() && output.stderr.is_empty(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

/// Returns the files of all nodes that contain `text`.
pub fn node_files_with(text: &str, cluster: &Cluster) -> Vec<String> {
    (0..cluster.len()).flat_map(|node| files_with(text, cluster.node(node).folder())).collect()
}

#[track_caller]
pub fn assert_no_marker(cluster: &Cluster) {
    assert_eq!(node_files_with(MARKER, cluster), [""; 0], "these files have plaintext");
}

pub fn encrypted_file(cluster: &Cluster, node: usize, blob: &Content) -> PathBuf {
    blob_file(cluster, node, blob).with_extension("enc")
}

/// Returns whether the node has the complete blob as ciphertext, and in no other form.
pub fn is_encrypted(cluster: &Cluster, node: usize, blob: &Content) -> bool {
    encrypted_file(cluster, node, blob).exists() && !blob_file(cluster, node, blob).exists()
}

#[track_caller]
pub fn wait_until_encrypted_everywhere(cluster: &Cluster, image: &Image) {
    wait_for("every node to have the image as ciphertext", WAIT_TIMEOUT, || {
        (0..cluster.len()).all(|node| image.blobs.iter().all(|blob| is_encrypted(cluster, node, blob)))
    });
}

pub fn encrypted_with(key: &str) -> Value {
    json!({"encryptionType": "KMS", "kmsKey": key})
}

/// Creates a repository that `key` encrypts, and returns its description.
#[track_caller]
pub fn create_repository(cluster: &Cluster, name: &str, key: &str) -> Value {
    let input = json!({"repositoryName": name, "encryptionConfiguration": encrypted_with(key)});
    change_and_wait(cluster, 0, |aws| aws.ecr("CreateRepository", &input))["repository"].take()
}

#[track_caller]
pub fn create_plain_repository(cluster: &Cluster, name: &str) {
    change_and_wait(cluster, 0, |aws| aws.ecr("CreateRepository", &json!({"repositoryName": name})));
}

/// Calls a KMS operation that takes only the key, and returns once all nodes have applied it.
#[track_caller]
pub fn change_key(cluster: &Cluster, operation: &str, key: &str) {
    change_and_wait(cluster, 0, |aws| aws.kms(operation, &json!({"KeyId": key})));
}

/// Returns the id at the end of a key's ARN.
pub fn key_id(arn: &str) -> &str {
    arn.rsplit('/').next().unwrap()
}

#[track_caller]
pub fn set_aes256(cluster: &Cluster, value: &str) {
    let input = json!({"name": "AES256_ENCRYPTION", "value": value});
    change_and_wait(cluster, 0, |aws| aws.ecr("PutAccountSetting", &input));
}

/// Returns the repository's entry in `DescribeRepositorySettings`.
#[track_caller]
pub fn settings(aws: &Aws, repository: &str) -> Value {
    aws.flotilla("DescribeRepositorySettings", &json!({"repositoryName": repository}))["repositorySettings"][0].take()
}

#[track_caller]
pub fn assert_denied(response: &Response, key: &str) {
    let text = response.text();
    assert!(response.status == 403 && response.error_code() == "DENIED", "{}: {text}", response.status);
    assert!(text.contains(key), "the error does not name {key}: {text}");
}

/// Asserts that `node` refuses the manifest and the blobs of `repository:latest`, and names `key`.
#[track_caller]
pub fn assert_pulls_denied(node: &Client, repository: &str, image: &Image, key: &str) {
    for reference in ["latest", image.digest()] {
        assert_denied(&node.get(&manifest_path(repository, reference)), key);
    }
    for blob in &image.blobs {
        assert_denied(&node.get(&blob_path(repository, blob)), key);
    }
}

/// Asserts that `node` refuses a new upload and a new tag for `image`, and names `key`.
#[track_caller]
pub fn assert_pushes_denied(node: &Client, repository: &str, image: &Image, key: &str) {
    assert_denied(&node.request("POST", &format!("/v2/{repository}/blobs/uploads/"), &[], b""), key);
    assert_denied(&push::manifest(node, repository, "refused", image), key);
}

/// Asserts that no node has taken a blob for damaged.
#[track_caller]
pub fn assert_nothing_quarantined(cluster: &Cluster) {
    for node in 0..cluster.len() {
        assert_eq!(blob_files(cluster, node, "quarantine"), Vec::<PathBuf>::new());
    }
    assert_eq!(cluster.sum("flotilla_blobs_damaged_total", &[]), 0.0);
}

/// Returns the data files in one folder of a node's blob store, such as `partial`.
pub fn blob_files(cluster: &Cluster, node: usize, folder: &str) -> Vec<PathBuf> {
    let mut files = files_below(&cluster.node(node).folder().join("blobs").join(folder));
    files.retain(|file| file.extension().is_none_or(|extension| extension == "enc"));
    files
}

pub fn has_encrypted_name(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "enc")
}

/// Runs a command of `flotilla` against node 0, asserts its exit code, and returns everything that it printed.
#[track_caller]
pub fn flotilla(cluster: &Cluster, line: &str, exit_code: i32) -> String {
    let output = cluster.node(0).command(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(exit_code), "flotilla {line}:\n{printed}");
    printed
}
