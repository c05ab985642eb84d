use std::{io, path::PathBuf, time::Duration};

use flotilla_base::{ByteLen, LogIndex, codec::CodecError, store::StoreError};
use flotilla_registry::Refusal;
use flotilla_storage::LogError;
use serde::{Deserialize, Serialize};

/// The reason why consensus cannot start from the node's data folder. A failed start loses no data.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{} is in use by another process", .0.display())]
    InUse(PathBuf),
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("{} cannot be read", path.display())]
    Record { path: PathBuf, source: CodecError },
    #[error("cannot open the log")]
    Log(#[from] LogError),
    #[error("an entry of the log cannot be read")]
    LogRecord(#[source] CodecError),
    #[error("cannot open the state")]
    State(#[from] StoreError),
    #[error(
        "the state in {} is lost: the snapshot ends at entry {snapshot:?} and the log begins after entry \
         {purged:?}; restore the node's folder from a backup, or move it away and let the node join again as \
         a new one",
        dir.display()
    )]
    StateLost { dir: PathBuf, snapshot: Option<LogIndex>, purged: LogIndex },
    #[error(
        "the log in {} ends at entry {last:?} but entry {applied:?} has been applied: the log was lost, and with it a \
         vote this node may have given; restore the folder from a backup, or move the node's folder away and let it \
         join again as a new node",
        dir.display()
    )]
    LogLost { dir: PathBuf, last: Option<LogIndex>, applied: LogIndex },
    #[error(
        "the log in {} ends at entry {held}, but this node has applied entry {applied}, so acknowledged changes are \
         missing: put the newest .seg file back, or move the node's folder away and let it join again as a new node; \
         if it is the only node, deleting the file `applied` there gives those changes up",
        dir.display()
    )]
    LogEndLost { dir: PathBuf, held: u64, applied: u64 },
    #[error(
        "this node has applied changes that the rest of the cluster lacks, because a disk was rolled \
         back: to give the changes up, move the node's folder away and let it join again as a new node; to keep them, \
         stop the other nodes, delete {}, start this node and promote it",
        marker.display()
    )]
    Forked { marker: PathBuf },
    #[error(
        "the state was written at level {state}, but this build supports only up to {program}: \
         run a newer flotilla"
    )]
    Downgrade { state: u16, program: u16 },
    #[error("cannot read or write a snapshot")]
    Snapshot(#[source] SnapshotError),
    #[error("Raft cannot be started: {0}")]
    Raft(String),
    /// This node is the only voter, but did not become leader and apply its log in time.
    #[error("the log was not replayed within {0:?}")]
    ReplayTimeout(Duration),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("the operation takes {len}, at most {limit} are allowed")]
    TooLarge { len: ByteLen, limit: ByteLen },
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error(transparent)]
    DisasterRecovery(#[from] DisasterRecoveryError),
    /// The operation needs a higher level than the current one.
    #[error("this needs level {needed}, the cluster is at {cluster}: upgrade all nodes first")]
    Level { needed: u16, cluster: u16 },
    /// The node is stopping or has halted. [`crate::ConsensusStatus`] gives the reason.
    #[error("this node no longer accepts changes")]
    Stopped,
}

/// There is no leader or no quorum, or too many operations are queued. The outcome of a proposal is then unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster did not commit the request in time; the outcome is unknown, retry")]
pub struct Unavailable {
    pub retry_after: Duration,
}

/// The reason why the disaster recovery settings (`dr.fence` or `dr.sync`) forbid confirming a change to the client.
/// The change may have been committed anyway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DisasterRecoveryError {
    /// The disaster recovery nodes have not renewed this node's permission to acknowledge changes (its lease). This
    /// node must assume that one of them may have taken over the cluster. In most cases, the change has not been
    /// written.
    #[error("the disaster recovery regions are unreachable: no change is acknowledged until they answer; retry")]
    Unheard,
    /// The change is committed, but the disaster recovery regions did not apply it in time. It could still be lost if
    /// one of them takes over the cluster.
    #[error("the disaster recovery regions do not have the change yet; the outcome is unknown, retry")]
    Behind,
}

/// An error writing or reading a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("the state store failed")]
    Store(#[from] StoreError),
    #[error("a record of a snapshot cannot be encoded or decoded")]
    Record(#[from] CodecError),
    #[error("the snapshot is damaged: {0}")]
    Damaged(&'static str),
    #[error(
        "the state is at level {state}, but this build supports only up to {program}: run a newer \
         flotilla"
    )]
    Newer { state: u16, program: u16 },
}

impl SnapshotError {
    /// Returns whether the file is corrupt, so that retrying cannot help. A file written by a newer build does not
    /// count as corrupt.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::Damaged(_) => true,
            Self::Record(error) => !matches!(error, CodecError::Version { found, known } if found > known),
            Self::Io { .. } | Self::Store(_) | Self::Newer { .. } => false,
        }
    }
}

/// The reason why a new cluster could not be created from an exported state. The partial result is unusable.
#[derive(Debug, thiserror::Error)]
pub enum RefoundError {
    #[error(transparent)]
    State(#[from] SnapshotError),
    #[error(transparent)]
    Folder(#[from] StartError),
}
