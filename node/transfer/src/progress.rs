//! Measures how far a download is, on a node or on an agent, for the list of rollouts.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use flotilla_oci::Digest;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::Supplier;

/// How long a download is listed after it has ended, or after its agent last reported it.
pub const LISTED_FOR: Duration = Duration::from_secs(600);
/// A rate covers between one and two of these.
const RATE_WINDOW: Duration = Duration::from_secs(3);
/// Maximum number of fills that a node lists.
const MAX_LISTED: usize = 768;

/// One machine's download of one blob. It has ages instead of times, so that no two clocks are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub blob: Digest,
    pub is_running: bool,
    /// Number of bytes that the machine needs. It is zero while the blob's length is unknown.
    pub wanted: u64,
    pub held: u64,
    pub from: Supplied,
    pub bytes_per_second: u64,
    pub age_ms: u64,
    /// The time since `held` last grew, or since the end.
    pub idle_ms: u64,
}

impl Progress {
    /// Describes a download that failed `age` ago, before any source gave the blob's length.
    pub fn refused(blob: Digest, age: Duration) -> Self {
        let age_ms = age.as_millis() as u64;
        Self { is_running: false, age_ms, idle_ms: age_ms, ..Meter::start(0).read(blob) }
    }

    pub fn is_refused(&self) -> bool {
        !self.is_running && self.wanted == 0
    }
}

/// The bytes that a download has received, by their source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Supplied {
    pub upstream: u64,
    pub bucket: u64,
    pub regions: u64,
    pub nodes: u64,
    pub agents: u64,
}

/// The counters behind a [`Progress`].
pub struct Meter {
    pub wanted: u64,
    pub from: Supplied,
    held: u64,
    is_running: bool,
    began: Instant,
    moved: Instant,
    /// The start of the last window and of the current one, each with the bytes since then.
    windows: [(Instant, u64); 2],
}

impl Meter {
    pub fn start(wanted: u64) -> Self {
        let (now, from) = (Instant::now(), Supplied::default());
        Self { wanted, held: 0, from, is_running: true, began: now, moved: now, windows: [(now, 0); 2] }
    }

    pub fn advance(&mut self, bytes: u64) {
        self.moved = Instant::now();
        self.held += bytes;
        self.windows.iter_mut().for_each(|(_, sum)| *sum += bytes);
        if self.moved - self.windows[1].0 >= RATE_WINDOW {
            self.windows = [self.windows[1], (self.moved, 0)];
        }
    }

    /// Continues a fill whose file has `held` of its `len` bytes.
    pub(crate) fn resume(&mut self, held: u64, len: u64) {
        (self.held, self.wanted) = (held, len);
    }

    pub(crate) fn receive(&mut self, supplier: Supplier, bytes: u64) {
        *match supplier {
            Supplier::Upstream => &mut self.from.upstream,
            Supplier::Bucket => &mut self.from.bucket,
            Supplier::Region => &mut self.from.regions,
            Supplier::Node => &mut self.from.nodes,
        } += bytes;
        self.advance(bytes);
    }

    pub fn set_running(&mut self, is_running: bool) {
        (self.is_running, self.moved) = (is_running, Instant::now());
    }

    pub fn has_ended_for(&self, time: Duration) -> bool {
        !self.is_running && self.moved.elapsed() >= time
    }

    pub fn read(&self, blob: Digest) -> Progress {
        let Self { wanted, held, from, is_running, began, moved, windows: [(since, bytes), _] } = *self;
        let [age_ms, idle_ms, window_ms] = [began, moved, since].map(|then| then.elapsed().as_millis() as u64);
        let bytes_per_second = bytes.saturating_mul(1_000) / window_ms.max(1);
        Progress { blob, is_running, wanted, held: held.min(wanted), from, bytes_per_second, age_ms, idle_ms }
    }
}

/// This node's running and recent fills, oldest first.
#[derive(Default)]
pub(crate) struct FillLog {
    fills: Mutex<VecDeque<(Digest, Arc<Mutex<Meter>>)>>,
    /// When the last fill that had to make room would have left the list by itself.
    cut_until: Mutex<Option<Instant>>,
}

/// Ends a fill's entry when it is dropped, so also after a panic.
pub(crate) struct Listed(Arc<Mutex<Meter>>);

impl Listed {
    /// Records the outcome. A fill that has received every byte may still have failed, by its digest.
    pub(crate) fn end(self, is_stored: bool) {
        let mut meter = self.0.lock();
        meter.held = if is_stored { meter.wanted } else { meter.held.min(meter.wanted.saturating_sub(1)) };
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.0.lock().set_running(false);
    }
}

impl FillLog {
    /// Adds a fill, in place of an earlier one of the same blob.
    pub(crate) fn add(&self, blob: Digest, meter: &Arc<Mutex<Meter>>) -> Listed {
        let mut fills = self.fills.lock();
        fills.retain(|(other, _)| *other != blob);
        if fills.len() >= MAX_LISTED {
            let oldest = fills.iter().position(|(_, meter)| !meter.lock().is_running).unwrap_or(0);
            let mut cut_until = self.cut_until.lock();
            *cut_until = fills.remove(oldest).map(|(_, meter)| meter.lock().moved + LISTED_FOR).max(*cut_until);
        }
        fills.push_back((blob, meter.clone()));
        Listed(meter.clone())
    }

    pub(crate) fn list(&self) -> (Vec<Progress>, bool) {
        let mut fills = self.fills.lock();
        fills.retain(|(_, meter)| !meter.lock().has_ended_for(LISTED_FOR));
        let listed = fills.iter().map(|(blob, meter)| meter.lock().read(*blob));
        let is_cut = self.cut_until.lock().is_some_and(|until| Instant::now() < until);
        (listed.collect(), is_cut)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn blob(number: usize) -> Digest {
        Digest::Sha256(std::array::from_fn(|at| number.to_le_bytes()[at % 4]))
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_is_that_of_the_last_seconds() {
        let mut meter = Meter::start(1 << 20);
        for bytes in [[9_000; 10], [100; 10]].concat() {
            advance(Duration::from_secs(1)).await;
            meter.advance(bytes);
        }
        let Progress { held, bytes_per_second, age_ms, .. } = meter.read(blob(0));
        assert_eq!((held, bytes_per_second, age_ms), (91_000, 100, 20_000));
    }

    #[tokio::test(start_paused = true)]
    async fn ended_fills_make_room_and_expire_while_a_running_one_stays() {
        let log = FillLog::default();
        let add = |number| log.add(blob(number), &Arc::new(Mutex::new(Meter::start(1))));
        let _running = add(0);
        (1..=MAX_LISTED).for_each(|number| drop(add(number)));
        for expected in [(MAX_LISTED, true), (1, false)] {
            let (fills, is_cut) = log.list();
            assert_eq!(((fills.len(), is_cut), fills[0].blob), (expected, blob(0)));
            advance(LISTED_FOR).await;
        }
    }
}
