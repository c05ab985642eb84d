//! `flotilla node`: lists, drains, removes and approves the nodes of the cluster.

mod drain;
mod requests;

use clap::Subcommand;
pub use drain::DrainOptions;
use flotilla_aws::flotilla::{
    ClusterNode, ListNodes, ListNodesInput, NodeRole, NodeState, RemoveNode, RemoveNodeInput, RemoveNodeOutput,
    ReweightNode, ReweightNodeInput, SetMaintenance, SetMaintenanceInput,
};
use flotilla_base::{ByteLen, Timestamp};

use crate::{
    error::CliError,
    output::{duration, plain, table},
    session::{Report, Session},
    time_arg,
};

#[derive(Subcommand, Clone, Debug)]
pub enum NodeCommand {
    /// List the nodes
    List {
        /// Also list nodes that were removed or lost
        #[arg(long)]
        all: bool,
        /// List the nodes that are waiting for your approval
        #[arg(long, conflicts_with = "all")]
        waiting: bool,
    },
    /// Announce that a node will be down for a while; it remains a voter, and its blobs are not copied to other nodes
    #[command(after_help = "Example:\n  flotilla node maintenance n2 --for 30m")]
    Maintenance {
        /// Name or id
        node: String,
        /// Duration of the maintenance from now, such as 30m; at most one day
        #[arg(long = "for", value_name = "TIME", required_unless_present = "end", conflicts_with = "end")]
        for_time: Option<String>,
        /// End the maintenance: the node is back
        #[arg(long)]
        end: bool,
    },
    /// Prepare a node to leave: other nodes take over its blobs and its Raft vote. To undo this, the node must join
    /// again
    Drain(DrainOptions),
    /// Remove a node permanently; its certificate is no longer accepted
    Delete {
        /// Name or id
        node: String,
        /// Use if the node's disk may have been copied. Replaces the cluster's keys and certificate authority, revokes
        /// all user tokens, and lists the upstream credentials that you have to replace
        #[arg(long)]
        compromised: bool,
    },
    /// Change the share of its region's blobs that a node stores
    Update {
        /// Name or id
        node: String,
        /// Weight from 1 to 16; the node's share depends on its weight relative to the other nodes
        #[arg(long)]
        weight: u32,
    },
    /// The earlier spelling of `update --weight`
    #[command(hide = true)]
    Weight { node: String, weight: u32 },
    /// The earlier spelling of `list --waiting`
    #[command(hide = true)]
    Requests,
    /// Admit a waiting node
    Approve {
        /// The fingerprint that the waiting node prints, or at least its first eight digits
        fingerprint: String,
    },
    /// Reject a waiting node
    Refuse {
        /// The fingerprint that the waiting node prints, or at least its first eight digits
        fingerprint: String,
    },
}

pub(crate) async fn run(command: NodeCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        NodeCommand::List { all, waiting: false } => {
            let listed = session.call::<ListNodes>(&ListNodesInput { include_gone: all }).await?;
            Ok(session.report(&listed, || nodes_table(&listed.nodes, session.now)))
        }
        NodeCommand::Maintenance { node, for_time, end: _ } => {
            let for_seconds = for_time.map(|time| time_arg::span(&time)).transpose()?;
            let done = session.call::<SetMaintenance>(&SetMaintenanceInput { node, for_seconds }).await?;
            let name = plain(&done.node.node_name);
            Ok(session.report(&done, || match for_seconds {
                Some(seconds) => format!("{name} may be away for {}\n", duration(seconds)),
                None => format!("{name} is back\n"),
            }))
        }
        NodeCommand::Drain(options) => drain::run(&options, session).await,
        NodeCommand::Delete { node, compromised } => {
            let done = session.call::<RemoveNode>(&RemoveNodeInput { node, compromised }).await?;
            let mut report = session.report(&done, || removed(&done));
            report.notes.extend(done.warnings);
            Ok(report)
        }
        NodeCommand::Update { node, weight } | NodeCommand::Weight { node, weight } => {
            let done = session.call::<ReweightNode>(&ReweightNodeInput { node, weight: Some(weight) }).await?;
            let node = &done.node;
            Ok(session.report(&done, || {
                let share = share(node.ring_share);
                format!(
                    "{} has weight {}: {share} of region {}\n",
                    plain(&node.node_name),
                    node.weight,
                    plain(&node.region)
                )
            }))
        }
        NodeCommand::List { waiting: true, .. } | NodeCommand::Requests => requests::list(session).await,
        NodeCommand::Approve { fingerprint } => requests::approve(fingerprint, session).await,
        NodeCommand::Refuse { fingerprint } => requests::refuse(fingerprint, session).await,
    }
}

fn removed(done: &RemoveNodeOutput) -> String {
    let mut text = format!("removed {} ({})\n", plain(&done.node.node_name), plain(&done.node.node_id));
    if !done.secrets_to_replace.is_empty() {
        text += "the node could decrypt these secrets: change them at their upstreams, then `flotilla secret create`\n";
        text += &done.secrets_to_replace.iter().map(|name| format!("  {}\n", plain(name))).collect::<String>();
    }
    if !done.access_keys_to_replace.is_empty() {
        text += "the node could decrypt these access keys: `flotilla key rotate`, then `flotilla key delete`\n";
        text += &done.access_keys_to_replace.iter().map(|id| format!("  {}\n", plain(id))).collect::<String>();
    }
    text
}

pub(crate) fn nodes_table(nodes: &[ClusterNode], now: Timestamp) -> String {
    let known = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    let rows = nodes.iter().map(|node| {
        let report = node.report.as_ref();
        let disk = |used, max| format!("{} of {}", ByteLen(used), ByteLen(max));
        [
            node.node_name.clone(),
            role(node.role).to_owned(),
            format!("{}/{}", node.region, node.zone),
            state(node, now),
            share(node.ring_share),
            known(report.map(|report| disk(report.storage.used_bytes, report.storage.max_bytes))),
            known(node.applied_lag.map(|lag| lag.to_string())),
            known(report.map(|report| report.fills_in_flight.to_string())),
            known(node.rtt_milliseconds.map(|rtt| format!("{rtt:.1} ms"))),
        ]
    });
    table(["NODE", "ROLE", "PLACE", "STATE", "SHARE", "DISK", "LAG", "DOWNLOADS", "RTT"], rows)
}

fn role(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Leader => "leader",
        NodeRole::Voter => "voter",
        NodeRole::Learner => "learner",
        NodeRole::None => "-",
    }
}

fn state(node: &ClusterNode, now: Timestamp) -> String {
    let mut text = match node.state {
        NodeState::Joining => "joining",
        NodeState::Active => "active",
        NodeState::Draining if node.drained => "drained",
        NodeState::Draining => "draining",
        NodeState::Removed => "removed",
        NodeState::Lost => "lost",
    }
    .to_owned();
    let is_gone = matches!(node.state, NodeState::Removed | NodeState::Lost);
    if let Some(until) = node.maintenance_until.filter(|until| *until > now.seconds() && !is_gone) {
        text += &format!(", may be away for {}", duration((until - now.seconds()) as u64));
    }
    if let Some(progress) = &node.catching_up {
        text += &format!(", catching up ({})", plain(progress));
    }
    for (holds, what) in [(node.suspect, "not heard"), (node.stopping, "stopping"), (node.disk_full, "disk full")] {
        if holds {
            text += &format!(", {what}");
        }
    }
    text
}

fn share(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const NODE: &str = r#"{"node": {"nodeId": "02", "nodeName": "n2", "region": "eu", "state": "ACTIVE", "ringShare": 0.25, "weight": 2}}"#;

    #[test]
    fn a_node_that_catches_up_shows_its_progress() {
        let node = serde_json::from_str(r#"{"state": "JOINING", "catchingUp": "installing"}"#).unwrap();
        assert_eq!(super::state(&node, flotilla_base::Timestamp(0)), "joining, catching up (installing)");
    }

    #[tokio::test]
    async fn nodes_are_listed_with_their_role_and_state() {
        let reply = r#"{"nodes": [{"nodeId": "02", "nodeName": "n2", "region": "eu", "zone": "b", "state": "DRAINING",
            "role": "LEARNER", "maintenanceUntil": 99999999999.0, "diskFull": true, "rttMilliseconds": 1.25, "appliedLag": 7},
            {"nodeId": "03", "nodeName": "n3", "region": "eu", "zone": "b", "state": "DRAINING", "drained": true}]}"#;
        let node = FakeNode::start(&[(200, reply)]).await;
        let report = execute_line(&node, &["node", "list", "--all"]).await.unwrap();
        let lines: Vec<&str> = report.text.lines().collect();
        assert!(lines[1].starts_with("n2    learner  eu/b   draining, may be away for "), "{}", lines[1]);
        assert!(lines[1].contains(", disk full"), "{}", lines[1]);
        assert!(lines[2].starts_with("n3    -        eu/b   drained "), "{}", lines[2]);
        assert_eq!(calls(&node), [("ListNodes".into(), r#"{"includeGone":true}"#.into())]);
    }

    #[tokio::test]
    async fn maintenance_begins_and_ends() {
        let node = FakeNode::start(&[(200, NODE), (200, NODE)]).await;
        let begun = execute_line(&node, &["node", "maintenance", "n2", "--for", "30m"]).await.unwrap();
        assert_eq!(begun.text, "n2 may be away for 30m\n");
        let ended = execute_line(&node, &["node", "maintenance", "n2", "--end"]).await.unwrap();
        assert_eq!(ended.text, "n2 is back\n");
        let bodies: Vec<String> = calls(&node).into_iter().map(|(_, body)| body).collect();
        assert_eq!(bodies, [r#"{"node":"n2","forSeconds":1800}"#, r#"{"node":"n2"}"#]);
        for wrong in [&["n2"][..], &["n2", "--for", "30m", "--end"], &["n2", "--for", "soon"], &["n2", "--for", "2d"]] {
            let line = [&["node", "maintenance"], wrong].concat();
            assert_eq!(execute_line(&node, &line).await.unwrap_err().code(), 2, "{wrong:?}");
        }
    }

    #[tokio::test]
    async fn removing_a_compromised_node_lists_the_credentials_to_replace() {
        let reply = r#"{"node": {"nodeId": "02", "nodeName": "n2"}, "warnings": ["one voter is left"],
            "secretsToReplace": ["ecr-pullthroughcache/hub"], "accessKeysToReplace": ["AKIA1"]}"#;
        let node = FakeNode::start(&[(200, reply)]).await;
        let report = execute_line(&node, &["node", "remove", "n2", "--compromised"]).await.unwrap();
        assert!(report.text.starts_with("removed n2 (02)\n") && report.text.contains("  ecr-pullthroughcache/hub\n"));
        assert!(report.text.contains("  AKIA1\n"), "{}", report.text);
        assert!(report.notes.contains(&"one voter is left".to_owned()));
        assert_eq!(calls(&node)[0].1, r#"{"node":"n2","compromised":true}"#);
    }

    #[tokio::test]
    async fn setting_a_weight_prints_the_new_share() {
        let node = FakeNode::start(&[(200, NODE)]).await;
        let report = execute_line(&node, &["node", "weight", "n2", "2"]).await.unwrap();
        assert_eq!(report.text, "n2 has weight 2: 25 % of region eu\n");
        assert_eq!(execute_line(&node, &["node", "weight", "n2", "0"]).await.unwrap_err().code(), 2);
    }
}
