use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use flotilla_base::store::Rows;
use flotilla_runtime::{Disk, File};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::frames::{dump, read_header, verify};
use crate::{
    SnapshotError,
    types::{LogId, SnapshotFile, SnapshotMeta},
};

const SUFFIX: &str = "snapshot";
const TEMP_SUFFIX: &str = "tmp";
/// The buffer size for copying a snapshot file.
const COPY_BYTES: usize = 1 << 20;

/// The folder with this node's newest snapshot and any that are being written. All methods do blocking I/O.
pub(crate) struct SnapshotFolder {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The newest snapshot, as it was found or written. The lock is held while files are renamed or removed, but not
    /// while one is written. Installing a snapshot therefore does not wait for one that is being built.
    opened: Mutex<Option<(SnapshotMeta, SnapshotFile)>>,
    temp_counter: AtomicU64,
    /// The last log id of the newest snapshot that is synced to disk.
    end: watch::Sender<Option<LogId>>,
}

impl SnapshotFolder {
    pub(crate) fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> Result<Self, SnapshotError> {
        let folder = Self {
            disk,
            dir,
            opened: Mutex::default(),
            temp_counter: AtomicU64::new(0),
            end: watch::Sender::default(),
        };
        folder.disk.create_dir(&folder.dir).map_err(folder.io("create", &folder.dir))?;
        let files = folder.disk.list(&folder.dir).map_err(folder.io("list", &folder.dir))?;
        // Remove temporary files left by a crash.
        for path in files.iter().filter(|path| path.extension().is_some_and(|extension| extension == TEMP_SUFFIX)) {
            folder.disk.remove(path).map_err(folder.io("remove", path))?;
        }
        // Make sure that the existing snapshots survive a power loss. The previous process may have been killed after
        // renaming a snapshot into place, but before syncing the folder.
        folder.disk.sync_dir(&folder.dir).map_err(folder.io("sync", &folder.dir))?;
        let newest = folder.newest()?;
        folder.end.send_replace(newest.as_ref().and_then(|(meta, _)| meta.last_log_id));
        *folder.opened.lock() = newest;
        Ok(folder)
    }

    /// Returns a channel with the id of the last log entry that the newest snapshot includes. The log may delete all
    /// entries up to that one.
    pub(crate) fn end(&self) -> watch::Receiver<Option<LogId>> {
        self.end.subscribe()
    }

    /// Returns the newest snapshot whose header is readable.
    pub(crate) fn current(&self) -> Result<Option<(SnapshotMeta, SnapshotFile)>, SnapshotError> {
        let _guard = self.opened.lock();
        self.newest()
    }

    /// Returns the newest snapshot, even if its file was damaged or deleted since. openraft would stop for good if it
    /// got none, whereas a receiver only refuses a damaged one.
    pub(crate) fn for_sending(&self) -> Option<(SnapshotMeta, SnapshotFile)> {
        self.opened.lock().as_ref().map(|(meta, file)| (meta.clone(), SnapshotFile(file.0.clone())))
    }

    /// Offers no snapshot until the next one is written.
    pub(crate) fn withhold(&self) {
        *self.opened.lock() = None;
        self.end.send_replace(None);
    }

    /// Reads the whole snapshot. Fails if it is damaged or unreadable, or if there was one and it is gone.
    pub(crate) fn check(&self) -> Result<(), SnapshotError> {
        let is_expected = self.end.borrow().is_some();
        match self.current()? {
            Some((_, file)) => verify(&*file.0),
            None if is_expected => Err(SnapshotError::Damaged("its file is missing or has no readable header")),
            None => Ok(()),
        }
    }

    fn newest(&self) -> Result<Option<(SnapshotMeta, SnapshotFile)>, SnapshotError> {
        let mut newest: Option<(SnapshotMeta, SnapshotFile)> = None;
        for path in self.list_complete()? {
            let file = self.disk.open(&path).map_err(self.io("open", &path))?;
            match read_header(&*file) {
                Ok(meta) if newest.as_ref().is_none_or(|(best, _)| best.last_log_id < meta.last_log_id) => {
                    newest = Some((meta, SnapshotFile(file)));
                }
                Ok(_) => {}
                Err(error) => tracing::error!(path = %path.display(), %error, "failed to read a snapshot"),
            }
        }
        Ok(newest)
    }

    /// Writes `rows` as a snapshot and deletes the older ones. If a newer snapshot has appeared meanwhile, returns that
    /// one instead.
    pub(crate) fn write(
        &self,
        meta: &SnapshotMeta,
        rows: &dyn Rows,
    ) -> Result<(SnapshotMeta, SnapshotFile), SnapshotError> {
        self.publish(meta, |temp| dump(&*self.disk, temp, meta, rows))
    }

    /// Stores a copy of a received snapshot and deletes the older ones.
    pub(crate) fn store_copy(&self, meta: &SnapshotMeta, from: &dyn File) -> Result<(), SnapshotError> {
        self.publish(meta, |temp| {
            let io = |operation| self.io(operation, temp);
            let to = self.disk.create(temp).map_err(io("create"))?;
            let mut buffer = vec![0; COPY_BYTES];
            let mut offset = 0;
            loop {
                let read = from.read_at(offset, &mut buffer).map_err(io("read the source of"))?;
                match buffer.get(..read) {
                    None | Some([]) => break,
                    Some(bytes) => to.write_at(offset, bytes).map_err(io("write"))?,
                }
                offset += read as u64;
            }
            to.sync().map_err(io("sync"))?;
            Ok(to)
        })
        .map(drop)
    }

    /// Creates a file for receiving a snapshot from the leader. The file is unlinked, so it is deleted when the
    /// transfer drops it.
    pub(crate) fn create_receive_file(&self) -> Result<SnapshotFile, SnapshotError> {
        let path = self.temp_path()?;
        let file = self.disk.create(&path).map_err(self.io("create", &path))?;
        self.disk.remove(&path).map_err(self.io("unlink", &path))?;
        Ok(SnapshotFile(file))
    }

    /// Writes `rows` to an unlinked file for an export. The file is deleted when its last reader drops it.
    pub(crate) fn export(&self, meta: &SnapshotMeta, rows: &dyn Rows) -> Result<SnapshotFile, SnapshotError> {
        let path = self.temp_path()?;
        let written = dump(&*self.disk, &path, meta, rows);
        self.discard(&path);
        written.map(SnapshotFile)
    }

    /// Returns a temporary path that has not been used since the node started.
    fn temp_path(&self) -> Result<PathBuf, SnapshotError> {
        // An operator may have deleted the folder to make room.
        if self.disk.list(&self.dir).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            self.disk.create_dir(&self.dir).map_err(self.io("create", &self.dir))?;
            let parent = self.dir.parent().unwrap_or(&self.dir);
            self.disk.sync_dir(parent).map_err(self.io("sync", parent))?;
        }
        Ok(self.dir.join(format!("{}.{TEMP_SUFFIX}", self.temp_counter.fetch_add(1, Ordering::Relaxed))))
    }

    fn publish(
        &self,
        meta: &SnapshotMeta,
        write: impl FnOnce(&Path) -> Result<Arc<dyn File>, SnapshotError>,
    ) -> Result<(SnapshotMeta, SnapshotFile), SnapshotError> {
        let temp = self.temp_path()?;
        let file = write(&temp).inspect_err(|_| self.discard(&temp))?;
        let mut opened = self.opened.lock();
        // Discard the snapshot just written if a newer one was installed in the meantime. The older snapshot is
        // useless, because the log no longer has the entries that follow it. A file's header alone does not prove
        // that, because it may be damaged.
        let is_overtaken = *self.end.borrow() > meta.last_log_id;
        if is_overtaken && let Some(newer) = self.newest()?.filter(|(held, _)| held.last_log_id > meta.last_log_id) {
            self.discard(&temp);
            return Ok(newer);
        }
        let path = self.dir.join(format!("{}.{SUFFIX}", super::named_meta::name(meta)));
        self.disk.rename(&temp, &path).map_err(self.io("rename", &path))?;
        self.disk.sync_dir(&self.dir).map_err(self.io("sync the folder of", &path))?;
        self.end.send_replace(meta.last_log_id);
        *opened = Some((meta.clone(), SnapshotFile(file.clone())));
        for older in self.list_complete()?.into_iter().filter(|other| *other != path) {
            self.discard(&older);
        }
        Ok((meta.clone(), SnapshotFile(file)))
    }

    /// Removes a file. A failure only wastes disk space until the next start or snapshot.
    fn discard(&self, path: &Path) {
        match self.disk.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %path.display(), %error, "failed to remove an obsolete snapshot file");
            }
            _ => {}
        }
    }

    fn list_complete(&self) -> Result<Vec<PathBuf>, SnapshotError> {
        let mut files = self.disk.list(&self.dir).map_err(self.io("list", &self.dir))?;
        files.retain(|path| path.extension().is_some_and(|extension| extension == SUFFIX));
        Ok(files)
    }

    fn io(&self, operation: &'static str, path: &Path) -> impl Fn(io::Error) -> SnapshotError {
        let path = path.to_owned();
        move |source| SnapshotError::Io { operation, path: path.clone(), source }
    }
}
