//! Measures an operation: its time, the nodes' peak memory, and the latency of pulls and pushes beside it.

use std::{
    io,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use cluster_tests::Rng;
use parking_lot::Mutex;

use super::registry::{Registry, Session, fresh_rng};
use crate::table::{Row, Table, median};

pub const MAX_MEMORY_MIB: f64 = 512.0;
const MAX_SLOWDOWN: f64 = 2.0;
const PULL_PAUSE: Duration = Duration::from_millis(10);
/// Each push adds an image, so pushes are rarer than pulls.
const PUSH_PAUSE: Duration = Duration::from_millis(50);
const MEMORY_PAUSE: Duration = Duration::from_millis(20);

pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// The number of failed requests, and the first one's error.
#[derive(Default)]
pub struct Failures(Mutex<Option<(usize, io::Error)>>);

impl Failures {
    pub fn record(&self, result: io::Result<()>) {
        if let Err(error) = result {
            self.0.lock().get_or_insert((0, error)).0 += 1;
        }
    }

    pub fn report(&self, row: &mut Row) {
        if let Some((count, first)) = &*self.0.lock() {
            row.fail(&format!("{count} requests, the first with {first}"));
        }
    }
}

/// Calls `sample` at least once, and again after each `pause` until `work` returns or panics.
pub fn beside<T, S: Send>(
    pause: Duration,
    mut sample: impl FnMut() -> S + Send,
    work: impl FnOnce() -> T,
) -> (T, Vec<S>) {
    thread::scope(|scope| {
        let (working, ended) = mpsc::channel::<()>();
        let sampler = scope.spawn(move || {
            let mut samples = vec![sample()];
            while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                samples.push(sample());
            }
            samples
        });
        let result = work();
        drop(working);
        (result, sampler.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Runs `work`, and returns the peak anonymous memory of the largest node in MiB with its result.
pub fn with_peak<T>(registry: &Registry, work: impl FnOnce() -> T) -> (T, f64) {
    let (result, samples) = beside(MEMORY_PAUSE, || registry.memory(), work);
    (result, greatest(&samples))
}

pub fn seconds(work: impl FnOnce()) -> f64 {
    let start = Instant::now();
    work();
    start.elapsed().as_secs_f64()
}

pub fn greatest(values: &[f64]) -> f64 {
    values.iter().copied().fold(0.0, f64::max)
}

pub fn p99(values: &[f64]) -> f64 {
    *values.to_vec().select_nth_unstable_by(values.len() * 99 / 100, f64::total_cmp).1
}

pub struct Watched {
    pub seconds: f64,
    peak_mib: f64,
    pulls_ms: Vec<f64>,
    pub pushes_ms: Vec<f64>,
    failures: Failures,
}

/// Measures the latencies without an operation, unless an earlier part has done that.
pub fn measure_idle(registry: &mut Registry, table: &mut Table) {
    if registry.idle.is_none() {
        crate::machine::sync_disks();
        let idle = watch(registry, || thread::sleep(registry.size.turn * 6));
        table.add(idle.row(registry, "idle"));
        registry.idle = Some(idle);
    }
}

/// Runs `work` while one client pulls and another one pushes, both through the first node.
pub fn watch(registry: &Registry, work: impl FnOnce()) -> Watched {
    let failures = Failures::default();
    let probe = |request: fn(&Registry, &mut Session, &mut Rng) -> io::Result<()>| {
        let (mut session, mut rng, failures) = (registry.session(0), fresh_rng(), &failures);
        move || seconds(|| failures.record(request(registry, &mut session, &mut rng))) * 1000.0
    };
    let with_pulls = || beside(PULL_PAUSE, probe(Registry::pull_one), || with_peak(registry, || seconds(work)));
    let (((seconds, peak_mib), pulls_ms), pushes_ms) = beside(PUSH_PAUSE, probe(Registry::push_one), with_pulls);
    Watched { seconds, peak_mib, pulls_ms, pushes_ms, failures }
}

impl Watched {
    pub fn row(&self, registry: &Registry, title: &str) -> Row {
        let mut row = Row::new(title.to_owned(), "");
        row.figure("seconds", self.seconds, 3, String::new());
        row.figure("peak MiB", self.peak_mib, 0, String::new());
        row.check(self.peak_mib <= MAX_MEMORY_MIB, &format!("memory (≤ {MAX_MEMORY_MIB})"));
        for (at, (kind, times)) in self.latencies().into_iter().enumerate() {
            // A stall delays only one request of a client, so the p99 alone could hide it.
            let remark = format!("median {:.1}, worst {:.0} of {}", median(times), greatest(times), times.len());
            row.figure(&format!("{kind} p99 ms"), p99(times), 1, remark);
            if let Some(idle) = &registry.idle {
                let ratio = p99(times) / p99(idle.latencies()[at].1);
                row.check(ratio <= MAX_SLOWDOWN, &format!("{kind} {ratio:.1} × idle (≤ {MAX_SLOWDOWN})"));
            }
        }
        self.failures.report(&mut row);
        row
    }

    fn latencies(&self) -> [(&str, &[f64]); 2] {
        [("pull", &self.pulls_ms), ("push", &self.pushes_ms)]
    }
}
