use std::sync::atomic::{AtomicU64, Ordering};

use super::*;
use crate::{Blocking, Disk, MemoryDisk, TaskGate, Tasks};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const START_MS: u64 = 1_800_000_000_000;

#[derive(Clone, Copy)]
enum Outcome {
    Succeeds,
    Fails,
    Hangs,
    /// The job keeps its own pace, and never reports a success.
    Silent,
}

/// A machine whose node has one hourly job, and is always stopped by a kill.
struct Machine {
    disk: MemoryDisk,
    now_ms: Arc<AtomicU64>,
    /// The minutes at which a run has begun.
    runs: Arc<Mutex<Vec<u64>>>,
}

impl Machine {
    fn new() -> Self {
        let disk = MemoryDisk::default();
        disk.create_dir(Path::new("/data")).unwrap();
        Self { disk, now_ms: Arc::new(START_MS.into()), runs: Arc::default() }
    }

    fn skip(&self, time: Duration) {
        self.now_ms.fetch_add(time.as_millis() as u64, Ordering::Relaxed);
    }

    /// Runs the node for `minutes`, and returns the job's last status. With `None` the node does not run the job.
    async fn run(&self, minutes: u32, outcome: Option<Outcome>) -> Option<JobStatus> {
        let (gate, clock, disk) = (TaskGate::default(), Clock::Simulated(self.now_ms.clone()), self.disk.clone());
        let tasks = Tasks::with_gate(gate.clone());
        let host = Host { clock, disk: Arc::new(disk), blocking: Blocking::Inline, tasks, ..Host::system() };
        host.tasks.timetable().open(&host, Path::new("/data")).await;
        if let Some(outcome) = outcome {
            let (mut job, runs) = (Periodic::begin(&host, "hourly", Period::of(HOUR)), self.runs.clone());
            let clock = host.clock.clone();
            host.tasks.spawn("hourly", async move {
                loop {
                    if matches!(outcome, Outcome::Silent) {
                        return std::future::pending().await;
                    }
                    job.due().await;
                    runs.lock().push((clock.now().0 - START_MS) / 60_000);
                    let work = async {
                        match outcome {
                            Outcome::Succeeds => Ok(()),
                            Outcome::Fails => Err(()),
                            Outcome::Hangs | Outcome::Silent => std::future::pending().await,
                        }
                    };
                    let _recorded = job.run(work).await;
                }
            });
        }
        // The wall clock moves between the instants at which timers fire.
        sleep(Duration::from_secs(5)).await;
        for _ in 0..minutes * 6 {
            self.skip(Duration::from_secs(10));
            sleep(Duration::from_secs(10)).await;
        }
        let status = host.tasks.timetable().statuses(host.clock.now()).pop();
        gate.kill();
        status
    }

    /// Starts the node `times` times, for three minutes each.
    async fn restart_often(&self, times: u32, outcome: Outcome) -> JobStatus {
        for _ in 1..times {
            self.run(3, Some(outcome)).await;
        }
        self.run(3, Some(outcome)).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn restarts_neither_postpone_a_run_nor_add_one() {
    let machine = Machine::new();
    let status = machine.restart_often(60, Outcome::Succeeds).await;
    assert_eq!(*machine.runs.lock(), [10, 70, 130]);
    let succeeded_at = Some(Timestamp(START_MS).plus(MINUTE * 130));
    assert_eq!((status.succeeded_at, status.period, status.overdue), (succeeded_at, Some(HOUR), Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn a_job_that_never_succeeds_backs_off_and_becomes_overdue_across_restarts() {
    for outcome in [Outcome::Fails, Outcome::Hangs] {
        let machine = Machine::new();
        let status = machine.restart_often(100, outcome).await;
        assert_eq!((status.succeeded_at, status.overdue), (None, MINUTE * (300 - 10 - 120)));
        let runs = machine.runs.lock().clone();
        assert!((10..=14).contains(&runs.len()), "{runs:?}");

        let follower = machine.run(1, None).await.unwrap();
        assert_eq!((follower.period, follower.overdue), (None, Duration::ZERO));
        let status = machine.run(60, Some(Outcome::Succeeds)).await.unwrap();
        assert!(status.succeeded_at.is_some() && status.overdue.is_zero(), "{status:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_keeps_its_own_pace_stays_overdue_after_a_restart() {
    let machine = Machine::new();
    assert_eq!(machine.run(140, Some(Outcome::Silent)).await.unwrap().overdue, MINUTE * 10);
    assert_eq!(machine.run(1, Some(Outcome::Silent)).await.unwrap().overdue, MINUTE * 11);
}

#[tokio::test(start_paused = true)]
async fn a_job_stays_overdue_if_a_restart_closely_follows_a_jump_of_the_clock() {
    let machine = Machine::new();
    let jump = async {
        sleep(Duration::from_secs(62)).await;
        machine.skip(HOUR * 8);
    };
    let overdue = tokio::join!(machine.run(1, Some(Outcome::Silent)), jump).0.unwrap().overdue;
    assert_eq!(machine.run(1, Some(Outcome::Silent)).await.unwrap().overdue, overdue + MINUTE);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_takes_a_job_up_after_days_runs_it_at_once_and_is_not_late() {
    let machine = Machine::new();
    assert_eq!(machine.run(1, None).await, None);
    machine.skip(HOUR * 100);
    assert_eq!(machine.run(1, Some(Outcome::Succeeds)).await.unwrap().overdue, Duration::ZERO);
    machine.skip(HOUR * 100);
    assert_eq!(machine.run(1, Some(Outcome::Hangs)).await.unwrap().overdue, Duration::ZERO);
    assert_eq!(*machine.runs.lock(), [6001, 12_002]);
}

#[tokio::test(start_paused = true)]
async fn times_from_a_clock_that_was_years_ahead_postpone_a_run_by_one_period_at_most() {
    let machine = Machine::new();
    machine.skip(HOUR * 24 * 3650);
    machine.run(11, Some(Outcome::Succeeds)).await;
    machine.now_ms.store(START_MS, Ordering::Relaxed);
    machine.runs.lock().clear();
    machine.restart_often(30, Outcome::Succeeds).await;
    assert_eq!(*machine.runs.lock(), [60]);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_file_counts_as_a_first_start() {
    let machine = Machine::new();
    write_file(&machine.disk, Path::new("/data/jobs.json"), b"{\"jobs\": [").unwrap();
    machine.restart_often(5, Outcome::Succeeds).await;
    assert_eq!(*machine.runs.lock(), [10]);
}
