//! Finds out whether the blob disk works. Once a second, a *probe* writes a small file, syncs it and reads it back.
//!
//! A thread that waits for a hung disk cannot be cancelled. So its caller stops waiting instead, and the number of such
//! threads is limited, because the Raft log needs the same pool.

use std::{io, path::Path, sync::Arc, time::Duration};

use flotilla_runtime::Disk;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Semaphore, watch},
    time::{sleep, timeout},
};

use super::{BlobStore, StorageError, layout::io_error, store::Inner, write::resume::read_at};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Seconds after which an unfinished probe makes the disk [`DiskHealth::Slow`].
const SLOW_AFTER_S: u32 = 3;
/// Seconds after which an unfinished probe makes the disk [`DiskHealth::Hung`]. A busy disk must not get there.
const HUNG_AFTER_S: u32 = 8;
/// Number of probes in a row that must fail before the disk counts as unusable.
const MAX_FAILED_PROBES: u32 = 2;
/// How long an operation may still take on a hung disk. A frozen file system can be read, although not written.
const HUNG_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of threads that wait for a slow or hung disk on behalf of requests.
const MAX_WAITING_THREADS: usize = 64;

/// The state of the blob disk. It is sent to other nodes, so new variants must be added at the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskHealth {
    #[default]
    Working,
    /// The disk may be busy or about to hang. Other nodes should be preferred.
    Slow,
    Hung,
    ReadOnly,
    Failing,
}

impl DiskHealth {
    /// Returns why the disk cannot be used, or `None` if it can.
    pub fn fault(self) -> Option<&'static str> {
        match self {
            Self::Working | Self::Slow => None,
            Self::Hung => Some("the blob disk does not answer"),
            Self::ReadOnly => Some("the blob disk is read-only"),
            Self::Failing => Some("the blob disk returns errors"),
        }
    }
}

pub(super) struct DiskMonitor {
    health: watch::Sender<DiskHealth>,
    waiting_threads: Arc<Semaphore>,
}

impl Default for DiskMonitor {
    fn default() -> Self {
        Self { health: watch::Sender::default(), waiting_threads: Arc::new(Semaphore::new(MAX_WAITING_THREADS)) }
    }
}

impl BlobStore {
    /// Starts probing the disk, until the node stops. Without this call, the disk always counts as working.
    pub fn watch_disk(&self) {
        let (inner, drain) = (self.0.clone(), self.0.host.tasks.drain());
        self.0.host.tasks.spawn("disk probe", async move {
            tokio::select! {
                () = drain.begun() => {}
                () = inner.probe_forever() => {}
            }
        });
    }

    pub fn disk_health(&self) -> DiskHealth {
        *self.0.disk_monitor.health.borrow()
    }

    /// Awaits `work`, but drops it if the disk hangs. If the disk already hangs, `work` does not start.
    ///
    /// # Errors
    /// An I/O error if the disk hangs.
    pub async fn unless_hung<T>(&self, work: impl Future<Output = T>) -> Result<T, StorageError> {
        tokio::select! {
            biased;
            () = self.0.wait_until_hung() => Err(self.0.hung_error()),
            done = work => Ok(done),
        }
    }
}

impl Inner {
    /// Runs `work` in the blocking pool, but stops waiting for it if the disk hangs. `work` may still finish later.
    pub(super) async fn run_on_disk<T: Send + 'static, E: From<StorageError> + Send + 'static>(
        self: Arc<Self>,
        work: impl FnOnce(&Arc<Self>) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        let (inner, monitor) = (self.clone(), &self.disk_monitor);
        let is_stalled = matches!(*monitor.health.borrow(), DiskHealth::Slow | DiskHealth::Hung);
        let run = async {
            let permit = if is_stalled { monitor.waiting_threads.clone().acquire_owned().await.ok() } else { None };
            let work = move || {
                let _permit = permit;
                work(&inner)
            };
            self.host.blocking.run(work).await
        };
        let give_up = async {
            self.wait_until_hung().await;
            sleep(HUNG_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            done = run => done,
            () = give_up => Err(self.hung_error().into()),
        }
    }

    async fn wait_until_hung(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.disk_monitor.health.subscribe().wait_for(|health| *health == DiskHealth::Hung).await;
    }

    fn hung_error(&self) -> StorageError {
        io_error("use", self.layout.dir())(io::Error::new(io::ErrorKind::TimedOut, "the disk does not answer"))
    }

    async fn probe_forever(&self) {
        let mut failures = 0u32;
        loop {
            match self.probe(failures > 0).await {
                Err(error) if !is_shortage(&error) => {
                    failures = failures.saturating_add(1);
                    let is_read_only = error.kind() == io::ErrorKind::ReadOnlyFilesystem;
                    if failures >= MAX_FAILED_PROBES {
                        let health = if is_read_only { DiskHealth::ReadOnly } else { DiskHealth::Failing };
                        self.set_disk_health(health, Some(&error));
                    }
                }
                _ => {
                    failures = 0;
                    self.set_disk_health(DiskHealth::Working, None);
                }
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Runs one probe, and reports the disk as slow or hung while it waits.
    async fn probe(&self, with_new_file: bool) -> io::Result<()> {
        let (disk, path, content) = (self.host.disk.clone(), self.layout.probe(), self.host.entropy.bytes::<16>());
        let probing = self.host.blocking.run(move || write_and_read(&*disk, &path, content, with_new_file));
        let (mut probing, mut waited_s) = (std::pin::pin!(probing), 0u32);
        loop {
            // Count single seconds, so that a pause of the whole process is not blamed on the disk.
            if let Ok(outcome) = timeout(Duration::from_secs(1), &mut probing).await {
                return outcome;
            }
            waited_s = waited_s.saturating_add(1);
            let is_working = *self.disk_monitor.health.borrow() == DiskHealth::Working;
            if waited_s >= HUNG_AFTER_S {
                self.set_disk_health(DiskHealth::Hung, None);
            } else if waited_s >= SLOW_AFTER_S && is_working {
                self.set_disk_health(DiskHealth::Slow, None);
            }
        }
    }

    fn set_disk_health(&self, health: DiskHealth, error: Option<&io::Error>) {
        let (before, dir) = (*self.disk_monitor.health.borrow(), self.layout.dir().display());
        if before == health {
            return;
        }
        self.disk_monitor.health.send_replace(health);
        match health.fault() {
            Some(fault) => {
                let error = error.map(tracing::field::display);
                tracing::error!(%dir, error, "{fault}: this node is not ready, and other nodes avoid it");
            }
            None if health == DiskHealth::Slow => tracing::info!(%dir, "the blob disk is slow"),
            None => tracing::info!(%dir, "the blob disk works again"),
        }
    }
}

/// Overwrites the file in place if it exists. That needs no free space, and does not wait for other files' data.
fn write_and_read(disk: &dyn Disk, path: &Path, content: [u8; 16], with_new_file: bool) -> io::Result<()> {
    if with_new_file {
        // Only the probe's own file may be at fault. If the disk is, the next steps fail too.
        let _ = disk.remove(path);
    }
    let file = match disk.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(path)?,
        opened => opened?,
    };
    file.write_at(0, &content)?;
    file.sync()?;
    file.uncache(0, 0);
    let mut read = [0; 16];
    read_at(&*file, 0, &mut read)?;
    if read == content { Ok(()) } else { Err(io::Error::other("the disk returned other bytes than were written")) }
}

/// Returns whether `error` means a lack of space, descriptors or memory, which says nothing about the disk's health.
fn is_shortage(error: &io::Error) -> bool {
    use io::ErrorKind::{OutOfMemory, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | OutOfMemory)
        || matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}
