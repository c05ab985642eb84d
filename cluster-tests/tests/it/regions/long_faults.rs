//! Tests faults that outlast `raft.lost_after_seconds` or overlap, and what the cluster says of itself meanwhile.

mod failback;
mod lost_regions;
mod readiness;
mod recovery_regions;
mod returning;
mod silence;

use cluster_tests::{Client, Cluster};
use serde_json::{Value, json};

const OWN: &str = "own/app";
const SOON_LOST: &str = "[raft]\nlost_after_seconds = 3";

fn warnings(cluster: &Cluster) -> String {
    cluster.aws(0).flotilla("GetStatus", &json!({}))["warnings"].to_string()
}

/// Returns whether the node `asked` calls the recovery region safe, or `None` if it does not list that region.
fn is_recovery_safe(cluster: &Cluster, asked: usize) -> Option<bool> {
    let status = cluster.aws(asked).flotilla("GetRecoveryStatus", &json!({}));
    status["regions"].as_array()?.iter().find(|region| region["region"] == "dr")?["safe"].as_bool()
}

fn listed(cluster: &Cluster, name: &str) -> Value {
    listed_by(cluster, 0, name)
}

fn listed_by(cluster: &Cluster, asked: usize, name: &str) -> Value {
    let mut nodes = cluster.nodes_seen_by(asked).unwrap_or_default().into_iter();
    nodes.find(|node| node["nodeName"] == name && node["state"] != "REMOVED").unwrap_or_default()
}

fn is_ready(node: &Client) -> bool {
    node.try_request("GET", "/readyz", &[], b"").is_ok_and(|answer| answer.status == 200)
}

fn lost_nodes(cluster: &Cluster) -> Option<f64> {
    cluster.node(0).metrics().sum("flotilla_nodes_lost", &["region=\"dr\""])
}
