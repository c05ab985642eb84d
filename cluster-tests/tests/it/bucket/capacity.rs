//! Tests a cluster whose disks are smaller than its content.

use cluster_tests::{
    Image,
    clients::{ObjectServer, required},
    cluster::Builder,
    wait_for,
};

use super::fixture::{APP, bucket_table, count_blobs, gauge, objects, pull_from, push_through, wait_until_stored};
use crate::{
    encryption::fixture::{MARKER, assert_no_marker, create_repository, encrypted_file, marked_image},
    support::{
        common::{MIB, WAIT_TIMEOUT},
        damage::start_accepting_pushes,
        runbook::promote_one_of,
    },
};

const SECRET: &str = "own/secret";

#[test]
fn a_cluster_holds_more_than_its_disks_through_an_outage_and_a_promotion() {
    let Some(mut server) = required(ObjectServer::minio(), "minio") else { return };
    let builder = Builder::new(crate::FLOTILLA, 3).env("FLOTILLA_STORAGE_MAX_BYTES", "16 MiB");
    let mut cluster = start_accepting_pushes(builder.config(&bucket_table(&server)));
    create_repository(&cluster, SECRET, &cluster.aws(0).create_key());
    let secret = marked_image(4300, 2 * MIB);
    push_through(&cluster, 0, SECRET, &secret);
    wait_until_stored(&cluster, 0, count_blobs([&secret]));
    let stored = server.get(&objects(&server, &secret.layers()[0])[0]);
    assert!(stored.len() as u64 > 2 * MIB && !String::from_utf8_lossy(&stored).contains(MARKER));

    server.stop();
    let mut images = vec![Image::oci(4301, &[9 * MIB])];
    push_through(&cluster, 1, APP, &images[0]);
    pull_from(&cluster, 2, APP, &images[0]);
    wait_for("the outage to be reported", WAIT_TIMEOUT, || {
        cluster.sum("flotilla_bucket_up", &[]) < 3.0 && gauge(&cluster, 0, "waiting_blobs") == 2.0
    });
    server.start();

    for seed in 4302..4308 {
        images.push(Image::oci(seed, &[4 * MIB]));
        push_through(&cluster, seed as usize % 3, APP, &images[images.len() - 1]);
    }
    let blobs = count_blobs(images.iter().chain([&secret]));
    wait_until_stored(&cluster, 0, blobs);
    wait_for("the bucket to count as up", WAIT_TIMEOUT, || cluster.sum("flotilla_bucket_up", &[]) == 3.0);
    for node in 0..3 {
        images.iter().for_each(|image| pull_from(&cluster, node, APP, image));
    }
    let is_evicted = |node: &usize| !encrypted_file(&cluster, *node, &secret.layers()[0]).exists();
    assert!((0..3).any(|node| is_evicted(&node)), "the encrypted layer is the least recently used");
    (0..3).for_each(|node| pull_from(&cluster, node, SECRET, &secret));
    assert_no_marker(&cluster);
    assert!(cluster.sum("flotilla_bucket_read_bytes_total", &[]) > 0.0);
    assert_eq!(cluster.sum("flotilla_upstream_bytes_total", &[]), 0.0);

    // One disk holds less than half of the images.
    (0..2).for_each(|node| cluster.kill(node));
    promote_one_of(&cluster, &[2]);
    images.push(Image::oci(4308, &[1000]));
    push_through(&cluster, 2, APP, &images[images.len() - 1]);
    wait_until_stored(&cluster, 2, blobs + 2);
    images.iter().for_each(|image| pull_from(&cluster, 2, APP, image));
    pull_from(&cluster, 2, SECRET, &secret);
    assert_eq!(server.list("registry/keep/").len(), 2, "each epoch must have a keep list");
    assert_eq!(server.unfinished_uploads(), [""; 0]);
}
