use std::{sync::Arc, time::Duration};

use flotilla_base::{LogIndex, causes};
use flotilla_consensus::{Consensus, ProposeError};
use flotilla_registry::access::{Action, PrincipalArn, Resource};
use flotilla_state::{IdempotencyKey, Op, Outcome, Promotion};

use crate::{Audit, Caller, Parts, Permit, ServiceError};

/// A node whose clock is further off the median of the voters' dates nothing (`docs/operations.md`).
const CLOCK_OFF_MOST: Duration = Duration::from_secs(30);
/// A guess: somebody has to look.
const CLOCK_SET_WITHIN: Duration = Duration::from_secs(30);

/// The one way to change state: says who, and makes a client's retry harmless.
#[derive(Clone)]
pub struct Proposer {
    consensus: Arc<Consensus>,
    /// `None`: of a node whose use cases do not exist yet.
    audit: Option<Arc<Audit>>,
}

impl Proposer {
    pub fn new(parts: &Parts) -> Self {
        Self::over(parts.consensus.clone())
    }

    pub fn over(consensus: Arc<Consensus>) -> Self {
        Self { consensus, audit: None }
    }

    /// Every change through it is noted there from now on.
    #[must_use]
    pub fn noted_in(self, audit: &Arc<Audit>) -> Self {
        Self { audit: Some(audit.clone()), ..self }
    }

    /// Notes what a caller may not do.
    pub(crate) fn refused(&self, caller: &Caller, action: Action, on: &Resource) {
        if let Some(audit) = &self.audit {
            audit.refused(caller, action, on);
        }
    }

    /// Returns after commit and local apply.
    pub async fn propose(&self, permit: Permit<'_>, op: Op) -> Result<Outcome, ServiceError> {
        self.propose_marked(permit, permit.caller().idempotency.clone(), op).await
    }

    async fn propose_marked(
        &self,
        permit: Permit<'_>,
        mark: Option<IdempotencyKey>,
        op: Op,
    ) -> Result<Outcome, ServiceError> {
        let caller = permit.caller();
        let change = self.audit.as_ref().map(|audit| audit.change(permit, &op));
        let outcome = self.consensus.propose(&caller.principal, mark, op).await;
        if let Some(change) = change {
            change.ended(&outcome);
        }
        let outcome = outcome?;
        tracing::info!(principal = %caller.principal, action = permit.action().0, request_id = %caller.request, "changed");
        Ok(outcome)
    }

    /// As [`Proposer::propose`], without the client's mark of its call. For what takes a secret: the mark holds the hash
    /// of what was sent. And for what makes one: a retry would be answered with the first one's success, and its own
    /// secret be worth nothing; so the client sees that there is something already.
    pub async fn propose_unmarked(&self, permit: Permit<'_>, op: Op) -> Result<Outcome, ServiceError> {
        self.propose_marked(permit, None, op).await
    }

    /// What the node does on its own account: imports, links, counters.
    pub async fn propose_as_node(&self, op: Op) -> Result<Outcome, ServiceError> {
        let change = self.audit.as_ref().map(|audit| audit.own_change(&op));
        let outcome = self.consensus.propose(&PrincipalArn::system(), None, op).await;
        if let Some(change) = change {
            change.ended(&outcome);
        }
        Ok(outcome?)
    }

    pub fn is_isolated(&self) -> bool {
        self.consensus.is_isolated()
    }

    /// Whether this node may date what others judge by their clocks: tokens above all.
    ///
    /// # Errors
    /// `Unavailable` while its clock is far off the voters'; another node can.
    pub fn check_clock(&self) -> Result<(), ServiceError> {
        match self.consensus.status().clock_offset_ms {
            Some(offset) if is_far_off(offset) => Err(ServiceError::Unavailable { retry_after: CLOCK_SET_WITHIN }),
            _ => Ok(()),
        }
    }

    /// Notes what is decided here and proposed to nobody.
    pub fn promoted(&self, permit: Permit<'_>, promotion: &Promotion) {
        if let Some(audit) = &self.audit {
            let op = Op::Promote(Box::new(promotion.clone()));
            audit.change(permit, &op).ended(&Ok::<_, ProposeError>(()));
        }
    }

    /// Others went on without this node, as it was shown: it takes part no more.
    pub async fn left_behind(&self, promotion: &Promotion) {
        if let Err(error) = self.consensus.left_behind(promotion).await {
            tracing::error!(error = causes(&error), "this node may forget that others went on without it");
        }
    }

    /// After it, what any node had acknowledged before is in the local tables. Asked before every "no".
    pub async fn barrier(&self) -> Result<LogIndex, ServiceError> {
        let barrier = self.consensus.read_barrier().await;
        barrier.map_err(|unavailable| ServiceError::Unavailable { retry_after: unavailable.retry_after })
    }
}

fn is_far_off(offset_ms: i64) -> bool {
    Duration::from_millis(offset_ms.unsigned_abs()) > CLOCK_OFF_MOST
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_may_be_off_by_half_a_minute_either_way() {
        for (offset_ms, is_off) in [(0, false), (30_000, false), (-30_000, false), (30_001, true), (-30_001, true)] {
            assert_eq!(is_far_off(offset_ms), is_off, "{offset_ms}");
        }
    }
}
