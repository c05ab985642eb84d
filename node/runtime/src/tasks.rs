use std::{future::Future, time::Duration};

use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::Instrument;

#[cfg(any(test, feature = "test-support"))]
use crate::Gate;
use crate::Trail;

/// Until fills have put down what they hold and the counters are proposed. Partials survive a harder end too.
pub const TASKS_DEADLINE: Duration = Duration::from_secs(10);

/// Named tasks that are told to finish and waited for. The only way to spawn.
#[derive(Clone, Debug, Default)]
pub struct Tasks {
    tracker: TaskTracker,
    drain: Drain,
    /// Of a simulated node.
    #[cfg(any(test, feature = "test-support"))]
    gate: Option<Gate>,
}

/// Resolves when the node begins to stop.
#[derive(Clone, Debug, Default)]
pub struct Drain(CancellationToken);

impl Drain {
    /// Cancel safe.
    pub async fn begun(&self) {
        self.0.cancelled().await;
    }

    pub fn is_begun(&self) -> bool {
        self.0.is_cancelled()
    }
}

impl Tasks {
    /// Of a simulated node: its tasks live and stand still as `gate` says.
    #[cfg(any(test, feature = "test-support"))]
    pub fn behind(gate: Gate) -> Self {
        Self { gate: Some(gate), ..Self::default() }
    }

    /// The task has the [`Trail`] of who spawns it: it works on the same request.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let task = Trail::current().scope(task);
        let task = task.instrument(tracing::debug_span!("task", name));
        #[cfg(any(test, feature = "test-support"))]
        if let Some(gate) = &self.gate {
            self.tracker.spawn(gate.guard(task));
            return;
        }
        self.tracker.spawn(task);
    }

    pub fn drain(&self) -> Drain {
        self.drain.clone()
    }

    /// Asks every task to finish, and waits for none.
    pub fn begin_drain(&self) {
        self.drain.0.cancel();
    }

    /// Asks every task to finish; `false` when some had not by `deadline`.
    pub async fn finish(&self, deadline: Duration) -> bool {
        self.begin_drain();
        self.tracker.close();
        tokio::time::timeout(deadline, self.tracker.wait()).await.is_ok()
    }
}
