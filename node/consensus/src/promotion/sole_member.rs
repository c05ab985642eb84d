//! Makes this node the only member of the Raft group, so that it can continue after the majority is lost. This is
//! called a forced promotion, and is carried out at startup. See `docs/protocols.md#losing-the-majority`.
//!
//! The node saves a vote for itself, and then appends two entries directly to its log:
//! 1. A membership that contains only this node.
//! 2. `Op::Promote`, which starts a new cluster epoch.
//!
//! Raft then starts with a group of one. The node elects itself and applies its whole log, including uncommitted
//! entries. So nothing that it acknowledged is lost.
//!
//! These steps are triggered by a file on disk, the promise file, which is removed only after the new epoch has begun.
//! So after a crash, the next start repeats them. That is safe:
//! - If only the vote was saved, one Raft term goes unused.
//! - If the entries were saved too, the second `Op::Promote` for the same epoch is refused.
//!
//! The log is kept on purpose. Replacing it with a snapshot would be harder to make crash-safe. It would also gain
//! nothing, because all future followers start with an empty log.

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

/// Makes this node the cluster's only member after a disaster. Writes three things straight to the Raft log, without
/// asking any other node:
/// - a vote for this node;
/// - a membership that contains only this node;
/// - an `Op::Promote` command, whose id is `id`.
///
/// Does blocking I/O, and must be called before Raft starts.
pub(crate) fn write_promotion_entries(
    log: &LogStore,
    applied: Option<LogId>,
    id: OpId,
    promotion: Promotion,
) -> Result<(), StartError> {
    let last = log.last().max(applied);
    let voted = log.vote().map_or(0, |vote| vote.leader_id.term);
    let term = last.map_or(0, |last| last.leader_id.term).max(voted).saturating_add(TERM_INCREMENT);
    let vote = Vote::new(term, id.node);
    let op = Op::Promote(Box::new(promotion));
    let command = Command { id, acked_below: 0, by: PrincipalArn::system(), idempotency: None, op };
    // Only a leader may advance the time in the replicated state, and this node is not one yet. So use a zero
    // timestamp, which leaves that time unchanged.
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
