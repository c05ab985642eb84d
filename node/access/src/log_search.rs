//! Searches a log that every node keeps for itself, such as the audit log and the pull log.
//!
//! The lines of all nodes are sorted into one fixed order. So each page of results continues exactly where the previous
//! page ended, even if new lines were written in between.

use std::{fmt, str::FromStr, time::Duration};

use bytes::{Bytes, BytesMut};
use flotilla_base::Timestamp;
use flotilla_peer::{Answer, FaultKind, Health, Peers, Protocol};
use flotilla_registry::NodeRecord;
use flotilla_state::{Cluster, Refounding, View};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

/// What a search calls the nodes of the cluster whose backup was restored.
const BEFORE_RESTORE: &str = "the nodes before the restore";

/// Maximum size of another node's response. A thousand lines need far less.
const ANSWER_LIMIT_BYTES: usize = 8 << 20;

/// How long a node may take to send its lines, once it has found them.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// The sort key of a line. It puts the lines of all nodes into one order: by time, then by node, then by line number.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    pub time: Timestamp,
    pub node: String,
    pub number: u64,
}

/// The head and the lines of a node's answer.
pub type Answered<T> = Result<(T, Bytes), Unanswered>;

/// The reason for which a node's lines are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unanswered {
    OlderRelease,
    Failed,
}

/// Returns the nodes whose lines a search must have, or else report as missing. A lost node counts until an operator
/// has removed or replaced it.
pub fn searched_nodes(cluster: &Cluster) -> Vec<NodeRecord> {
    cluster.present().chain(cluster.missing()).map(|node| node.record.clone()).collect()
}

/// Returns the names of the removed and replaced nodes that may have written lines in the period, each with the time it
/// left. A restore replaces all nodes, and their names are unknown.
pub fn departed_nodes(
    view: &View,
    (since, until): (Timestamp, Timestamp),
    is_selected: impl Fn(&NodeRecord) -> bool,
) -> Vec<(String, Timestamp)> {
    let cluster = &view.cluster;
    let departed = cluster.departures.iter().filter_map(|(id, left_at)| Some((&cluster.get(*id)?.record, *left_at)));
    // A node that has rejoined also took the lines of its former ids along.
    let had_joined =
        |name: &str| cluster.nodes.values().any(|it| it.record.name == name && it.record.joined_at <= until);
    let named = departed.filter(|(node, _)| is_selected(node) && had_joined(&node.name));
    let founded_at = cluster.nodes.values().map(|node| node.record.joined_at).min();
    let restored_at = founded_at.filter(|_| Refounding::recorded_time(&view.settings).is_some());
    let all = named.map(|(node, left_at)| (node.name.clone(), left_at));
    let all = all.chain(restored_at.map(|at| (BEFORE_RESTORE.to_owned(), at)));
    all.filter(|(_, left_at)| *left_at >= since).collect()
}

/// Sends `request` to all of `nodes` at once. Returns each node's name with its answer. A lost or suspect node is not
/// waited for.
pub async fn ask_nodes<P: Protocol>(
    peers: &Peers,
    health: &Health,
    nodes: Vec<NodeRecord>,
    request: &P::Request,
) -> Vec<(String, Answered<P::Response>)> {
    let answers = join_all(Vec::from_iter(nodes.iter().map(|node| ask::<P>(peers, health, node, request)))).await;
    nodes.into_iter().map(|node| node.name).zip(answers).collect()
}

async fn ask<P: Protocol>(
    peers: &Peers,
    health: &Health,
    node: &NodeRecord,
    request: &P::Request,
) -> Answered<P::Response> {
    if node.state.is_gone() || health.is_suspect(node.id) {
        return Err(Unanswered::Failed);
    }
    match peers.call::<P>(node.id, request).await {
        Ok(answer) => timeout(BODY_TIMEOUT, collect(answer)).await.ok().flatten().ok_or(Unanswered::Failed),
        Err(error) if error.fault() == Some(FaultKind::UnknownProtocol) => Err(Unanswered::OlderRelease),
        Err(_) => Err(Unanswered::Failed),
    }
}

async fn collect<T>(mut answer: Answer<T>) -> Option<(T, Bytes)> {
    let mut text = BytesMut::new();
    while let Some(chunk) = answer.body.chunk().await {
        text.extend_from_slice(&chunk.ok()?);
        if text.len() > ANSWER_LIMIT_BYTES {
            return None;
        }
    }
    Some((answer.head, text.freeze()))
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.time.0, self.number, self.node)
    }
}

impl FromStr for LogPosition {
    type Err = InvalidPosition;

    fn from_str(text: &str) -> Result<Self, InvalidPosition> {
        let mut parts = text.splitn(3, '/');
        let mut number = || parts.next()?.parse().ok();
        let (time, number) = (number().ok_or(InvalidPosition)?, number().ok_or(InvalidPosition)?);
        let node = parts.next().ok_or(InvalidPosition)?.to_owned();
        Ok(Self { time: Timestamp(time), node, number })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid position in a log")]
pub struct InvalidPosition;
