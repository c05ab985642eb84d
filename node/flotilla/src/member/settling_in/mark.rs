//! The file in the data folder that makes the wait of a new or rolled-back node outlast a restart.

use std::{io, path::Path};

use flotilla_base::causes;
use flotilla_runtime::{Host, write_file};

const MARK: &str = "settling-in";

/// Marks the data folder if its blob store has yet to be created, or has lost all its blobs. Returns whether the folder
/// has the mark.
///
/// # Errors
/// Fails if the folder cannot be read or written.
pub(crate) async fn mark_if_empty(host: &Host, folder: &Path) -> io::Result<bool> {
    let (disk, store, mark) = (host.disk.clone(), folder.join("blobs/sealed"), folder.join(MARK));
    let write = move || {
        // The store reports its own errors.
        if matches!(store.try_exists(), Ok(false)) || was_emptied(&store).unwrap_or(false) {
            write_file(&*disk, &mark, b"")?;
        }
        mark.try_exists()
    };
    host.blocking.run(write).await
}

/// Returns whether the store has subfolders, which it creates for blobs, and all of them are empty.
fn was_emptied(store: &Path) -> io::Result<bool> {
    let mut has_subfolders = false;
    for subfolder in store.read_dir()? {
        if subfolder?.path().read_dir()?.next().is_some() {
            return Ok(false);
        }
        has_subfolders = true;
    }
    Ok(has_subfolders)
}

pub(super) async fn write(host: &Host, folder: &Path) {
    let (disk, mark) = (host.disk.clone(), folder.join(MARK));
    if let Err(error) = host.blocking.run(move || write_file(&*disk, &mark, b"")).await {
        tracing::warn!(error = causes(&error), "failed to save that this node's disk may lack blobs");
    }
}

pub(super) async fn remove(host: &Host, folder: &Path) {
    let (disk, mark) = (host.disk.clone(), folder.join(MARK));
    // A mark that stays only makes the next start count the copies again.
    let _may_fail = host.blocking.run(move || disk.remove(&mark)).await;
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn a_store_that_has_lost_all_its_files_counts_as_new() {
        let (host, folder) = (Host::system(), tempfile::tempdir().unwrap());
        let store = folder.path().join("blobs/sealed");
        fs::create_dir_all(&store).unwrap();
        assert!(!mark_if_empty(&host, folder.path()).await.unwrap(), "a store that never had a blob has lost none");
        ["00", "01"].into_iter().for_each(|name| fs::create_dir(store.join(name)).unwrap());
        fs::write(store.join("01/blob"), "").unwrap();
        assert!(!mark_if_empty(&host, folder.path()).await.unwrap());
        fs::remove_file(store.join("01/blob")).unwrap();
        assert!(mark_if_empty(&host, folder.path()).await.unwrap());
    }
}
