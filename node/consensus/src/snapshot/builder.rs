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
    disk_watch::obstacle_to_rebuilding,
    metrics::Metrics,
    state_machine::{
        StateMachineInner,
        applied_record::AppliedRecord,
        marker_files::{Marker, catch_store_panic, is_damage},
    },
    types::{Snapshot, SnapshotFile, TypeConfig},
};

/// The delay before a failed snapshot is retried. It is a compromise: a full disk takes a while to clear, but the log
/// keeps growing until a snapshot succeeds.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Number of attempts in a row that the store must end with `EIO` before it counts as damaged. A network volume returns
/// that error for a while when it reconnects.
const MAX_UNREADABLE_ATTEMPTS: u32 = 7;
const EIO: i32 = 5;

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
        Ok(Snapshot { meta, snapshot: file })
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

    /// Halts consensus, so that the next start rebuilds a state that stays unreadable. Without a way to rebuild it,
    /// the node goes on, because the state may be the last copy and the fault may still pass. Does blocking I/O.
    fn give_up_unreadable_state(&self) {
        match obstacle_to_rebuilding(self).or_else(|| Some(self.markers.set(Marker::Damaged, &[]).err()?.to_string())) {
            Some(obstacle) => tracing::error!("this node can neither read all its state nor rebuild it: {obstacle}"),
            None => {
                let source = io::Error::from_raw_os_error(EIO);
                self.halt.set(&StoreError::Io { operation: "read the state", source });
            }
        }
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
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let mut stopping = self.inner.builder_context.stopping.clone();
        let mut unreadable = 0;
        loop {
            let (inner, frozen) = (self.inner.clone(), self.frozen.take());
            let attempt = self.inner.blocking.run(move || {
                inner.halting_on_damage(|| {
                    let generation = inner.applied().generation.clone();
                    let frozen = frozen.unwrap_or_else(|| generation.freeze())?;
                    // The log is purged next. A store that fell behind it in a crash would have to be rebuilt.
                    generation.make_durable()?;
                    inner.blocking.in_background(|| inner.write_snapshot(&*frozen))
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
            unreadable = match &error {
                SnapshotError::Store(StoreError::Io { source, .. }) if source.raw_os_error() == Some(EIO) => {
                    unreadable + 1
                }
                _ => 0,
            };
            if unreadable == MAX_UNREADABLE_ATTEMPTS {
                unreadable = 0;
                let inner = self.inner.clone();
                self.inner.blocking.run(move || inner.give_up_unreadable_state()).await;
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY_DELAY) => {}
                _ = stopping.wait_for(|stopping| *stopping) => {
                    return Err(io::Error::other(error));
                }
            }
        }
    }
}
