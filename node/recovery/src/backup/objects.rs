//! Protects the objects that a backup names for a restore, and checks them for a drill. Neither copies them, because
//! they may exceed any disk.

use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use flotilla_base::{ClusterId, Epoch};
use flotilla_cli::{ByteProgress, Progress, ProgressUpdate};
use flotilla_oci::Digest;
use flotilla_state::{BackupRow, BucketObject, ObjectId};
use flotilla_storage::BlobStore;
use flotilla_transfer::keep_lists;
use futures_util::stream;
use tokio::time::timeout;

use super::{
    BackupError,
    check::{Verdict, check, open_and_check},
    contents::StateBlob,
    holdings::Held,
    restore::OpenBackup,
    set::BackupSet,
};

/// How long a restore tries to write its keep list.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(30);

/// Tries to write the keep list of the restored `cluster`, so that no other cluster's sweep deletes its objects.
/// Returns the reason if that fails, as it does with read-only credentials. The node writes the list at its start too.
///
/// # Errors
/// Fails if the backup's state cannot be read.
pub(super) async fn adopt(backup: &OpenBackup<'_>, cluster: ClusterId) -> Result<Option<String>, BackupError> {
    let Some(objects) = &backup.objects else { return Ok(None) };
    let name = keep_lists::of_cluster(cluster, Epoch(1));
    Ok(match timeout(ADOPT_TIMEOUT, objects.storage.write_list(&name, backup.state.object_nonces()?)).await {
        Ok(written) => written.err().map(|error| error.chain()),
        Err(_) => Some("the bucket did not accept it in time".to_owned()),
    })
}

/// Returns a warning if the backup's own keep list has not protected its objects until now.
///
/// # Errors
/// Fails if the backup has just been deleted.
pub(super) async fn check_keep_list(backup: &OpenBackup<'_>) -> Result<Option<String>, BackupError> {
    let (Some(objects), Some(named)) = (&backup.objects, &backup.entry.objects) else { return Ok(None) };
    if objects.storage.read(&named.keep_list).await?.is_some() {
        return Ok(None);
    }
    let list = objects.storage.location.join(&named.keep_list);
    // If the backup is still listed, its list was lost. Refusing would then leave no way to restore at all.
    let is_listed = |set: BackupSet| set.backups().iter().any(|other| other.run == backup.entry.run);
    match BackupSet::read(&backup.set.storage).await?.is_some_and(is_listed) {
        true => Ok(Some(BackupError::Unprotected(list).to_string())),
        false => Err(BackupError::Vanished(list)),
    }
}

/// Returns a warning if the bucket refuses the first object that the backup names. A listing needs fewer rights.
pub(super) async fn check_access(backup: &OpenBackup<'_>) -> Result<Option<String>, BackupError> {
    let Some(objects) = &backup.objects else { return Ok(None) };
    for blob in backup.state.blobs()? {
        let blob = blob?;
        if let Some(Held::Object(id, _)) = backup.holdings().find(&blob) {
            return Ok(objects.storage.read(&id.name(&blob.digest)).await.err().map(|error| error.chain()));
        }
    }
    Ok(None)
}

/// Returns the nonces of the objects in the backup's state that the bucket lacks.
pub(super) fn missing(backup: &OpenBackup<'_>) -> Result<BTreeSet<u64>, BackupError> {
    let mut missing = BTreeSet::new();
    let Some(objects) = &backup.objects else { return Ok(missing) };
    for row in backup.state.rows()? {
        if let BackupRow::Blob(_, record) = row?
            && let Some(object) = record.object()
            && !objects.has(object, record.size.unwrap_or_default().0)
        {
            missing.insert(object.id.nonce);
        }
    }
    Ok(missing)
}

/// Returns the nonces of the encrypted objects, except those that an external key is known to open.
pub(super) fn under_built_in_keys(backup: &OpenBackup<'_>) -> Result<BTreeSet<u64>, BackupError> {
    let mut found = BTreeSet::new();
    for blob in backup.state.blobs()? {
        let StateBlob { record, form, .. } = blob?;
        if let Some(BucketObject { id, keys: Some(keys), .. }) = record.object()
            && (form.needs_cluster_keys || format!("{keys:016x}") != form.tag)
        {
            found.insert(id.nonce);
        }
    }
    Ok(found)
}

/// Reads every object that the backup names, decrypts it with the keys of `store`, and checks its digest. `total` is
/// their size, for the progress display.
pub(super) async fn check_all(
    backup: &OpenBackup<'_>,
    store: &BlobStore,
    total: u64,
    progress: &mut Progress,
) -> Result<HashMap<Digest, Verdict>, BackupError> {
    let Some(objects) = &backup.objects else { return Ok(HashMap::new()) };
    let text = "reading the blobs in the bucket";
    let shown = RefCell::new((ByteProgress { label: text.into(), total, ..ByteProgress::default() }, progress));
    let on_read = |len: usize| {
        let (shown, progress) = &mut *shown.borrow_mut();
        shown.done = shown.done.saturating_add(len as u64).min(total);
        progress.show_bytes(shown);
        progress.print(&ProgressUpdate { text: text.into(), fraction: Some((shown.done, total)), seconds_left: None });
    };
    let verdicts = RefCell::new(HashMap::new());
    let read = async |(blob, id): (StateBlob, ObjectId)| {
        let judge = async || {
            Ok(match objects.storage.read(&id.name(&blob.digest)).await? {
                None => Verdict::Damaged,
                Some(content) if blob.form.is_encrypted() => {
                    open_and_check(content, &blob.digest, blob.len(), store, on_read).await?
                }
                Some(content) => match check(content, &blob.digest, false, on_read).await? {
                    true => Verdict::Intact,
                    false => Verdict::Damaged,
                },
            })
        };
        let verdict = backup.set.unless_unreadable(backup.entry, judge).await?.unwrap_or(Verdict::Damaged);
        // Only an external key may be out of reach. A blob whose built-in keys were not restored is missing.
        if verdict != Verdict::Locked || !blob.form.needs_cluster_keys {
            verdicts.borrow_mut().insert(blob.digest, verdict);
        }
        Ok(())
    };
    let named = |blob: StateBlob| match backup.holdings().find(&blob)? {
        Held::Object(id, len) => Some(((blob, id), len)),
        Held::Copy(..) => None,
    };
    let blobs = backup.state.blobs()?.filter_map(|blob| blob.map(named).transpose());
    objects.storage.for_each(stream::iter(blobs), read).await?;
    Ok(verdicts.into_inner())
}
