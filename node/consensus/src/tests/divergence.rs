//! Tests reading the log of a node that a forced promotion left behind.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ClusterId, Epoch, LogIndex, NodeId, OpId, Timestamp};
use flotilla_runtime::MemoryDisk;
use flotilla_state::{Command, CommandBatch, Op, Promotion};
use flotilla_storage::SegmentLogConfig;
use openraft::EntryPayload;
use tokio::sync::watch;

use super::{
    fixtures::{Machine, NOON, create, rule},
    group::{Group, id, root},
};
use crate::{
    FormerLog,
    halt::Halt,
    log_store::LogStore,
    types::{Entry, Proposal, Vote, log_id},
};

/// Long enough for every follower to give up on a dead leader.
const LEADER_EXPIRY: Duration = Duration::from_secs(5);

fn promotion(last: u64, last_made: (u64, NodeId)) -> Promotion {
    Promotion {
        cluster: ClusterId(9),
        epoch: Epoch(2),
        node: id(4),
        last: LogIndex(last),
        last_made,
        at: Timestamp(NOON),
        authority: 1,
        signature: Bytes::new(),
    }
}

/// Returns the prefixes of the cache rules created in the former log on `disk`. With a `promotion`, only entries after
/// the divergence point count.
fn created_rules(disk: &MemoryDisk, promotion: Option<&Promotion>) -> Vec<String> {
    let log = FormerLog::open(Arc::new(disk.clone()), &Machine::dir().join("raft"), promotion).unwrap();
    let commands = log.flat_map(|read| read.unwrap().1.commands);
    let created = commands.filter_map(|command| match command.op {
        Op::CreateCacheRule(rule) => Some(rule.prefix.to_string()),
        _ => None,
    });
    created.collect()
}

/// Returns a log entry that creates a cache rule. The id of its leader equals `term`.
fn entry(term: u64, index: u64, prefix: &str) -> Entry {
    let command = Command { id: OpId::default(), acked_below: 0, by: root(), idempotency: None, op: rule(prefix) };
    let batch = CommandBatch { at: Timestamp(NOON), commands: vec![command] };
    let log_id = log_id(term, id(term), index);
    Entry { log_id, payload: EntryPayload::Normal(Proposal(batch.encode().unwrap())) }
}

#[test]
fn entries_of_a_later_leader_diverge_whatever_their_index() {
    let machine = Machine::new(id(1));
    let (host, dir) = (machine.host(), Machine::dir().join("raft"));
    let (config, end) = (SegmentLogConfig::default(), watch::channel(None).1);
    let log = LogStore::open(host.disk.clone(), host.blocking, &dir, config, Halt::default(), end).unwrap();
    let entries = [entry(1, 1, "first"), entry(1, 2, "second"), entry(3, 3, "third"), entry(3, 4, "fourth")];
    log.force_append(None, &Vote::new(3, id(3)), &entries).unwrap();

    let steps = machine.disk.steps();
    let void = |last, term| created_rules(&machine.disk, Some(&promotion(last, (term, id(term)))));
    assert_eq!(void(2, 1), ["third", "fourth"]);
    assert_eq!(void(1, 1), ["second", "third", "fourth"]);
    assert_eq!(void(3, 3), ["fourth"]);
    assert_eq!(
        void(9, 1),
        ["third", "fourth"],
        "a later leader's entries must diverge even below the promotion's last index"
    );
    assert_eq!(created_rules(&machine.disk, None), ["first", "second", "third", "fourth"]);
    assert_eq!(machine.disk.steps(), steps, "reading the former log must not write to the disk");
}

#[test]
fn a_log_purged_past_the_divergence_point_reports_missing_entries() {
    let machine = Machine::new(id(1));
    let (disk, dir) = (machine.host().disk, Machine::dir().join("raft"));
    let end = log_id(3, id(3), 7);
    LogStore::create_purged(disk.clone(), &dir, end, &Vote::new(3, id(3))).unwrap();
    let lacks = |promotion: Option<&Promotion>| FormerLog::open(disk.clone(), &dir, promotion).unwrap().missing_up_to();
    assert_eq!(lacks(Some(&promotion(9, (1, id(1))))), Some(LogIndex(7)));
    assert_eq!(lacks(Some(&promotion(7, (3, id(3))))), None);
    assert_eq!(lacks(None), None);
}

/// Nodes 1 to 3 are cut off from the promoted side but still form a majority, so they keep committing entries.
#[tokio::test(start_paused = true)]
async fn changes_committed_by_the_old_majority_are_found_in_its_log() {
    let group = Group::voting(5).await;
    create(&group.nodes[&id(1)], "common").await.unwrap();
    group.wait_until_applied().await;
    let left = [id(4), id(5)];
    for node in left {
        (1..=3).for_each(|lost| group.hub.cut(node, id(lost)));
    }
    tokio::time::sleep(LEADER_EXPIRY).await;
    let leader = group.leader().await;
    create(&leader, "void").await.unwrap();

    // Only the node with the longer log may be promoted, so try both.
    let mut consent = None;
    for node in left {
        if consent.is_none() {
            consent = group.nodes[&node].prepare_promotion(&BTreeSet::from(left), false).await.ok();
        }
    }
    let consent = consent.expect("one of the two remaining nodes must be allowed to be promoted");
    let promotion = promotion(consent.last.0, consent.last_term_and_leader);
    assert_eq!(created_rules(&group.machines[&leader.node].disk, Some(&promotion)), ["void"]);
}
