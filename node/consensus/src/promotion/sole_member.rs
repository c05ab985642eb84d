//! Carries out a forced promotion at startup, by making this node the only member of the Raft group. See
//! `docs/protocols.md#losing-the-majority`.
//!
//! The node appends two entries directly to its log: a membership of only itself, and `Op::Promote`, which starts the
//! new cluster epoch. Raft then finds a group of one, which elects itself and applies the whole log. That includes
//! uncommitted entries, so nothing that this node acknowledged is lost.
//!
//! After a crash at any point, the steps can safely be repeated:
//! - The vote is written first, and an unused term is harmless.
//! - A second `Op::Promote` for the same epoch is refused.
//! - The promise file, which triggers these steps, is removed only after the epoch has begun.
//!
//! An alternative would be to keep the state and drop the log, as installing a snapshot does. That would need a
//! crash-safe order for writing the snapshot, switching the state and purging the log. It would gain nothing, because
//! all future followers start with an empty log.

use std::collections::BTreeMap;

use flotilla_base::{OpId, Timestamp};
use flotilla_registry::access::PrincipalArn;
use flotilla_state::{Command, CommandBatch, Op, Promotion};
use openraft::{EmptyNode, EntryPayload, Membership};

use crate::{
    StartError,
    log_store::LogStore,
    types::{Entry, LogId, Proposal, Vote},
};

/// How far the Raft term is raised when an operator forces this node to take over the cluster. The unreachable nodes
/// may have held elections meanwhile, and the new term must be higher than theirs.
const TERM_INCREMENT: u64 = 1_000;

/// Makes this node the cluster's only member, by writing directly to its Raft log. It writes a vote for this node, a
/// new membership, and an `Op::Promote` command with the id `id`.
///
/// Does blocking I/O, and must be called before Raft starts.
pub(crate) fn write_promotion_entries(
    log: &LogStore,
    applied: Option<LogId>,
    id: OpId,
    promotion: Promotion,
) -> Result<(), StartError> {
    let last = log.last().max(applied);
    let voted = log.vote().map_err(StartError::LogRecord)?.map_or(0, |vote| vote.leader_id.term);
    let term = last.map_or(0, |last| last.leader_id.term).max(voted).saturating_add(TERM_INCREMENT);
    let vote = Vote::new(term, id.node);
    let op = Op::Promote(Box::new(promotion));
    let command = Command { id, acked_below: 0, by: PrincipalArn::system(), idempotency: None, op };
    // A zero timestamp leaves the time in the replicated state unchanged. Only a leader may advance that time.
    let batch = CommandBatch { at: Timestamp(0), commands: vec![command] };
    let bytes = batch.encode().map_err(StartError::LogRecord)?;
    let next = last.map_or(0, |last| last.index.saturating_add(1));
    let entry = |index, payload| Entry { log_id: LogId::new(vote.leader_id, index), payload };
    let membership = Membership::from(BTreeMap::from([(id.node, EmptyNode {})]));
    let entries = [
        entry(next, EntryPayload::Membership(membership)),
        entry(next.saturating_add(1), EntryPayload::Normal(Proposal(bytes))),
    ];
    log.force_append(applied, &vote, &entries)
}
