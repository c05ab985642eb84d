//! Writes and rotates the files of the pull log.
//!
//! Invariant: the lines of each file are in the order of their times. If the clock goes back, a new file begins.

use std::{io, path::PathBuf, sync::Arc};

use flotilla_access::{mark_log_closed, mark_log_open};
use flotilla_base::{ByteLen, Timestamp};
use flotilla_runtime::{Disk, RotatingLog, RotatingLogSnapshot, RotationLimits};

use super::{
    PullOutcome,
    buffer::{Drops, Lane, Record},
    line::{Encoder, Line},
    metrics::Metrics,
};

/// Number of files that a lane's size limit is divided into. Rotation deletes one whole file at a time.
const FILES_PER_LANE: u64 = 16;

/// The size of a file of `busy.jsonl` in the smallest log.
const MIN_FILE: ByteLen = ByteLen::kib(15);

/// Maximum size of one file. A search can stop only between files.
const MAX_FILE: ByteLen = ByteLen::mib(16);

/// Number of bytes from which on lines are written. It is less than the smallest file's size.
const WRITE_BYTES: usize = 12 << 10;

/// The limits of the file that lists the periods in which records were dropped.
const DROPS_LIMITS: RotationLimits = RotationLimits { file: ByteLen::kib(16), total: ByteLen::kib(64) };

/// The files of all lanes. The methods do blocking I/O, so call them on the blocking pool.
pub(super) struct Files {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    max: ByteLen,
    /// The files are opened on first use.
    open: Option<OpenFiles>,
    /// The drops that are not on the disk yet.
    drops: Option<Drops>,
    /// The time of the newest line of earlier runs.
    newest_before: Timestamp,
    is_failing: bool,
    metrics: Metrics,
}

struct OpenFiles {
    /// Each lane's log, with the time of its last line.
    lanes: [(RotatingLog, Timestamp); 4],
    drops: RotatingLog,
}

/// The state of the files at one time, which can be read while more is written.
pub(super) struct Snapshot {
    pub lanes: [RotatingLogSnapshot; 2],
    drops: RotatingLogSnapshot,
    unwritten_drops: Option<Drops>,
}

impl Files {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: PathBuf, max: ByteLen, metrics: Metrics) -> Self {
        Self { disk, dir, max, open: None, drops: None, newest_before: Timestamp(0), is_failing: false, metrics }
    }

    /// Notes the records that the last run may have lost, if it was interrupted.
    pub(super) fn begin(&mut self, now: Timestamp) -> io::Result<()> {
        let times = self.open()?.lanes.iter().map(|(_, last)| *last);
        self.newest_before = times.filter(|last| *last <= now).max().unwrap_or_default();
        let lost_since = mark_log_open(&*self.disk, &self.dir, self.newest_before, now);
        self.note_drops(lost_since.map(|first| Drops { first, last: now }));
        Ok(())
    }

    /// Notes that everything between the earlier runs' lines and `now` may be missing.
    pub(super) fn note_rollback(&mut self, now: Timestamp) {
        self.note_drops(Some(Drops { first: self.newest_before, last: now }));
    }

    /// Makes the lines durable. Unless some drops could not be written down, records that no other line is missing.
    pub(super) fn close(&mut self) -> io::Result<()> {
        let OpenFiles { lanes, drops } = self.open()?;
        lanes.iter().map(|(log, _)| log).chain([&*drops]).try_for_each(RotatingLog::sync)?;
        if self.drops.is_none() { mark_log_closed(&*self.disk, &self.dir) } else { Ok(()) }
    }

    /// Writes `records`. After an error, the remaining ones count as dropped.
    pub(super) fn write(&mut self, lane: Lane, records: &[Record]) {
        let mut left = records;
        while !left.is_empty() {
            match self.write_some(lane, left) {
                Ok(written) => {
                    self.metrics.written.inc_by(written as u64);
                    (left, self.is_failing) = (&left[written..], false);
                }
                Err(error) => {
                    if !std::mem::replace(&mut self.is_failing, true) {
                        tracing::error!(dir = %self.dir.display(), %error, "failed to write the pull log");
                    }
                    self.metrics.dropped.inc_by(left.len() as u64);
                    return left.iter().for_each(|record| Drops::add(&mut self.drops, record.time, record.time));
                }
            }
        }
    }

    /// Writes at least the first record, and returns how many were written.
    fn write_some(&mut self, lane: Lane, records: &[Record]) -> io::Result<usize> {
        let (log, last) = &mut self.open()?.lanes[lane as usize];
        if records.first().is_some_and(|first| first.time < *last) {
            log.rotate()?;
        }
        let (mut text, mut count, mut time) = (Vec::with_capacity(2 * WRITE_BYTES), 0, Timestamp(0));
        let mut encoder = Encoder::default();
        while let Some(record) = records.get(count).filter(|record| record.time >= time && text.len() < WRITE_BYTES) {
            encoder.write(&mut text, record)?;
            (count, time) = (count + 1, record.time);
        }
        log.append(&text)?;
        *last = time;
        Ok(count)
    }

    /// Adds `more` to the known drops, and writes them down as soon as the disk allows it.
    pub(super) fn note_drops(&mut self, more: Option<Drops>) {
        if let Some(more) = more {
            Drops::add(&mut self.drops, more.first, more.last);
        }
        if let Some(drops) = self.drops.filter(|_| !self.is_failing) {
            let line = serde_json::to_string(&drops).unwrap_or_default() + "\n";
            if self.open().and_then(|open| open.drops.append(line.as_bytes())).is_ok() {
                self.drops = None;
            }
        }
    }

    pub(super) fn snapshot(&mut self, outcome: PullOutcome) -> io::Result<Snapshot> {
        let unwritten_drops = self.drops;
        let open = self.open()?;
        let lanes = Lane::of(outcome).map(|lane| open.lanes[lane as usize].0.snapshot());
        Ok(Snapshot { lanes, drops: open.drops.snapshot(), unwritten_drops })
    }

    fn open(&mut self) -> io::Result<&mut OpenFiles> {
        let open = match self.open.take() {
            Some(open) => open,
            None => OpenFiles {
                // Older releases read only the first two, so they never take a failed pull for a served one.
                lanes: [
                    self.open_lane("pulls.jsonl", 12)?,
                    self.open_lane("busy.jsonl", 4)?,
                    // Failed pulls come on top of the limit, because a log of an older release may fill all of it.
                    self.open_lane("failed.jsonl", 1)?,
                    self.open_lane("failed-busy.jsonl", 1)?,
                ],
                drops: RotatingLog::open(self.disk.clone(), &self.dir.join("dropped.jsonl"), DROPS_LIMITS)?,
            },
        };
        Ok(self.open.insert(open))
    }

    fn open_lane(&self, name: &str, sixteenths: u64) -> io::Result<(RotatingLog, Timestamp)> {
        let total = ByteLen(self.max.0.saturating_sub(DROPS_LIMITS.total.0) / 16 * sixteenths);
        let limits = RotationLimits { file: ByteLen(total.0 / FILES_PER_LANE).clamp(MIN_FILE, MAX_FILE), total };
        let log = RotatingLog::open(self.disk.clone(), &self.dir.join(name), limits)?;
        // After a damaged line, the order is unknown, so a new file must begin.
        let time_of = |line: Vec<u8>| Line::time_of(&String::from_utf8_lossy(&line)).unwrap_or(Timestamp(u64::MAX));
        let last = log.last()?.map(time_of).unwrap_or_default();
        Ok((log, last))
    }
}

impl Snapshot {
    /// Returns the time of the last drop among the periods that reach into `since..=until`.
    pub(super) fn last_drop(&self, since: Timestamp, until: Timestamp) -> io::Result<Option<Timestamp>> {
        let mut all = Vec::from_iter(self.unwritten_drops);
        self.drops.for_each_line(|_| true, |line| all.extend(serde_json::from_slice::<Drops>(line).ok()))?;
        Ok(all.iter().filter(|drops| drops.first <= until && since <= drops.last).map(|drops| drops.last).max())
    }
}
