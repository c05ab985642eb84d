//! Runs the cluster-wide jobs on the leader, and nowhere else.

use std::{future::Future, sync::Arc, time::Duration};

use flotilla_runtime::{Drain, Host};
use tokio::time::sleep;

use crate::RaftGroup;

/// The time between two checks of the leadership.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Spawns a job that starts `run(state)` each time this node becomes the leader. That work is cancelled when the node
/// stops leading or shuts down, and the next leader finds what remains.
pub(crate) fn spawn_leader_job<S, F>(
    host: &Host,
    group: Arc<dyn RaftGroup>,
    name: &'static str,
    state: S,
    run: fn(S) -> F,
) where
    S: Clone + Send + Sync + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    host.tasks.spawn_job(name, (group, host.tasks.drain(), state, run), |(group, drain, state, run)| async move {
        drain.unless_begun(while_leading(&*group, &drain, || Box::pin(run(state.clone())))).await;
    });
}

/// Starts `work` each time this node becomes the leader, and cancels it when the node stops leading. Returns when
/// `work` does, or when a node that does not lead shuts down.
pub(crate) async fn while_leading<F: Future<Output = ()>>(group: &dyn RaftGroup, drain: &Drain, work: impl Fn() -> F) {
    loop {
        let elected = async {
            // A new leader first catches up, because the log records what the previous one has done.
            while !(group.is_leader() && !group.is_clock_wrong() && group.barrier().await) {
                sleep(CHECK_INTERVAL).await;
            }
        };
        let deposed = async {
            while group.is_leader() {
                sleep(CHECK_INTERVAL).await;
            }
        };
        let Some(()) = drain.unless_begun(elected).await else { return };
        tokio::select! {
            biased;
            () = deposed => {}
            () = work() => return,
        }
    }
}
