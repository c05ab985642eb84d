//! Writes and rotates the files of the audit log.

use std::{io, path::PathBuf, sync::Arc};

use flotilla_base::{ByteLen, Timestamp};
use flotilla_runtime::{Disk, RotatingLog, RotatingLogSnapshot, RotationLimits};

use super::{AuditOutcome, AuditRecord};
use crate::{mark_log_closed, mark_log_open};

const DAY_MS: u64 = 86_400_000;
/// Number of files that each log's size limit is divided into. Rotation deletes one whole file at a time.
const FILES_PER_LOG: u64 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Log {
    Changes,
    Imports,
    Refusals,
}

impl Log {
    const ALL: [Self; 3] = [Self::Changes, Self::Imports, Self::Refusals];

    fn file(self) -> &'static str {
        match self {
            Self::Changes => "changes.jsonl",
            Self::Imports => "imports.jsonl",
            Self::Refusals => "refusals.jsonl",
        }
    }

    /// Returns this log's share of the total size limit, in quarters.
    fn share(self) -> u64 {
        if self == Self::Changes { 2 } else { 1 }
    }
}

/// A loss of records that no line with the outcome `Lost` reports yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Loss {
    /// The number of records that are known to be lost. A crash adds none.
    pub count: u64,
    /// The time from which records may be missing, or `None` if nothing is lost.
    pub since: Option<Timestamp>,
}

impl Loss {
    pub(super) fn add(&mut self, other: Self) {
        *self = Self { count: self.count + other.count, since: self.since.into_iter().chain(other.since).min() };
    }

    /// Returns the loss if `record` is dropped. A line that reports a loss stands for that one.
    pub(super) fn of(record: &AuditRecord) -> Self {
        match record.outcome {
            AuditOutcome::Lost => Self { count: record.count.unwrap_or_default(), since: record.lost_since },
            _ => Self { count: 1, since: Some(record.time) },
        }
    }

    pub(super) fn into_record(self, time: Timestamp) -> Option<AuditRecord> {
        let (outcome, count) = (AuditOutcome::Lost, Some(self.count).filter(|count| *count > 0));
        Some(AuditRecord { time, outcome, count, lost_since: Some(self.since?), ..AuditRecord::default() })
    }
}

/// The files of the three audit logs: changes, imports and refusals. The methods do blocking I/O, so call them on the
/// blocking pool.
pub(super) struct Logs {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    max: ByteLen,
    /// The files, opened on first use, in the order of [`Log::ALL`].
    open: Option<OpenLogs>,
    /// The loss that the end of the last run may have caused, until a write has returned it.
    interruption: Loss,
    started_at: Timestamp,
    error_logged: bool,
}

struct OpenLogs {
    files: [DailyLog; 3],
    next_number: u64,
    /// The time of the newest line of earlier runs.
    newest_before: Timestamp,
}

/// One log and the day of its last line. Each day starts a new file.
struct DailyLog {
    lines: RotatingLog,
    day: Option<u64>,
}

impl Logs {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: PathBuf, max: ByteLen, started_at: Timestamp) -> Self {
        Self { disk, dir, max, open: None, interruption: Loss::default(), started_at, error_logged: false }
    }

    /// Numbers the records in order and writes them. Returns the number of new records that were dropped, and all
    /// that is lost.
    pub(super) fn write(&mut self, mut records: Vec<(Log, AuditRecord)>) -> (u64, Loss) {
        let count = records.len() as u64;
        let first = self.open().map(|open| {
            let first = open.next_number;
            open.next_number += count;
            first
        });
        for (record, number) in records.iter_mut().zip(first.as_ref().copied().unwrap_or_default()..) {
            record.1.number = number;
        }
        let (mut dropped, mut loss, mut first_error) = (0, std::mem::take(&mut self.interruption), first.err());
        for log in Log::ALL {
            let log_records = || records.iter().filter(|(of, _)| *of == log).map(|(_, record)| record);
            if let Err(error) = self.write_to(log, log_records()) {
                dropped += log_records().filter(|record| record.outcome != AuditOutcome::Lost).count() as u64;
                log_records().for_each(|record| loss.add(Loss::of(record)));
                first_error = first_error.or(Some(error));
            }
        }
        if let Some(error) = first_error.as_ref().filter(|_| !self.error_logged) {
            tracing::error!(dir = %self.dir.display(), %error, "failed to write the audit log");
        }
        self.error_logged = first_error.is_some();
        (dropped, loss)
    }

    /// Returns the loss if everything after the earlier runs' lines is missing.
    pub(super) fn loss_before_start(&mut self) -> Loss {
        Loss { count: 0, since: Some(self.open().map(|open| open.newest_before).unwrap_or_default()) }
    }

    /// Makes the lines durable, and records that none is missing.
    pub(super) fn close(&mut self) -> io::Result<()> {
        self.open()?.files.iter().try_for_each(|file| file.lines.sync())?;
        mark_log_closed(&*self.disk, &self.dir)
    }

    fn write_to<'a>(&mut self, log: Log, records: impl Iterator<Item = &'a AuditRecord>) -> io::Result<()> {
        let (mut text, mut day) = (Vec::new(), None);
        for record in records {
            serde_json::to_writer(&mut text, record)?;
            text.push(b'\n');
            day = Some(record.time.0 / DAY_MS);
        }
        if text.is_empty() {
            return Ok(());
        }
        let file = &mut self.open()?.files[log as usize];
        if file.day.is_some() && file.day != day {
            file.lines.rotate()?;
        }
        file.lines.append(&text)?;
        file.day = day;
        Ok(())
    }

    pub(super) fn lines_to_read(&mut self) -> io::Result<Vec<RotatingLogSnapshot>> {
        Ok(self.open()?.files.iter().map(|file| file.lines.snapshot()).collect())
    }

    fn open(&mut self) -> io::Result<&mut OpenLogs> {
        if self.open.is_none() {
            let (mut next_number, mut newest) = (1, Timestamp(0));
            let mut open = |log: Log| {
                let total = ByteLen(self.max.0 / 4 * log.share());
                let limits = RotationLimits { file: ByteLen(total.0 / FILES_PER_LOG), total };
                let lines = RotatingLog::open(self.disk.clone(), &self.dir.join(log.file()), limits)?;
                let last = lines.last()?.and_then(|line| serde_json::from_slice::<AuditRecord>(&line).ok());
                if let Some(last) = &last {
                    next_number = next_number.max(last.number.saturating_add(1));
                    newest = newest.max(last.time);
                }
                let day_of = |at: Timestamp| at.0 / DAY_MS;
                Ok::<_, io::Error>(DailyLog { lines, day: last.map(|last| day_of(last.time)) })
            };
            let files = [open(Log::ALL[0])?, open(Log::ALL[1])?, open(Log::ALL[2])?];
            self.open = Some(OpenLogs { files, next_number, newest_before: newest });
            self.interruption.since = mark_log_open(&*self.disk, &self.dir, newest, self.started_at);
        }
        self.open.as_mut().ok_or_else(|| io::Error::other("the audit log is not open"))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use flotilla_runtime::{Fault, MemoryDisk};

    use super::*;

    fn logs(disk: &MemoryDisk) -> Logs {
        started_at(disk, 0)
    }

    fn started_at(disk: &MemoryDisk, at: u64) -> Logs {
        Logs::new(Arc::new(disk.clone()), "/audit".into(), ByteLen::kib(64), Timestamp(at))
    }

    fn record(log: Log, at: u64) -> (Log, AuditRecord) {
        let (time, outcome) = (Timestamp(at), AuditOutcome::Done);
        (log, AuditRecord { time, outcome, resource: "x".repeat(50), ..AuditRecord::default() })
    }

    fn read(logs: &mut Logs) -> Vec<AuditRecord> {
        let mut records: Vec<AuditRecord> = Vec::new();
        for lines in logs.lines_to_read().unwrap() {
            lines.for_each_line(|_| true, |line| records.push(serde_json::from_slice(line).unwrap())).unwrap();
        }
        records.sort_by_key(|record| record.number);
        records
    }

    fn bytes(disk: &MemoryDisk) -> u64 {
        let files = disk.list(Path::new("/audit")).unwrap();
        files.iter().map(|file| disk.stat(file).unwrap().len_bytes).sum()
    }

    #[test]
    fn refusals_never_displace_changes_and_logs_stay_within_the_size_limit() {
        let disk = MemoryDisk::default();
        let mut logs = logs(&disk);
        assert_eq!(logs.write((0..10).map(|at| record(Log::Changes, at)).collect()).1, Loss::default());
        for _ in 0..50 {
            logs.write((0..100).map(|at| record(Log::Refusals, at)).collect());
            assert!(bytes(&disk) <= 64 << 10);
        }
        let numbers: Vec<u64> = read(&mut logs).iter().map(|record| record.number).collect();
        assert_eq!(numbers[..10], (1..=10).collect::<Vec<_>>());
        assert!(numbers.len() > 50 && numbers.last() == Some(&5010), "{numbers:?}");
    }

    #[test]
    fn numbering_continues_after_a_restart_and_files_rotate_daily() {
        let disk = MemoryDisk::default();
        logs(&disk).write(vec![record(Log::Changes, 1), record(Log::Refusals, 2)]);
        let mut logs = logs(&disk);
        logs.write(vec![record(Log::Changes, 3)]);
        logs.write(vec![record(Log::Changes, DAY_MS)]);
        assert_eq!(read(&mut logs).iter().map(|record| record.number).collect::<Vec<_>>(), [1, 2, 3, 4]);
        assert!(disk.stat(Path::new("/audit/changes.jsonl.1")).is_ok());
        assert!(disk.stat(Path::new("/audit/refusals.jsonl.1")).is_err());
    }

    #[test]
    fn failed_writes_are_counted_until_a_loss_record_is_written() {
        let disk = MemoryDisk::default();
        let mut logs = logs(&disk);
        logs.write(vec![record(Log::Changes, 1)]);
        disk.fail(Some(Fault::cut(1)));
        let (dropped, loss) = logs.write(vec![record(Log::Changes, 2), record(Log::Imports, 3)]);
        assert_eq!((dropped, loss), (2, Loss { count: 2, since: Some(Timestamp(2)) }));
        let lost = || vec![(Log::Changes, loss.into_record(Timestamp(4)).unwrap())];
        assert_eq!(logs.write(lost()), (0, loss));
        disk.fail(None);
        assert_eq!(logs.write(lost()).1, Loss::default());
        assert_eq!(read(&mut logs).last().unwrap().count, Some(2));
    }

    #[test]
    fn a_run_that_was_not_closed_counts_as_a_loss_from_shortly_before_its_last_line() {
        let disk = MemoryDisk::default();
        assert_eq!(logs(&disk).write(vec![record(Log::Imports, 100_000)]).1, Loss::default());
        let mut second = started_at(&disk, 200_000);
        assert_eq!(second.write(Vec::new()).1, Loss { count: 0, since: Some(Timestamp(40_000)) });
        assert_eq!(second.write(Vec::new()).1, Loss::default());
        second.close().unwrap();
        assert_eq!(started_at(&disk, 300_000).write(Vec::new()).1, Loss::default());
        let after_idle_run = started_at(&disk, 400_000).write(Vec::new()).1;
        assert_eq!(after_idle_run.since, Some(Timestamp(300_000)), "a run cannot lose what came before it");
    }
}
