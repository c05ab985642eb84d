//! Names the backups of a set, and decides which one is the newest.
//!
//! The newest backup is the one that was added last. Neither the log index nor the time can tell: a promotion or a
//! rolled-back volume takes the index back, and a clock may be wrong.

use std::{fs::File, str::FromStr};

use flotilla_consensus::StateRows;
use flotilla_state::BackupRow;

use super::{BackupError, index::BackupEntry, set::BackupSet};

/// The value of `--at`: a log index, and after a hyphen the number of one of several backups at that index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryName {
    pub(super) log_index: u64,
    pub(super) number: Option<u32>,
}

impl FromStr for EntryName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (log_index, number) = text.split_once('-').map_or((text, None), |(index, number)| (index, Some(number)));
        match (log_index.parse(), number.map(str::parse).transpose()) {
            (Ok(log_index), Ok(number)) => Ok(Self { log_index, number }),
            _ => Err("expected an entry as `flotilla backup verify` lists it, such as 81234 or 81234-2"),
        }
    }
}

impl std::fmt::Display for EntryName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.log_index)?;
        self.number.map_or(Ok(()), |number| write!(f, "-{number}"))
    }
}

impl EntryName {
    /// Returns the shortest name that fits only `backup` among `all`.
    pub(super) fn of(backup: &BackupEntry, all: &[BackupEntry]) -> Self {
        let is_shared = all.iter().filter(|other| other.log_index == backup.log_index).count() > 1;
        Self { log_index: backup.log_index, number: is_shared.then_some(backup.number()) }
    }

    pub(super) fn fits(self, backup: &BackupEntry) -> bool {
        self.log_index == backup.log_index && self.number.is_none_or(|number| number == backup.number())
    }
}

/// Reads the cluster epoch from a state file, and the id of the node that began it. Returns neither if the file cannot
/// be read.
pub(super) fn epoch_of(state: Option<&File>) -> (Option<u64>, Option<String>) {
    let (mut rows, mut found) = (state.and_then(|state| StateRows::over(state).ok()), None);
    while let Some(Ok(Some(page))) = rows.as_mut().map(StateRows::page) {
        for (table, key, row) in &page {
            match (BackupRow::read(*table, key, row), found) {
                (Ok(BackupRow::Meta(meta)), _) => found = Some((*table, meta.cluster_epoch.0)),
                // This row follows the other in the same table.
                (Ok(BackupRow::Promoted(node)), Some((_, epoch))) => return (Some(epoch), Some(node.to_string())),
                (_, Some((of_meta, epoch))) if of_meta != *table => return (Some(epoch), None),
                _ => {}
            }
        }
    }
    (found.map(|(_, epoch)| epoch), None)
}

/// Returns the set's backups, oldest first and with their epochs.
///
/// Releases up to 0.2.0 sorted the list by log index, and recorded no epochs. In their folders, the epoch and then the
/// time are the best evidence of the order.
pub(super) async fn in_order(set: &BackupSet) -> Vec<BackupEntry> {
    let mut backups = set.backups().to_vec();
    if backups.iter().any(|backup| backup.cluster_epoch.is_none()) {
        backups.sort_by_key(|backup| (backup.rank(), backup.log_index));
        let mut epoch = 0;
        for backup in &mut backups {
            // A damaged backup keeps its place in time, so that a restore reports it and does not skip it.
            epoch = epoch_of(set.storage.open_file(&backup.state()).await.ok().as_ref()).0.unwrap_or(epoch);
            backup.cluster_epoch = Some(epoch);
        }
        backups.sort_by_key(|backup| backup.cluster_epoch);
    }
    backups
}

/// Checks that `new` may become the newest backup. `lacks_majority` says that its node could not catch up.
///
/// # Errors
/// Fails if the node has missed changes that the newest backup holds. Adding its state would make a restore lose them.
pub(super) fn check_is_current(set: &BackupSet, new: &BackupEntry, lacks_majority: bool) -> Result<(), BackupError> {
    let Some(newest) = set.backups().last() else { return Ok(()) };
    if let (Some(node), Some(backup)) = (new.cluster_epoch, newest.cluster_epoch)
        && node < backup
    {
        return Err(BackupError::EarlierEpoch { node, backup });
    }
    if let (Some(node), Some(backup)) = (&new.promoted_node, &newest.promoted_node)
        && new.cluster_epoch == newest.cluster_epoch
        && node != backup
    {
        return Err(BackupError::OtherPromotion);
    }
    if lacks_majority && new.cluster_epoch == newest.cluster_epoch && new.log_index < newest.log_index {
        return Err(BackupError::Behind { node: new.log_index, backup: newest.log_index });
    }
    Ok(())
}
