//! What the members say to one another: kinds 0x0101 and on. openraft's own types travel through our codec.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flotilla_base::{
    ByteLen, Epoch, LogIndex, NodeId,
    codec::{self, CodecError},
};
use flotilla_peer::{Class, Kind, Protocol};
use flotilla_runtime::{ByteStream, StreamError};
use flotilla_state::Command;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};

use crate::{
    hashes::Point,
    types::{LogId, Replies, SnapshotMeta, TypeConfig, Vote as RaftVote},
};

macro_rules! protocol {
    ($(#[$doc:meta])* $name:ident = $kind:literal, $class:ident, $deadline:expr, $request:ty => $response:ty, after_seen $seen:literal) => {
        $(#[$doc])*
        pub(crate) struct $name;

        impl Protocol for $name {
            const KIND: Kind = Kind($kind);
            const CLASS: Class = Class::$class;
            const DEADLINE: Duration = $deadline;
            const AFTER_SEEN: bool = $seen;
            type Request = $request;
            type Response = $response;
        }
    };
}

/// openraft gives up earlier, by the profile.
const VOTE: Duration = Duration::from_secs(3);
/// As long as the other side waits for the head of a request: a full append at 105 kbit/s.
const APPEND: Duration = Duration::from_secs(10);

protocol!(
    /// Entries of the log, at most 128 KiB of them, or a heartbeat.
    Append = 0x0101, Raft, APPEND, AppendEntriesRequest<TypeConfig> => AppendEntriesResponse<NodeId>, after_seen false
);
protocol!(Vote = 0x0102, Raft, VOTE, VoteRequest<NodeId> => VoteResponse<NodeId>, after_seen false);
protocol!(
    /// A snapshot's file as the body. What ends it is silence, see `network`; this bounds the whole.
    Install = 0x0103, Bulk, Duration::from_secs(6 * 60 * 60), Announced => RaftVote, after_seen false
);
protocol!(
    /// Operations on their way to the leader, under the ids they have: without an answer they are sent again. Not beside Raft's
    /// own frames: on a slow link the answers to heartbeats would queue behind them. `way` may send them again before this deadline.
    Propose = 0x0104, Control, crate::consensus::DEADLINE, Vec<Command> => Proposed, after_seen false
);
protocol!(
    /// Up to where must be applied before a read shows all that was acknowledged.
    ReadIndex = 0x0105, Control, Duration::from_secs(1), () => ReadFrom, after_seen false
);

protocol!(
    /// Answered when the other has applied what the asker had: the router sees to that.
    CaughtUp = 0x0106, Control, crate::visibility::DEADLINE, () => (), after_seen true
);

protocol!(
    /// The leader asks for an election by the one that it wants to be followed by.
    TakeOver = 0x0107, Raft, crate::hand_over::DEADLINE, () => (), after_seen false
);

protocol!(
    /// What the other's state came to at recent entries.
    HashAt = 0x0108, Control, Duration::from_secs(2), () => Vec<Point>, after_seen false
);
protocol!(
    /// The leader says that the other's state differs from its own, and from most.
    Differs = 0x0109, Control, Duration::from_secs(2), Point => (), after_seen false
);

protocol!(
    /// Whether the other leads, or has heard a leader lately.
    HearsLeader = 0x010a, Raft, Duration::from_secs(1), () => bool, after_seen false
);

protocol!(
    /// Raft's pre-vote: whether the other would vote for a candidate whose log ends there. Nodes below level 7 do not know it.
    PreVote = 0x0110, Raft, Duration::from_secs(1), Option<LogId> => bool, after_seen false
);

protocol!(
    /// Whom the other follows, if it heard him lately; a leader names itself only while it has a majority.
    Follows = 0x010d, Control, Duration::from_secs(2), () => Option<NodeId>, after_seen false
);
protocol!(
    /// The asker wants to go on without those that are lost: whoever gives its word takes part in the epoch of before no more.
    AskPromise = 0x010b, Control, Duration::from_secs(5), PromiseAsked => Promised, after_seen false
);
protocol!(
    /// The asker needs the word for this epoch no more.
    ReturnPromise = 0x010c, Control, Duration::from_secs(2), Epoch => (), after_seen false
);

protocol!(
    /// The asker is about to acknowledge changes for a while (see `lease`): whoever answers lets nobody go on without it before
    /// that is over.
    Renew = 0x010e, Control, Duration::from_secs(2), () => (), after_seen false
);

protocol!(
    /// Whether the other still needs this node's word for that epoch.
    NeedsWord = 0x010f, Control, Duration::from_secs(2), Epoch => bool, after_seen false
);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct PromiseAsked {
    /// The one that the asker wants to begin.
    pub epoch: Epoch,
    /// An operator says that whoever has the word already is gone.
    pub by_force: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Promised {
    Given {
        /// The end of the log, which grows no more.
        last: Option<LogId>,
        /// After how long those that are lost can acknowledge nothing more by the lease that the other renewed for them; `None`:
        /// somebody has to say that they are off.
        fenced_in: Option<Duration>,
    },
    ToAnother(NodeId),
    /// The other leads, and has a majority.
    Leads,
}

/// The snapshot that follows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Announced {
    pub vote: RaftVote,
    pub meta: SnapshotMeta,
    pub len: ByteLen,
}

/// What became of forwarded operations.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Proposed {
    /// The entry is committed. The body is its [`Replies`]: what was deleted is told whole, and may be longer than a head.
    Committed { index: LogIndex },
    /// Nothing happened. Who leads, if this node knows.
    NotLeader(Option<NodeId>),
    /// Nothing happened: too few members answer.
    NoQuorum,
    /// It may still be committed. The same operations may be sent again.
    Unknown,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ReadFrom {
    Index(LogIndex),
    /// Who leads, if this node knows.
    NotLeader(Option<NodeId>),
    NoQuorum,
}

const REPLIES_FORMAT: u8 = 1;
/// As much as the codec reads at once.
const REPLIES_LIMIT: ByteLen = ByteLen::mib(8);

#[derive(Debug, thiserror::Error)]
pub(crate) enum RepliesError {
    #[error("the answers were cut")]
    Cut(#[from] StreamError),
    #[error("the answers cannot be read")]
    Record(#[from] CodecError),
}

impl Replies {
    pub(crate) fn to_body(&self) -> Result<ByteStream, CodecError> {
        codec::encode(REPLIES_FORMAT, self).map(|bytes| Bytes::from(bytes).into())
    }

    pub(crate) async fn of_body(mut body: ByteStream) -> Result<Self, RepliesError> {
        let mut bytes = BytesMut::new();
        while let Some(chunk) = body.chunk().await {
            bytes.extend_from_slice(&chunk?);
            let len = ByteLen(bytes.len() as u64);
            if len > REPLIES_LIMIT {
                return Err(CodecError::TooLong { len, limit: REPLIES_LIMIT }.into());
            }
        }
        Ok(codec::decode_version(REPLIES_FORMAT, REPLIES_LIMIT, &bytes)?)
    }
}
