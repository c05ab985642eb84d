use std::time::Duration;

use flotilla_base::LogIndex;
use flotilla_runtime::Published;
use flotilla_state::View;
use tokio::sync::{mpsc, oneshot, watch};

use crate::{Unavailable, collector::RETRY_AFTER, way::Way};

/// The timeout of a read barrier. A quorum answers within one heartbeat, and replacing a failed leader takes about this
/// long.
pub(crate) const DEADLINE: Duration = Duration::from_secs(2);
/// Maximum number of callers that can be queued for a barrier round.
pub(crate) const WAITING: usize = 8_192;

pub(crate) type Waiting = oneshot::Sender<Result<LogIndex, Unavailable>>;

/// Serves read barriers until the node stops. One round at a time asks the leader for its read index, on behalf of all
/// queued callers. A caller that arrives during a round waits for the next one, because a round only covers changes
/// acknowledged before it began.
pub(crate) async fn run(
    way: Way,
    view: Published<View>,
    mut queue: mpsc::Receiver<Waiting>,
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
            _ = way.fence.wait() => None,
            round = tokio::time::timeout(DEADLINE, round(&way, view.clone())) => round.ok().flatten(),
        };
        let answer = index.ok_or(Unavailable { retry_after: RETRY_AFTER });
        for waiting in waiting {
            // Sending fails only if the caller has stopped waiting.
            let _ = waiting.send(answer);
        }
    }
}

async fn round(way: &Way, mut view: Published<View>) -> Option<LogIndex> {
    let index = way.read_index().await;
    view.wait_until(|view| view.applied >= index).await?;
    Some(index)
}
