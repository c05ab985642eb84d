//! Deletes the blobs of a folder that no remaining backup refers to.

use std::{fs, path::Path};

use futures_util::TryStreamExt;

use super::{BackupError, contents::BackupState, holdings::CopyName, index::BackupEntry, set::BackupSet};

/// Deletes the blobs of `set`, which is in the folder `root`, that neither `backups` nor the `open` state need.
pub(super) async fn delete_unneeded_blobs(
    set: &BackupSet,
    backups: &[BackupEntry],
    open: Option<&BackupState>,
    root: &Path,
) -> Result<(), BackupError> {
    let mut needed = Vec::new();
    let mut add = |state: &BackupState| {
        for blob in state.blobs()? {
            needed.push(blob.map(|blob| CopyName::new(&blob.digest, &blob.form, 0).id())?);
        }
        needed.sort_unstable();
        needed.dedup();
        Ok::<_, BackupError>(())
    };
    open.map(&mut add).transpose()?;
    for backup in backups {
        add(&set.state(backup).await?)?;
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
