//! Decides whether a restored cluster continues the old one, so that a later restore may prefer its backups.
//!
//! It does only if the restore took everything. Otherwise the restore may be a mistake that the operator is about to
//! correct, and the new cluster's backups would hide what only the old ones have.

use flotilla_consensus::{Consensus, ProposeError};
use flotilla_registry::{
    access::PrincipalArn,
    document::{BackupHistory, DocumentId},
};
use flotilla_state::Op;

use super::{choice, contents::BlobCounts, restore::OpenBackup};

/// Returns whether a restore may have left blobs, keys or a newer backup behind.
pub(super) fn is_partial(backup: &OpenBackup<'_>, has_keys: bool, blobs: &BlobCounts) -> bool {
    let all = backup.set.backups();
    let is_newest = all.last().is_some_and(|newest| newest.folder() == backup.entry.folder());
    // A command's backup may be older than those that the schedule has made elsewhere.
    let is_scheduled = backup
        .set
        .storage
        .location
        .absolute()
        .trim_end_matches('/')
        .ends_with(&choice::subfolder(&backup.set.index.cluster_id));
    !is_scheduled || !is_newest || blobs.missing > 0 || !has_keys && all.iter().any(|other| other.has_keys)
}

/// Makes the restored cluster forget its ancestors, so that its backups count as those of an unrelated one.
pub(super) async fn forget(consensus: &Consensus) -> Result<(), ProposeError> {
    let view = consensus.view().load();
    let Some(record) = view.documents.record(&DocumentId::of::<BackupHistory>("")) else { return Ok(()) };
    let op = Op::PutDocument { expect_revision: record.revision, document: Box::new(BackupHistory::default().into()) };
    consensus.propose(&PrincipalArn::system(), None, op).await.map(drop)
}
