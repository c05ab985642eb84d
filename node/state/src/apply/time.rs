//! Maintains the time in the replicated state, which is taken from the leader's timestamps on log entries.
//!
//! This time makes a large jump forwards only if the clocks of a majority of nodes agree, and goes backwards only to
//! undo such a jump. See invariant 19 in `docs/invariants.md`.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{NodeId, Timestamp, store::StoreError};
use flotilla_registry::NodeState;

use super::{Applier, OpError};
use crate::{CommandBatch, Op, Outcome};

/// How far time may advance from one log entry to the next without confirmation. A larger jump is accepted only if the
/// clocks of a majority of nodes agree with it.
///
/// Normally an entry is logged every minute. So a larger jump means that the cluster was down, or that a clock is
/// wrong.
const MAX_TIME_STEP: Duration = Duration::from_secs(60 * 60);

/// The tolerated difference between the nodes' clocks. The `consensus` crate uses the same value.
///
/// The replicated state keeps its own current time. That time may jump far ahead only if a majority of the nodes'
/// clocks agree. A clock agrees if it is at most this far behind the new time.
const CLOCK_SKEW: Duration = Duration::from_secs(5);

/// From this level on, an `AdvanceTime` to a time before its entry's timestamp sets the time back.
const TIME_UNDO_LEVEL: u16 = 11;

/// Maximum number of expired rows of one kind that one periodic cleanup deletes. After downtime all rows may have
/// expired, and deleting them in one write would make readers wait.
const MAX_EXPIRED_ROWS: usize = 512;

impl Applier<'_, '_> {
    /// Updates the current time in the replicated state to the timestamp of `batch`. Returns `false` if that would be
    /// too large a jump forward. The caller must then refuse the entire batch.
    pub(super) fn advance_time(&mut self, batch: &CommandBatch) -> Result<bool, StoreError> {
        let allowed = |to: Timestamp| self.meta.cluster.is_none() || to.since(self.meta.time) <= MAX_TIME_STEP;
        let (to, accepted) = match batch.commands.as_slice() {
            [command] => match &command.op {
                Op::AdvanceTime { to, clocks } => (*to, self.majority_confirms(*to, clocks)?),
                _ => (batch.at, allowed(batch.at)),
            },
            _ => (batch.at, allowed(batch.at)),
        };
        if accepted {
            let is_undo = to < batch.at && self.meta.level >= TIME_UNDO_LEVEL;
            self.meta.time = if is_undo { to } else { self.meta.time.max(to) };
        }
        Ok(accepted)
    }

    /// Returns whether enough nodes agree that the time `to` has been reached. `clocks` has each node's reading of its
    /// own clock. Two conditions must hold:
    /// - A majority of the active and draining nodes is in `clocks`.
    /// - Every reading is at most `CLOCK_SKEW` behind `to`.
    fn majority_confirms(&self, to: Timestamp, clocks: &[(NodeId, Timestamp)]) -> Result<bool, StoreError> {
        if clocks.iter().any(|(_, clock)| to.since(*clock) > CLOCK_SKEW) {
            return Ok(false);
        }
        let confirming: BTreeSet<NodeId> = clocks.iter().map(|(node, _)| *node).collect();
        let nodes = self.tables().nodes()?.into_iter();
        // A draining node keeps its vote until it is removed.
        let participants = nodes.filter(|node| matches!(node.state, NodeState::Active | NodeState::Draining));
        let (confirmed, rest): (Vec<_>, Vec<_>) = participants.partition(|node| confirming.contains(&node.id));
        Ok(confirmed.len() > rest.len())
    }

    /// Deletes a bounded amount of expired data. Leftovers can wait for a later tick, because expired rows are not used
    /// to answer requests.
    pub(super) fn tick(&mut self) -> Result<Outcome, OpError> {
        self.expire_outcomes(MAX_EXPIRED_ROWS)?;
        self.expire_replies()?;
        self.expire_parts(MAX_EXPIRED_ROWS)?;
        self.purge_secrets()?;
        self.expire_joins()?;
        self.expire_previews()?;
        self.expire_backfills()?;
        self.expire_deleted()?;
        self.expire_keys()?;
        self.expire_reporters()?;
        self.expire_used_tokens(MAX_EXPIRED_ROWS)?;
        self.expire_traffic(MAX_EXPIRED_ROWS)?;
        Ok(Outcome::Done)
    }
}
