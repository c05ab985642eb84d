use std::future::Future;

use tokio::task::{AbortHandle, JoinSet};

use crate::panics;

/// Keeps one worker running for each key, such as a document. Dropping this aborts all of them.
pub struct Workers<K> {
    running: Vec<(K, AbortHandle)>,
    tasks: JoinSet<()>,
}

impl<K> Default for Workers<K> {
    fn default() -> Self {
        Self { running: Vec::new(), tasks: JoinSet::new() }
    }
}

impl<K: Clone + PartialEq> Workers<K> {
    /// Aborts the workers that are not wanted, and forgets those that have ended.
    ///
    /// # Panics
    /// Continues the panic of a worker.
    pub fn retain(&mut self, is_wanted: impl Fn(&K) -> bool) {
        self.running.retain(|(key, task)| {
            let stays = is_wanted(key) && !task.is_finished();
            if !stays {
                task.abort();
            }
            stays
        });
        while let Some(ended) = self.tasks.try_join_next() {
            panics::propagate(ended);
        }
    }

    /// Starts a worker for `key`, unless it has one.
    pub fn ensure<F: Future<Output = ()> + Send + 'static>(&mut self, key: &K, start: impl FnOnce() -> F) {
        if self.running.iter().all(|(running, _)| running != key) {
            self.running.push((key.clone(), self.tasks.spawn(start())));
        }
    }

    /// Waits until all workers have ended.
    ///
    /// # Panics
    /// Continues the panic of a worker.
    pub async fn join(mut self) {
        while let Some(ended) = self.tasks.join_next().await {
            panics::propagate(ended);
        }
    }
}
