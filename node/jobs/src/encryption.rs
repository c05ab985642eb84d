//! Keeps each stored blob encrypted for exactly the keys of its repositories, and rotates keys on schedule.
//!
//! A blob is checked when it is written or its repositories change. A *pass* checks all blobs: at startup, when a key
//! is rotated or deleted, when `AES256_ENCRYPTION` changes, and once a day. The job keeps nothing on disk, because a
//! pass finds whatever a crash left undone.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_admin::ConversionReport;
use flotilla_base::{ByteLen, LogIndex, causes};
use flotilla_oci::Digest;
use flotilla_registry::kms::{KmsKey, PublicKey};
use flotilla_runtime::{Backoff, Host, Period, Periodic, Published, Throttle};
use flotilla_service::{DataKeys, Keys};
use flotilla_state::{Protection, View};
use flotilla_storage::{BlobKeys, BlobStore};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{RaftGroup, leader::spawn_leader_job};

const PASS_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The time until the next pass if more than [`MAX_WAITING`] blobs could not be converted.
const OVERFLOW_PASS_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum number of blobs that are remembered for another attempt.
const MAX_WAITING: usize = 16_384;
const RETRY: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(60) };
/// The pause after each 256 blobs of a pass.
const PAGE_PAUSE: Duration = Duration::from_millis(10);
/// A readable copy of a blob whose keys are all deleted is kept this long after its last use. Another repository may
/// have just pushed it, and not linked it yet.
const ERASE_GRACE: Duration = Duration::from_secs(3600);
const ROTATION_INTERVAL: Duration = Duration::from_secs(3600);

pub struct ConversionParts {
    pub host: Host,
    pub view: Published<View>,
    pub group: Arc<dyn RaftGroup>,
    pub blobs: BlobStore,
    pub keys: Arc<DataKeys>,
    pub bytes_per_second: ByteLen,
}

/// The job that converts this node's blobs.
pub struct Conversion {
    parts: ConversionParts,
    throttle: Throttle,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The keys for which the last finished pass was made, with those that were created since.
    finished_for: Option<KeySet>,
    /// The bytes that the running pass has checked.
    pass_bytes: Option<u64>,
    /// The blobs that could not be converted yet.
    waiting: BTreeSet<Digest>,
    /// Number of such blobs that did not fit into `waiting`.
    unlisted: u64,
}

/// The facts whose change affects blobs that are already stored.
#[derive(Clone)]
struct KeySet {
    aes256: bool,
    public_keys: BTreeSet<PublicKey>,
}

impl KeySet {
    fn of(view: &View) -> Self {
        let public_keys = view.documents.all::<KmsKey>().map(|(_, key)| key.public_key()).collect();
        Self { aes256: view.settings.encrypts_aes256(), public_keys }
    }

    /// Returns whether blobs that suit this set also suit `newer`. A new key changes nothing.
    fn suits(&self, newer: &Self) -> bool {
        self.aes256 == newer.aes256 && self.public_keys.is_subset(&newer.public_keys)
    }
}

/// The job's position in the log, and its timers.
struct Schedule {
    seen: LogIndex,
    pass_at: Instant,
    retry_at: Instant,
    retries: u32,
}

impl Conversion {
    /// Starts the job, which is idle until the cluster uses encryption, or this node has a former key.
    pub fn start(parts: ConversionParts) -> Arc<Self> {
        let job = Arc::new(Self { throttle: Throttle::new(parts.bytes_per_second), parts, progress: Mutex::default() });
        job.parts.host.tasks.spawn_job("blob conversion", job.clone(), |job| async move {
            job.parts.host.tasks.drain().unless_begun(job.run()).await;
        });
        job
    }

    /// Returns this node's progress, or `None` if it has nothing left to do.
    pub fn report(&self) -> Option<ConversionReport> {
        let (view, progress) = (self.parts.view.load(), self.progress.lock());
        let is_current = progress.finished_for.as_ref().is_some_and(|keys| keys.suits(&KeySet::of(&view)));
        let (bytes_total, blobs_waiting) = (self.parts.blobs.usage().used.0, progress.waiting.len() as u64);
        let bytes_done = if is_current { bytes_total } else { progress.pass_bytes.unwrap_or(0).min(bytes_total) };
        let report = ConversionReport { bytes_done, bytes_total, blobs_waiting: blobs_waiting + progress.unlisted };
        (self.parts.keys.is_in_use() && (!is_current || report.blobs_waiting > 0)).then_some(report)
    }

    async fn run(&self) -> Option<()> {
        let mut views = self.parts.view.clone();
        // The copies of former keys arrive late if the disk failed at the start, and no view announces them.
        while !self.parts.keys.is_in_use() {
            if let Ok(None) = timeout(RETRY.max, views.wait_until(|view| view.documents.uses_encryption())).await {
                return None;
            }
        }
        let seen = views.load().applied;
        let mut schedule = Schedule { seen, pass_at: Instant::now(), retry_at: Instant::now(), retries: 0 };
        let mut job = Periodic::begin(&self.parts.host, "blob_conversion", Period::of(PASS_INTERVAL));
        let mut has_unreported_pass = false;
        loop {
            let view = views.load();
            let keys = KeySet::of(&view);
            let is_current = self.progress.lock().finished_for.as_ref().is_some_and(|finished| finished.suits(&keys));
            if !is_current || schedule.pass_at <= Instant::now() {
                // An outdated state could take a key away from a blob that still needs it.
                has_unreported_pass = self.parts.group.barrier().await && self.pass(&mut schedule).await;
                if !has_unreported_pass {
                    sleep(RETRY.first).await;
                }
                continue;
            }
            self.progress.lock().finished_for = Some(keys);
            self.check_changed(&mut schedule).await;
            let is_waiting = !self.progress.lock().waiting.is_empty();
            if has_unreported_pass && !is_waiting && self.progress.lock().unlisted == 0 {
                has_unreported_pass = false;
                job.succeeded();
            }
            let has_changed = |now: &View| {
                now.recent_blobs.has_any_after(schedule.seen)
                    || !Arc::ptr_eq(&now.documents, &view.documents)
                    || !Arc::ptr_eq(&now.settings, &view.settings)
            };
            tokio::select! {
                changed = views.wait_until(has_changed) => drop(changed?),
                () = self.parts.blobs.blob_written() => {}
                () = sleep_until(schedule.retry_at), if is_waiting => {}
                () = sleep_until(schedule.pass_at) => {}
            }
        }
    }

    /// Checks the blobs that were written or whose repositories changed, and retries waiting ones if that is due.
    async fn check_changed(&self, schedule: &mut Schedule) {
        let view = self.parts.view.load();
        let (linked, written) = (view.recent_blobs.after(schedule.seen), self.parts.blobs.take_written());
        schedule.seen = view.applied;
        if linked.is_none() || written.is_none() {
            schedule.pass_at = Instant::now();
        }
        let mut due: BTreeSet<Digest> = linked.into_iter().chain(written).flatten().collect();
        let waiting = self.progress.lock().waiting.len();
        if schedule.retry_at <= Instant::now() {
            due.extend(&self.progress.lock().waiting);
            schedule.retries = if waiting == 0 { 0 } else { schedule.retries.saturating_add(1) };
            schedule.retry_at = Instant::now() + RETRY.delay(schedule.retries);
        }
        for digest in &due {
            self.check(digest, false).await;
        }
    }

    /// Checks all blobs. Returns `false` if it could not finish.
    async fn pass(&self, schedule: &mut Schedule) -> bool {
        let (blobs, view) = (&self.parts.blobs, self.parts.view.load());
        let mut keys = KeySet::of(&view);
        (schedule.seen, schedule.pass_at) = (view.applied, Instant::now() + PASS_INTERVAL);
        drop(view);
        // Blobs whose key is not saved yet will wait, and a deleted key is forgotten here.
        self.parts.keys.save_copies().await;
        // Open blobs hold their file keys, which must not outlive a deleted key.
        blobs.close_idle();
        {
            let mut progress = self.progress.lock();
            progress.finished_for.take_if(|finished| !finished.suits(&keys));
            (progress.pass_bytes, progress.unlisted) = (Some(0), 0);
        }
        let still_plain = blobs.remove_plain_leftovers().await.unwrap_or_else(|error| {
            tracing::warn!(error = causes(&error), "failed to remove unencrypted remains of blobs");
            Vec::new()
        });
        for digest in &still_plain {
            self.check(digest, true).await;
        }
        for byte in 0..=u8::MAX {
            let digests = match blobs.list_complete(byte).await {
                Ok(digests) => digests,
                Err(error) => {
                    tracing::warn!(error = causes(&error), "failed to list the blobs that may need converting");
                    schedule.pass_at = schedule.pass_at.min(Instant::now() + OVERFLOW_PASS_INTERVAL);
                    self.progress.lock().unlisted += 1;
                    continue;
                }
            };
            for (at, digest) in digests.iter().enumerate() {
                // New blobs must not wait for a pass, which can take hours.
                self.check_changed(schedule).await;
                self.check(digest, true).await;
                let len = blobs.indexed_len(digest).unwrap_or_default().0;
                *self.progress.lock().pass_bytes.get_or_insert(0) += len;
                if at % 256 == 255 {
                    sleep(PAGE_PAUSE).await;
                }
            }
            let now = KeySet::of(&self.parts.view.load());
            if !keys.suits(&now) {
                self.progress.lock().finished_for = None;
                return false;
            }
            keys = now;
        }
        if let Err(error) = self.parts.keys.forget_unused_copies(blobs).await {
            tracing::warn!(error = causes(&*error), "failed to forget the former keys that no blob needs");
        }
        let mut progress = self.progress.lock();
        if progress.unlisted > 0 {
            schedule.pass_at = schedule.pass_at.min(Instant::now() + OVERFLOW_PASS_INTERVAL);
        }
        (progress.finished_for, progress.pass_bytes) = (Some(keys), None);
        true
    }

    async fn check(&self, digest: &Digest, is_pass: bool) {
        let is_done = self.convert(digest, is_pass).await.unwrap_or_else(|error| {
            tracing::warn!(%digest, error = causes(&*error), "failed to convert a blob");
            false
        });
        let mut progress = self.progress.lock();
        if is_done {
            progress.waiting.remove(digest);
        } else if progress.waiting.len() < MAX_WAITING {
            progress.waiting.insert(*digest);
        } else if is_pass && !progress.waiting.contains(digest) {
            progress.unlisted += 1;
        }
    }

    /// Returns whether the blob now has the protection that it needs.
    async fn convert(&self, digest: &Digest, is_pass: bool) -> Result<bool, Box<dyn std::error::Error + Send + Sync>> {
        let (blobs, view) = (&self.parts.blobs, self.parts.view.load());
        let record = view.tables().blob(digest)?;
        let is_linked = record.as_ref().is_some_and(|record| record.links > 0);
        // The last link may have gone while a cached image of an encrypted repository still lists the blob.
        let is_left_plain = !is_linked && record.is_some_and(|it| it.is_referenced()) && blobs.is_plain(digest).await;
        let recipients = match view.protection(digest)? {
            Protection::Keys(keys) if is_linked || is_left_plain || is_pass && view.settings.encrypts_aes256() => {
                keys.iter().map(|key| key.public_key()).collect()
            }
            // The blob's link is probably on its way, and will decide.
            _ if !is_linked => return Ok(true),
            Protection::Erased => return self.erase(digest).await,
            _ => Vec::new(),
        };
        drop(view);
        let is_safe = Vec::is_empty(&recipients) || self.parts.keys.save_copies().await;
        Ok(is_safe && blobs.protect(digest, recipients, &self.throttle).await?)
    }

    /// Removes a copy that only deleted keys protect. Its key slots could otherwise be opened with a key that an old
    /// part of the log still holds.
    async fn erase(&self, digest: &Digest) -> Result<bool, Box<dyn std::error::Error + Send + Sync>> {
        let is_locked = self.parts.blobs.locked_copy(digest).await.is_some();
        let grace = if is_locked { Duration::ZERO } else { ERASE_GRACE };
        let Ok(hidden) = self.parts.blobs.hide(digest, grace).await else { return Ok(false) };
        let Some(hidden) = hidden else { return Ok(true) };
        if !self.parts.group.barrier().await || !self.parts.view.load().is_erased(digest) {
            return Ok(false);
        }
        hidden.remove().await?;
        tracing::info!(%digest, "erased a blob whose keys were deleted");
        Ok(true)
    }
}

/// Starts the job that rotates keys on schedule while this node is the leader.
pub fn spawn_key_rotation(host: &Host, group: Arc<dyn RaftGroup>, keys: Arc<Keys>) {
    let state = (host.clone(), group.clone(), keys);
    spawn_leader_job(host, group, "key rotation", state, |(host, group, keys)| async move {
        let mut job = Periodic::begin(&host, "key_rotation", Period::of(ROTATION_INTERVAL));
        loop {
            job.due().await;
            // A rotation by a clock that is years ahead would postpone the next one by as much.
            if let Err(error) = job.run(keys.rotate_due(group.certain_time(host.clock.now()))).await {
                tracing::warn!(error = causes(&error), "failed to rotate a KMS key");
            }
        }
    });
}
