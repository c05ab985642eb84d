//! Deletes the blobs of a folder that no remaining backup refers to.

use std::{fs, path::Path};

use futures_util::TryStreamExt;

use super::{BackupError, holdings::CopyName, set::BackupSet};

/// Deletes the unneeded blobs of `set`, which is in the folder `root`.
pub(super) async fn delete_unneeded_blobs(set: &BackupSet, root: &Path) -> Result<(), BackupError> {
    let mut needed = Vec::new();
    for backup in set.backups() {
        for blob in set.state(backup).await?.blobs()? {
            needed.push(blob.map(|blob| CopyName::new(&blob.digest, &blob.form, 0).id())?);
        }
        needed.sort_unstable();
        needed.dedup();
    }
    let mut copies = CopyName::list(set);
    while let Some((copy, _)) = copies.try_next().await? {
        if needed.binary_search(&copy.id()).is_err() {
            let file = root.join(copy.file());
            fs::remove_file(&file).map_err(BackupError::io("remove", file))?;
        }
    }
    Ok(())
}
