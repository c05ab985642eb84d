//! Tells apart the passphrases of the backups in one location.
//!
//! The operator may have lost any of the passphrases, so retention spares a backup of each. The index only numbers
//! them, because a fingerprint would help to guess them.

use flotilla_base::Timestamp;
use flotilla_storage::Passphrase;

use super::{BackupError, index::BackupEntry, lineage::Ancestry, order::EntryName, set::BackupSet};

/// Returns the newest backup that `passphrase` opens. Each attempt takes 0.2 s, so there is one for each number.
///
/// # Errors
/// Fails if the location cannot be read.
pub(super) async fn newest_opened<'a>(
    set: &'a BackupSet,
    passphrase: &Passphrase,
) -> Result<Option<&'a BackupEntry>, BackupError> {
    let mut untried = set.index.passphrases();
    for backup in set.backups().iter().rev() {
        let Some(number) = backup.passphrase().filter(|number| untried.contains(number)) else { continue };
        match set.decrypt_keys(backup, passphrase).await {
            Ok(Some(_)) => return Ok(Some(backup)),
            Ok(None) if set.index.is_rebuilt => {}
            Ok(None) => untried.retain(|other| *other != number),
            Err(BackupError::Missing(_) | BackupError::Damaged(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Returns the number of `passphrase`, which is a new one if it opens no backup.
///
/// # Errors
/// As [`newest_opened`].
pub(super) async fn number_of(set: &mut BackupSet, passphrase: &Passphrase) -> Result<u32, BackupError> {
    if std::mem::take(&mut set.index.is_rebuilt) {
        renumber(set, passphrase).await;
    }
    let next = set.backups().iter().filter_map(BackupEntry::passphrase).max().map_or(0, |last| last.saturating_add(1));
    if let Some(opened) = newest_opened(set, passphrase).await? {
        return Ok(opened.passphrase_number);
    }
    // No passphrase opens backups whose keys are lost, so they must not make this one count as another.
    let mut unusable = set.index.passphrases();
    for backup in set.backups() {
        let Some(at) = unusable.iter().position(|number| Some(*number) == backup.passphrase()) else { continue };
        if !matches!(set.keys(backup).await, Err(BackupError::Missing(_) | BackupError::Damaged(_))) {
            unusable.remove(at);
        }
    }
    Ok(unusable.first().copied().unwrap_or(next))
}

/// Numbers the passphrases anew, from the oldest backup on. The backups that `passphrase` opens form one group, and the
/// others stay apart as far as their own entries tell.
async fn renumber(set: &mut BackupSet, passphrase: &Passphrase) {
    let mut groups = Vec::new();
    for at in 0..set.backups().len() {
        let Some(number) = set.backups()[at].passphrase() else { continue };
        let Ok(keys) = set.decrypt_keys(&set.backups()[at], passphrase).await else { continue };
        let group = keys.is_none().then_some(number);
        let position = groups.iter().position(|other| *other == group).unwrap_or(groups.len());
        groups.extend((position == groups.len()).then_some(group));
        set.index.backups[at].passphrase_number = position as u32;
    }
}

/// Returns a warning if a restored cluster lacks the passphrase of the one that it continues.
pub(super) async fn compare_with_ancestor(
    set: &mut BackupSet,
    ancestry: &Ancestry,
    passphrase: Option<&Passphrase>,
) -> Option<String> {
    let may_have_no_keys = passphrase.is_none() && ancestry.taken_at == Some(Timestamp(0));
    if set.index.is_passphrase_confirmed || may_have_no_keys {
        return None;
    }
    let earlier = ancestry.backups().await.filter(|earlier| !earlier.index.passphrases().is_empty())?;
    if let Some(passphrase) = passphrase {
        set.index.is_passphrase_confirmed = newest_opened(&earlier, passphrase).await.ok()?.is_some();
    }
    (!set.index.is_passphrase_confirmed).then(|| advice(set, &earlier.storage.location.to_string()))
}

/// Returns a warning if an earlier backup has a passphrase that the newest one lacks.
pub(super) fn warning(set: &BackupSet) -> Option<String> {
    let newest = set.backups().last()?;
    let other = set.backups().iter().rfind(|it| it.passphrase().is_some() && it.passphrase() != newest.passphrase())?;
    Some(advice(set, &format!("entry {}", EntryName::of(other, set.backups()))))
}

fn advice(set: &BackupSet, earlier: &str) -> String {
    format!(
        "the newest backup does not have the passphrase of {earlier}. Use one passphrase everywhere, and then confirm \
         it as the node's user: `flotilla backup --to {} --passphrase-file FILE --replace-passphrase`",
        set.storage.location
    )
}
