//! Exports the state to a file, for a backup.

use std::sync::Arc;

use flotilla_base::{ByteLen, LogIndex, store::Store};
use flotilla_runtime::File;
use flotilla_state::{Meta, Tables};

use crate::{
    Consensus, LogSummary, SnapshotError, snapshot,
    state_machine::{StateMachineInner, applied_record::AppliedRecord},
};

/// A file with all rows of the state as of one log entry. [`crate::StateRows`] reads it.
pub struct ExportedState {
    /// The file is unlinked, so it is deleted when its last handle is dropped.
    pub file: Arc<dyn File>,
    pub len: ByteLen,
    pub applied: LogIndex,
    pub meta: Meta,
    pub log: LogSummary,
}

impl Consensus {
    /// Writes the current state to a file, which takes as much disk space as a snapshot. The node keeps applying log
    /// entries meanwhile. The export runs to its end even if the future is dropped.
    ///
    /// # Errors
    /// Fails if the state cannot be read or the file cannot be written.
    pub async fn export(&self) -> Result<ExportedState, SnapshotError> {
        let state = self.state.clone();
        self.blocking.run(move || state.halting_on_damage(|| state.export())).await
    }
}

impl StateMachineInner {
    fn export(&self) -> Result<ExportedState, SnapshotError> {
        let frozen = self.applied().generation.freeze()?;
        let log = self.history.summary(Tables::of(&*frozen).promotion()?.map(|promotion| promotion.last));
        let record = AppliedRecord::load(&*frozen)?;
        let file = self.snapshots.export(&record.snapshot_meta(), &self.until_stopped(&*frozen))?.0;
        let len = file.len().map_err(|source| snapshot::write_error("measure", source))?;
        Ok(ExportedState {
            file,
            len: ByteLen(len),
            applied: LogIndex(record.applied.map_or(0, |id| id.index)),
            meta: Tables::of(&*frozen).meta()?,
            log,
        })
    }
}
