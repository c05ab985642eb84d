//! Decides whether a restored cluster continues the old one, so that a later restore may prefer its backups.
//!
//! It does only if the restore took everything. Otherwise the restore may be a mistake that the operator is about to
//! correct, and the new cluster's backups would hide what only the old ones have.

use flotilla_base::Timestamp;
use flotilla_registry::document::BackupHistory;
use flotilla_state::{Refounding, View};

use super::{choice, contents::BlobCounts, restore::OpenBackup, set::BackupSet, storage::Storage};

/// The cluster from whose backup this one was restored.
pub(super) struct Ancestry {
    pub(super) cluster: String,
    /// The result of [`covered_time`].
    pub(super) taken_at: Option<Timestamp>,
    /// The value of `backup.to`, which may have that cluster's subfolder.
    pub(super) storage: Storage,
}

impl Ancestry {
    pub(super) fn of(view: &View, storage: Storage) -> Option<Self> {
        let lineage = &view.documents.only::<BackupHistory>()?.lineage;
        let cluster = lineage.iter().rfind(|id| Some(**id) != view.meta.cluster)?.to_string();
        Some(Self { cluster, taken_at: Refounding::recorded_time(&view.settings), storage })
    }

    /// Returns the scheduled backups of the ancestor, if they can be read.
    pub(super) async fn backups(&self) -> Option<BackupSet> {
        let location = self.storage.location.join(&choice::subfolder(&self.cluster));
        BackupSet::read(&self.storage.machine.open(location).ok()?).await.ok()?
    }
}

/// Returns the time up to which the restore has all that the old cluster's backups have. It is zero if the restore may
/// have left blobs or keys behind.
pub(super) fn covered_time(backup: &OpenBackup<'_>, has_keys: bool, blobs: &BlobCounts) -> Timestamp {
    let all = backup.set.backups();
    let is_newest = all.last().is_some_and(|newest| newest.folder() == backup.entry.folder());
    let lacks_keys = !has_keys && all.iter().any(|other| other.has_keys);
    let is_whole = choice::is_scheduled(backup.set) && is_newest && blobs.missing == 0 && !lacks_keys;
    if is_whole { backup.entry.taken_at_ms } else { Timestamp(0) }
}
