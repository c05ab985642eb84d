//! The node's long timers, and the time that a run gives the cluster.
//!
//! A timer with a configuration key is divided by [`SCALE`]. The others can only be passed by a *leap*, in which the
//! wall clocks and monotonic clocks of all machines jump ahead together. Clocks cannot simply run faster, because
//! heartbeats and timeouts of a few seconds would then fail on a busy machine.

use std::time::Duration;

/// The factor by which all configured timers are shortened.
const SCALE: u64 = 90;

const LOST_AFTER: u64 = 900;
const COLLECTION_GRACE: u64 = 3600;
const COLLECTION_EVERY: u64 = 600;

/// The variable of each configured timer, and its default in seconds.
const DEFAULTS: [(&str, u64); 11] = [
    ("RAFT_LOST_AFTER", LOST_AFTER),
    ("RAFT_UPGRADE_AFTER", 600),
    ("REPAIR_EVERY", 600),
    ("REPAIR_SCRUB_EVERY", 604_800),
    ("COLLECTION_GRACE", COLLECTION_GRACE),
    ("COLLECTION_EVERY", COLLECTION_EVERY),
    ("COLLECTION_METADATA_RETENTION", 2_592_000),
    ("PULL_REVALIDATE_AFTER", 86_400),
    ("STORAGE_VERIFY_INTERVAL", 86_400),
    ("STORAGE_REUSE_AFTER", 60),
    ("EVENTS_RETRY", 3600),
];

/// The lengths of leaps in minutes. They outlast a maintenance, the hourly jobs, the daily ones, the weekly ones, and
/// the nodes' certificates.
pub const LEAPS: [u64; 5] = [20, 70, 25 * 60, 8 * 24 * 60, 100 * 24 * 60];

/// How long a running node may take to do what it promises during a fault.
pub const PROMPTLY: Duration = Duration::from_secs(45);
/// How long a procedure may take, and how long the cluster may take to be whole after its last fault.
pub const IN_THE_END: Duration = Duration::from_secs(150);

/// A timer that a fault can outlast in real time.
#[derive(Clone, Copy, Debug)]
pub enum Timer {
    Suspicion,
    /// The time after which a silent node is lost. A node without a leader is isolated by then, too.
    Loss,
    Collection,
}

impl Timer {
    pub fn outlasted_after(self) -> Duration {
        // The margin is for an election, and for noticing the silence.
        Duration::from_secs(match self {
            Self::Suspicion => 5,
            Self::Loss => LOST_AFTER / SCALE + 7,
            Self::Collection => (COLLECTION_GRACE + COLLECTION_EVERY) / SCALE + 2,
        })
    }
}

/// Returns the environment variables that shorten a node's timers.
pub fn variables() -> impl Iterator<Item = (String, String)> {
    let scaled =
        |(name, seconds): (&str, u64)| (format!("FLOTILLA_{name}_SECONDS"), seconds.div_ceil(SCALE).to_string());
    DEFAULTS.into_iter().map(scaled)
}
