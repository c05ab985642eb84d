//! Searches a log that every node keeps for itself, such as the audit log and the pull log.
//!
//! The lines of all nodes are sorted into one fixed order. So each page of results continues exactly where the previous
//! page ended, even if new lines were written in between.

use std::{fmt, str::FromStr, time::Duration};

use bytes::{Bytes, BytesMut};
use flotilla_base::{NodeId, Timestamp};
use flotilla_peer::{Answer, FaultKind, Health, Peers, Protocol};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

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

/// Sends `request` to all of `nodes` at once. Returns each node's name with its answer. A node that the failure
/// detector suspects is not waited for.
pub async fn ask_nodes<P: Protocol>(
    peers: &Peers,
    health: &Health,
    nodes: Vec<(NodeId, String)>,
    request: &P::Request,
) -> Vec<(String, Answered<P::Response>)> {
    let (asked, names): (Vec<_>, Vec<_>) =
        nodes.into_iter().map(|(id, name)| (ask::<P>(peers, health, id, request), name)).unzip();
    names.into_iter().zip(join_all(asked).await).collect()
}

async fn ask<P: Protocol>(peers: &Peers, health: &Health, id: NodeId, request: &P::Request) -> Answered<P::Response> {
    if health.is_suspect(id) {
        return Err(Unanswered::Failed);
    }
    match peers.call::<P>(id, request).await {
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
