//! The steps of a backup that differ between a folder and a bucket.

use super::{
    BackupError,
    contents::{BackupState, StateBlob},
    download::{Download, FetchOutcome, StateDownload},
    holdings::{Copies, Holdings, Objects},
    index::BackupEntry,
    set::BackupSet,
};

/// Adds one backup to a set. The methods are called in the order in which they are declared.
pub(super) trait Writer {
    fn set(&mut self) -> &mut BackupSet;

    /// Receives the state, and completes `backup` with its number and epoch.
    ///
    /// # Errors
    /// Fails as [`super::order::check_is_current`] too.
    async fn receive_state(
        &mut self,
        backup: &mut BackupEntry,
        download: StateDownload<'_>,
    ) -> Result<BackupState, BackupError>;

    /// Returns the copies and objects on which the backup may rely.
    async fn holdings(
        &mut self,
        backup: &mut BackupEntry,
        state: &BackupState,
    ) -> Result<(Copies, Option<Objects>), BackupError>;

    /// Stores a copy of a blob, unless it does not arrive intact. Calls `on_progress` with the number of bytes so far.
    async fn put_blob(
        &self,
        download: Download<'_>,
        blob: &StateBlob,
        on_progress: impl FnMut(u64),
    ) -> Result<FetchOutcome, BackupError>;

    /// Stores the cluster's encrypted `keys`, and whatever else the backup still lacks.
    async fn prepare(
        &mut self,
        backup: &mut BackupEntry,
        state: &BackupState,
        holdings: Holdings<'_>,
        keys: Option<&[u8]>,
    ) -> Result<(), BackupError>;

    /// Lists the backup as the newest.
    async fn commit(&mut self, backup: BackupEntry) -> Result<(), BackupError>;

    /// Deletes the backups beyond the number to keep, with the blobs that only they need. Returns their number.
    /// `newest` is the state of the newest backup, if it is open already.
    ///
    /// # Errors
    /// The backups that are still listed remain complete.
    async fn clean_up(&mut self, newest: Option<&BackupState>) -> Result<u64, BackupError>;

    /// Deletes what a backup that failed with `error` has written and the next attempt cannot use. It may follow any
    /// other method.
    async fn abandon(&mut self, error: &BackupError) -> Result<(), BackupError>;
}
