//! The blob store, and the rules that all of its modules follow.
//!
//! A blob is in one of three states:
//! - **absent**;
//! - **growing**: it has one writer in this process, and its bytes are in `partial/`;
//! - **complete**: its bytes are in `sealed/`.
//!
//! The disk is the source of truth. An in-memory *table* caches open files, and lets readers find a blob's writer.
//!
//! # Hashes
//! The OCI digest (sha256 or sha512) can be checked only after the last byte. So each 1 MiB *piece* also has a BLAKE3
//! hash. These piece hashes are stored in a file beside the blob. That file is called the *journal* while the blob is
//! growing, and the *outboard* once it is complete.
//!
//! Invariant: readers get the last piece of a growing blob only after the digest and the length have matched. On a
//! mismatch, readers get an error and the partial file is deleted. A corrupt blob therefore never looks complete.
//!
//! A copy from another node may be checked against the blob's BLAKE3 hash instead of the digest, if the cluster has
//! recorded that hash.
//!
//! # Completing a blob
//! 1. Check the digest and the length. Readers now get the last piece, because the bytes are known to be correct.
//! 2. Write the BLAKE3 hash of the entire blob into the journal. This turns it into the outboard.
//! 3. Sync the data, then the outboard. The final file names must never refer to unsynced bytes.
//! 4. Rename the outboard, then the data. A blob counts as complete as soon as its data file has its final name.
//! 5. Sync the folder. From here on, a caller may rely on the blob.
//!
//! Removal uses the reverse order: the data file goes first.
//!
//! A crash before step 5 can leave nothing, the complete blob, or one of these:
//! - A partial blob. Its pieces are hashed again before it is resumed.
//! - An outboard without a blob. The next start removes it.
//! - A blob without an outboard, if the disk reordered the renames. The outboard is rebuilt from the data, which must
//!   match the digest.
//!
//! # Locks
//! Locks are held either briefly or only in the blocking pool.
//! - A blob's *stripe lock* guards operations on its files: load, begin, rename, quarantine and remove.
//! - The table's lock may be taken while holding a stripe lock. No lock may be taken while holding the table's lock.
//!   Finding a blob in the table needs no stripe lock.
//! - A writer holds neither lock during slow work, such as rehashing a partial file. Its `WriteGuard` protects that
//!   work. Rebuilding an outboard holds neither lock either.
//! - The eviction lock lets one thread at a time make room. Take it before any stripe lock.
//! - `space`, `lru`, `uncounted` and `quarantine` are locked for one change at a time, and after any other lock.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use flotilla_base::{ByteLen, Timestamp};
use flotilla_oci::Digest;
use flotilla_runtime::{BoxFuture, Flight, Host, SingleFlight};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{
    BlobKeys, BlobReader, PartialWriter, StorageError,
    disk_health::DiskMonitor,
    error::is_damage,
    eviction::{
        Watermarks,
        lru::SegmentedLru,
        on_demand::{Evictable, EvictionLog},
        usage_marks::PendingMarks,
    },
    integrity::{
        damage::{DamagedBlobs, Rehashed},
        pieces,
        quarantine::Quarantine,
    },
    layout,
    layout::{Layout, io_error},
    open_blob::{OpenBlob, Phase, Pin},
    read::buffers::BufferPool,
    space::Space,
    table::BlobTable,
    uploads::Uploads,
    write::{begin::Begun, resume},
};
use crate::metrics::Metrics;

/// Number of locks for operations on blob files. Each blob uses one of them, its *stripe lock*, chosen by its hash.
/// Blobs with different locks do not wait for each other.
const STRIPES: usize = 64;
/// How long a blob's new writer waits for the previous writer to finish its last write or sync. The wait is long
/// because a busy disk can take seconds, and a timeout fails the request.
const PREVIOUS_WRITER_TIMEOUT: Duration = Duration::from_secs(30);
const FULL_WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub struct BlobConfig {
    /// The store's root folder. It is created if it is missing.
    pub dir: PathBuf,
    /// Maximum total size of complete, partial and quarantined blobs.
    pub max_bytes: ByteLen,
    /// Free space that the store leaves on the file system for other users.
    pub reserve: ByteLen,
    /// How often each piece of a blob is checked against its BLAKE3 hash when it is read. Reads between two such checks
    /// use only cheap CRC-32 checksums.
    pub verify_interval: Duration,
    /// Window within which repeated reads of a blob count as a single use when deciding what to evict.
    pub reuse_after: Duration,
    pub watermarks: Watermarks,
}

/// The result of looking up a blob on this node.
pub enum BlobLookup {
    Complete(BlobReader),
    /// The blob is being written by this process.
    Partial(BlobReader),
    Absent,
}

enum Loaded {
    Done(BlobLookup),
    /// Another lookup is rebuilding the blob's outboard. The channel closes when it has finished.
    Rebuilding(watch::Receiver<Option<()>>),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlobUsage {
    /// Total size of complete, partial and quarantined blobs, including the space reserved for active writers.
    pub used: ByteLen,
    /// The configured limit.
    pub max: ByteLen,
    /// The room for blobs: the limit, or less if the disk would reach its reserve first.
    pub capacity: ByteLen,
    /// Free space on the file system, as measured when a blob was last started, published or removed.
    pub free: ByteLen,
    /// Number of complete blobs.
    pub blobs: u64,
    /// Number of damaged files in the quarantine folder.
    pub quarantined: u64,
}

/// A content-addressed store of blob files. Clones share one store.
#[derive(Clone)]
pub struct BlobStore(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub(super) host: Host,
    pub(super) config: BlobConfig,
    pub(super) layout: Layout,
    pub(super) metrics: Metrics,
    pub(super) buffers: BufferPool,
    table: Mutex<BlobTable>,
    stripes: [Mutex<()>; STRIPES],
    /// The blobs of each folder that the startup scan has yet to add to `space`, or `None` until it lists the folder.
    /// There are 256 folders, one for each value of a hash's first byte.
    ///
    /// Hold the folder's lock in `stripes` while changing its entry, or while relying on it.
    uncounted: Vec<Mutex<Option<BTreeSet<Digest>>>>,
    pub(super) has_scan_ended: watch::Sender<bool>,
    space: Mutex<Space>,
    lru: Mutex<SegmentedLru>,
    marks: Mutex<PendingMarks>,
    uploads: Mutex<Uploads>,
    pub(super) evictable: Arc<dyn Evictable>,
    eviction_lock: Mutex<()>,
    last_unevictable_check: Mutex<Instant>,
    eviction_log: Mutex<EvictionLog>,
    damaged: Mutex<DamagedBlobs>,
    pub(super) damage_found: Notify,
    outboard_rebuilds: SingleFlight<Digest, ()>,
    quarantine: Mutex<Quarantine>,
    pub(super) quarantine_changed: Notify,
    pub(super) disk_monitor: DiskMonitor,
    pub(super) keys: OnceLock<Arc<dyn BlobKeys>>,
    written: Mutex<Vec<Digest>>,
    pub(super) blob_written: Notify,
    last_full_warning: Mutex<Option<Instant>>,
    started: Instant,
    /// The wall-clock time of `started`, for comparison with file modification times.
    pub(super) started_at: Timestamp,
}

pub(super) fn first_byte(digest: &Digest) -> u8 {
    digest.hash().first().copied().unwrap_or_default()
}

fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX)
}

impl BlobStore {
    /// Looks up a blob in order to read it. The returned reader keeps the blob from being removed. Finding a complete
    /// blob counts as a use, which delays its eviction.
    ///
    /// # Errors
    /// Fails on a disk error. A missing blob is not an error, but [`BlobLookup::Absent`].
    pub async fn find(&self, digest: &Digest) -> Result<BlobLookup, StorageError> {
        let found = self.peek(digest).await?;
        if let BlobLookup::Complete(reader) = &found {
            self.0.record_use(reader.blob());
        }
        Ok(found)
    }

    /// Creates the store's folders again if they were deleted, and keeps other users out. A node must not call this,
    /// because its volume may be missing.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub async fn recreate_folders(&self) -> Result<(), StorageError> {
        let create = |inner: &Arc<Inner>| {
            let (disk, folder) = (&*inner.host.disk, inner.layout.dir());
            disk.create_private_dir(folder).map_err(io_error("create", folder))?;
            inner.layout.create_folders(disk)
        };
        self.0.clone().run_on_disk(create).await
    }

    /// Like [`BlobStore::find`], but does not affect the eviction order.
    ///
    /// # Errors
    /// Same as [`BlobStore::find`].
    pub async fn peek(&self, digest: &Digest) -> Result<BlobLookup, StorageError> {
        if let Some(found) = self.0.lookup(digest) {
            return Ok(found);
        }
        // Boxed, so that the rare path does not enlarge the future of every request.
        let (store, digest) = (self.clone(), *digest);
        let load: BoxFuture<'static, _> = Box::pin(async move {
            store.recheck_requested(&digest).await;
            loop {
                match store.0.clone().run_on_disk(move |inner| inner.load(&digest, None)).await? {
                    Loaded::Done(found) => return Ok(found),
                    Loaded::Rebuilding(mut rebuild) => drop(store.unless_hung(rebuild.changed()).await?),
                }
            }
        });
        load.await
    }

    /// Starts writing a blob of `len` bytes. If a partial file exists, hashes it again (at about 1 GB/s) and continues
    /// at its end. If there is no room, evicts cached blobs that are in less demand than this one (see
    /// `eviction/lru.rs`).
    ///
    /// # Errors
    /// - [`StorageError::Full`] if eviction cannot make enough room.
    /// - [`StorageError::Busy`] if the blob is being written or deleted.
    /// - [`StorageError::AlreadyComplete`] if the blob is already stored.
    /// - An I/O error if the disk fails.
    pub async fn begin(&self, digest: &Digest, len: ByteLen) -> Result<PartialWriter, StorageError> {
        match self.claim(digest, len).await? {
            Begun::Empty(writer) => Ok(writer),
            Begun::Earlier(earlier) => earlier.resume().await,
        }
    }

    /// Like [`BlobStore::begin`], but leaves it to the caller whether and when a partial file is hashed again.
    ///
    /// # Errors
    /// Same as [`BlobStore::begin`].
    pub async fn claim(&self, digest: &Digest, len: ByteLen) -> Result<Begun, StorageError> {
        // A writer that was just dropped may still have a write in flight.
        let previous_writer = self.0.failed_writer_of(digest);
        if let Some(mut previous_writer) = previous_writer
            && tokio::time::timeout(PREVIOUS_WRITER_TIMEOUT, previous_writer.changed()).await.is_err()
        {
            return Err(StorageError::Busy { digest: *digest });
        }
        self.0.wait_while_hidden(digest).await;
        let digest = *digest;
        self.with_room(move |inner, unconfirmed| inner.begin(digest, len.0, unconfirmed)).await
    }

    /// Removes a complete blob, if it exists. The removal is durable on return.
    ///
    /// # Errors
    /// [`StorageError::Pinned`] while the blob is being read, and [`StorageError::Busy`] while it is being written.
    pub async fn remove(&self, digest: &Digest) -> Result<(), StorageError> {
        let (inner, digest) = (self.0.clone(), *digest);
        self.0.host.blocking.run(move || inner.remove(&digest)).await
    }

    /// Returns whether less than the reserve is free.
    pub fn is_disk_full(&self) -> bool {
        self.0.space().free_bytes < self.0.config.reserve.0
    }

    pub fn usage(&self) -> BlobUsage {
        let space = self.0.space();
        BlobUsage {
            used: ByteLen(space.used_bytes()),
            max: self.0.config.max_bytes,
            capacity: ByteLen(space.capacity_bytes(&self.0.config, space.free_bytes)),
            free: ByteLen(space.free_bytes),
            blobs: space.blobs,
            quarantined: space.quarantined,
        }
    }
}

impl Inner {
    /// Creates the folders and removes files orphaned by a crash. Partial blobs are kept for resuming. Complete blobs
    /// are counted later, by the startup scan.
    pub(super) fn open(
        host: Host,
        config: BlobConfig,
        evictable: Arc<dyn Evictable>,
        metrics: Metrics,
    ) -> Result<Self, StorageError> {
        let layout = Layout::new(config.dir.clone(), host.disk.clone());
        let started_at = host.clock.now();
        let lru = SegmentedLru::new(seconds(config.reuse_after));
        let mut inventory = layout.open(&*host.disk)?;
        let uploads = std::mem::take(&mut inventory.uploads);
        let mut quarantine = Quarantine::default();
        quarantine.add_found(&inventory.quarantined);
        let mut space = Space::new(inventory);
        space.reserved_bytes = uploads.iter().map(|(_, stat)| stat.len_bytes).sum();
        let inner = Self {
            host,
            config,
            layout,
            metrics,
            buffers: BufferPool::default(),
            table: Mutex::default(),
            stripes: std::array::from_fn(|_| Mutex::default()),
            uncounted: (0..=u8::MAX).map(|_| Mutex::default()).collect(),
            has_scan_ended: watch::Sender::new(false),
            space: Mutex::new(space),
            lru: Mutex::new(lru),
            marks: Mutex::default(),
            uploads: Mutex::new(Uploads::load(uploads, started_at)),
            evictable,
            eviction_lock: Mutex::default(),
            last_unevictable_check: Mutex::new(Instant::now()),
            eviction_log: Mutex::default(),
            damaged: Mutex::default(),
            damage_found: Notify::new(),
            outboard_rebuilds: SingleFlight::default(),
            quarantine: Mutex::new(quarantine),
            quarantine_changed: Notify::new(),
            disk_monitor: DiskMonitor::default(),
            keys: OnceLock::new(),
            written: Mutex::default(),
            blob_written: Notify::new(),
            last_full_warning: Mutex::default(),
            started: Instant::now(),
            started_at,
        };
        inner.refresh_free();
        Ok(inner)
    }

    pub(super) fn table(&self) -> MutexGuard<'_, BlobTable> {
        self.table.lock()
    }

    pub(super) fn space(&self) -> MutexGuard<'_, Space> {
        self.space.lock()
    }

    pub(super) fn lru(&self) -> MutexGuard<'_, SegmentedLru> {
        self.lru.lock()
    }

    pub(super) fn marks(&self) -> MutexGuard<'_, PendingMarks> {
        self.marks.lock()
    }

    pub(super) fn uploads(&self) -> MutexGuard<'_, Uploads> {
        self.uploads.lock()
    }

    pub(super) fn eviction_lock(&self) -> MutexGuard<'_, ()> {
        self.eviction_lock.lock()
    }

    pub(super) fn last_unevictable_check(&self) -> MutexGuard<'_, Instant> {
        self.last_unevictable_check.lock()
    }

    pub(super) fn eviction_log(&self) -> MutexGuard<'_, EvictionLog> {
        self.eviction_log.lock()
    }

    pub(super) fn damaged(&self) -> MutexGuard<'_, DamagedBlobs> {
        self.damaged.lock()
    }

    pub(super) fn quarantine_schedule(&self) -> MutexGuard<'_, Quarantine> {
        self.quarantine.lock()
    }

    pub(super) fn uncounted(&self, byte: u8) -> MutexGuard<'_, Option<BTreeSet<Digest>>> {
        self.uncounted[usize::from(byte)].lock()
    }

    pub(super) fn written(&self) -> MutexGuard<'_, Vec<Digest>> {
        self.written.lock()
    }

    pub(super) fn lock_stripe(&self, digest: &Digest) -> MutexGuard<'_, ()> {
        self.lock_stripe_for_byte(first_byte(digest))
    }

    /// Takes the lock that guards the files of all blobs whose hash begins with `byte`. Those blobs share one folder.
    pub(super) fn lock_stripe_for_byte(&self, byte: u8) -> MutexGuard<'_, ()> {
        self.stripes[usize::from(byte) % STRIPES].lock()
    }

    /// Returns the seconds since the store was opened, starting at 1.
    pub(super) fn now_s(&self) -> u32 {
        seconds(self.started.elapsed()).saturating_add(1)
    }

    pub(super) fn verify_interval_s(&self) -> u32 {
        seconds(self.config.verify_interval).max(1)
    }

    pub(super) fn reuse_window_s(&self) -> u32 {
        seconds(self.config.reuse_after)
    }

    /// Queries the file system's free space and updates the metrics.
    pub(super) fn refresh_free(&self) {
        let usage = self.host.disk.usage(self.layout.dir());
        let mut space = self.space();
        match usage {
            Ok(usage) => space.free_bytes = usage.free_bytes,
            Err(error) => tracing::debug!(%error, "failed to query the free space of the file system"),
        }
        space.report(&self.metrics);
    }

    pub(super) fn warn_full(&self) {
        let mut last_full_warning = self.last_full_warning.lock();
        if last_full_warning.is_none_or(|last| last.elapsed() >= FULL_WARNING_INTERVAL) {
            *last_full_warning = Some(Instant::now());
            tracing::warn!(dir = %self.layout.dir().display(), "no room for blobs: pulls are passed through, pushes refused");
        }
    }

    fn pin_reader(self: &Arc<Self>, blob: &Arc<OpenBlob>) -> Option<BlobLookup> {
        let reader = || BlobReader::new(self.clone(), Pin::new(blob));
        match &*blob.phase.borrow() {
            Phase::Growing { .. } => Some(BlobLookup::Partial(reader())),
            Phase::Complete => Some(BlobLookup::Complete(reader())),
            Phase::Failed(_) => None,
        }
    }

    fn lookup(self: &Arc<Self>, digest: &Digest) -> Option<BlobLookup> {
        let mut table = self.table();
        if table.hidden.contains(digest) {
            return None;
        }
        self.pin_reader(table.touch(digest)?)
    }

    /// Opens a blob's files. Without a valid outboard, it hashes the blob and starts over with the result, `rehashed`.
    fn load(self: &Arc<Self>, digest: &Digest, rehashed: Option<Rehashed>) -> Result<Loaded, StorageError> {
        let stripe = self.lock_stripe(digest);
        if let Some(found) = self.lookup(digest) {
            return Ok(Loaded::Done(found));
        }
        let paths = self.layout.complete(digest);
        let disk = &*self.host.disk;
        if self.is_hidden(digest) || self.retry_quarantine(digest).unwrap_or(true) {
            return Ok(Loaded::Done(BlobLookup::Absent));
        }
        let unlocked = disk.open_to_read(&paths.data).and_then(|file| self.unlock(&paths.data, file));
        let (len, file) = match unlocked.and_then(|file| file.map(|file| Ok((file.len()?, file))).transpose()) {
            Ok(Some(opened)) => opened,
            Ok(None) => return Ok(Loaded::Done(BlobLookup::Absent)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                self.check_file(digest);
                return Ok(Loaded::Done(BlobLookup::Absent));
            }
            Err(error) if is_damage(&error) => {
                let len_bytes = paths.stat(disk).map_or(0, |stat| stat.len_bytes);
                // Even if the file cannot be moved, the blob is marked as damaged and treated as absent.
                let _ = self.move_to_quarantine(digest, len_bytes, "its file cannot be opened");
                return Ok(Loaded::Done(BlobLookup::Absent));
            }
            Err(error) => return Err(io_error("open", &paths.data)(error)),
        };
        let outboard = resume::read_pieces(disk, &paths)?;
        let hashes = match (outboard.and_then(|content| pieces::parse_outboard(&content, len)), rehashed) {
            (Some(hashes), _) => hashes,
            (None, Some(rehashed)) => match self.rebuild_outboard(digest, len, rehashed) {
                Some(hashes) => hashes,
                None => return Ok(Loaded::Done(BlobLookup::Absent)),
            },
            (None, None) => {
                let _rebuild = match self.outboard_rebuilds.claim(*digest) {
                    Flight::Lead(rebuild) => rebuild,
                    Flight::Follow(rebuild) => return Ok(Loaded::Rebuilding(rebuild)),
                };
                drop(stripe);
                let rehashed = Rehashed::of(&*file, digest, len).map_err(io_error("read", &paths.data))?;
                return self.load(digest, Some(rehashed));
            }
        };
        let blob = Arc::new(OpenBlob::complete(*digest, len, file, hashes));
        // Create the reader first. The table may close any blob that has no readers, even one that was only just
        // inserted.
        let found = self.pin_reader(&blob).unwrap_or(BlobLookup::Absent);
        self.table().insert(blob);
        Ok(Loaded::Done(found))
    }

    fn failed_writer_of(&self, digest: &Digest) -> Option<watch::Receiver<()>> {
        let table = self.table();
        let blob = table.get(digest).filter(|blob| blob.failure().is_some())?;
        blob.writer_released.clone()
    }

    /// Deletes the files of a partial blob that will not be resumed.
    pub(super) fn discard(&self, paths: &layout::Paths) {
        for path in [&paths.data, &paths.pieces] {
            if let Err(error) = layout::remove(&*self.host.disk, path) {
                tracing::warn!(path = %path.display(), %error, "failed to delete a partial blob");
            }
        }
    }

    /// Cleans up the table of open blobs after the writer of `blob` has ended. An unfinished blob is removed from the
    /// table. A complete blob may stay open for readers.
    pub(super) fn release_writer(&self, blob: &Arc<OpenBlob>) {
        if blob.is_complete() {
            self.table().trim();
        } else {
            self.table().remove_if_current(blob);
        }
    }
}
