//! Finds the current tree in a store's folder. Each tree has a folder `tree-<number>`, which gets the file `complete`
//! once all rows are in it. The complete tree with the highest number is the current one.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use super::{database, tree::Tree, unpacked, values};

const PREFIX: &str = "tree-";
const COMPLETE: &str = "complete";

/// A tree's folder. Dropping this removes the folder, unless it has the current tree.
pub(super) struct Folder {
    path: PathBuf,
    is_current: AtomicBool,
}

impl Folder {
    pub(super) fn next_in(dir: &Path) -> io::Result<Self> {
        let number = trees(dir)?.last().map_or(0, |(number, _)| number + 1);
        Ok(Self { path: dir.join(format!("{PREFIX}{number}")), is_current: false.into() })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Makes this tree the current one.
    pub(super) fn complete(&self) -> io::Result<()> {
        database::sync_folder(&self.path)?;
        database::open_file(&self.path.join(COMPLETE))?;
        self.is_current.store(true, Ordering::Relaxed);
        let mut folders = self.path.ancestors().take(3).filter(|folder| !folder.as_os_str().is_empty());
        folders.try_for_each(|folder| File::open(folder)?.sync_all())
    }

    pub(super) fn discard(&self) {
        self.is_current.store(false, Ordering::Relaxed);
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if !*self.is_current.get_mut() {
            // A failure only wastes space until the next start.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// Opens the current tree in `dir` or creates one, and removes all others.
pub(super) fn open_tree(dir: &Path) -> io::Result<Tree> {
    unpacked::undo_compaction(dir)?;
    fs::create_dir_all(dir)?;
    let current = current(dir)?;
    // A conversion may need the space of an interrupted one.
    if current.is_none() {
        remove_others(dir, None)?;
    }
    let tree = match (unpacked::open(dir)?, current) {
        (None, Some(path)) => Tree::open(Folder { path, is_current: true.into() })?,
        // If both layouts have rows, the older release has run last.
        (old, _) => {
            let tree = Tree::create(Folder::next_in(dir)?)?;
            old.map_or(Ok(()), |old| unpacked::copy(&old, &tree))?;
            tree.folder.complete()?;
            tree
        }
    };
    unpacked::remove(dir)?;
    remove_others(dir, Some(tree.folder.path()))?;
    Ok(tree)
}

pub(super) fn fingerprint(dir: &Path) -> io::Result<[u8; 32]> {
    let tree = current(dir)?.filter(|_| !dir.join(database::LOG).exists()).ok_or(io::ErrorKind::NotFound)?;
    let mut all = blake3::Hasher::new();
    all.update(&fs::metadata(tree.join(values::FILE))?.len().to_le_bytes());
    database::for_each_file(&tree.join(database::LARGE_PAGES), |path, file| {
        all.update(path.file_name().unwrap_or_default().as_encoded_bytes());
        all.update(blake3::Hasher::new().update_reader(file)?.finalize().as_bytes());
        Ok(())
    })?;
    Ok(*all.finalize().as_bytes())
}

fn current(dir: &Path) -> io::Result<Option<PathBuf>> {
    for (_, path) in trees(dir)?.into_iter().rev() {
        if path.join(COMPLETE).try_exists()? {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

fn remove_others(dir: &Path, kept: Option<&Path>) -> io::Result<()> {
    trees(dir)?.iter().filter(|(_, path)| Some(&**path) != kept).try_for_each(|(_, path)| fs::remove_dir_all(path))
}

/// Returns the numbers and folders of all trees, in order.
fn trees(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let number = entry.file_name().to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse().ok());
        found.extend(number.map(|number| (number, entry.path())));
    }
    found.sort_unstable();
    Ok(found)
}
