//! Notices that a cluster has lost changes which an earlier backup has, as after a promotion or a rollback of all its
//! volumes. That backup may be their last copy.

use flotilla_aws::flotilla::Base64;
use flotilla_consensus::LogSummary;

use super::{
    index::{BackupEntry, Index},
    order::EntryName,
    set::BackupSet,
};

/// Marks the backups that must stay if `new` does not continue the newest one. `log` is the summary from its node.
pub(super) fn note(index: &mut Index, new: &mut BackupEntry, log: Option<&Base64>) {
    let decode = |log: Option<&Base64>| log.map(|bytes| LogSummary::decode(&bytes.0)).unwrap_or_default();
    let summary = decode(log);
    new.log_summary = log.map(|_| Base64(summary.newest().encode()));
    let Some(newest) = index.backups.last() else { return };
    let promoted_at = summary.last_before_promotion.filter(|_| new.cluster_epoch > newest.cluster_epoch);
    let last_shared = promoted_at.map_or(new.log_index, |last| last.0);
    if last_shared < newest.log_index || summary.contradicts(&decode(newest.log_summary.as_ref())) {
        index.irreplaceable().into_iter().for_each(|position| index.backups[position].has_lost_changes = true);
    }
}

/// Returns the newest backup with changes that the cluster has lost. Its name has a number, because the log may reach
/// the same index again.
pub(super) fn spared(set: &BackupSet) -> Option<(&BackupEntry, EntryName)> {
    let backup = set.backups().iter().rfind(|backup| backup.has_lost_changes)?;
    Some((backup, EntryName { log_index: backup.log_index, number: Some(backup.number()) }))
}

pub(super) fn warning(set: &BackupSet) -> Option<String> {
    let (backup, entry) = spared(set)?;
    let state = set.storage.location.join(&backup.state());
    Some(format!(
        "an earlier backup stays, because it may have changes that a rollback or a promotion has undone. Restore \
         it with `--at {entry}`, or else delete the file {state} and make another backup"
    ))
}
