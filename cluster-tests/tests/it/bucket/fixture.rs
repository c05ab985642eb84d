//! Helpers for clusters that keep their blobs below `registry/` in MinIO.

use std::fs;

use cluster_tests::{Cluster, Content, Image, clients::ObjectServer, process::files_below, wait_for};

use crate::support::{
    common::{WAIT_TIMEOUT, pull},
    push,
};

pub const APP: &str = "own/app";

pub fn bucket_table(server: &ObjectServer) -> String {
    format!("[bucket]\n{}", server.section("registry"))
}

/// Returns the keys of the blob's objects.
#[track_caller]
pub fn objects(server: &ObjectServer, blob: &Content) -> Vec<String> {
    let listed = server.list(&format!("registry/blobs/{}/", blob.digest().replace(':', "/")));
    listed.into_iter().map(|(key, _)| key).collect()
}

pub fn gauge(cluster: &Cluster, node: usize, name: &str) -> f64 {
    cluster.node(node).metrics().sum(&format!("flotilla_bucket_{name}"), &[]).unwrap()
}

/// Waits until `node` knows that the bucket has at least `blobs` blobs, and that no other waits for its upload.
#[track_caller]
pub fn wait_until_stored(cluster: &Cluster, node: usize, blobs: usize) {
    wait_for("the bucket to have every blob", WAIT_TIMEOUT, || {
        gauge(cluster, node, "blobs") >= blobs as f64 && gauge(cluster, node, "waiting_blobs") == 0.0
    });
}

pub fn count_blobs<'a>(images: impl IntoIterator<Item = &'a Image>) -> usize {
    images.into_iter().map(|image| image.blobs.len()).sum()
}

/// Pushes an image with its digest's first digits as its tag.
#[track_caller]
pub fn push_through(cluster: &Cluster, node: usize, repository: &str, image: &Image) {
    push::image(&push::root(cluster, node), repository, &image.digest()[7..15], image);
}

#[track_caller]
pub fn pull_from(cluster: &Cluster, node: usize, repository: &str, image: &Image) {
    pull(&push::root(cluster, node), repository, &image.digest()[7..15], image);
}

/// Stops all nodes, calls `change` for each, and starts them again.
#[track_caller]
pub fn restart_all(cluster: &mut Cluster, change: impl Fn(&Cluster, usize)) {
    (0..cluster.len()).for_each(|node| cluster.kill(node));
    (0..cluster.len()).for_each(|node| change(cluster, node));
    cluster.restart_all();
    cluster.wait_until_healthy();
}

/// Removes all complete blobs of a stopped node, as if it had evicted them.
pub fn empty_disk(cluster: &Cluster, node: usize) {
    files_below(&cluster.node(node).folder().join("blobs/sealed"))
        .iter()
        .for_each(|file| fs::remove_file(file).unwrap());
}

/// Replaces text in the configuration file of a node.
pub fn reconfigure(cluster: &Cluster, node: usize, from: &str, to: &str) {
    let file = cluster.node(node).folder().with_extension("toml");
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains(from), "{text}");
    fs::write(file, text.replace(from, to)).unwrap();
}
