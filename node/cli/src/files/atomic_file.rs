//! Replaces files atomically.

use std::{
    fs::{self, OpenOptions, Permissions},
    io::Write,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

use crate::error::CliError;

/// Resolves symbolic links, so that replacing the file changes the link's target and keeps the link. Returns `path`
/// unchanged if it does not exist.
pub(crate) fn resolve_links(path: PathBuf) -> PathBuf {
    fs::canonicalize(&path).unwrap_or(path)
}

pub(crate) fn sibling(path: &Path, before: &str, after: &str) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!("{before}{name}{after}"))
}

pub(crate) fn mode(path: &Path) -> Option<u32> {
    fs::metadata(path).ok().map(|meta| meta.permissions().mode() & 0o777)
}

/// Replaces a file atomically, even across a crash: writes and syncs a temporary file, then renames it to `path`.
pub(crate) fn put(path: &Path, content: &(impl AsRef<[u8]> + ?Sized), mode: u32) -> Result<(), CliError> {
    let new = sibling(path, ".", &format!(".new-{}", std::process::id()));
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
        // Set the mode explicitly, because the umask applies when the file is created.
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(content.as_ref())?;
        file.sync_all()
    };
    let written = write().map_err(|source| CliError::WriteFile { path: new.clone(), source });
    let placed = written.and_then(|()| rename(&new, path));
    if placed.is_err() {
        let _ = fs::remove_file(&new);
    }
    placed
}

pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), CliError> {
    let moved = fs::rename(from, to).and_then(|()| match to.parent() {
        Some(folder) => fs::File::open(folder)?.sync_all(),
        None => Ok(()),
    });
    moved.map_err(|source| CliError::WriteFile { path: to.to_owned(), source })
}
