//! The files below `blobs/` in which sled keeps pages that are too large for its log. sled syncs neither them nor their folder,
//! so a power loss can leave its log pointing at a file that is missing or empty.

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

/// Hashes the names and contents of all side files.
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
            // sled deletes replaced pages in the background.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
