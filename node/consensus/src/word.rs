//! Releases a promotion promise whose candidate crashed before deciding. The candidate forgets the attempt when it
//! restarts, so without this check the promising node would stay out of Raft forever.
//!
//! This is safe because a candidate cannot decide without a promise to itself, which it gives before asking the other
//! nodes. If it has none, it must ask them again, and a promise that was requested again meanwhile is kept.

use std::time::Duration;

use flotilla_base::causes;
use flotilla_runtime::Blocking;
use tokio::sync::watch;

use crate::{looks::Looks, protocol::NeedsWord, way::Way};

/// How often to check for a stale promise. Only an operator waits for this, so it can be slow.
const LOOK: Duration = Duration::from_secs(5);

/// Checks for a stale promise periodically, until the node stops.
pub(crate) async fn look_after(way: Way, blocking: Blocking, stopping: watch::Receiver<bool>) {
    let mut looks = Looks::every(LOOK, stopping);
    while looks.next().await {
        tokio::select! {
            () = looks.ended() => return,
            () = look(&way, blocking) => {}
        }
    }
}

async fn look(way: &Way, blocking: Blocking) {
    let promises = way.writer.promises.clone();
    let asked = promises.asked();
    let others = promises.held().filter(|promise| promise.decided.is_none() && promise.to != way.writer.node);
    let Some(promise) = others else { return };
    let (to, epoch) = (promise.to, promise.epoch);
    // Keep the promise unless the candidate answers that it is not needed. An unreachable candidate, or one in a later
    // epoch, may rely on it.
    if !way.peers.call::<NeedsWord>(to, &epoch).await.is_ok_and(|answer| !answer.head) {
        return;
    }
    let taken_back = move || promises.take_back(|held| *held == promise && promises.asked() == asked);
    match blocking.run(taken_back).await {
        Ok(Some(_)) => tracing::info!(%to, "released a stale promotion promise, this node takes part in Raft again"),
        Ok(None) => {}
        Err(error) => tracing::warn!(error = causes(&error), "failed to release a stale promotion promise"),
    }
}
