//! `flotilla node drain`: moves a node's blobs and its Raft vote to other nodes, and optionally waits until that is
//! done.

use std::time::Duration;

use clap::Args;
use flotilla_aws::flotilla::{ClusterNode, DrainNode, DrainNodeInput, GetStatusOutput, MoveProgress, NodeState};
use flotilla_base::{ByteLen, count};

use crate::{
    cluster::status::StatusPoller,
    error::CliError,
    output::{
        plain,
        progress::{Progress, ProgressUpdate},
    },
    session::{Report, Session},
    time_arg,
};

#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:\n  flotilla node drain n3 --wait && flotilla node delete n3")]
pub struct DrainOptions {
    /// Name or id
    pub node: String,
    /// Wait until everything is moved
    #[arg(long)]
    pub wait: bool,
    /// How long to wait at most, such as 2h
    #[arg(long, value_name = "TIME", requires = "wait")]
    pub timeout: Option<String>,
    /// Milliseconds between polls of --wait
    #[arg(long, value_name = "N", default_value_t = 1000, hide = true)]
    pub every_ms: u64,
}

pub(super) async fn run(options: &DrainOptions, session: &Session) -> Result<Report, CliError> {
    let timeout = options.timeout.as_deref().map(time_arg::span).transpose()?.map(Duration::from_secs);
    let mut done = session.call::<DrainNode>(&DrainNodeInput { node: options.node.clone() }).await?;
    let name = plain(&done.node.node_name);
    if options.wait {
        let mut progress = Progress::new();
        let wait = wait(&done.node, Duration::from_millis(options.every_ms), session, &mut progress);
        let outcome = match timeout {
            Some(timeout) => tokio::time::timeout(timeout, wait).await.unwrap_or_else(|_| {
                Err(CliError::Outcome(format!("{name} is not drained yet; it continues to drain, so wait again")))
            }),
            None => wait.await,
        };
        progress.end();
        done.warnings.extend(outcome?);
        done.node.drained = true;
    }
    let mut report = session.report(&done, || match options.wait {
        true => format!("{name} is drained: `flotilla node delete {name}` removes it\n"),
        false => format!("{name} is draining: `flotilla node drain {name} --wait` shows the progress\n"),
    });
    report.notes.extend(done.warnings);
    Ok(report)
}

/// Waits until the node is drained, and returns the cluster's warnings that name it then. Fails if the node leaves the
/// cluster or the status cannot be fetched.
async fn wait(
    node: &ClusterNode,
    every: Duration,
    session: &Session,
    progress: &mut Progress,
) -> Result<Vec<String>, CliError> {
    let (mut watcher, name) = (StatusPoller::new(session, every), format!("node '{}'", node.node_name));
    loop {
        let status = watcher.next().await?;
        match step(&status, &node.node_id)? {
            Some(step) => progress.show(&step),
            None => return Ok(status.warnings.into_iter().filter(|warning| warning.contains(&name)).collect()),
        }
    }
}

/// Returns the progress of the drain, or `None` if the node is drained.
fn step(status: &GetStatusOutput, id: &str) -> Result<Option<ProgressUpdate>, CliError> {
    let node = status.nodes.iter().find(|node| node.node_id == id);
    let Some(node) = node.filter(|node| !matches!(node.state, NodeState::Removed | NodeState::Lost)) else {
        return Err(CliError::Outcome("the node left the cluster before it was drained".into()));
    };
    if node.drained {
        return Ok(None);
    }
    let name = &node.node_name;
    // Count repairs too, because the nodes report some of a drain's moves as repairs. They do so whenever they find
    // only one copy of a blob. For example, that happens in a drain that leaves only two nodes.
    let moving = || status.cluster.repair.iter().chain(&status.cluster.rebalance);
    let sum = |of: fn(&MoveProgress) -> u64| moving().map(of).fold(0, u64::saturating_add);
    let (bytes_left, bytes_moved) = (sum(|moving| moving.bytes_left), sum(|moving| moving.bytes_moved));
    let waits_for: String = status.cluster.ring_waits_for.iter().map(|sentence| format!("; {sentence}")).collect();
    let step = if bytes_left > 0 {
        let blobs_left = sum(|moving| moving.blobs_left);
        ProgressUpdate {
            text: format!("{name}: {} in {} to move{waits_for}", ByteLen(bytes_left), count(blobs_left, "blob")),
            fraction: Some((bytes_moved, bytes_moved.saturating_add(bytes_left))),
            seconds_left: moving().filter_map(|moving| moving.seconds_left).max(),
        }
    } else if !waits_for.is_empty() {
        ProgressUpdate {
            text: format!("{name}: {}", status.cluster.ring_waits_for.join("; ")),
            ..ProgressUpdate::default()
        }
    } else if status.cluster.voters.iter().any(|voter| voter == id) {
        ProgressUpdate { text: format!("{name}: its vote is being moved to another node"), ..ProgressUpdate::default() }
    } else {
        ProgressUpdate {
            text: format!("{name}: the other nodes have not confirmed their copies yet"),
            ..ProgressUpdate::default()
        }
    };
    Ok(Some(step))
}

#[cfg(test)]
mod tests {
    use flotilla_aws::flotilla::DrainNodeOutput;

    use super::*;
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const DRAINING: &str =
        r#"{"node": {"nodeId": "02", "nodeName": "n2"}, "warnings": ["two nodes are left: one has the vote"]}"#;

    fn status(node: &str, cluster: &str) -> String {
        format!(r#"{{"cluster": {cluster}, "nodes": [{{"nodeId": "02", "nodeName": "n2", {node}}}]}}"#)
    }

    #[tokio::test]
    async fn starting_a_drain_prints_a_hint_and_warnings() {
        let node = FakeNode::start(&[(200, DRAINING)]).await;
        let report = execute_line(&node, &["node", "drain", "n2"]).await.unwrap();
        assert_eq!(report.text, "n2 is draining: `flotilla node drain n2 --wait` shows the progress\n");
        assert!(report.notes.contains(&"two nodes are left: one has the vote".to_owned()));
    }

    #[tokio::test]
    async fn waiting_ends_when_the_node_is_drained() {
        let moving = status(
            r#""state": "DRAINING""#,
            r#"{"rebalance": {"blobsLeft": 1, "bytesLeft": 1024, "bytesMoved": 1024, "secondsLeft": 9}}"#,
        );
        let drained = status(r#""state": "DRAINING", "drained": true"#, "{}");
        let replies: [(u16, &str); 4] = [(200, DRAINING), (200, &moving), (FakeNode::DISCONNECT, ""), (200, &drained)];
        let line = ["node", "drain", "n2", "--wait", "--every-ms", "1"];
        let node = FakeNode::start(&replies).await;
        let report = execute_line(&node, &line).await.unwrap();
        assert_eq!(report.text, "n2 is drained: `flotilla node delete n2` removes it\n");
        assert_eq!(calls(&node).len(), 4);
        let node = FakeNode::start(&replies).await;
        let report = execute_line(&node, &[&line[..], &["--json"]].concat()).await.unwrap();
        let output: DrainNodeOutput = serde_json::from_str(&report.text).unwrap();
        assert!(output.node.drained);
    }

    #[tokio::test]
    async fn waiting_ends_with_the_warnings_about_the_node() {
        let status = r#"{"nodes": [{"nodeId": "02", "drained": true}], "warnings": ["node 'n2' a", "node 'n21' b"]}"#;
        let node = FakeNode::start(&[(200, DRAINING), (200, status)]).await;
        let notes = execute_line(&node, &["node", "drain", "n2", "--wait"]).await.unwrap().notes.join("; ");
        assert!(notes.contains("node 'n2' a") && !notes.contains("n21"), "{notes}");
    }

    #[tokio::test]
    async fn waiting_fails_if_the_node_is_lost() {
        let lost = status(r#""state": "LOST""#, "{}");
        let node = FakeNode::start(&[(200, DRAINING), (200, &lost)]).await;
        let error = execute_line(&node, &["node", "drain", "n2", "--wait"]).await.unwrap_err();
        assert_eq!((error.code(), calls(&node).len()), (1, 2));
    }

    #[test]
    fn progress_lines_say_what_the_drain_waits_for() {
        let text = |node: &str, cluster: &str| {
            let status = serde_json::from_str(&status(node, cluster)).unwrap();
            step(&status, "02").unwrap().unwrap().text
        };
        let draining = r#""state": "DRAINING""#;
        assert!(text(draining, r#"{"voters": ["02"]}"#).contains("vote"));
        assert!(text(draining, "{}").contains("not confirmed"));
        let waiting =
            r#"{"voters": ["02"], "ringWaitsFor": ["n1 is verifying its copies (3 so far)", "n3 copies 2 blobs"]}"#;
        assert_eq!(text(draining, waiting), "n2: n1 is verifying its copies (3 so far); n3 copies 2 blobs");
        let moving = r#"{"rebalance": {"blobsLeft": 1, "bytesLeft": 1024}}"#;
        assert_eq!(text(draining, moving), "n2: 1 KiB in 1 blob to move");
        let both =
            r#"{"repair": {"blobsLeft": 2, "bytesLeft": 2048}, "rebalance": {"blobsLeft": 1, "bytesLeft": 1024}}"#;
        assert_eq!(text(draining, both), "n2: 3 KiB in 3 blobs to move");
    }
}
