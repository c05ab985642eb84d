//! `flotilla backup --keep N`: deletes the older backups, and then the blobs that no remaining backup refers to.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use flotilla_oci::Digest;
use flotilla_state::BackupRow;

use super::{BackupError, contents::BackupState, folder::BackupWriter};

/// Keeps the newest `keep` backups and their blobs, and returns how many backups were deleted.
pub(super) fn keep(writer: &mut BackupWriter, keep: u32) -> Result<u64, BackupError> {
    let removed = writer.remove_older(usize::try_from(keep).unwrap_or(usize::MAX))? as u64;
    if removed == 0 {
        return Ok(0);
    }
    let folder = &writer.folder;
    let mut needed = Vec::new();
    for backup in folder.backups() {
        let state = BackupState::open(folder, backup)?;
        let mut rows = state.rows()?;
        while let Some(page) = state.page(&mut rows)? {
            needed.extend(page.iter().filter_map(|row| match row {
                BackupRow::Blob(digest, _) => Some(hash_prefix(digest)),
                _ => None,
            }));
        }
    }
    needed.sort_unstable();
    needed.dedup();
    for (algorithm, path) in folder.blob_folders() {
        for (digest, file) in digests(algorithm, &path)? {
            if needed.binary_search(&hash_prefix(&digest)).is_err() {
                fs::remove_file(&file).map_err(BackupError::io("remove", file))?;
            }
        }
    }
    Ok(removed)
}

/// Returns the first eight bytes of the hash. Storing only these lets the list of a million needed blobs fit into 8
/// MiB. If two prefixes collide, the only effect is that an unneeded blob is not deleted.
fn hash_prefix(digest: &Digest) -> u64 {
    digest.hash().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// Lists the blobs in one blob folder, ignoring files whose name is not a hash.
pub(super) fn digests(algorithm: &str, folder: &Path) -> Result<Vec<(Digest, PathBuf)>, BackupError> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(BackupError::io("list", folder))?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry.map_err(BackupError::io("list", folder))?;
        let digest = entry.file_name().to_str().and_then(|name| format!("{algorithm}:{name}").parse().ok());
        found.extend(digest.map(|digest| (digest, entry.path())));
    }
    Ok(found)
}
