use std::time::Duration;

use flotilla_base::ByteLen;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConsensusConfig {
    /// The Raft timers, chosen by the latency between nodes. Must be the same on all nodes. Default: `lan`.
    pub profile: Profile,
    /// How much the Raft log may grow before it is compacted. Compacting writes a snapshot of the state and deletes old
    /// log entries. Recent entries are kept, up to this same size. Default: 64 MiB.
    #[serde(deserialize_with = "flotilla_base::readable_size")]
    pub compact_after: ByteLen,
    /// Maximum number of queued operations. Further callers are told to retry. Default: 1,024.
    pub max_pending: usize,
    /// Seconds after which an unresponsive node is declared lost, unless it is in maintenance. Default: 900.
    pub lost_after_seconds: u64,
    /// Seconds for which all nodes must support a higher level before the cluster switches to it. Default: 600.
    pub upgrade_after_seconds: u64,
}

impl Default for ConsensusConfig {
    fn default() -> Self {
        Self {
            profile: Profile::Lan,
            compact_after: ByteLen::mib(64),
            max_pending: 1024,
            lost_after_seconds: 900,
            upgrade_after_seconds: 600,
        }
    }
}

/// A preset of Raft timers for one kind of network.
///
/// One heartbeat interval must be long enough for two round trips and an fsync. Otherwise a distant member's answers
/// come too late to confirm the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// For nodes within 50 ms of each other. A failed leader is replaced within 2.5 s.
    Lan,
    /// For nodes within 400 ms of each other. A failed leader is replaced within 8 s.
    Wan,
}

impl Profile {
    pub(crate) fn heartbeat(self) -> Duration {
        match self {
            Self::Lan => Duration::from_millis(200),
            Self::Wan => Duration::from_secs(1),
        }
    }

    /// Returns the minimum and maximum election timeout.
    pub(crate) fn election(self) -> (Duration, Duration) {
        match self {
            Self::Lan => (Duration::from_millis(500), Duration::from_millis(800)),
            Self::Wan => (Duration::from_secs(2), Duration::from_secs(3)),
        }
    }
}
