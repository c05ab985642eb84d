use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_consensus::{Consensus, ProposeError};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::BoxFuture;
use flotilla_state::Op;

/// This node's clock counts as wrong if it differs from the voters' clocks by more than this. Jobs that depend on the
/// time, such as deleting old files, then do not run.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5);

/// The ability to change the replicated state.
pub trait Propose: Send + Sync + 'static {
    /// # Errors
    /// As [`Consensus::propose`].
    fn propose(&self, op: Op) -> BoxFuture<'_, Result<(), ProposeError>>;
}

/// Background jobs' access to Raft. They can propose changes, check whether this node leads and has a correct
/// clock, and wait for it to catch up.
pub trait RaftGroup: Propose {
    /// Returns [`Consensus::leads`]. Cluster-wide jobs run only on such a node.
    fn is_leader(&self) -> bool;

    /// Returns whether this node's clock differs from the voters', or has not been compared with them yet.
    fn is_clock_wrong(&self) -> bool;

    /// Returns `time`, or an earlier one if it is not certain that `time` has come.
    fn certain_time(&self, time: Timestamp) -> Timestamp {
        time
    }

    /// Returns whether the time is too doubtful to delete anything for its age.
    fn is_time_in_doubt(&self) -> bool {
        self.is_clock_wrong()
    }

    /// Waits until this node has applied every change that was acknowledged before the call. Returns `false` if that
    /// cannot be confirmed. Cancel safe.
    fn barrier(&self) -> BoxFuture<'_, bool>;
}

/// Waits until things may be deleted for their age. A run that is due waits here, so that it need not wait for another
/// period. Cancel safe.
pub(crate) async fn until_time_is_certain(group: &dyn RaftGroup) {
    while group.is_time_in_doubt() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Proposes changes as the system principal.
impl Propose for Consensus {
    fn propose(&self, op: Op) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move { Self::propose(self, &PrincipalArn::system(), None, op).await.map(drop) })
    }
}

impl RaftGroup for Consensus {
    fn is_leader(&self) -> bool {
        self.leads()
    }

    fn is_clock_wrong(&self) -> bool {
        let offset = self.status().clock_offset_ms;
        offset.is_none_or(|offset| Duration::from_millis(offset.unsigned_abs()) > MAX_CLOCK_SKEW)
    }

    fn certain_time(&self, time: Timestamp) -> Timestamp {
        self.time_in_doubt_after().map_or(time, |certain| certain.min(time))
    }

    fn is_time_in_doubt(&self) -> bool {
        self.is_clock_wrong() || self.time_in_doubt_after().is_some()
    }

    fn barrier(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.read_barrier().await.is_ok() })
    }
}
