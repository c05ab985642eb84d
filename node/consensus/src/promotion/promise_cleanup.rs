//! Releases a promotion promise whose candidate crashed before deciding. The candidate forgets the attempt when it
//! restarts, so without this check the promising node would stay out of Raft forever.
//!
//! This is safe because a candidate cannot decide without a promise to itself, which it gives before asking the other
//! nodes. If it has none, it must ask them again, and a promise that was requested again meanwhile is kept.

use std::time::Duration;

use flotilla_base::causes;
use flotilla_runtime::Blocking;
use tokio::sync::watch;

use crate::{network::protocol::NeedsPromise, proposal::leader_client::LeaderClient, ticker::Ticker};

/// How often to check for a stale promise. Only an operator waits for this, so it can be slow.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks for a stale promise periodically, until the node stops.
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
    // Keep the promise unless the candidate answers that it is not needed. An unreachable candidate, or one in a later
    // epoch, may rely on it.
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
