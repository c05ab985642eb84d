//! State time: the leader's clock as stamped on log entries. It never goes backwards, and jumps far ahead only if a
//! majority's clocks agree (invariant 19).

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{NodeId, Timestamp, store::StoreError};
use flotilla_registry::NodeState;

use super::{Applier, Halt};
use crate::{CommandBatch, Op, Outcome};

/// Largest time step accepted without confirmation. A tick comes every minute, so a longer step means that the cluster
/// was down or a clock is wrong.
const STEP_MAX: Duration = Duration::from_secs(60 * 60);

/// How far a node's clock may be behind the time that it confirms. The leader's own clock has the same tolerance.
const CLOCK_SKEW: Duration = Duration::from_secs(5);

/// Maximum expired rows of one kind that a tick deletes. Readers wait while a batch is written, and after downtime all
/// rows may have expired.
const EXPIRED_ROWS: usize = 512;

impl Applier<'_, '_> {
    /// Advances state time to the time of `batch`. Returns `false` if the step is too large; the entire batch must then
    /// be refused.
    pub(super) fn advance(&mut self, batch: &CommandBatch) -> Result<bool, StoreError> {
        let allowed = |to: Timestamp| self.meta.cluster.is_none() || to.since(self.meta.time) <= STEP_MAX;
        let (to, accepted) = match batch.commands.as_slice() {
            [command] => match &command.op {
                Op::AdvanceTime { to, clocks } => (*to, self.vouched(*to, clocks)?),
                _ => (batch.at, allowed(batch.at)),
            },
            _ => (batch.at, allowed(batch.at)),
        };
        if accepted {
            self.meta.time = self.meta.time.max(to);
        }
        Ok(accepted)
    }

    /// Returns whether `clocks` come from a majority of the active and draining nodes, and none is more than
    /// `CLOCK_SKEW` behind `to`.
    fn vouched(&self, to: Timestamp, clocks: &[(NodeId, Timestamp)]) -> Result<bool, StoreError> {
        if clocks.iter().any(|(_, clock)| to.since(*clock) > CLOCK_SKEW) {
            return Ok(false);
        }
        let vouching: BTreeSet<NodeId> = clocks.iter().map(|(node, _)| *node).collect();
        let nodes = self.tables().nodes()?.into_iter();
        // A draining node keeps its vote until it is removed.
        let taking_part = nodes.filter(|node| matches!(node.state, NodeState::Active | NodeState::Draining));
        let (vouch, rest): (Vec<_>, Vec<_>) = taking_part.partition(|node| vouching.contains(&node.id));
        Ok(vouch.len() > rest.len())
    }

    /// Deletes a bounded amount of expired data. Leftovers can wait for a later tick, because expired rows are not used
    /// to answer requests.
    pub(super) fn tick(&mut self) -> Result<Outcome, Halt> {
        self.expire_outcomes(EXPIRED_ROWS)?;
        self.expire_replies()?;
        self.expire_parts(EXPIRED_ROWS)?;
        self.purge_secrets()?;
        self.expire_joins()?;
        self.expire_previews()?;
        self.expire_backfills()?;
        self.expire_deleted()?;
        Ok(Outcome::Done)
    }
}
