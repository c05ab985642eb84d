//! Lets this node return to Raft after another node has abandoned its attempt to take over the cluster.
//!
//! In such a takeover (a forced promotion), other nodes promise to support the *candidate*, and stay out of Raft
//! meanwhile. A candidate that crashes forgets its attempt, so they would stay out forever. To prevent that, this node
//! regularly asks the candidate whether it is still trying. If not, this node drops its promise.
//!
//! Dropping the promise cannot harm a takeover:
//! - The candidate says no only if it has no attempt that it could still finish.
//! - A candidate that is back under another id has given up the log that it would have continued.
//! - A new attempt asks every node for a new promise.
//! - If such a request arrives while this node is waiting for the answer, this node keeps its promise.

use std::time::Duration;

use flotilla_base::{NodeId, causes};
use flotilla_runtime::Blocking;
use flotilla_state::ClusterNode;
use tokio::{sync::watch, task::JoinSet};

use crate::{
    network::protocol::{HasRejoined, NeedsPromise},
    proposal::leader_client::LeaderClient,
    ticker::Ticker,
};

/// How often to check whether another node is still trying to take over the cluster. Once it has given up, this node
/// can return to Raft. Noticing that a few seconds late is harmless, because it only delays the operator.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Lets this node return to Raft after another node has given up its attempt to take over the cluster.
///
/// A node stays out of Raft once it has promised to support a takeover. This task periodically asks the node that is
/// taking over whether it is still trying. If not, the task withdraws the promise. Runs until this node stops.
pub(crate) async fn run(leader_client: LeaderClient, blocking: Blocking, stopping: watch::Receiver<bool>) {
    let mut ticker = Ticker::every(CHECK_INTERVAL, stopping);
    while ticker.tick().await {
        tokio::select! {
            () = ticker.stopped() => return,
            () = release_if_stale(&leader_client, blocking) => {}
        }
    }
}

async fn release_if_stale(leader_client: &LeaderClient, blocking: Blocking) {
    let promises = leader_client.writer.promises.clone();
    let request_count = promises.request_count();
    let foreign_promise =
        promises.current().filter(|promise| promise.decided.is_none() && promise.to != leader_client.writer.node);
    let Some(promise) = foreign_promise else { return };
    let (to, epoch) = (promise.to, promise.epoch);
    // This node has promised to let node `to` take over the cluster. Ask `to` whether it still needs the promise, and
    // drop the promise only if the answer is no. If there is no answer, the takeover may still be running or may have
    // succeeded.
    let is_stale = match leader_client.peers.call::<NeedsPromise>(to, &epoch).await {
        Ok(answer) => !answer.head,
        Err(_) => has_rejoined(leader_client, to).await,
    };
    if !is_stale {
        return;
    }
    let release = move || promises.release_if(|held| *held == promise && promises.request_count() == request_count);
    match blocking.run(release).await {
        Ok(Some(_)) => tracing::info!(%to, "released a stale promotion promise, this node takes part in Raft again"),
        Ok(None) => {}
        Err(error) => tracing::warn!(error = causes(&error), "failed to release a stale promotion promise"),
    }
}

/// Asks the other nodes whether the candidate has another id now, under which this node cannot reach it.
async fn has_rejoined(leader_client: &LeaderClient, candidate: NodeId) -> bool {
    let (cluster, mut answers) = (leader_client.view.load().cluster.clone(), JoinSet::new());
    let others = cluster.present().map(ClusterNode::id);
    for node in others.filter(|node| ![candidate, leader_client.writer.node].contains(node)) {
        let peers = leader_client.peers.clone();
        answers.spawn(async move { peers.call::<HasRejoined>(node, &candidate).await.is_ok_and(|answer| answer.head) });
    }
    answers.join_all().await.contains(&true)
}
