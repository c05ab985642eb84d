//! Keeps a node that was absent from committing changes for callers whose access has ended meanwhile.
//!
//! A revocation does not wait for a node that is down or cut off. Such a node may still serve its older state, but a
//! change that it has authorized by that state would last. A barrier before every change would cost each push a round
//! trip to the leader, so only a node that knows of an absence passes one.

use flotilla_base::LogIndex;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::{
    Consensus, ProposeError,
    consensus::{PROPOSE_TIMEOUT, unavailable},
};

/// The times at which this node has had no leader, beginning with its start.
#[derive(Default)]
pub(super) struct Absences(Mutex<State>);

#[derive(Default)]
struct State {
    /// Number of absences that have begun, and of those after which the node has caught up.
    begun: u64,
    ended: u64,
    /// The last revocation that the node had applied when it last caught up.
    missed: LogIndex,
}

impl Absences {
    pub(super) fn begin(&self) {
        self.0.lock().begun += 1;
    }

    /// Returns the argument for [`Absences::end`]. Call it before asking the leader.
    pub(super) fn count(&self) -> u64 {
        self.0.lock().begun
    }

    pub(super) fn end(&self, count: u64, last_revocation: LogIndex) {
        let mut state = self.0.lock();
        (state.ended, state.missed) = (state.ended.max(count), state.missed.max(last_revocation));
    }

    fn is_behind(&self) -> bool {
        let state = self.0.lock();
        state.ended < state.begun
    }
}

impl Consensus {
    /// Checks that a decision by the state at `seen` has overlooked no revocation that did not wait for this node.
    ///
    /// # Errors
    /// `Unavailable` if it may have. The client's retry is then judged by the current state.
    pub(crate) async fn check_decision(&self, seen: LogIndex) -> Result<(), ProposeError> {
        let absences = &self.catch_up.absences;
        if !self.hears_leader() || absences.is_behind() {
            let catch_up = async {
                let (count, committed) = (absences.count(), self.leader_client.read_index().await);
                let view = self.view().wait_until(|view| view.applied >= committed).await;
                absences.end(count, view.ok_or(ProposeError::Stopped)?.revoked_since);
                Ok(())
            };
            let caught_up = timeout(PROPOSE_TIMEOUT, self.leader_client.unless_hopeless(catch_up)).await;
            caught_up.map_err(|_| unavailable())??;
        }
        if seen < absences.0.lock().missed { Err(unavailable().into()) } else { Ok(()) }
    }
}
