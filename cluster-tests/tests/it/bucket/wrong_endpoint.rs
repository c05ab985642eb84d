//! Tests a node that reaches an empty bucket under the cluster's URL.

use cluster_tests::{
    Image,
    clients::{ObjectServer, required},
    cluster::Builder,
    wait_for, wait_for_some,
};
use serde_json::json;

use super::fixture::{APP, bucket_table, count_blobs, push_through, reconfigure, wait_until_stored};
use crate::support::{common::WAIT_TIMEOUT, damage::start_accepting_pushes, runbook::run_on_node};

#[test]
fn a_promotion_does_not_make_an_empty_bucket_the_clusters_while_lost_nodes_may_return() {
    let [Some(right), Some(wrong)] = [(); 2].map(|()| required(ObjectServer::minio(), "minio")) else { return };
    let builder = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]);
    let mut cluster = start_accepting_pushes(builder.config(&bucket_table(&right)));
    let image = Image::oci(4400, &[1000]);
    push_through(&cluster, 0, APP, &image);
    (0..2).for_each(|node| wait_until_stored(&cluster, node, count_blobs([&image])));
    (0..2).for_each(|node| cluster.kill(node));
    reconfigure(&cluster, 1, &bucket_table(&right), &bucket_table(&wrong));
    cluster.restart(1);
    let promote = "flotilla dr promote --yes --nodes n2 --data /var/lib/flotilla";
    wait_for_some("a promotion", WAIT_TIMEOUT, || run_on_node(&cluster, 1, promote).ok());

    let has_written = || !wrong.list("registry/keep/").is_empty();
    let status = || format!("{:?}", cluster.aws(1).try_flotilla("GetStatus", &json!({})));
    wait_for("the probe", WAIT_TIMEOUT, || has_written() || status().contains("has yet to confirm their loss"));
    assert!(!has_written());
    cluster.aws(1).flotilla("RemoveNode", &json!({"node": "n1"}));
    wait_for("the operator's word to count", WAIT_TIMEOUT, has_written);
}
