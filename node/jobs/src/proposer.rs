use std::time::Duration;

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
    /// Returns whether this node is the leader. Cluster-wide jobs run only there.
    fn is_leader(&self) -> bool;

    fn is_clock_wrong(&self) -> bool;

    /// Returns whether the time is too doubtful to delete anything for its age.
    fn is_time_in_doubt(&self) -> bool {
        self.is_clock_wrong()
    }

    /// Waits until this node has applied every change that was acknowledged before the call. Returns `false` if that
    /// cannot be confirmed. Cancel safe.
    fn barrier(&self) -> BoxFuture<'_, bool>;
}

/// Proposes changes as the system principal.
impl Propose for Consensus {
    fn propose(&self, op: Op) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move { Self::propose(self, &PrincipalArn::system(), None, op).await.map(drop) })
    }
}

impl RaftGroup for Consensus {
    fn is_leader(&self) -> bool {
        self.status().is_leader
    }

    fn is_clock_wrong(&self) -> bool {
        let offset = self.status().clock_offset_ms;
        offset.is_some_and(|offset| Duration::from_millis(offset.unsigned_abs()) > MAX_CLOCK_SKEW)
    }

    fn is_time_in_doubt(&self) -> bool {
        self.is_clock_wrong() || self.time_in_doubt_after().is_some()
    }

    fn barrier(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.read_barrier().await.is_ok() })
    }
}
