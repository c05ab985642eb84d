//! The policy for panics. A panic is counted and logged, and ends the smallest thing that can start afresh:
//!
//! | Spawned with | After a panic |
//! |---|---|
//! | [`Tasks::spawn_for_request`], or a connection's `JoinSet` | Only that work fails. |
//! | [`Tasks::spawn_job`] | The job starts again after a pause. |
//! | [`Tasks::spawn`] | The process exits, and its supervisor starts it again. |
//!
//! A worker's panic is its owner's: pass the result of each join through [`propagate`].
//!
//! Exiting after every panic would be simpler. But requests and jobs work on what clients and upstreams send. One image
//! that makes a job panic would stop each node that becomes the leader, and end all pulls. A job is built to be
//! interrupted anywhere, so starting it again is safe. The other tasks own channels and sockets that a second attempt
//! would not have.
//!
//! [`Tasks::spawn`]: crate::Tasks::spawn
//! [`Tasks::spawn_job`]: crate::Tasks::spawn_job
//! [`Tasks::spawn_for_request`]: crate::Tasks::spawn_for_request

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    task::Poll,
};

use tokio::task::JoinError;

use crate::BoxFuture;

static COUNT: AtomicU64 = AtomicU64::new(0);
static EXIT: OnceLock<fn(&'static str)> = OnceLock::new();

/// The payload with which a task unwinds because the runtime is shutting down. That is no fault.
pub(crate) struct RuntimeStopped;

/// Starts counting panics, and sets the function that ends the process. It is given the name of the failed task.
/// Without this call, as in tests, the process continues. A second call has no effect.
pub fn install(exit: fn(&'static str)) {
    if EXIT.set(exit).is_ok() {
        // A hook also sees the tasks that libraries spawn.
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            COUNT.fetch_add(1, Ordering::Relaxed);
            print(panic);
        }));
    }
}

/// Returns the number of panics in this process since [`install`].
pub fn count() -> u64 {
    COUNT.load(Ordering::Relaxed)
}

/// Returns a worker's result, or `None` if the worker was aborted.
///
/// # Panics
/// Continues the worker's panic in the caller.
pub fn propagate<T>(joined: Result<T, JoinError>) -> Option<T> {
    match joined.map_err(JoinError::try_into_panic) {
        Ok(result) => Some(result),
        Err(Ok(panic)) => resume_unwind(panic),
        Err(Err(_aborted)) => None,
    }
}

/// Runs `task` to its end. Logs a panic, and returns whether there was one.
pub(crate) async fn catch(name: &'static str, mut task: BoxFuture<'static, ()>) -> bool {
    poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(cx))) {
        Ok(polled) => polled.map(|()| false),
        Err(panic) if panic.is::<RuntimeStopped>() => Poll::Ready(false),
        Err(panic) => {
            let message = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref().copied());
            tracing::error!(task = name, panic = message, "a task panicked, which is a bug in Flotilla");
            Poll::Ready(true)
        }
    })
    .await
}

pub(crate) fn exit(task: &'static str) {
    if let Some(exit) = EXIT.get() {
        exit(task);
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use parking_lot::Mutex;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::{TASKS_DEADLINE, Tasks, Workers};

    static EXITS: Mutex<Vec<&str>> = Mutex::new(Vec::new());

    fn has_exited_for(task: &str) -> bool {
        EXITS.lock().contains(&task)
    }

    fn tasks() -> Tasks {
        install(|task| EXITS.lock().push(task));
        Tasks::default()
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_panic_of_a_task_that_the_running_node_needs_ends_the_process() {
        let (tasks, before) = (tasks(), count());
        tasks.spawn("needed", async { panic!("on purpose") });
        tasks.spawn_for_request("request", async { panic!("on purpose") });
        tasks.spawn("finished", async {});
        tasks.spawn("cancelled", async { resume_unwind(Box::new(RuntimeStopped)) });
        let drain = tasks.drain();
        tasks.spawn("stopping", async move {
            drain.begun().await;
            panic!("on purpose");
        });
        sleep(Duration::from_secs(1)).await;
        assert!(tasks.finish(TASKS_DEADLINE).await);
        let exits = ["needed", "request", "finished", "cancelled", "stopping"].map(has_exited_for);
        assert_eq!(exits, [true, false, false, false, false]);
        assert!(count() >= before + 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_whose_worker_panics_starts_again_after_growing_pauses() {
        let (tasks, began, starts) = (tasks(), Instant::now(), Arc::new(Mutex::new(Vec::new())));
        tasks.spawn_job("job", (began, starts.clone()), |(began, starts)| async move {
            starts.lock().push(began.elapsed().as_secs());
            let mut workers = Workers::default();
            workers.ensure(&(), || async { panic!("on purpose") });
            workers.join().await;
        });
        sleep(Duration::from_secs(200)).await;
        assert_eq!(*starts.lock(), [0, 1, 3, 7, 15, 31, 63, 123, 183]);
        assert!(!has_exited_for("job"));
        assert!(tasks.finish(Duration::from_millis(1)).await, "the pause must not delay a shutdown");
    }
}
