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
                BackupRow::Blob(digest, record) => Some(short_name(digest, &state.keys.form(digest, record)?.tag)),
                _ => None,
            }));
        }
    }
    needed.sort_unstable();
    needed.dedup();
    for (algorithm, path) in folder.blob_folders() {
        for (digest, tag, file) in digests(algorithm, &path)? {
            if needed.binary_search(&short_name(&digest, &tag)).is_err() {
                fs::remove_file(&file).map_err(BackupError::io("remove", file))?;
            }
        }
    }
    Ok(removed)
}

/// Returns eight bytes that stand for a blob's file. Storing only these lets the list of a million needed blobs fit
/// into 8 MiB. If two files collide, the only effect is that an unneeded one is not deleted.
fn short_name(digest: &Digest, tag: &str) -> u64 {
    digest.hash().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
        ^ u64::from_str_radix(tag, 16).unwrap_or(0)
}

/// Lists the blobs in one blob folder, each with the tag of its keys, which is empty for a plain blob. Ignores files
/// whose name does not begin with a hash.
pub(super) fn digests(algorithm: &str, folder: &Path) -> Result<Vec<(Digest, String, PathBuf)>, BackupError> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(BackupError::io("list", folder))?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry.map_err(BackupError::io("list", folder))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let (hex, tag) = name.strip_suffix(".enc").and_then(|name| name.split_once('.')).unwrap_or((&name, ""));
        found.extend(format!("{algorithm}:{hex}").parse().ok().map(|digest| (digest, tag.to_owned(), entry.path())));
    }
    Ok(found)
}
