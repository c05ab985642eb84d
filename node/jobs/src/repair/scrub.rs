//! Reads every blob on this node, and its share of the bucket's objects, once per period or on an operator's request.
//! The position is saved, so a scrub resumes after a restart. The `immediate` module repairs damage on the disk.
//!
//! The bucket or a key may be unavailable for a while. So the job keeps trying the first thing that a scrub has
//! skipped, and repeats the scrub from there once that can be read.

use std::{error::Error, fmt::Display, path::PathBuf, sync::Arc, time::Duration};

use flotilla_admin::{Integrity, IntegrityReport, ScrubProgress};
use flotilla_base::{ByteLen, Timestamp, causes};
use flotilla_oci::Digest;
use flotilla_registry::event::CopyState;
use flotilla_runtime::{Period, Periodic, Throttle, read_file, write_file};
use flotilla_transfer::Availability;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::{Replicas, run_error::RunError};

const SAVE_INTERVAL: Duration = Duration::from_secs(10);
const MAX_FILE_BYTES: u64 = 4_096;
/// Maximum length of one sleep while waiting for the next scrub. Waking up regularly lets the job notice if the system
/// clock has been changed.
const LONGEST_SLEEP: Duration = Duration::from_secs(3_600);
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// Sets the minimum speed of a scheduled scrub. It always reads at least 1/16 as fast as `scrub_bytes_per_second`
/// allows.
const SLOWEST_DIVISOR: u64 = 16;
const PAGE_SIZE: usize = 256;
/// Number of objects in a row that may be unreadable before the scrub takes the bucket for down.
const MAX_OBJECT_FAILURES: u32 = 3;

pub struct Scrub {
    replicas: Arc<Replicas>,
    file: PathBuf,
    state: Mutex<State>,
    requested: Notify,
}

/// The scrub state that is saved to disk. If there is no saved state, a scrub starts immediately.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    running: Option<Pass>,
    last: Option<Pass>,
    /// The start time of the last scrub that skipped no blobs.
    verified_at: Option<Timestamp>,
}

/// One scrub of all blobs, in the order of their folders and digests.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct Pass {
    began_at: Timestamp,
    is_requested: bool,
    /// The last blob that was read.
    after: Option<Digest>,
    /// The last blob whose object in the bucket was read. The objects come after the disk.
    after_object: Option<Digest>,
    bytes_read: u64,
    /// Number of blobs or folders that could not be opened.
    skipped: u64,
    first_gap: Option<Gap>,
    /// Whether this scrub returns to something that the last one has not read, and has read nothing yet.
    is_at_gap: bool,
    /// Whether the scrub has taken the bucket for down, and has not tried the remaining objects.
    is_cut_short: bool,
}

/// The position of a scrub just before something that it could not read.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Gap {
    after: Option<Digest>,
    after_object: Option<Digest>,
    bytes_read: u64,
}

/// Ends a repeated scrub that still cannot read what the last one has skipped.
struct StillUnreadable;

impl Pass {
    fn skip(&mut self, what: impl Display, error: &dyn Error) -> Result<(), StillUnreadable> {
        if self.is_at_gap {
            return Err(StillUnreadable);
        }
        tracing::warn!(error = causes(error), "the scrub could not read {what}, and will try again");
        let Self { after, after_object, bytes_read, .. } = *self;
        self.first_gap.get_or_insert(Gap { after, after_object, bytes_read });
        self.skipped += 1;
        Ok(())
    }

    /// Returns the scrub that repeats this one from its first gap on.
    fn repetition(self) -> Option<Self> {
        let Gap { after, after_object, bytes_read } = self.first_gap?;
        Some(Self { began_at: self.began_at, after, after_object, bytes_read, is_at_gap: true, ..Self::default() })
    }
}

impl Scrub {
    /// Starts the job, which saves its position in `file` and runs until the node stops.
    pub async fn start(replicas: Arc<Replicas>, file: PathBuf) -> Arc<Self> {
        let (host, path) = (replicas.host.clone(), file.clone());
        let saved = host.blocking.run(move || read_file(&*host.disk, &path, MAX_FILE_BYTES)).await;
        let state = saved.ok().flatten().and_then(|content| serde_json::from_slice(&content).ok()).unwrap_or_default();
        let state = Mutex::new(state);
        let scrub = Arc::new(Self { replicas, file, state, requested: Notify::new() });
        scrub.replicas.host.tasks.spawn_job("scrub", scrub.clone(), Self::run);
        scrub
    }

    async fn run(self: Arc<Self>) {
        let drain = self.replicas.host.tasks.drain();
        let mut job = Periodic::begin(&self.replicas.host, "scrub", Period::of(self.period()));
        while !drain.is_begun() {
            let verified_at = self.state.lock().verified_at.inspect(|at| job.succeeded_at(*at));
            let verified_s = verified_at.map_or(0, |at| at.0 / 1_000);
            self.replicas.metrics.verified_at.set(i64::try_from(verified_s).unwrap_or(i64::MAX));
            tokio::select! {
                () = drain.begun() => {}
                () = self.requested.notified() => {}
                () = self.run_next() => {}
            }
            self.save().await;
        }
    }

    async fn run_next(&self) {
        let pass = self.next_pass().await;
        if self.read_all(pass).await.is_ok() {
            return;
        }
        // The first gap may last, and must not hide the objects that were never tried.
        self.update(&pass, |state| {
            let rest = |last| Pass { is_requested: false, is_cut_short: false, is_at_gap: true, ..last };
            let has_tried_rest = pass.first_gap.is_some();
            state.running = state.last.filter(|last| last.is_cut_short && !has_tried_rest).map(rest);
        });
    }

    /// Returns the scrub that is under way, or waits until the next one is due.
    async fn next_pass(&self) -> Pass {
        let mut repetition = None;
        loop {
            let wait = {
                let (now, mut state) = (self.replicas.host.clock.now(), self.state.lock());
                // The last scrub's start time can lie in the future, if the clock was wrong back then. Use the absolute
                // difference, or the next scrub could be put off for years.
                let since_last = state.last.map(|last| Duration::from_millis(now.0.abs_diff(last.began_at.0)));
                let wait = since_last.map_or(Duration::ZERO, |since| self.period().saturating_sub(since));
                let scheduled = wait.is_zero().then(|| Pass { began_at: now, ..Pass::default() });
                if let Some(pass) = state.running.or(scheduled).or(repetition) {
                    return *state.running.insert(pass);
                }
                repetition = state.last.and_then(Pass::repetition);
                wait
            };
            sleep(wait.min(if repetition.is_some() { RETRY_PAUSE } else { LONGEST_SLEEP })).await;
        }
    }

    async fn read_all(&self, mut pass: Pass) -> Result<(), StillUnreadable> {
        let blobs = self.replicas.transfer.blobs();
        let folder_of = |digest: Digest| digest.hash().first().copied().unwrap_or_default();
        let mut saved_at = Instant::now();
        let (mut rate, mut throttle) = (ByteLen(0), Throttle::new(ByteLen(0)));
        for folder in pass.after.map_or(0, folder_of)..=u8::MAX {
            // Recompute the read rate for each folder. The rate depends on the total size of the stored blobs. Shortly
            // after startup, that total is too low, because the store is still counting.
            if self.rate(&pass) > rate {
                rate = self.rate(&pass);
                throttle = Throttle::new(rate);
            }
            let listed = blobs.list_complete(folder).await;
            let mut digests = listed.or_else(|error| pass.skip("a folder of blobs", &error).map(|()| Vec::new()))?;
            digests.retain(|digest| pass.after.is_none_or(|after| folder_of(after) < folder || after < *digest));
            for digest in digests {
                let len = blobs.available_len(&digest).0;
                match blobs.scrub(&digest, &throttle).await {
                    Ok(_) => pass.is_at_gap = false,
                    Err(error) => pass.skip(format_args!("the blob {digest}"), &error)?,
                }
                self.replicas.metrics.scrubbed_bytes.inc_by(len);
                pass = Pass { after: Some(digest), bytes_read: pass.bytes_read.saturating_add(len), ..pass };
                self.update(&pass, |state| state.running = Some(pass));
                if saved_at.elapsed() >= SAVE_INTERVAL {
                    self.save().await;
                    saved_at = Instant::now();
                }
            }
        }
        self.read_objects(&mut pass, &throttle).await?;
        blobs.check_files().await;
        if let Err(error) = blobs.check_quarantine().await {
            pass.skip("the quarantine", &error)?;
        }
        self.replicas.collect_damage();
        // A pull or a push may have replaced a copy whose next repair attempt is minutes away.
        for digest in self.replicas.damage.open_digests() {
            if self.replicas.transfer.holds(&digest).await.unwrap_or(false) {
                self.replicas.damage.record_outcome(digest, CopyState::Repaired);
            }
        }
        self.update(&pass, |state| {
            let verified_at = if pass.skipped == 0 { Some(pass.began_at) } else { state.verified_at };
            *state = State { running: None, last: Some(pass), verified_at };
        });
        if pass.bytes_read > 0 {
            tracing::info!(bytes = pass.bytes_read, skipped = pass.skipped, "the scrub has read all blobs");
        }
        Ok(())
    }

    /// Checks this node's share of the objects in the bucket.
    async fn read_objects(&self, pass: &mut Pass, throttle: &Throttle) -> Result<(), StillUnreadable> {
        let (replicas, mut failures) = (&self.replicas, 0);
        loop {
            let view = replicas.view.load();
            let size = if view.bucket().is_some() { PAGE_SIZE } else { 0 };
            let page = match view.tables().blobs_page(pass.after_object.as_ref(), size) {
                Ok(page) => page,
                Err(error) => return pass.skip("the records of the objects", &error),
            };
            let has_left_its_share = !view.talks_to_bucket(replicas.node)
                && replicas.transfer.bucket_report().is_some_and(|report| report.is_on && report.error.is_some());
            for (digest, record) in &page {
                // The others may have ended their scrubs before they took over this node's share.
                if record.object().is_some() && has_left_its_share {
                    return pass.skip("its share of the objects", &RunError::UnjudgedObject);
                }
                if record.object().is_some() && replicas.is_uploader(&view, digest, record) {
                    let checked = replicas.check_object(digest, Some(throttle)).await;
                    match checked.and_then(|is_judged| is_judged.then_some(()).ok_or(RunError::UnjudgedObject)) {
                        Ok(()) => {
                            (failures, pass.is_at_gap) = (0, false);
                            self.report_if_only_copy_is_damaged(digest).await;
                        }
                        Err(error) => {
                            pass.skip(format_args!("the object of {digest}"), &error)?;
                            failures += 1;
                        }
                    }
                    pass.bytes_read = pass.bytes_read.saturating_add(record.size.unwrap_or_default().0);
                }
                (pass.after_object, pass.is_cut_short) = (Some(*digest), failures > MAX_OBJECT_FAILURES);
                if pass.is_cut_short {
                    return Ok(());
                }
                self.update(pass, |state| state.running = Some(*pass));
            }
            if page.len() < PAGE_SIZE {
                return Ok(());
            }
            self.save().await;
        }
    }

    /// The repair job would report the loss too, but only after the scrub has ended without a complaint.
    async fn report_if_only_copy_is_damaged(&self, digest: &Digest) {
        let (replicas, record) = (&self.replicas, self.replicas.view.load().tables().blob(digest).ok().flatten());
        if record.is_some_and(|record| record.is_referenced() && record.object().is_some_and(|it| it.is_damaged))
            && replicas.transfer.availability(&[*digest], Availability::Readable).await == [Availability::Unreadable]
        {
            replicas.damage.note_damaged_object(*digest);
        }
    }

    /// Returns the bytes on this node's disk, and an even share of those in the bucket.
    fn bytes_to_read(&self) -> u64 {
        let (transfer, view) = (&self.replicas.transfer, self.replicas.view.load());
        let in_bucket = transfer.bucket_report().map_or(0, |report| report.stored.bytes);
        transfer.blobs().usage().used.0 + in_bucket / view.bucket().map_or(1, |bucket| bucket.nodes.len().max(1)) as u64
    }

    /// Applies `change` to the scrub state. Does nothing if an operator has meanwhile requested a scrub that replaced
    /// `pass`.
    fn update(&self, pass: &Pass, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        if state.running.is_some_and(|running| running.is_requested == pass.is_requested) {
            change(&mut state);
        }
    }

    /// Returns how many bytes per second the scrub may read.
    ///
    /// A scrub that an operator requested runs at the configured maximum. A scheduled scrub aims to finish in half the
    /// time between two scrubs. Its rate never exceeds the maximum, and never falls below a fixed fraction of it.
    fn rate(&self, pass: &Pass) -> ByteLen {
        let max_rate = self.replicas.config.scrub_bytes_per_second.0.max(1);
        let needed = self.bytes_to_read() / (self.period().as_secs() / 2).max(1);
        ByteLen(if pass.is_requested { max_rate } else { needed.clamp(max_rate.div_ceil(SLOWEST_DIVISOR), max_rate) })
    }

    fn period(&self) -> Duration {
        Duration::from_secs(self.replicas.config.scrub_every_seconds.max(1))
    }

    async fn save(&self) {
        let (host, path, state) = (self.replicas.host.clone(), self.file.clone(), self.state.lock().clone());
        let save = move || write_file(&*host.disk, &path, &serde_json::to_vec(&state)?);
        if let Err(error) = self.replicas.host.blocking.run(save).await {
            tracing::warn!(%error, "failed to save the scrub position");
        }
    }
}

impl Integrity for Scrub {
    fn report(&self) -> IntegrityReport {
        let State { running, last, verified_at } = self.state.lock().clone();
        let used_bytes = self.bytes_to_read();
        let progress = |pass: Pass| ScrubProgress {
            is_requested: pass.is_requested,
            bytes_read: pass.bytes_read,
            bytes_total: used_bytes.max(pass.bytes_read),
        };
        IntegrityReport {
            scrub: running.map(progress),
            verified_at,
            skipped: last.map_or(0, |last| last.skipped),
            ring_work: self.replicas.progress().load().describe(self.replicas.epoch()),
            ..self.replicas.damage.report()
        }
    }

    fn start_scrub(&self) {
        let mut state = self.state.lock();
        // Start a new scrub, unless one that an operator requested is already running. A running scheduled scrub is
        // replaced, because it would miss new damage in the blobs that it has already read.
        if !state.running.is_some_and(|running| running.is_requested) {
            let began_at = self.replicas.host.clock.now();
            state.running = Some(Pass { began_at, is_requested: true, ..Pass::default() });
            self.requested.notify_one();
        }
    }
}
