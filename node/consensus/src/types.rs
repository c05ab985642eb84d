use std::{fmt, sync::Arc};

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_runtime::File;
use flotilla_state::Reply;
use openraft::{EmptyNode, async_runtime::WatchReceiver, type_config::alias};
use serde::{Deserialize, Serialize};

use crate::state_machine::StateMachine;

/// An encoded `state::CommandBatch`. It stays encoded until it is applied. A node can therefore store and forward
/// commands that only a newer release understands.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposal(pub Bytes);

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({} bytes)", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The results of an entry's commands, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Replies(pub Vec<Reply>);

/// A snapshot in the form that openraft passes around; openraft never reads it. It holds the file open, so the snapshot
/// stays readable even if the file is deleted.
pub(crate) struct SnapshotFile(pub Arc<dyn File>);

impl fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SnapshotFile(..)")
    }
}

openraft::declare_raft_types!(pub(crate) TypeConfig: D = Proposal, R = Replies, NodeId = NodeId, Node = EmptyNode);

pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;
pub(crate) type Entry = alias::EntryOf<TypeConfig>;
pub(crate) type StoredMembers = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, SnapshotFile>;
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;
pub(crate) type RaftMetrics = openraft::RaftMetrics<TypeConfig>;
pub(crate) type MetricsReceiver = alias::WatchReceiverOf<TypeConfig, RaftMetrics>;

pub(crate) fn log_id(term: u64, leader: NodeId, index: u64) -> LogId {
    LogId::new(Vote::new(term, leader).leader_id, index)
}

/// Waits until Raft's metrics meet `condition`. Returns `false` if Raft ends first. Cancel safe.
pub(crate) async fn wait_for_metrics(metrics: &mut MetricsReceiver, condition: impl Fn(&RaftMetrics) -> bool) -> bool {
    while !condition(&metrics.borrow_and_update()) {
        if metrics.changed().await.is_err() {
            return false;
        }
    }
    true
}
