//! Tests a node that finds the cluster's objects missing, as it does at a wrong endpoint.

use cluster_tests::{
    Image,
    clients::{ObjectServer, required},
    cluster::Builder,
    wait_for, wait_for_some,
};
use serde_json::json;

use super::fixture::{
    APP, bucket_table, count_blobs, empty_disk, objects, push_through, reconfigure, wait_until_stored,
};
use crate::support::{common::WAIT_TIMEOUT, damage::start_accepting_pushes, runbook::promote_one_of};

#[test]
fn a_promotion_does_not_make_an_empty_bucket_the_clusters_while_lost_nodes_may_return() {
    let [Some(right), Some(wrong)] = [(); 2].map(|()| required(ObjectServer::minio(), "minio")) else { return };
    let builder = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr", "dr"]);
    let mut cluster = start_accepting_pushes(builder.config(&bucket_table(&right)));
    let third = cluster.newcomer(&cluster.token(&json!({}))).1.start();
    cluster.adopt(third);
    let image = Image::oci(4400, &[1000]);
    push_through(&cluster, 0, APP, &image);
    (0..3).for_each(|node| wait_until_stored(&cluster, node, count_blobs([&image])));
    (0..3).for_each(|node| cluster.kill(node));
    for node in [1, 2] {
        reconfigure(&cluster, node, &bucket_table(&right), &bucket_table(&wrong));
        cluster.restart(node);
    }
    promote_one_of(&cluster, &[1, 2]);
    wait_for("both survivors to be active", WAIT_TIMEOUT, || {
        let is_active = |node: &&serde_json::Value| node["state"] == "ACTIVE" && node["suspect"] != true;
        cluster.nodes_seen_by(2).is_ok_and(|nodes| nodes.iter().filter(is_active).count() == 2)
    });

    let has_written = || !wrong.list("registry/keep/").is_empty();
    let status = |node: usize| format!("{:?}", cluster.aws(node).try_flotilla("GetStatus", &json!({})));
    let doubts = |node: usize| status(node).contains("has yet to confirm their loss");
    wait_for("the probes", WAIT_TIMEOUT, || has_written() || (doubts(1) && doubts(2)));
    assert!(!has_written());
    cluster.aws(1).flotilla("RemoveNode", &json!({"node": "n1"}));
    wait_for("the operator's word to count", WAIT_TIMEOUT, has_written);
}

#[test]
fn a_removal_warns_of_blobs_whose_objects_the_bucket_does_not_deliver() {
    let [Some(right), Some(wrong)] = [(); 2].map(|()| required(ObjectServer::minio(), "minio")) else { return };
    let builder = Builder::new(crate::FLOTILLA, 3).regions(&["home", "far", "farther"]);
    let (mut cluster, image) =
        (start_accepting_pushes(builder.config(&bucket_table(&right))), Image::oci(4401, &[1000]));
    push_through(&cluster, 0, APP, &image);
    (0..3).for_each(|node| wait_until_stored(&cluster, node, count_blobs([&image])));
    (0..3).for_each(|node| cluster.kill(node));
    for node in [1, 2] {
        empty_disk(&cluster, node);
        reconfigure(&cluster, node, &bucket_table(&right), &bucket_table(&wrong));
        cluster.restart(node);
    }
    let remove = || cluster.aws(1).try_flotilla("RemoveNode", &json!({"node": "n1"})).ok();
    let warnings = wait_for_some("the removal", WAIT_TIMEOUT, remove)["warnings"].to_string();
    assert!(warnings.contains("'n1' may have the last copies of 2 pushed blobs"), "{warnings}");
}

#[test]
fn a_survivor_counts_a_blob_as_missing_if_the_bucket_has_lost_it_unnoticed() {
    let Some(server) = required(ObjectServer::minio(), "minio") else { return };
    let builder = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]);
    let (mut cluster, image) =
        (start_accepting_pushes(builder.config(&bucket_table(&server))), Image::oci(4402, &[1000, 2000]));
    push_through(&cluster, 0, APP, &image);
    (0..2).for_each(|node| wait_until_stored(&cluster, node, count_blobs([&image])));
    (0..2).for_each(|node| cluster.kill(node));
    empty_disk(&cluster, 1);
    server.delete(&objects(&server, &image.layers()[0])[0]);
    cluster.restart(1);
    wait_for("the survivor to count the loss", WAIT_TIMEOUT, || {
        let status = cluster.aws(1).try_flotilla("GetRecoveryStatus", &json!({})).unwrap_or_default();
        status["missingBlobs"] == 1 && status["bucketOnlyBlobs"] == 2
    });
}
