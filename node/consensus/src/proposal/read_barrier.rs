use std::time::Duration;

use flotilla_base::LogIndex;
use flotilla_runtime::Published;
use flotilla_state::View;
use tokio::sync::{mpsc, oneshot, watch};

use crate::{
    Unavailable,
    proposal::{leader_client::LeaderClient, proposal_batcher::RETRY_AFTER},
};

/// Maximum time that a read waits for this node to catch up with the leader. Catching up normally takes at most one
/// heartbeat. The limit is longer, to leave about enough time for electing a new leader.
pub(crate) const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of callers that can wait at once for this node to catch up with the leader.
pub(crate) const MAX_WAITERS: usize = 8_192;

pub(crate) type Waiter = oneshot::Sender<Result<LogIndex, Unavailable>>;

/// Serves read barriers until the node stops. A read barrier waits until this node has applied all changes acknowledged
/// so far.
///
/// Callers are served in rounds, with one request to the leader per round. A caller that arrives during a round waits
/// for the next one. The running round could miss a change that was acknowledged just before that caller arrived.
pub(crate) async fn run(
    leader_client: LeaderClient,
    view: Published<View>,
    mut queue: mpsc::Receiver<Waiter>,
    mut stopping: watch::Receiver<bool>,
) {
    loop {
        let first = tokio::select! {
            _ = stopping.wait_for(|stopping| *stopping) => return,
            first = queue.recv() => first,
        };
        let Some(first) = first else { return };
        let mut waiting = vec![first];
        while let Ok(next) = queue.try_recv() {
            waiting.push(next);
        }
        let index = tokio::select! {
            biased;
            _ = leader_client.fence.wait() => None,
            round = tokio::time::timeout(BARRIER_TIMEOUT, round(&leader_client, view.clone())) => round.ok().flatten(),
        };
        let answer = index.ok_or(Unavailable { retry_after: RETRY_AFTER });
        for waiting in waiting {
            // Sending fails only if the caller has stopped waiting.
            let _ = waiting.send(answer);
        }
    }
}

async fn round(leader_client: &LeaderClient, mut view: Published<View>) -> Option<LogIndex> {
    let index = leader_client.read_index().await;
    view.wait_until(|view| view.applied >= index).await?;
    Some(index)
}
