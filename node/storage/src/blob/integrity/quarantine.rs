//! Checks the quarantined files again. A failed read does not prove that a file is damaged, so a file leaves the
//! quarantine in only three ways:
//! - It matches its digest, and becomes the blob again.
//! - It matches its digest, and so does the copy that has replaced it. It is then deleted.
//! - It is *spare*: its blob has been replaced or may be evicted. It is then deleted if the quarantine is over its
//!   limit, or if it is plain and must be encrypted.
//!
//! A file that could not be moved to the quarantine folder is checked where it is.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use flotilla_base::causes;
use flotilla_oci::Digest;
use tokio::time::{Instant, sleep_until, timeout};

use super::pieces;
use crate::blob::{
    BlobStore, StorageError,
    layout::{self, io_error},
    store::Inner,
    write::resume::hash_prefix,
};

/// Number of quarantined files above which spare ones are deleted. The others stay for an operator to inspect.
const MAX_FILES: u64 = 8;
/// How long a file whose blob has not been replaced is kept, even if it may be evicted. A push may be about to record
/// the blob, or the upstream may be down too.
const EVICTION_GRACE: Duration = Duration::from_secs(600);
/// The shortest pause between two checks of one file.
const MIN_PAUSE: Duration = Duration::from_millis(500);
/// The pause after a check is at least this many times as long as the check, so that large files are read rarely.
const PAUSE_PER_CHECK_TIME: u32 = 20;
/// Unless its blob is requested, a file is checked after a quarter of its time in the quarantine, up to this limit.
const MAX_PAUSE: Duration = Duration::from_secs(24 * 3_600);
/// How long a lookup waits for the check of a quarantined file. Another node may have the blob sooner.
const LOOKUP_WAIT: Duration = Duration::from_secs(2);

/// A blob's digest, and whether its file is encrypted.
type FileId = (Digest, bool);

/// The schedule of the checks, with one entry for each quarantined file.
#[derive(Default)]
pub(in crate::blob) struct Quarantine(BTreeMap<FileId, Entry>);

#[derive(Clone, Copy)]
struct Entry {
    since: Instant,
    /// The earliest time at which a lookup may cause a check.
    allowed_at: Instant,
    /// The time of the next check if the blob is not requested.
    due_at: Instant,
    /// Whether the file was left untouched since its running check began. `None` while no check runs.
    is_check_valid: Option<bool>,
}

impl Quarantine {
    /// Adds the files that are not known yet, and makes them due at once.
    pub(in crate::blob) fn add_found(&mut self, paths: &[PathBuf]) {
        let now = Instant::now();
        for id in paths.iter().filter_map(|path| id_of(path)) {
            self.0.entry(id).or_insert(Entry { since: now, allowed_at: now, due_at: now, is_check_valid: None });
        }
    }

    fn files(&self, is_wanted: impl Fn(&Entry) -> bool) -> Vec<FileId> {
        let idle = self.0.iter().filter(|(_, entry)| entry.is_check_valid.is_none() && is_wanted(entry));
        idle.map(|(id, _)| *id).collect()
    }
}

fn id_of(path: &Path) -> Option<FileId> {
    Some((layout::parse(path)?, layout::is_encrypted(path)))
}

impl BlobStore {
    /// Checks each quarantined file whenever it is due. Never returns. Only one task may call it. Cancel safe.
    pub async fn watch_quarantine(&self) {
        loop {
            let now = Instant::now();
            let due = self.0.quarantine_schedule().files(|entry| entry.due_at <= now);
            for id in due {
                self.recheck(id).await;
            }
            let next = {
                let schedule = self.0.quarantine_schedule();
                schedule.0.values().filter(|entry| entry.is_check_valid.is_none()).map(|entry| entry.due_at).min()
            };
            tokio::select! {
                biased;
                () = self.0.quarantine_changed.notified() => {}
                () = sleep_until(next.unwrap_or(now)), if next.is_some() => {}
            }
        }
    }

    /// Checks all files in the quarantine now. Cancel safe.
    ///
    /// # Errors
    /// Fails if the quarantine cannot be listed.
    pub async fn check_quarantine(&self) -> Result<(), StorageError> {
        let (disk, folder) = (self.0.host.disk.clone(), self.0.layout.quarantine());
        let found = self.0.host.blocking.run(move || disk.list(&folder).map_err(io_error("list", &folder))).await?;
        self.0.quarantine_schedule().add_found(&found);
        let all = self.0.quarantine_schedule().files(|_| true);
        for id in all {
            self.recheck(id).await;
        }
        Ok(())
    }

    /// Tries to bring back a requested blob from the quarantine, unless its file was checked a moment ago.
    pub(in crate::blob) async fn recheck_requested(&self, digest: &Digest) {
        for id in [(*digest, false), (*digest, true)] {
            let allowed_at = self.0.quarantine_schedule().0.get(&id).map(|entry| entry.allowed_at);
            let is_wanted = || self.indexed_len(digest).is_none() || self.0.table().damaged.contains_key(digest);
            if allowed_at.is_some_and(|at| at <= Instant::now()) && is_wanted() {
                // The check goes on after a timeout.
                let _ = timeout(LOOKUP_WAIT, self.recheck(id)).await;
            }
        }
    }

    async fn recheck(&self, id: FileId) {
        {
            let mut schedule = self.0.quarantine_schedule();
            let Some(entry) = schedule.0.get_mut(&id).filter(|entry| entry.is_check_valid.is_none()) else { return };
            entry.is_check_valid = Some(true);
        }
        let (inner, began) = (self.0.clone(), Instant::now());
        self.0.host.blocking.run(move || inner.recheck(id, began)).await;
    }
}

impl Inner {
    /// Schedules the checks of a file that was just set aside. The caller must hold the blob's stripe lock.
    pub(super) fn schedule_recheck(&self, id: FileId) {
        let (now, mut schedule) = (Instant::now(), self.quarantine_schedule());
        let is_check_valid = schedule.0.get(&id).and_then(|entry| entry.is_check_valid).map(|_| false);
        schedule
            .0
            .insert(id, Entry { since: now, allowed_at: now + MIN_PAUSE, due_at: now + MIN_PAUSE, is_check_valid });
        self.quarantine_changed.notify_one();
    }

    /// Deletes the blob's plain file from the quarantine if it is spare. Returns whether no such file is left.
    pub(in crate::blob) fn remove_plain_if_spare(&self, digest: &Digest) -> bool {
        let is_there = || self.quarantine_schedule().0.contains_key(&(*digest, false));
        if is_there() {
            let is_evictable = self.may_be_evicted(&[*digest]) == [true];
            let _stripe = self.lock_stripe(digest);
            if is_evictable || self.is_replaced(digest) {
                self.remove_quarantined((*digest, false));
            }
        }
        !is_there()
    }

    fn recheck(&self, id: FileId, began: Instant) {
        if let Err(error) = self.restore_or_remove(id) {
            tracing::debug!(digest = %id.0, error = causes(&error), "a quarantined file is still unusable");
        }
        let now = Instant::now();
        if let Some(entry) = self.quarantine_schedule().0.get_mut(&id)
            && entry.is_check_valid.take() == Some(true)
        {
            entry.allowed_at = now + MIN_PAUSE.max((now - began) * PAUSE_PER_CHECK_TIME);
            entry.due_at = entry.allowed_at.max(now + MAX_PAUSE.min((now - entry.since) / 4));
        }
        self.quarantine_changed.notify_one();
    }

    fn restore_or_remove(&self, id: FileId) -> Result<(), StorageError> {
        let (digest, is_encrypted) = id;
        let is_in_place = self.table().damaged.contains_key(&digest);
        let complete = self.layout.complete(&digest);
        let is_in_place = is_in_place && complete.is_encrypted() == is_encrypted;
        let path = if is_in_place { complete.data.clone() } else { self.layout.quarantined(&digest, is_encrypted) };
        let checked = self.read_if_intact(&path, &digest);
        let is_intact = matches!(checked, Ok(Some(_)));
        let is_gone = checked.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        let is_replaced = self.is_replaced(&digest);
        let must_go = !is_in_place
            && match is_intact {
                true => is_replaced && matches!(self.read_if_intact(&complete.data, &digest), Ok(Some(_))),
                false => self.is_surplus(id, is_replaced),
            };
        let _stripe = self.lock_stripe(&digest);
        if !self.is_untouched(id) {
            return Ok(());
        }
        if is_gone && !is_in_place {
            self.quarantine_schedule().0.remove(&id);
        } else if must_go && self.is_replaced(&digest) == is_replaced {
            self.remove_quarantined(id);
        } else if let Some((len, hashes)) = checked.map_err(io_error("read", &path))? {
            match is_in_place {
                true => drop(self.table().damaged.remove(&digest)),
                false if self.move_back(id, len)? => {}
                false => return Ok(()),
            }
            self.quarantine_schedule().0.remove(&id);
            self.write_outboard(&digest, &pieces::outboard(len, &hashes));
            self.note_written(&digest);
            self.report_restored(&digest);
            tracing::info!(%digest, "a quarantined blob matches its digest again, and was restored");
        }
        Ok(())
    }

    fn is_untouched(&self, id: FileId) -> bool {
        self.quarantine_schedule().0.get(&id).is_some_and(|entry| entry.is_check_valid == Some(true))
    }

    fn is_replaced(&self, digest: &Digest) -> bool {
        let is_indexed = self.lru().entry(digest).is_some();
        is_indexed && !self.table().damaged.contains_key(digest)
    }

    /// Returns whether a file that failed its check is to be deleted.
    fn is_surplus(&self, id: FileId, is_replaced: bool) -> bool {
        let (digest, is_encrypted) = id;
        let is_over_limit = self.space().quarantined > MAX_FILES;
        let is_old = self.quarantine_schedule().0.get(&id).is_some_and(|entry| entry.since.elapsed() >= EVICTION_GRACE);
        let is_unwanted = is_over_limit || (!is_encrypted && !self.recipients(&digest).is_empty());
        is_unwanted && (is_replaced || (is_old && self.may_be_evicted(&[digest]) == [true]))
    }

    /// Reads a file from the device, and returns its length and piece hashes. Returns `None` if it is locked or does
    /// not match `digest`.
    fn read_if_intact(&self, path: &Path, digest: &Digest) -> io::Result<Option<(u64, Vec<pieces::Hash>)>> {
        let stored = self.host.disk.open_to_read(path)?;
        stored.uncache(0, stored.len()?);
        let Some(file) = self.unlock(path, stored)? else { return Ok(None) };
        let len = file.len()?;
        let content = hash_prefix(&*file, digest, len, None)?;
        Ok((content.bytes == len && content.hash.matches()).then_some((len, content.hashes)))
    }

    /// Makes a quarantined file the blob again. Returns `false` if the blob has another file. The caller must hold the
    /// blob's stripe lock.
    fn move_back(&self, id: FileId, len: u64) -> Result<bool, StorageError> {
        let (disk, (digest, is_encrypted)) = (&*self.host.disk, id);
        let (from, shard) = (self.layout.quarantined(&digest, is_encrypted), self.layout.shard(&digest));
        let to = self.layout.complete(&digest);
        if !to.stat(disk).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            return Ok(false);
        }
        self.check_absent(&digest)?;
        let stored_bytes = disk.stat(&from).map_err(io_error("examine", &from))?.len_bytes;
        disk.create_dir(&shard).map_err(io_error("create", &shard))?;
        disk.rename(&from, &to.encrypted(is_encrypted).data).map_err(io_error("rename", &from))?;
        if let Err(error) = disk.sync_dir(&shard) {
            // At worst, a power loss puts the file back into the quarantine.
            tracing::warn!(%digest, %error, "failed to make the return of a quarantined blob durable");
        }
        self.count_added(&digest, len);
        self.lru().insert_completed(&digest, len, false, self.lru_now_s());
        self.count_released(stored_bytes);
        Ok(true)
    }

    /// Deletes a file from the quarantine folder, if possible. The caller must hold the blob's stripe lock.
    fn remove_quarantined(&self, id: FileId) {
        let (disk, path) = (&*self.host.disk, self.layout.quarantined(&id.0, id.1));
        let Some(stat) = disk.stat(&path).ok().filter(|_| disk.remove(&path).is_ok()) else { return };
        if !self.table().damaged.contains_key(&id.0) {
            self.quarantine_schedule().0.remove(&id);
        }
        self.count_released(stat.len_bytes);
    }

    fn count_released(&self, stored_bytes: u64) {
        let mut space = self.space();
        space.quarantined = space.quarantined.saturating_sub(1);
        space.quarantined_bytes = space.quarantined_bytes.saturating_sub(stored_bytes);
        space.report(&self.metrics);
    }
}
