//! Lists the backups of a folder whose index is lost or outdated. They could otherwise not be restored, and the next
//! backup would delete them as the remains of failed attempts.

use std::{fs, io, path::Path};

use super::{
    BackupError,
    folder::{OWN_ENTRY, entry_of_folder},
    holdings::{Copies, Holdings},
    index::{BackupEntry, Index},
    location::Location,
    order::{self, EntryName},
    rollback,
    set::BackupSet,
    storage::Storage,
};

/// Returns the backups whose states are intact, or `None` if there are none.
///
/// # Errors
/// Fails if the folder or a state cannot be read.
pub(super) async fn without_index(storage: &Storage) -> Result<Option<BackupSet>, BackupError> {
    let Location::Folder(root) = &storage.location else { return Ok(None) };
    let names = names_in(root)?;
    if names.is_empty() {
        return Ok(None);
    }
    let (mut set, mut backups) = (BackupSet { storage: storage.clone(), index: Index::new("", "") }, Vec::new());
    let copies = Copies::list(&set, |_| true).await?;
    let mut unreadable = Vec::new();
    for name in names {
        let entry = BackupEntry { log_index: name.log_index, number: name.number, ..BackupEntry::default() };
        let holdings = Holdings { copies: &copies, objects: None };
        let summary = match set.state(&entry).await.and_then(|state| state.summarize(holdings)) {
            Err(BackupError::Missing(_)) => continue,
            Err(BackupError::State { .. }) => {
                unreadable.push(name);
                continue;
            }
            summary => summary?,
        };
        set.index = Index::new(&summary.meta.cluster.unwrap_or_default().to_string(), &summary.settings.account_id);
        if let Some(own) = own_entry(root, name) {
            backups.push(own);
            continue;
        }
        // Release 0.3.0 wrote no such file, so the folder's present contents must stand for what it had.
        let has_keys = root.join(entry.keys()).exists();
        backups.push(BackupEntry {
            taken_at_ms: summary.meta.time,
            state_in_bytes: fs::metadata(root.join(entry.state())).map_or(0, |file| file.len()),
            has_keys,
            is_incomplete: summary.blobs.missing > 0 || summary.encrypted > 0 && !has_keys,
            ..entry
        });
    }
    backups.sort_by_key(|backup| (backup.cluster_epoch, backup.rank(), backup.log_index, backup.number()));
    (set.index.backups, set.index.is_rebuilt, set.index.unreadable) = (backups, true, unreadable);
    set.index.backups = order::in_order(&set).await;
    if let Some(confirmed) = set.backups().iter().rposition(|backup| backup.confirms_passphrase) {
        set.index.is_passphrase_confirmed = true;
        let passphrase = set.backups()[confirmed].passphrase();
        for earlier in &mut set.index.backups[..confirmed] {
            earlier.is_passphrase_replaced = earlier.passphrase() != passphrase;
        }
    }
    Ok(Some(set).filter(|set| !set.backups().is_empty()))
}

/// Adds the backups that are newer than the index. A backup's own entry is its last file, so they are complete.
///
/// # Errors
/// Fails if the folder cannot be listed.
pub(super) fn add_unlisted(set: &mut BackupSet) -> Result<(), BackupError> {
    let (Location::Folder(root), false) = (&set.storage.location, set.index.has_bucket_format()) else { return Ok(()) };
    let backups = &mut set.index.backups;
    let listed_rank = backups.iter().map(BackupEntry::rank).max();
    let is_unlisted =
        |name: &EntryName| backups.iter().all(|it| (it.log_index, it.number) != (name.log_index, name.number));
    let unlisted = names_in(root)?.into_iter().filter(is_unlisted).filter_map(|name| own_entry(root, name));
    let mut newer = Vec::from_iter(unlisted.filter(|it| it.rank > listed_rank && root.join(it.state()).exists()));
    newer.sort_by_key(BackupEntry::rank);
    for listed in backups.iter_mut().filter(|_| !newer.is_empty()) {
        let own = own_entry(root, EntryName { log_index: listed.log_index, number: listed.number });
        listed.has_lost_changes |= own.is_some_and(|own| own.has_lost_changes);
    }
    for mut backup in newer {
        let log = backup.log_summary.clone();
        rollback::note(&mut set.index, &mut backup, log.as_ref());
        set.index.backups.push(backup);
    }
    Ok(())
}

fn names_in(root: &Path) -> Result<Vec<EntryName>, BackupError> {
    let files = match fs::read_dir(root).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        files => files.map_err(BackupError::io("list", root))?,
    };
    Ok(files.iter().filter_map(|file| entry_of_folder(&file.path())).collect())
}

fn own_entry(root: &Path, name: EntryName) -> Option<BackupEntry> {
    let folder = BackupEntry { log_index: name.log_index, number: name.number, ..BackupEntry::default() }.folder();
    let own: BackupEntry = serde_json::from_slice(&fs::read(root.join(&folder).join(OWN_ENTRY)).ok()?).ok()?;
    (own.folder() == folder).then_some(own)
}
