use std::{future::Future, time::Duration};

use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::Instrument;

#[cfg(any(test, feature = "test-support"))]
use crate::TaskGate;
use crate::{Backoff, BoxFuture, Timetable, Trail, panics};

/// How long shutdown waits for tasks to finish, such as fills that are syncing their data to disk and tasks that
/// are saving usage counters. Partial blobs are kept even if this time runs out.
pub const TASKS_DEADLINE: Duration = Duration::from_secs(10);
/// The pause before a job that has panicked starts again.
const RESTART: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(60) };

/// Spawns and tracks a node's tasks, so that shutdown can signal them and wait for them. All tasks must be spawned
/// through this type. The three ways to spawn differ in what follows a panic: see [`panics`].
#[derive(Clone, Debug, Default)]
pub struct Tasks {
    tracker: TaskTracker,
    drain: Drain,
    timetable: Timetable,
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

    /// Runs `work`, but cancels it and returns `None` when the node starts shutting down.
    pub async fn unless_begun<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.begun() => None,
            outcome = work => Some(outcome),
        }
    }

    pub fn is_begun(&self) -> bool {
        self.0.is_cancelled()
    }
}

#[derive(Clone, Copy, PartialEq)]
enum OnPanic {
    Exit,
    Continue,
}

impl Tasks {
    /// Creates the task set of a simulated node. A test can use `gate` to freeze or kill the tasks.
    #[cfg(any(test, feature = "test-support"))]
    pub fn with_gate(gate: TaskGate) -> Self {
        Self { gate: Some(gate), ..Self::default() }
    }

    /// Spawns a task that the node cannot do without. If it panics, the process exits.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(task), OnPanic::Exit);
    }

    /// Spawns work that a request has caused, such as a fill. If it panics, only this work fails.
    pub fn spawn_for_request(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(task), OnPanic::Continue);
    }

    /// Spawns a background job, which is `run(state)`. If it panics, it starts again after a pause.
    pub fn spawn_job<S, F>(&self, name: &'static str, state: S, run: fn(S) -> F)
    where
        S: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let drain = self.drain();
        self.spawn(name, async move {
            let mut pause = RESTART.first;
            while panics::catch(name, Box::pin(run(state.clone()))).await
                && drain.unless_begun(tokio::time::sleep(pause)).await.is_some()
            {
                pause = RESTART.next(pause);
            }
        });
    }

    /// Not generic, so that tokio's task machinery is compiled once instead of once for each caller.
    ///
    /// The task works on the same request as the caller, so it inherits the caller's [`Trail`].
    fn spawn_boxed(&self, name: &'static str, task: BoxFuture<'static, ()>, on_panic: OnPanic) {
        let drain = (on_panic == OnPanic::Exit).then(|| self.drain());
        let task = Trail::current().scope(async move {
            // A node that is already stopping finishes that, and keeps its exit code.
            if panics::catch(name, task).await && drain.is_some_and(|drain| !drain.is_begun()) {
                panics::exit(name);
            }
        });
        let task = task.instrument(tracing::debug_span!("task", name));
        #[cfg(any(test, feature = "test-support"))]
        if let Some(gate) = &self.gate {
            self.tracker.spawn(gate.wrap(task));
            return;
        }
        self.tracker.spawn(task);
    }

    pub fn timetable(&self) -> &Timetable {
        &self.timetable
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
