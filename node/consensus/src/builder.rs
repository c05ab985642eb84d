use std::{sync::Arc, time::Duration};

use flotilla_base::causes;
use flotilla_base::store::{Rows, Store, StoreError};
use openraft::RaftSnapshotBuilder;
use tokio::sync::watch;

use crate::{
    SnapshotError,
    marks::caught,
    metrics::Metrics,
    record::Record,
    state_machine::Inner,
    types::{Snapshot, StorageError, StorageIoError, TypeConfig},
};

/// The delay before a failed snapshot is retried. A full disk takes a while to clear, but the log keeps growing
/// meanwhile.
const RETRY: Duration = Duration::from_secs(10);

/// Maximum attempts that may fail because too many entries were applied while writing. After that, applying is paused
/// for the snapshot. Otherwise the log, which can only be purged up to a snapshot, would grow forever.
const MELTS: u32 = 3;

/// The stop signal and the metrics of the snapshot builder.
pub(crate) struct Control {
    pub stopping: watch::Receiver<bool>,
    pub metrics: Metrics,
}

/// Writes one snapshot while entries continue to be applied. openraft treats any error as fatal, so the builder retries
/// until it succeeds or the node stops.
pub(crate) struct Builder {
    inner: Arc<Inner>,
    frozen: Option<Result<Box<dyn Rows>, StoreError>>,
}

impl Builder {
    pub(crate) fn new(inner: Arc<Inner>, frozen: Result<Box<dyn Rows>, StoreError>) -> Self {
        Self { inner, frozen: Some(frozen) }
    }
}

impl Inner {
    /// Writes a snapshot of the `frozen` rows. Blocks until the entire state is written.
    pub(crate) fn write_snapshot(&self, frozen: &dyn Rows) -> Result<Snapshot, SnapshotError> {
        let meta = Record::load(frozen)?.snapshot_meta();
        let (meta, file) = self.snapshots.write(&meta, frozen)?;
        Ok(Snapshot { meta, snapshot: Box::new(file) })
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let mut stopping = self.inner.builder.stopping.clone();
        let mut melts = 0;
        loop {
            let (inner, frozen) = (self.inner.clone(), self.frozen.take());
            let alone = melts >= MELTS;
            let attempt = self.inner.blocking.run(move || {
                let written = caught(|| {
                    let applied = inner.applied();
                    let frozen = frozen.unwrap_or_else(|| applied.generation.freeze())?;
                    // Holding this lock pauses applying. Readers are not affected.
                    let _held = alone.then_some(applied);
                    inner.write_snapshot(&*frozen)
                });
                if let Err(SnapshotError::Store(error)) = &written {
                    inner.marks.note(error);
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
                melts += 1;
                tracing::info!("the state changed too much while a snapshot was written; starting again");
            } else {
                self.inner.builder.metrics.snapshot_errors.inc();
                tracing::warn!(error = causes(&error), retry_after = ?RETRY, "failed to write a snapshot");
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY) => {}
                _ = stopping.wait_for(|stopping| *stopping) => {
                    return Err(StorageIoError::write_snapshot(None, &error).into());
                }
            }
        }
    }
}
