//! Exports the state to a file, for a backup.

use std::sync::Arc;

use flotilla_base::{
    ByteLen, LogIndex,
    store::{Store, StoreError},
};
use flotilla_runtime::File;
use flotilla_state::{Meta, Tables};

use crate::{
    Consensus, SnapshotError, snapshot,
    state_machine::{StateMachineInner, applied_record::AppliedRecord, marker_files::catch_store_panic},
};

/// Maximum attempts to export the state for a backup. An attempt fails if too much of the state changes during it.
/// Writes are never paused to help an export finish, because the backup can simply be made later.
const MAX_ATTEMPTS: u32 = 5;

/// A file with all rows of the state as of one log entry. [`crate::StateRows`] reads it.
pub struct ExportedState {
    /// The file is unlinked, so it is deleted when its last handle is dropped.
    pub file: Arc<dyn File>,
    pub len: ByteLen,
    pub applied: LogIndex,
    pub meta: Meta,
}

impl Consensus {
    /// Writes the current state to a file, which takes as much disk space as a snapshot. The node keeps applying log
    /// entries meanwhile. The export runs to its end even if the future is dropped.
    ///
    /// # Errors
    /// Fails if the state cannot be read or the file cannot be written.
    ///
    /// If the state changes too much during the export, the export starts again. It fails with `Store(FrozenTooLong)`
    /// if that happens on every attempt.
    pub async fn export(&self) -> Result<ExportedState, SnapshotError> {
        let state = self.state.clone();
        let export = move || {
            let mut attempt = 1;
            loop {
                let exported = catch_store_panic(|| state.export());
                match exported {
                    Err(SnapshotError::Store(StoreError::FrozenTooLong)) if attempt < MAX_ATTEMPTS => attempt += 1,
                    Err(SnapshotError::Store(error)) => {
                        state.markers.mark_if_damaged(&error);
                        return Err(error.into());
                    }
                    exported => return exported,
                }
            }
        };
        self.blocking.run(export).await
    }
}

impl StateMachineInner {
    fn export(&self) -> Result<ExportedState, SnapshotError> {
        let frozen = self.applied().generation.freeze()?;
        let record = AppliedRecord::load(&*frozen)?;
        let file = self.snapshots.export(&record.snapshot_meta(), &*frozen)?.0;
        let len = file.len().map_err(|source| snapshot::write_error("measure", source))?;
        Ok(ExportedState {
            file,
            len: ByteLen(len),
            applied: LogIndex(record.applied.map_or(0, |id| id.index)),
            meta: Tables::of(&*frozen).meta()?,
        })
    }
}
