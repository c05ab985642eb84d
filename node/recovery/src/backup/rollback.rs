//! Notices that a cluster has lost changes which an earlier backup has, as after a rollback of all its volumes. Nothing
//! in the cluster remembers them, so that backup may be their last copy.
//!
//! A promotion loses changes too, but it tells the operator, who has decided on it.

use flotilla_aws::flotilla::Base64;
use flotilla_consensus::LogSummary;

use super::{index::BackupEntry, order::EntryName, set::BackupSet};

/// Marks the backups that must stay if `new` does not continue the newest one. `log` is the summary from its node.
pub(super) fn note(backups: &mut [BackupEntry], new: &mut BackupEntry, log: Option<&Base64>) {
    let decode = |log: Option<&Base64>| log.map(|bytes| LogSummary::decode(&bytes.0)).unwrap_or_default();
    let summary = decode(log);
    new.log_summary = log.map(|_| Base64(summary.newest().encode()));
    let Some(newest) = backups.last().filter(|newest| newest.cluster_epoch == new.cluster_epoch) else { return };
    if new.log_index < newest.log_index || summary.contradicts(&decode(newest.log_summary.as_ref())) {
        for is_useful in BackupEntry::USES {
            backups.iter_mut().rfind(|backup| is_useful(backup)).into_iter().for_each(|it| it.has_lost_changes = true);
        }
    }
}

/// Returns the newest backup with changes that the cluster has lost.
pub(super) fn spared(set: &BackupSet) -> Option<&BackupEntry> {
    set.backups().iter().rfind(|backup| backup.has_lost_changes)
}

pub(super) fn warning(set: &BackupSet) -> Option<String> {
    let backup = spared(set)?;
    let (entry, state) = (EntryName::of(backup, set.backups()), set.storage.location.join(&backup.state()));
    Some(format!(
        "the cluster was rolled back, and entry {entry} has changes that the later backups lack. That backup stays: \
         restore it with `--at {entry}`, or else delete the file {state} to give them up"
    ))
}
