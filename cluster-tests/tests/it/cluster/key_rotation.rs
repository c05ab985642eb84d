//! Tests a rotation of the cluster key that a node misses.

use std::time::Duration;

use cluster_tests::{cluster::Builder, wait_for};
use serde_json::json;

use crate::support::common::WAIT_TIMEOUT;

/// The leader may still be dialling the node with its old certificate. The node then gets the log, and so is not
/// isolated, although it trusts no new certificate and lacks the key to issue its own.
#[test]
fn a_node_that_returns_right_after_a_rotation_gets_the_new_key() {
    let mut cluster = Builder::new(crate::FLOTILLA, 3).start();
    let secret = json!({"Name": "ecr-pullthroughcache/hub", "SecretString": "a value"});
    cluster.aws(0).secrets("CreateSecret", &secret);
    let away = if cluster.leader(0) == 2 { 1 } else { 2 };
    cluster.kill(away);
    // This pause makes the rotation end early in one of the leader's attempts to connect.
    std::thread::sleep(Duration::from_secs(2));
    cluster.node(0).run(&["key", "rotate", "--cluster"]);
    cluster.restart(away);
    cluster.wait_until_healthy();
    wait_for("the node to decrypt the secret", WAIT_TIMEOUT, || {
        let read = cluster.aws(away).try_secrets("GetSecretValue", &json!({"SecretId": secret["Name"]}));
        read.is_ok_and(|read| read["SecretString"] == secret["SecretString"])
    });
}
