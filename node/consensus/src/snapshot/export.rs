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

/// Maximum attempts to export the state. An attempt fails if the state changes too much while it runs. A Raft snapshot
/// may pause writes to avoid that. An export never does, because the backup can simply be made later.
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
    /// Writes the current state to a file, without pausing the applying of log entries. This needs as much disk space
    /// as a snapshot. The export runs to its end even if the future is dropped.
    ///
    /// # Errors
    /// Fails if the state cannot be read or the file cannot be written. Fails with `Store(FrozenTooLong)` if the state
    /// changes too much during every attempt.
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
