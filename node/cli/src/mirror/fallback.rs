//! Finds the nodes of another region that clients can fall back to when no node of their own region answers.

use std::net::IpAddr;

use flotilla_aws::flotilla::{ClusterNode, NodeState};

use crate::{client::transport::Endpoint, error::CliError};

/// Returns one endpoint for each active node in `region`, in the order of `nodes`. Loopback addresses are used only if
/// `on_this_machine` is set.
pub(super) fn endpoints(nodes: &[ClusterNode], region: &str, on_this_machine: bool) -> Result<Vec<Endpoint>, CliError> {
    let serving = || nodes.iter().filter(|node| node.state == NodeState::Active);
    let there: Vec<&ClusterNode> = serving().filter(|node| node.region == region).collect();
    if there.is_empty() {
        let mut regions: Vec<&str> = serving().map(|node| node.region.as_str()).collect();
        regions.sort_unstable();
        regions.dedup();
        return Err(CliError::Usage(format!("no node serves in region '{region}', only in {}", regions.join(", "))));
    }
    let endpoints: Vec<Endpoint> = there.iter().filter_map(|node| address(node, on_this_machine)).collect();
    if endpoints.is_empty() {
        let names: Vec<&str> = there.iter().map(|node| node.node_name.as_str()).collect();
        return Err(CliError::Outcome(format!(
            "no node of region '{region}' has an address that clients can reach: set http.advertise on {}",
            names.join(", ")
        )));
    }
    Ok(endpoints)
}

/// Returns the node's first usable address. One is enough, because all addresses of a node become unreachable when the
/// node fails.
fn address(node: &ClusterNode, on_this_machine: bool) -> Option<Endpoint> {
    let mut endpoints = node.http_addresses.iter().filter_map(|address| address.parse::<Endpoint>().ok());
    endpoints.find(|endpoint| on_this_machine || !is_loopback(endpoint))
}

pub(super) fn is_loopback(endpoint: &Endpoint) -> bool {
    let host = endpoint.uri().host().unwrap_or_default();
    let address = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || address.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    fn node(name: &str, region: &str, state: NodeState, addresses: &[&str]) -> ClusterNode {
        ClusterNode {
            node_name: name.into(),
            region: region.into(),
            state,
            http_addresses: addresses.iter().map(|address| (*address).to_owned()).collect(),
            ..ClusterNode::default()
        }
    }

    fn found(nodes: &[ClusterNode], on_this_machine: bool) -> Result<Vec<String>, CliError> {
        Ok(endpoints(nodes, "eu", on_this_machine)?.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn each_active_node_of_the_region_contributes_one_address() {
        let nodes = [
            node("n1", "us", NodeState::Active, &["http://10.1.0.1:5000"]),
            node("n2", "eu", NodeState::Active, &["http://127.0.0.1:5000", "https://n2.example", "https://10.2.0.2"]),
            node("n3", "eu", NodeState::Draining, &["https://n3.example"]),
            node("n4", "eu", NodeState::Active, &["http://[::1]:5000", "http://localhost:5000"]),
            node("n5", "eu", NodeState::Active, &["http://10.2.0.5:5000"]),
        ];
        assert_eq!(found(&nodes, false).unwrap(), ["https://n2.example", "http://10.2.0.5:5000"]);
        assert_eq!(
            found(&nodes, true).unwrap(),
            ["http://127.0.0.1:5000", "http://[::1]:5000", "http://10.2.0.5:5000"],
            "loopback addresses must be used if the cluster is on this machine, as with `flotilla dev`"
        );
        let unreachable = found(&nodes[3..4], false).unwrap_err();
        assert!(unreachable.to_string().contains("http.advertise on n4"), "{unreachable}");
        let nobody = found(&nodes[..1], false).unwrap_err();
        assert_eq!((nobody.code(), nobody.to_string().contains("only in us")), (2, true), "{nobody}");
    }

    const NODES: &str = r#"{"nodes": [
        {"nodeName": "n1", "region": "us", "state": "ACTIVE", "httpAddresses": ["http://127.0.0.1:1"]},
        {"nodeName": "n2", "region": "eu", "state": "ACTIVE", "httpAddresses": ["http://127.0.0.1:2"]},
        {"nodeName": "n3", "region": "ap", "state": "ACTIVE", "httpAddresses": ["http://127.0.0.1:3"]}]}"#;

    #[tokio::test]
    async fn fallback_nodes_follow_the_explicit_endpoints() {
        let node = FakeNode::start(&[(200, NODES)]).await;
        let line = ["mirror", "containerd", "--fallback-region", "eu", "--fallback-region", "ap"];
        let report = execute_line(&node, &line).await.unwrap();
        let hosts: Vec<&str> = report.text.lines().filter(|line| line.starts_with("[host.")).collect();
        let near = format!("[host.\"{}\"]", node.endpoint());
        assert_eq!(hosts, [near.as_str(), "[host.\"http://127.0.0.1:2\"]", "[host.\"http://127.0.0.1:3\"]"]);
        assert!(report.notes.iter().any(|note| note.contains("eu, ap")), "{:?}", report.notes);
        let calls: Vec<String> = calls(&node).into_iter().map(|(call, _)| call).collect();
        assert_eq!(calls, ["ListNodes"]);
    }

    #[tokio::test]
    async fn fallback_regions_are_rejected_for_docker() {
        let node = FakeNode::start(&[]).await;
        let refused = execute_line(&node, &["mirror", "docker", "--fallback-region", "eu"]).await.unwrap_err();
        assert_eq!((refused.code(), calls(&node).len()), (2, 0), "{refused}");
    }
}
