//! Decides whether a restored cluster continues the old one, so that a later restore may prefer its backups.
//!
//! It does only if the restore took everything. Otherwise the restore may be a mistake that the operator is about to
//! correct, and the new cluster's backups would hide what only the old ones have.

use flotilla_base::Timestamp;
use flotilla_consensus::{Consensus, ProposeError};
use flotilla_registry::{
    access::PrincipalArn,
    document::{BackupHistory, DocumentId},
};
use flotilla_state::{Op, Refounding, View};

use super::{choice, contents::BlobCounts, restore::OpenBackup, set::BackupSet, storage::Storage};

/// The clusters that a restored one continues.
pub(super) struct Ancestry {
    /// Their ids, oldest first.
    pub(super) clusters: Vec<String>,
    /// The time of the restored backup.
    pub(super) taken_at: Option<Timestamp>,
    /// The value of `backup.to`, which may have their subfolders.
    pub(super) storage: Storage,
}

impl Ancestry {
    pub(super) fn of(view: &View, storage: Storage) -> Option<Self> {
        let lineage = view.documents.only::<BackupHistory>()?.lineage.iter();
        let clusters = Vec::from_iter(lineage.filter(|id| Some(**id) != view.meta.cluster).map(ToString::to_string));
        (!clusters.is_empty()).then(|| Self { clusters, taken_at: Refounding::recorded_time(&view.settings), storage })
    }

    /// Returns the scheduled backups of the last ancestor, if they can be read.
    pub(super) async fn last_set(&self) -> Option<BackupSet> {
        let location = self.storage.location.join(&choice::subfolder(self.clusters.last()?));
        BackupSet::read(&self.storage.machine.open(location).ok()?).await.ok()?
    }
}

/// Returns whether a restore may have left blobs, keys or a newer backup behind.
pub(super) fn is_partial(backup: &OpenBackup<'_>, has_keys: bool, blobs: &BlobCounts) -> bool {
    let all = backup.set.backups();
    let is_newest = all.last().is_some_and(|newest| newest.folder() == backup.entry.folder());
    // A command's backup may be older than those that the schedule has made elsewhere.
    !choice::is_scheduled(backup.set)
        || !is_newest
        || blobs.missing > 0
        || !has_keys && all.iter().any(|other| other.has_keys)
}

/// Makes the restored cluster forget its ancestors, so that its backups count as those of an unrelated one.
pub(super) async fn forget(consensus: &Consensus) -> Result<(), ProposeError> {
    let view = consensus.view().load();
    let Some(record) = view.documents.record(&DocumentId::of::<BackupHistory>("")) else { return Ok(()) };
    let op = Op::PutDocument { expect_revision: record.revision, document: Box::new(BackupHistory::default().into()) };
    consensus.propose(&PrincipalArn::system(), None, op).await.map(drop)
}
