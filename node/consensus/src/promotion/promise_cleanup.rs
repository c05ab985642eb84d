//! Lets this node return to Raft after a forced promotion was abandoned.
//!
//! In a forced promotion, one node (the *candidate*) takes over the cluster. Other nodes promise to support it, and
//! stay out of Raft meanwhile. If the candidate crashes, it forgets the attempt, and they would stay out forever. So
//! this node regularly asks the candidate whether it still needs the promise, and releases the promise if not.
//!
//! That is safe. The candidate says no only if it has not promised to support itself, and it cannot finish a promotion
//! without that. A new attempt asks all nodes again. If its request arrives during the check, the promise is kept.

use std::time::Duration;

use flotilla_base::causes;
use flotilla_runtime::Blocking;
use tokio::sync::watch;

use crate::{network::protocol::NeedsPromise, proposal::leader_client::LeaderClient, ticker::Ticker};

/// How often to check whether another node has given up the takeover that this node promised to support. The check need
/// not be frequent, because the delay affects only an operator.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Periodically checks whether this node has promised to support a promotion that was since abandoned. If so, releases
/// the promise, so that this node takes part in Raft again. Runs until the node stops.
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
