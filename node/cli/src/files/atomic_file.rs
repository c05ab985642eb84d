//! Replaces files atomically.

use std::{
    fs::{self, OpenOptions, Permissions},
    io::{self, Write},
    iter,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

use crate::error::CliError;

/// Maximum number of symbolic links that are followed in a row, as in Linux.
const MAX_LINKS: usize = 40;

/// Returns `path`, and then the target of each symbolic link that it leads through.
pub(crate) fn link_chain(path: &Path) -> impl Iterator<Item = PathBuf> {
    let target = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
    iter::successors(Some(path.to_owned()), target).take(MAX_LINKS)
}

/// Resolves symbolic links, so that replacing the file changes the link's target and keeps the link. The target need
/// not exist.
pub(crate) fn resolve_links(path: PathBuf) -> PathBuf {
    match fs::canonicalize(&path) {
        Ok(resolved) => resolved,
        // A link to an open pipe or a deleted file leads to something that has no name.
        Err(_) if path.exists() => path,
        Err(_) => link_chain(&path).last().unwrap_or(path),
    }
}

/// Checks that `path` is a regular file or absent. Replacing anything else, such as a device, would destroy it.
pub(crate) fn check_replaceable(path: &Path) -> Result<(), CliError> {
    match fs::symlink_metadata(path) {
        Ok(found) if !found.is_file() => {
            Err(CliError::WriteFile { path: path.to_owned(), source: io::Error::other("it is not a regular file") })
        }
        _ => Ok(()),
    }
}

pub(crate) fn sibling(path: &Path, before: &str, after: &str) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!("{before}{name}{after}"))
}

/// Returns the name under which this process writes the file that will replace `path`.
pub(crate) fn temporary(path: &Path) -> PathBuf {
    sibling(path, ".", &format!(".new-{}", std::process::id()))
}

pub(crate) fn mode(path: &Path) -> Option<u32> {
    fs::metadata(path).ok().map(|meta| meta.permissions().mode() & 0o777)
}

/// Replaces a file atomically, even across a crash: writes and syncs a temporary file, then renames it to `path`.
pub(crate) fn put(path: &Path, content: &(impl AsRef<[u8]> + ?Sized), mode: u32) -> Result<(), CliError> {
    check_replaceable(path)?;
    let new = temporary(path);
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
    check_replaceable(to)?;
    let moved = fs::rename(from, to).and_then(|()| match to.parent() {
        Some(folder) => fs::File::open(folder)?.sync_all(),
        None => Ok(()),
    });
    moved.map_err(|source| CliError::WriteFile { path: to.to_owned(), source })
}
