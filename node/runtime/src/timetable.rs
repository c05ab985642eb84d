//! Records when each periodic job is due, and when it last succeeded.
//!
//! The records are saved with wall-clock times. A restart or a change of the leader therefore neither postpones a run
//! nor causes an extra one, and does not hide that a job keeps failing. They only decide when a job runs. What it may
//! delete is decided by the job's own guards.

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    future::Future,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use flotilla_base::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until},
};

use crate::{Backoff, Clock, Host, read_file, write_file};

const FILE: &str = "jobs.json";
const MAX_FILE_BYTES: u64 = 64 << 10;
/// The least time between two writes of the file.
const SAVE_PAUSE: Duration = Duration::from_secs(1);
/// A job with at most this period does not save every run, so that an idle node leaves its disk alone.
const SHORT_PERIOD: Duration = Duration::from_secs(60);
/// The pause after a run that failed or was interrupted. It doubles with each such run.
const FIRST_RETRY: Duration = Duration::from_secs(10);

/// The timing of a periodic job.
#[derive(Clone, Copy, Debug)]
pub struct Period {
    /// The time from a success to the next run.
    pub length: Duration,
    /// The time from the node's very first start to the first run.
    pub first_run: Duration,
    pub longest_retry: Duration,
    /// How long the job may be due without a success before it is overdue.
    pub patience: Duration,
}

impl Period {
    /// Returns the usual timing. Its patience outlasts the probation of a lone clock, which is at most an hour.
    pub fn of(length: Duration) -> Self {
        let patience = length.saturating_add(Duration::from_secs(3600));
        Self { length, first_run: length.min(Duration::from_secs(600)), longest_retry: length, patience }
    }
}

/// One job's record, as the metrics show it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobStatus {
    pub name: String,
    pub succeeded_at: Option<Timestamp>,
    /// `None` while this node does not run the job, because it does not lead or the job is switched off.
    pub period: Option<Duration>,
    /// The time since the job's patience ran out. It is zero while this node does not run the job.
    pub overdue: Duration,
}

/// The records of a node's periodic jobs. They are kept only in memory until [`Timetable::open`] is called. Clones
/// share the records.
#[derive(Clone, Debug, Default)]
pub struct Timetable(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    table: Mutex<Table>,
    must_save: Notify,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Table {
    first_start: Option<Timestamp>,
    jobs: BTreeMap<String, Record>,
    #[serde(skip)]
    folder: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    succeeded_at: Option<Timestamp>,
    /// When the next success became due, or will be.
    due_at: Timestamp,
    /// Whether this node has had the job since `due_at`. If not, it was down or did not lead, and is not late.
    is_owed: bool,
    /// Number of runs that have begun since the last success.
    attempts: u32,
    next_run_at: Timestamp,
    /// The job's timing while a [`Periodic`] exists for it.
    #[serde(skip)]
    period: Option<Period>,
}

impl Record {
    fn is_late(&self, now: Timestamp) -> bool {
        now > self.due_at.plus(SHORT_PERIOD)
    }
}

impl Timetable {
    /// Reads the records from `folder`, and saves them there until the node stops. Call it before starting jobs.
    pub async fn open(&self, host: &Host, folder: &Path) {
        let (disk, path) = (host.disk.clone(), folder.join(FILE));
        let saved = host.blocking.run(move || read_file(&*disk, &path, MAX_FILE_BYTES)).await;
        let mut table: Table =
            saved.ok().flatten().and_then(|content| serde_json::from_slice(&content).ok()).unwrap_or_default();
        let now = host.clock.now();
        table.first_start = Some(table.first_start.map_or(now, |at| at.min(now)));
        table.folder = Some(folder.to_owned());
        *self.0.table.lock() = table;
        host.tasks.spawn("timetable", self.clone().keep_saving(host.clone(), folder.join(FILE)));
    }

    /// Returns when the job last succeeded on this node, even if that was before a restart.
    pub fn succeeded_at(&self, name: &str) -> Option<Timestamp> {
        self.0.table.lock().jobs.get(name)?.succeeded_at
    }

    /// Lists the jobs that this node runs or has ever run.
    pub fn statuses(&self, now: Timestamp) -> Vec<JobStatus> {
        let status = |(name, record): (&String, &Record)| JobStatus {
            name: name.clone(),
            succeeded_at: record.succeeded_at,
            period: record.period.map(|period| period.length),
            overdue: record.period.map_or(Duration::ZERO, |period| now.since(record.due_at.plus(period.patience))),
        };
        self.0.table.lock().jobs.iter().map(status).collect()
    }

    async fn keep_saving(self, host: Host, path: PathBuf) {
        let (drain, mut has_warned) = (host.tasks.drain(), false);
        loop {
            let (disk, file, table) = (host.disk.clone(), path.clone(), self.0.table.lock().clone());
            let saved = host.blocking.run(move || write_file(&*disk, &file, &serde_json::to_vec(&table)?)).await;
            if let Err(error) = &saved
                && !has_warned
            {
                tracing::warn!(%error, "failed to save the times of the periodic jobs");
            }
            has_warned = saved.is_err();
            drain.unless_begun(sleep(SAVE_PAUSE)).await;
            tokio::select! {
                biased;
                () = self.0.must_save.notified() => {}
                () = drain.begun() => return,
                () = self.until_a_job_is_late(&host.clock) => {}
            }
        }
    }

    async fn until_a_job_is_late(&self, clock: &Clock) {
        while !self.mark_late_jobs(clock.now()) {
            // The wall clock can jump, as when a suspended machine wakes up, so no timer can wait for a due time.
            sleep(SAVE_PAUSE).await;
        }
    }

    /// Marks the jobs as owed that have missed their time on this node, and returns whether there were any. A job that
    /// keeps its own pace reports no failure, so nothing else would.
    fn mark_late_jobs(&self, now: Timestamp) -> bool {
        let mut table = self.0.table.lock();
        let mut has_marked = false;
        for record in table.jobs.values_mut().filter(|it| it.period.is_some() && !it.is_owed && it.is_late(now)) {
            (record.is_owed, has_marked) = (true, true);
        }
        has_marked
    }
}

/// This node's duty to run a periodic job. Hold it for exactly as long as the node should run the job.
///
/// A job either follows [`Periodic::due`] and works inside [`Periodic::run`], or keeps its own pace and reports with
/// [`Periodic::succeeded`].
pub struct Periodic {
    timetable: Timetable,
    clock: Clock,
    name: &'static str,
    period: Period,
    /// The record's `next_run_at` on the monotonic clock, which a jump of the wall clock does not move.
    next_run: Instant,
    has_succeeded: bool,
}

impl Periodic {
    /// Takes up the duty. `name` is the job's label in the metrics.
    pub fn begin(host: &Host, name: &'static str, period: Period) -> Self {
        let (timetable, now) = (host.tasks.timetable().clone(), host.clock.now());
        let mut table = timetable.0.table.lock();
        let first = table.first_start.unwrap_or(now).plus(period.first_run);
        let new = Record { due_at: first, next_run_at: first, ..Record::default() };
        let record = table.jobs.entry(name.to_owned()).or_insert(new);
        // Later times come from a clock that was wrong, or from a longer period.
        let latest = now.plus(period.length);
        (record.due_at, record.next_run_at) = (record.due_at.min(latest), record.next_run_at.min(latest));
        if !record.is_owed && record.due_at <= now {
            (record.due_at, record.is_owed) = (now, true);
        }
        record.period = Some(period);
        let next_run = after(record.next_run_at.since(now));
        drop(table);
        timetable.0.must_save.notify_one();
        Self { timetable, clock: host.clock.clone(), name, period, next_run, has_succeeded: false }
    }

    /// Waits until the next run is due. Cancel safe.
    pub async fn due(&self) {
        sleep_until(self.next_run).await;
    }

    /// Runs `work` now, and records its outcome. A run that is cancelled, or ends with the process, counts as failed.
    ///
    /// # Errors
    /// Returns the error of `work`.
    pub async fn run<T, E>(&mut self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        self.update(|record| (record.attempts, record.is_owed) = (record.attempts.saturating_add(1), true));
        self.plan_retry();
        let outcome = work.await;
        if outcome.is_ok() {
            self.succeeded();
        } else {
            self.plan_retry();
        }
        outcome
    }

    pub fn succeeded(&mut self) {
        self.succeeded_at(self.clock.now());
    }

    /// Records the time of the last success, for a job that stores this time itself.
    pub fn succeeded_at(&mut self, at: Timestamp) {
        let due_at = at.min(self.clock.now()).plus(self.period.length);
        self.next_run = after(due_at.since(self.clock.now()));
        let (period, has_succeeded) = (Some(self.period), std::mem::replace(&mut self.has_succeeded, true));
        let record =
            Record { succeeded_at: Some(at), due_at, is_owed: false, attempts: 0, next_run_at: due_at, period };
        let mut table = self.timetable.0.table.lock();
        let Some(known) = table.jobs.get_mut(self.name) else { return };
        // A job reports its stored time again after each start, which must not settle what has become owed since.
        if known.succeeded_at != Some(at) || known.attempts > 0 {
            let was_late = std::mem::replace(known, record).is_late(self.clock.now());
            if !has_succeeded || was_late || self.period.length > SHORT_PERIOD {
                self.timetable.0.must_save.notify_one();
            }
        }
    }

    fn plan_retry(&mut self) {
        let (backoff, now) = (Backoff { first: FIRST_RETRY, max: self.period.longest_retry }, self.clock.now());
        let mut pause = Duration::ZERO;
        self.update(|record| {
            pause = backoff.delay(record.attempts.saturating_sub(1));
            record.next_run_at = now.plus(pause);
        });
        self.next_run = after(pause);
        if self.period.length > SHORT_PERIOD {
            self.timetable.0.must_save.notify_one();
        }
    }

    fn update(&self, change: impl FnOnce(&mut Record)) {
        if let Some(record) = self.timetable.0.table.lock().jobs.get_mut(self.name) {
            change(record);
        }
    }
}

impl Drop for Periodic {
    fn drop(&mut self) {
        self.update(|record| record.period = None);
    }
}

/// Returns the instant after `wait`. A configured period can be too long to add.
fn after(wait: Duration) -> Instant {
    Instant::now() + wait.min(Duration::from_secs(u32::MAX.into()))
}
