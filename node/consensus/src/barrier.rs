use std::time::Duration;

use flotilla_base::LogIndex;
use flotilla_runtime::Published;
use flotilla_state::View;
use tokio::sync::{mpsc, oneshot, watch};

use crate::{Unavailable, collector::RETRY_AFTER, way::Way};

/// A quorum answers in one heartbeat, and a lost leader is replaced within this or a little more (`protocols.md` §3.1).
pub(crate) const DEADLINE: Duration = Duration::from_secs(2);
/// Callers that may wait for one round.
pub(crate) const WAITING: usize = 8_192;

pub(crate) type Waiting = oneshot::Sender<Result<LogIndex, Unavailable>>;

/// Runs one round at a time for all who came before it was sent; who comes later waits for the next, since a round
/// answers for what was acknowledged before it began. Ends when the node stops.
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
            // Who gave up needs no answer.
            let _ = waiting.send(answer);
        }
    }
}

async fn round(way: &Way, mut view: Published<View>) -> Option<LogIndex> {
    let index = way.read_index().await;
    view.wait_until(|view| view.applied >= index).await?;
    Some(index)
}
