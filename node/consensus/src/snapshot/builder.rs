use std::{sync::Arc, time::Duration};

use flotilla_base::{
    causes,
    store::{Rows, Store, StoreError},
};
use openraft::RaftSnapshotBuilder;
use tokio::sync::watch;

use crate::{
    SnapshotError,
    metrics::Metrics,
    state_machine::{StateMachineInner, applied_record::AppliedRecord, marker_files::catch_store_panic},
    types::{Snapshot, StorageError, StorageIoError, TypeConfig},
};

/// The delay before a failed snapshot is retried. It is a compromise: a full disk takes a while to clear, but the log
/// keeps growing until a snapshot succeeds.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Number of attempts to write a snapshot without pausing the state machine. Such an attempt fails if the state changes
/// too much while it runs.
///
/// After that many failures, no log entries are applied while the snapshot is written. The pause is necessary, because
/// without a snapshot the log would grow forever.
const MAX_CONCURRENT_ATTEMPTS: u32 = 3;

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
        let (meta, file) = self.snapshots.write(&meta, frozen)?;
        Ok(Snapshot { meta, snapshot: Box::new(file) })
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let mut stopping = self.inner.builder_context.stopping.clone();
        let mut failed_attempts = 0;
        loop {
            let (inner, frozen) = (self.inner.clone(), self.frozen.take());
            let pause_applying = failed_attempts >= MAX_CONCURRENT_ATTEMPTS;
            let attempt = self.inner.blocking.run(move || {
                let written = catch_store_panic(|| {
                    let applied = inner.applied();
                    let frozen = frozen.unwrap_or_else(|| applied.generation.freeze())?;
                    // Holding this lock pauses applying. Readers are not affected.
                    let _held = pause_applying.then_some(applied);
                    inner.write_snapshot(&*frozen)
                });
                if let Err(SnapshotError::Store(error)) = &written {
                    inner.markers.mark_if_damaged(error);
                }
                written
            });
            let error = match attempt.await {
                Ok(snapshot) => {
                    tracing::info!(last = ?snapshot.meta.last_log_id, "snapshot written");
                    return Ok(snapshot);
                }
                Err(error) => error,
            };
            if matches!(error, SnapshotError::Store(StoreError::FrozenTooLong)) {
                failed_attempts += 1;
                tracing::info!("the state changed too much while a snapshot was written; starting again");
            } else {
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
