use std::{
    collections::BTreeMap,
    future::Future,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

/// Freezes or kills the tasks of a simulated node, as a signal would a process: at any await point, and without notice.
/// Clones share one gate.
#[derive(Clone, Debug, Default)]
pub struct Gate(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    manner: Manner,
    /// The wakers of the pending tasks, which are woken when the mode changes.
    asleep: BTreeMap<u64, Waker>,
    next: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Manner {
    #[default]
    Open,
    /// Tasks are not polled, as after `SIGSTOP`.
    Frozen,
    /// Every task is dropped at its current await point, as after `SIGKILL`.
    Dead,
}

impl Gate {
    fn lock(&self) -> MutexGuard<'_, State> {
        // Ignoring poisoning is safe, because no critical section can leave the state half updated.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn freeze(&self) {
        self.set(Manner::Frozen);
    }

    pub fn thaw(&self) {
        self.set(Manner::Open);
    }

    /// Drops all tasks. A killed gate cannot be reopened.
    pub fn kill(&self) {
        self.set(Manner::Dead);
    }

    pub fn is_open(&self) -> bool {
        self.lock().manner == Manner::Open
    }

    fn set(&self, manner: Manner) {
        let asleep = {
            let mut state = self.lock();
            if state.manner == Manner::Dead {
                return;
            }
            state.manner = manner;
            std::mem::take(&mut state.asleep)
        };
        asleep.into_values().for_each(Waker::wake);
    }

    pub(crate) fn guard(&self, task: impl Future<Output = ()> + Send + 'static) -> Guarded {
        let number = {
            let mut state = self.lock();
            state.next += 1;
            state.next
        };
        Guarded { gate: self.clone(), number, task: Some(Box::pin(task)) }
    }
}

pub(crate) struct Guarded {
    gate: Gate,
    number: u64,
    task: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Future for Guarded {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let manner = {
            let mut state = self.gate.lock();
            state.asleep.insert(self.number, cx.waker().clone());
            state.manner
        };
        let is_pending = match (manner, &mut self.task) {
            (Manner::Frozen, task) => task.is_some(),
            (Manner::Open, Some(task)) => task.as_mut().poll(cx).is_pending(),
            (Manner::Dead, _) | (Manner::Open, None) => false,
        };
        if is_pending {
            return Poll::Pending;
        }
        self.task = None;
        Poll::Ready(())
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        self.gate.lock().asleep.remove(&self.number);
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
    async fn a_frozen_task_stands_still_and_a_dead_one_is_dropped() {
        let (gate, steps) = (Gate::default(), Arc::new(AtomicU64::new(0)));
        let tasks = Tasks::behind(gate.clone());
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
        // The sleep that ended in the meantime counts once, as time has passed for the frozen one too.
        seconds(1).await;
        assert!((3..=5).contains(&steps.load(Ordering::Relaxed)));
        assert_eq!(Arc::strong_count(&steps), 2);
        gate.kill();
        seconds(1).await;
        assert_eq!(Arc::strong_count(&steps), 1, "what it held is gone");
        gate.thaw();
        assert!(!gate.is_open());
    }
}
