use std::{future::Future, time::Duration};

use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::Instrument;

#[cfg(any(test, feature = "test-support"))]
use crate::TaskGate;
use crate::{BoxFuture, Trail};

/// How long shutdown waits for tasks to finish, such as fills that are syncing their data to disk and tasks that
/// are saving usage counters. Partial blobs are kept even if this time runs out.
pub const TASKS_DEADLINE: Duration = Duration::from_secs(10);

/// Spawns and tracks a node's tasks, so that shutdown can signal them and wait for them. All tasks must be spawned
/// through this type.
#[derive(Clone, Debug, Default)]
pub struct Tasks {
    tracker: TaskTracker,
    drain: Drain,
    /// The gate that freezes or kills the tasks. Only simulated nodes have one.
    #[cfg(any(test, feature = "test-support"))]
    gate: Option<TaskGate>,
}

/// A signal that fires when the node starts shutting down.
#[derive(Clone, Debug, Default)]
pub struct Drain(CancellationToken);

impl Drain {
    /// Waits until the node starts shutting down. Cancel safe.
    pub async fn begun(&self) {
        self.0.cancelled().await;
    }

    pub fn is_begun(&self) -> bool {
        self.0.is_cancelled()
    }
}

impl Tasks {
    /// Creates the task set of a simulated node. A test can use `gate` to freeze or kill the tasks.
    #[cfg(any(test, feature = "test-support"))]
    pub fn with_gate(gate: TaskGate) -> Self {
        Self { gate: Some(gate), ..Self::default() }
    }

    /// Spawns a task. It works on the same request as the caller, so it inherits the caller's [`Trail`] (the clusters
    /// that the request has passed through).
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(task));
    }

    /// Not generic, so that tokio's task machinery is compiled once instead of once for each caller.
    fn spawn_boxed(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let task = Trail::current().scope(task);
        let task = task.instrument(tracing::debug_span!("task", name));
        #[cfg(any(test, feature = "test-support"))]
        if let Some(gate) = &self.gate {
            self.tracker.spawn(gate.wrap(task));
            return;
        }
        self.tracker.spawn(task);
    }

    pub fn drain(&self) -> Drain {
        self.drain.clone()
    }

    /// Signals every task to finish, without waiting.
    pub fn begin_drain(&self) {
        self.drain.0.cancel();
    }

    /// Signals every task to finish, and waits up to `deadline`. Returns whether all tasks finished in time.
    pub async fn finish(&self, deadline: Duration) -> bool {
        self.begin_drain();
        self.tracker.close();
        tokio::time::timeout(deadline, self.tracker.wait()).await.is_ok()
    }
}
