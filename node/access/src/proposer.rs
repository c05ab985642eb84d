use std::{sync::Arc, time::Duration};

use flotilla_base::{LogIndex, Timestamp, causes};
use flotilla_consensus::{Consensus, ProposeError};
use flotilla_oci::Name;
use flotilla_registry::{
    Refusal,
    access::{Action, PrincipalArn, Resource},
    repository::Repository,
};
use flotilla_runtime::Published;
use flotilla_state::{IdempotencyKey, Op, Outcome, Promotion, View};

use crate::{Audit, Caller, Permit, ServiceError};

/// Maximum difference between this node's clock and the median of the voters' clocks. Beyond it, the node refuses work
/// that depends on the time, such as issuing tokens (see `docs/operations.md`).
const MAX_CLOCK_OFFSET: Duration = Duration::from_secs(30);
/// The suggested retry delay while the clock is wrong. The value is a guess, because an operator has to fix the clock.
const WRONG_CLOCK_RETRY_AFTER: Duration = Duration::from_secs(30);

/// Proposes changes to the replicated state; all services go through it. It attributes each change to a
/// principal, audits it, and makes client retries idempotent.
#[derive(Clone)]
pub struct Proposer {
    consensus: Arc<Consensus>,
    /// The audit log. `None` during startup, before the log has been opened.
    audit: Option<Arc<Audit>>,
}

impl Proposer {
    pub fn from_consensus(consensus: Arc<Consensus>) -> Self {
        Self { consensus, audit: None }
    }

    /// Returns a proposer that records every change in `audit`.
    #[must_use]
    pub fn with_audit(self, audit: &Arc<Audit>) -> Self {
        Self { audit: Some(audit.clone()), ..self }
    }

    /// Records a denied action in the audit log.
    pub fn audit_denial(&self, caller: &Caller, action: Action, on: &Resource) {
        if let Some(audit) = &self.audit {
            audit.record_denial(caller, action, on);
        }
    }

    /// Proposes a change on behalf of a caller. Returns once it is committed and applied on this node.
    ///
    /// The call's first change carries its [key](crate::RetryKey), so a retry of the call gets that change's outcome.
    pub async fn propose(&self, permit: Permit<'_>, op: Op) -> Result<Outcome, ServiceError> {
        let retry = permit.retry_key().filter(|retry| retry.take());
        let outcome = self.propose_with_key(permit, retry.map(|retry| retry.key().clone()), op).await;
        if let (Some(retry), Err(_)) = (retry, &outcome) {
            retry.give_back();
        }
        outcome
    }

    async fn propose_with_key(
        &self,
        permit: Permit<'_>,
        idempotency_key: Option<IdempotencyKey>,
        op: Op,
    ) -> Result<Outcome, ServiceError> {
        let caller = permit.caller();
        let change = self.audit.as_ref().map(|audit| audit.begin_change(permit, &op));
        let outcome = self.consensus.propose(&caller.principal, idempotency_key, op).await;
        if let Some(change) = change {
            change.finish(&outcome);
        }
        let outcome = outcome?;
        tracing::info!(principal = %caller.principal, action = permit.action().0, request_id = %caller.request, "changed");
        Ok(outcome)
    }

    /// Like [`Proposer::propose`], but does not detect retries. Normally each call has an idempotency key, and a second
    /// call with the same key gets the outcome of the first. Leave the key out in these cases:
    /// - The request contains a secret. The key includes a hash of the request, so a hash of the secret would end up in
    ///   the log.
    /// - The call generates a secret. With a key, a retry would succeed and return a new secret that was never stored.
    ///   Without one, the retry fails with a conflict.
    /// - The call proposes several changes, and its retry may begin with a later one. That would be mistaken for the
    ///   first.
    pub async fn propose_without_key(&self, permit: Permit<'_>, op: Op) -> Result<Outcome, ServiceError> {
        self.propose_with_key(permit, None, op).await
    }

    /// Proposes a change that is attributed to the node rather than to a caller, such as importing an image or updating
    /// a counter.
    pub async fn propose_as_node(&self, op: Op) -> Result<Outcome, ServiceError> {
        let change = self.audit.as_ref().map(|audit| audit.begin_node_change(&op));
        let outcome = self.consensus.propose(&PrincipalArn::system(), None, op).await;
        if let Some(change) = change {
            change.finish(&outcome);
        }
        Ok(outcome?)
    }

    pub(crate) async fn barrier_before_change(&self) -> Result<(), ServiceError> {
        Ok(self.consensus.barrier_before_change().await?)
    }

    /// Waits for the recovery regions as a change does. Call it before telling a client that its change is already made.
    pub async fn confirm_survival(&self) -> Result<(), ServiceError> {
        Ok(self.consensus.confirm_survival().await?)
    }

    pub fn is_isolated(&self) -> bool {
        self.consensus.is_isolated()
    }

    /// Checks that this node's clock is accurate enough to issue timestamps, such as those in tokens. Other nodes
    /// compare these with their own clocks.
    ///
    /// # Errors
    /// `Unavailable` while this clock is far from the clocks of the Raft voters. The client can use another node.
    pub fn check_clock(&self) -> Result<(), ServiceError> {
        match self.consensus.status().clock_offset_ms {
            Some(offset) if is_far_off(offset) => {
                Err(ServiceError::Unavailable { retry_after: WRONG_CLOCK_RETRY_AFTER })
            }
            _ => Ok(()),
        }
    }

    /// Returns the time by which ages count: the state time `time`, or an earlier one while the clock is in doubt.
    pub fn certain_time(&self, time: Timestamp) -> Timestamp {
        self.consensus.time_in_doubt_after().map_or(time, |certain| certain.min(time))
    }

    /// Writes an audit record for a promotion, in which an operator forces a surviving node to take over after a
    /// disaster. A promotion bypasses Raft, so `propose` cannot audit it.
    pub fn audit_promotion(&self, permit: Permit<'_>, promotion: &Promotion) {
        if let Some(audit) = &self.audit {
            let op = Op::Promote(Box::new(promotion.clone()));
            audit.begin_change(permit, &op).finish(&Ok::<_, ProposeError>(()));
        }
    }

    /// Records that the cluster has continued without this node, because another node was promoted in a disaster
    /// recovery. This node then stops taking part in Raft.
    pub async fn left_behind(&self, promotion: &Promotion) {
        if let Err(error) = self.consensus.left_behind(promotion).await {
            tracing::error!(error = causes(&error), "failed to persist that this node was left behind by a promotion");
        }
    }

    /// Finds a repository. Before reporting it as missing, this node catches up with the leader, because the repository
    /// may have just been created (invariant 13 in `docs/invariants.md`).
    pub async fn find_repository(&self, view: &Published<View>, name: &Name) -> Result<Repository, ServiceError> {
        if let Some(repository) = view.load().tables().repository(name)? {
            return Ok(repository);
        }
        self.barrier().await?;
        let repository = view.load().tables().repository(name)?;
        Ok(repository.ok_or_else(|| Refusal::NoRepository(name.clone()))?)
    }

    /// Performs a read barrier: waits until this node has applied every change that any node acknowledged before the
    /// call. Call it before reporting that something does not exist, because this node may just not have seen it yet
    /// (invariant 13 in `docs/invariants.md`).
    pub async fn barrier(&self) -> Result<LogIndex, ServiceError> {
        let barrier = self.consensus.read_barrier().await;
        barrier.map_err(|unavailable| ServiceError::Unavailable { retry_after: unavailable.retry_after })
    }
}

fn is_far_off(offset_ms: i64) -> bool {
    Duration::from_millis(offset_ms.unsigned_abs()) > MAX_CLOCK_OFFSET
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
