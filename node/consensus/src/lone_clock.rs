//! Guards state time against a wrong clock where there is only one voter, so that no majority can outvote it. See
//! `docs/protocols.md#a-lone-clock`.
//!
//! - A clock that jumps ahead while the node runs is ignored for [`JUMP_IGNORED_FOR`], and the monotonic clock counts.
//! - A clock that is far ahead at a start looks the same as a long downtime. State time takes that *step*, as it does
//!   after a jump that lasts, but nothing expires during a *probation*.
//! - If the clock goes back by no more than the step, state time goes back with it.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{ByteLen, Timestamp, causes, codec};
use flotilla_runtime::{Blocking, Disk, Host, read_file, write_file};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

const FORMAT: u8 = 1;
const LIMIT: ByteLen = ByteLen(64);
/// The largest difference from the expected time that does not count as a jump.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(60);
/// How long a jump ahead is ignored. A clock that stays there was probably corrected, or the machine was suspended.
const JUMP_IGNORED_FOR: Duration = Duration::from_secs(5 * 60);
/// The smallest advance of state time that counts as a step. It is well above the time between two ticks.
pub(crate) const MIN_STEP: Duration = Duration::from_secs(4 * 60);
/// The longest probation. A shorter step has a probation of its own length.
const MAX_PROBATION: Duration = Duration::from_secs(60 * 60);
/// How long a step can be undone. Later, a clock that goes back is more likely to be wrong than to have been corrected.
const UNDO_WINDOW: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The latest large advance of state time, which only this node's clock vouches for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Step {
    from: Timestamp,
    to: Timestamp,
}

impl Step {
    fn is_on_probation(self, state: Timestamp) -> bool {
        state.since(self.to) < self.to.since(self.from).min(MAX_PROBATION)
    }

    /// Returns whether the step explains that state time is ahead of `now`.
    fn explains(self, now: Timestamp, state: Timestamp) -> bool {
        state.since(self.to) < UNDO_WINDOW && state.since(now) <= self.to.since(self.from) + TOLERANCE
    }
}

/// What the leader makes of its clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    /// The time to go by.
    pub now: Timestamp,
    /// Whether state time must go back to `now`.
    pub undoes_step: bool,
    /// While nothing may expire, the latest time that is certain to have come.
    pub certain: Option<Timestamp>,
}

pub(crate) struct LoneClock {
    disk: Arc<dyn Disk>,
    blocking: Blocking,
    path: PathBuf,
    memory: Mutex<Memory>,
    /// The step that is on disk. The lock is held during a write.
    saved: tokio::sync::Mutex<Option<Step>>,
}

#[derive(Default)]
struct Memory {
    /// The last plausible reading of the clock, and when it was taken.
    trusted: Option<(Timestamp, Instant)>,
    jumped_at: Option<Instant>,
    step: Option<Step>,
}

impl LoneClock {
    /// Loads the latest step from the folder of the log, if it can be read. Does blocking I/O.
    pub(crate) fn open(host: &Host, log_dir: &Path) -> Self {
        let path = log_dir.join("time-step");
        let bytes = read_file(&*host.disk, &path, LIMIT.0).ok().flatten();
        let step = bytes.and_then(|bytes| codec::decode_version(FORMAT, LIMIT, &bytes).ok());
        let memory = Memory { step, ..Memory::default() }.into();
        Self { disk: host.disk.clone(), blocking: host.blocking, path, memory, saved: step.into() }
    }

    /// Judges the reading `clock`, given the state time `state`.
    pub(crate) fn read(&self, clock: Timestamp, state: Timestamp) -> Reading {
        let mut memory = self.memory.lock();
        let now = memory.ignore_jump(clock);
        let latest = state.max(now);
        // The step may have been undone, or may never have been committed.
        memory.step = memory.step.map(|step| Step { to: step.to.min(latest), ..step });
        if now.since(state) > MIN_STEP {
            let from = memory.step.filter(|step| step.is_on_probation(state)).map_or(state, |step| step.from);
            memory.step = Some(Step { from: from.min(state), to: now });
        }
        let is_behind = state.since(now) > TOLERANCE;
        let undoes_step = is_behind && memory.step.is_some_and(|step| step.explains(now, state));
        // A clock that is behind is not remembered, so that its return does not look like a jump.
        if now == clock && (!is_behind || undoes_step) {
            memory.trusted = Some((now, Instant::now()));
        }
        let certain = match memory.step {
            Some(step) if undoes_step || step.is_on_probation(state) => Some(step.from),
            _ => (now != clock).then_some(state),
        };
        Reading { now, undoes_step, certain }
    }

    /// Writes the latest step to disk. Call it before state time takes the step, so that a restart does not end the
    /// probation.
    pub(crate) async fn save(&self) {
        let mut saved = self.saved.lock().await;
        let Some(step) = self.memory.lock().step.filter(|step| Some(*step) != *saved) else { return };
        let (disk, path) = (self.disk.clone(), self.path.clone());
        let written = self.blocking.run(move || {
            let bytes = codec::encode(FORMAT, &step).map_err(|error| causes(&error))?;
            write_file(&*disk, &path, &bytes).map_err(|error| causes(&error))
        });
        match written.await {
            Ok(()) => *saved = Some(step),
            Err(error) => tracing::warn!(error, "failed to save the latest step of the state's time"),
        }
    }
}

impl Memory {
    /// Returns `clock`, or the time by the monotonic clock if `clock` has recently jumped ahead.
    fn ignore_jump(&mut self, clock: Timestamp) -> Timestamp {
        let expected = self.trusted.map_or(clock, |(time, at)| time.plus(at.elapsed()));
        if clock.since(expected) > TOLERANCE {
            let jumped_at = self.jumped_at.get_or_insert_with(|| {
                let seconds = clock.since(expected).as_secs();
                tracing::warn!(seconds, ignored_for = ?JUMP_IGNORED_FOR, "this node's clock has jumped ahead");
                Instant::now()
            });
            if jumped_at.elapsed() < JUMP_IGNORED_FOR {
                return expected;
            }
        }
        self.jumped_at = None;
        clock
    }
}
