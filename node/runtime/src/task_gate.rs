use std::{
    collections::BTreeMap,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use parking_lot::{Mutex, MutexGuard};

/// Freezes or kills all tasks of a simulated node, to imitate `SIGSTOP` and `SIGKILL`. A task can be stopped at any
/// await point, and gets no warning. Clones control the same tasks.
#[derive(Clone, Debug, Default)]
pub struct TaskGate(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    mode: Mode,
    /// The wakers of the pending tasks, which are woken when the mode changes.
    wakers: BTreeMap<u64, Waker>,
    next: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Mode {
    #[default]
    Open,
    /// Tasks are not polled, as after `SIGSTOP`.
    Frozen,
    /// Every task is dropped at its current await point, as after `SIGKILL`.
    Dead,
}

impl TaskGate {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub fn freeze(&self) {
        self.set(Mode::Frozen);
    }

    pub fn thaw(&self) {
        self.set(Mode::Open);
    }

    /// Drops all tasks. A killed gate cannot be reopened.
    pub fn kill(&self) {
        self.set(Mode::Dead);
    }

    pub fn is_open(&self) -> bool {
        self.lock().mode == Mode::Open
    }

    fn set(&self, mode: Mode) {
        let wakers = {
            let mut state = self.lock();
            if state.mode == Mode::Dead {
                return;
            }
            state.mode = mode;
            std::mem::take(&mut state.wakers)
        };
        wakers.into_values().for_each(Waker::wake);
    }

    pub(crate) fn wrap(&self, task: impl Future<Output = ()> + Send + 'static) -> GatedTask {
        let number = {
            let mut state = self.lock();
            state.next += 1;
            state.next
        };
        GatedTask { gate: self.clone(), number, task: Some(Box::pin(task)) }
    }
}

pub(crate) struct GatedTask {
    gate: TaskGate,
    number: u64,
    task: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Future for GatedTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mode = {
            let mut state = self.gate.lock();
            state.wakers.insert(self.number, cx.waker().clone());
            state.mode
        };
        let is_pending = match (mode, &mut self.task) {
            (Mode::Frozen, task) => task.is_some(),
            (Mode::Open, Some(task)) => task.as_mut().poll(cx).is_pending(),
            (Mode::Dead, _) | (Mode::Open, None) => false,
        };
        if is_pending {
            return Poll::Pending;
        }
        self.task = None;
        Poll::Ready(())
    }
}

impl Drop for GatedTask {
    fn drop(&mut self) {
        self.gate.lock().wakers.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicU64, Ordering},
        time::Duration,
    };

    use super::*;
    use crate::Tasks;

    #[tokio::test(start_paused = true)]
    async fn a_frozen_task_makes_no_progress_and_a_killed_one_is_dropped() {
        let (gate, steps) = (TaskGate::default(), Arc::new(AtomicU64::new(0)));
        let tasks = Tasks::with_gate(gate.clone());
        let counted = steps.clone();
        tasks.spawn("count", async move {
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
        let seconds = |seconds: u64| tokio::time::sleep(Duration::from_millis(seconds * 1000 + 500));
        seconds(2).await;
        gate.freeze();
        assert_eq!(steps.load(Ordering::Relaxed), 2);
        seconds(10).await;
        assert_eq!(steps.load(Ordering::Relaxed), 2);
        gate.thaw();
        // Time kept passing while the task was frozen, so its pending sleep ends immediately and counts once.
        seconds(1).await;
        assert!((3..=5).contains(&steps.load(Ordering::Relaxed)));
        assert_eq!(Arc::strong_count(&steps), 2);
        gate.kill();
        seconds(1).await;
        assert_eq!(Arc::strong_count(&steps), 1, "a killed task must drop its values");
        gate.thaw();
        assert!(!gate.is_open());
    }
}
