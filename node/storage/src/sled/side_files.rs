//! Syncs and hashes sled's side files. sled stores a page that is too large for its log in a separate file below
//! `blobs/`.
//!
//! sled does not sync these files or their folder. After a power loss, its log could therefore point to a missing or
//! empty file.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

const FOLDER: &str = "blobs";

pub(super) fn sync(store: &Path) -> io::Result<()> {
    for_each(store, |_, file| file.sync_all())?;
    File::open(store.join(FOLDER))?.sync_all()
}

/// Hashes the names and contents of the files in which sled keeps its large pages.
pub(super) fn fingerprint(store: &Path) -> io::Result<[u8; 32]> {
    let mut all = blake3::Hasher::new();
    for_each(store, |path, file| {
        all.update(path.file_name().unwrap_or_default().as_encoded_bytes());
        all.update(blake3::Hasher::new().update_reader(file)?.finalize().as_bytes());
        Ok(())
    })?;
    Ok(*all.finalize().as_bytes())
}

/// Calls `visit` for each side file, sorted by name.
fn for_each(store: &Path, mut visit: impl FnMut(&Path, File) -> io::Result<()>) -> io::Result<()> {
    let mut paths = fs::read_dir(store.join(FOLDER))?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort_unstable();
    for path in paths {
        match File::open(&path) {
            Ok(file) => visit(&path, file)?,
            // The file may be gone by now, because sled deletes outdated files in the background.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
