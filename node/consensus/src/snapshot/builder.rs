use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{
    causes,
    store::{Row, Rows, Store, StoreError, Table},
};
use openraft::RaftSnapshotBuilder;
use tokio::sync::watch;

use crate::{
    SnapshotError,
    metrics::Metrics,
    state_machine::{
        StateMachineInner,
        applied_record::AppliedRecord,
        marker_files::{catch_store_panic, is_damage},
    },
    types::{Snapshot, StorageError, StorageIoError, TypeConfig},
};

/// The delay before a failed snapshot is retried. It is a compromise: a full disk takes a while to clear, but the log
/// keeps growing until a snapshot succeeds.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The stop signal and the metrics of the snapshot builder.
pub(crate) struct SnapshotBuilderContext {
    pub stopping: watch::Receiver<bool>,
    pub metrics: Metrics,
}

/// Writes one snapshot while entries continue to be applied. openraft treats any error as fatal, so the builder retries
/// until it succeeds or the node stops.
pub(crate) struct SnapshotBuilder {
    inner: Arc<StateMachineInner>,
    frozen: Option<Result<Box<dyn Rows>, StoreError>>,
}

impl SnapshotBuilder {
    pub(crate) fn new(inner: Arc<StateMachineInner>, frozen: Result<Box<dyn Rows>, StoreError>) -> Self {
        Self { inner, frozen: Some(frozen) }
    }
}

impl StateMachineInner {
    /// Writes a snapshot of `frozen`, a fixed copy of the state at one log entry. Blocks until the entire state is
    /// written.
    pub(crate) fn write_snapshot(&self, frozen: &dyn Rows) -> Result<Snapshot, SnapshotError> {
        let meta = AppliedRecord::load(frozen)?.snapshot_meta();
        let (meta, file) = self.snapshots.write(&meta, &self.until_stopped(frozen))?;
        self.is_unchecked.store(false, Ordering::Relaxed);
        Ok(Snapshot { meta, snapshot: Box::new(file) })
    }

    /// Runs `work`, which reads all rows. If they are damaged, consensus halts, and the next start rebuilds them.
    pub(super) fn halting_on_damage<T>(
        &self,
        work: impl FnOnce() -> Result<T, SnapshotError>,
    ) -> Result<T, SnapshotError> {
        let done = catch_store_panic(work);
        if let Err(SnapshotError::Store(error)) = &done
            && is_damage(error)
        {
            self.markers.mark_if_damaged(error);
            self.halt.set(error);
        }
        done
    }

    pub(super) fn until_stopped<'a>(&'a self, rows: &'a dyn Rows) -> impl Rows + 'a {
        UntilStopped { rows, stopping: &self.builder_context.stopping }
    }
}

/// Ends a scan when the node stops, which would otherwise wait until a large state has been read.
struct UntilStopped<'a> {
    rows: &'a dyn Rows,
    stopping: &'a watch::Receiver<bool>,
}

impl Rows for UntilStopped<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.rows.get(table, key)
    }

    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError> {
        if *self.stopping.borrow() {
            let source = io::Error::new(io::ErrorKind::Interrupted, "the node is stopping");
            return Err(StoreError::Io { operation: "read the state", source });
        }
        self.rows.page(table, from, limit)
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let mut stopping = self.inner.builder_context.stopping.clone();

        loop {
            let (inner, frozen) = (self.inner.clone(), self.frozen.take());
            let attempt = self.inner.blocking.run(move || {
                inner.halting_on_damage(|| {
                    let generation = inner.applied().generation.clone();
                    let frozen = frozen.unwrap_or_else(|| generation.freeze())?;
                    // The log is purged next. A store that fell behind it in a crash would have to be rebuilt.
                    generation.make_durable()?;
                    inner.write_snapshot(&*frozen)
                })
            });
            let error = match attempt.await {
                Ok(snapshot) => {
                    tracing::info!(last = ?snapshot.meta.last_log_id, "snapshot written");
                    return Ok(snapshot);
                }
                Err(error) => error,
            };
            if !*stopping.borrow() {
                self.inner.builder_context.metrics.snapshot_errors.inc();
                tracing::warn!(error = causes(&error), retry_after = ?RETRY_DELAY, "failed to write a snapshot");
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY_DELAY) => {}
                _ = stopping.wait_for(|stopping| *stopping) => {
                    return Err(StorageIoError::write_snapshot(None, &error).into());
                }
            }
        }
    }
}
