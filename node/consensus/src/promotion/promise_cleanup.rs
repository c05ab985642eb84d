//! Releases this node's promise to support a forced promotion if the node to be promoted (the *candidate*) has crashed.
//! A restarted candidate forgets an unfinished attempt, so without this check this node would stay out of Raft forever.
//!
//! Releasing is safe if the candidate holds no promise to itself. It cannot finish a promotion without one, and a new
//! attempt asks all nodes again. If such a request arrives during the check, the promise is kept.

use std::time::Duration;

use flotilla_base::causes;
use flotilla_runtime::Blocking;
use tokio::sync::watch;

use crate::{network::protocol::NeedsPromise, proposal::leader_client::LeaderClient, ticker::Ticker};

/// How often to check whether the promotion that this node supports was abandoned. Only an operator waits for this, so
/// it can be slow.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Periodically releases this node's promise if the promotion that it supports was abandoned. Runs until the node
/// stops.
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
    // Keep the promise unless the node to be promoted answers that it no longer needs it. If the call fails, that node
    // may still rely on the promise, or may already have been promoted.
    if !leader_client.peers.call::<NeedsPromise>(to, &epoch).await.is_ok_and(|answer| !answer.head) {
        return;
    }
    let release = move || promises.release_if(|held| *held == promise && promises.request_count() == request_count);
    match blocking.run(release).await {
        Ok(Some(_)) => tracing::info!(%to, "released a stale promotion promise, this node takes part in Raft again"),
        Ok(None) => {}
        Err(error) => tracing::warn!(error = causes(&error), "failed to release a stale promotion promise"),
    }
}
