//! Tests pushes that rely on blobs which only the bucket has.

use cluster_tests::{
    Image,
    clients::{ObjectServer, required},
    cluster::Builder,
    wait_for,
};

use super::fixture::{APP, bucket_table, empty_disk, pull_from, push_through, restart_all, wait_until_stored};
use crate::support::{
    common::{WAIT_TIMEOUT, blob_path},
    damage::start_accepting_pushes,
    push,
};

#[test]
fn a_push_uploads_the_layers_of_a_bucket_that_is_down() {
    let Some(mut server) = required(ObjectServer::minio(), "minio") else { return };
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 1).config(&bucket_table(&server)));
    let image = Image::oci(5910, &[1000]);
    push_through(&cluster, 0, APP, &image);
    wait_until_stored(&cluster, 0, image.blobs.len());
    restart_all(&mut cluster, empty_disk);
    let (node, layer) = (push::root(&cluster, 0), blob_path(APP, &image.layers()[0]));
    assert_eq!((node.head(&layer).status, push::manifest(&node, APP, "v2", &image).status), (200, 201));

    server.stop();
    // The node learns of the outage from a failed request.
    push::blob(&node, APP, &Image::oci(5911, &[1000]).layers()[0]);
    wait_for("the layer to count as missing", WAIT_TIMEOUT, || node.head(&layer).status == 404);
    assert_eq!(push::manifest(&node, APP, "v3", &image).status, 404);
    push_through(&cluster, 0, APP, &image);
    pull_from(&cluster, 0, APP, &image);
}
