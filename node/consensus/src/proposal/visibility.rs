//! Some changes must be in effect on every node before they are acknowledged. This module waits until the other nodes
//! have applied such a change.

use std::time::Duration;

use flotilla_base::{LogIndex, NodeId};
use flotilla_peer::{FaultKind, Health, Peers};
use flotilla_runtime::Published;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use crate::network::protocol::{CaughtUp, Obey};

/// How long to wait for the other nodes to apply a change. After this time, the change is acknowledged to the client
/// anyway, and slower nodes apply it a moment later.
pub(crate) const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until all `nodes` have applied or [deferred](crate::catch_up) entry `index`. Nodes that seem to be down are
/// skipped. Returns the nodes that were asked, but did not confirm in time.
pub(crate) async fn wait_until_applied_on(
    peers: &Peers,
    health: &Published<Health>,
    nodes: Vec<NodeId>,
    index: LogIndex,
) -> Vec<NodeId> {
    let known = health.load();
    let mut requests = JoinSet::new();
    let mut unconfirmed = Vec::new();
    for node in nodes.into_iter().filter(|node| !known.is_suspect(*node)) {
        unconfirmed.push(node);
        let peers = peers.clone();
        requests.spawn(async move { (node, confirms(&peers, node, index).await) });
    }
    let deadline = Instant::now() + VISIBILITY_TIMEOUT;
    while let Ok(Some(answer)) = timeout_at(deadline, requests.join_next()).await {
        if let Ok((node, true)) = answer {
            unconfirmed.retain(|unconfirmed| *unconfirmed != node);
        }
    }
    unconfirmed
}

async fn confirms(peers: &Peers, node: NodeId, index: LogIndex) -> bool {
    match peers.call::<Obey>(node, &index).await.map(drop) {
        Err(error) if error.fault() == Some(FaultKind::UnknownProtocol) => {
            peers.call::<CaughtUp>(node, &()).await.is_ok()
        }
        answer => answer.is_ok(),
    }
}
