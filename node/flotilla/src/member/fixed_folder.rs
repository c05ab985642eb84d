//! Replaces the content of a folder that must stay where it is, because it is a mount point or a link to another disk.
//! Each function can be repeated after a crash.

use std::{
    fs::{self, DirEntry, File},
    io,
    path::{Path, PathBuf},
};

use flotilla_runtime::Disk;

/// Returns the path of the complete copy that exists while `folder` is being emptied.
pub(super) fn saved(folder: &Path) -> PathBuf {
    folder.with_extension("saved")
}

/// Moves the content of `folder`, if it has any, into the new folder `to` beside it.
pub(super) fn move_out(disk: &dyn Disk, folder: &Path, to: &Path) -> io::Result<()> {
    let (partial, saved) = (folder.with_extension("partial"), saved(folder));
    if !saved.try_exists()? {
        if entries(folder)?.is_empty() {
            return Ok(());
        }
        fs::create_dir_all(&partial)?;
        fill(&partial, folder)?;
        disk.rename(&partial, &saved)?;
        sync(saved.parent().unwrap_or(folder))?;
    }
    empty(folder)?;
    disk.rename(&saved, to)
}

/// Replaces the content of `folder` by a copy of that of `from`.
pub(super) fn fill(folder: &Path, from: &Path) -> io::Result<()> {
    empty(folder)?;
    for entry in entries(from)? {
        let copy = folder.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            fs::create_dir(&copy)?;
            fill(&copy, &entry.path())?;
        } else {
            fs::copy(entry.path(), &copy)?;
            sync(&copy)?;
        }
    }
    sync(folder)
}

fn empty(folder: &Path) -> io::Result<()> {
    for entry in entries(folder)? {
        if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path())? } else { fs::remove_file(entry.path())? }
    }
    sync(folder)
}

/// Lists a folder without the entry that belongs to its file system.
fn entries(folder: &Path) -> io::Result<Vec<DirEntry>> {
    fs::read_dir(folder)?.filter(|entry| !entry.as_ref().is_ok_and(|entry| entry.file_name() == "lost+found")).collect()
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
