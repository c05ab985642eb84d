//! The messages between the members of the Raft group. Their type numbers (`Kind`) start at 0x0101. All are encoded
//! with Flotilla's codec, including those that carry openraft's types.

use std::{collections::BTreeSet, time::Duration};

use bytes::{Bytes, BytesMut};
use flotilla_base::{
    ByteLen, Epoch, LogIndex, NodeId,
    codec::{self, CodecError},
};
use flotilla_peer::{Class, Kind, Protocol};
use flotilla_runtime::{ByteStream, StreamError};
use flotilla_state::Command;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteResponse};
use serde::{Deserialize, Serialize};

use crate::{
    CatchUpProgress,
    log_check::LogReport,
    state_machine::hash_history::HashPoint,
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

/// The network timeout of a vote request. It is only a backstop, because openraft's own timeout is shorter.
const VOTE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of an `Append` request. It is long enough to send the largest one at 105 kbit/s. The receiving node
/// allows the same time for a request to arrive.
pub(crate) const APPEND_TIMEOUT: Duration = Duration::from_secs(10);

protocol!(
    /// Up to 128 KiB of log entries, or a heartbeat.
    Append = 0x0101, Raft, APPEND_TIMEOUT, AppendEntriesRequest<TypeConfig> => AppendResponse, after_seen false
);
protocol!(Vote = 0x0102, Raft, VOTE_TIMEOUT, Ballot => VoteResponse<TypeConfig>, after_seen false);
protocol!(
    /// Installs a snapshot. The request body is the snapshot file. The deadline is long because it covers the entire
    /// transfer. The `network` module aborts a stalled transfer much earlier.
    Install = 0x0103, Bulk, Duration::from_secs(6 * 60 * 60), SnapshotHeader => RaftVote, after_seen false
);
protocol!(
    /// Asks for the receiver's current state, on behalf of a node that rejoins. The response has the length of the
    /// snapshot file in its body. The deadline covers writing that file. Release 0.3.0 does not understand this message.
    FetchState = 0x0112, Bulk, Duration::from_secs(15 * 60), () => ByteLen, after_seen false
);
protocol!(
    /// Forwards operations to the leader. Each operation has a unique id, so sending it again is always safe. If no
    /// answer arrives, `LeaderClient` may send the operations again even before this request times out.
    ///
    /// This request uses the `Control` connection. On the Raft connection, it could delay heartbeat responses over a
    /// slow link.
    Propose = 0x0104, Control, crate::consensus::PROPOSE_TIMEOUT, Vec<Command> => ProposeResponse, after_seen false
);
protocol!(
    /// Asks the leader for a log index. Once the asking node has applied the log up to that index, its reads show all
    /// changes that were acknowledged before it asked. This takes three round trips if a heartbeat is under way.
    ReadIndex = 0x0105, Control, Duration::from_millis(1500), () => ReadIndexResponse, after_seen false
);

protocol!(
    /// Waits until the receiver has applied as much of the log as the sender.
    ///
    /// The handler is empty, because `after_seen true` does the work. It makes the receiver hold back the request until
    /// it has caught up.
    CaughtUp = 0x0106, Control, crate::proposal::visibility::VISIBILITY_TIMEOUT, () => (), after_seen true
);

protocol!(
    /// Waits until the receiver serves no client from a state before this entry. Unlike with [`CaughtUp`], a node that
    /// catches up answers at once. Release 0.3.0 does not understand this message.
    Obey = 0x0113, Control, crate::proposal::visibility::VISIBILITY_TIMEOUT, LogIndex => (), after_seen false
);
protocol!(
    /// Asks how far the receiver has come, if it is catching up. Release 0.3.0 does not understand this message.
    AskProgress = 0x0114, Control, Duration::from_secs(1), () => Option<CatchUpProgress>, after_seen false
);

protocol!(
    /// Asks which nodes answer the receiver's pings. Release 0.3.0 does not understand this message.
    ListReached = 0x0116, Control, Duration::from_secs(2), () => BTreeSet<NodeId>, after_seen false
);

protocol!(
    /// The leader asks its chosen successor to start an election.
    TakeOver = 0x0107, Raft, crate::election::hand_over::TAKE_OVER_TIMEOUT, () => (), after_seen false
);

protocol!(
    /// Asks for the receiver's state hashes at recent log entries.
    HashAt = 0x0108, Control, Duration::from_secs(2), () => Vec<HashPoint>, after_seen false
);
protocol!(
    /// The leader reports that the receiver's state differs from the leader's, and includes the leader's hash.
    StateDiffers = 0x0109, Control, Duration::from_secs(2), HashPoint => (), after_seen false
);

protocol!(
    /// Asks whether the receiver is the leader or has heard from a leader recently.
    HasLeaderContact = 0x010a, Raft, Duration::from_secs(1), () => bool, after_seen false
);

protocol!(
    /// Asks whether the receiver would vote for a candidate whose log ends with this id, without starting an election
    /// (Raft's pre-vote). Only nodes that support level 7 or later understand this message.
    PreVote = 0x0110, Raft, Duration::from_secs(1), Option<LogId> => bool, after_seen false
);

protocol!(
    /// Exchanges the newest points of both nodes' histories. Release 0.2.0 does not understand this message.
    CompareLogs = 0x0111, Raft, Duration::from_secs(2), LogReport => LogReport, after_seen false
);

protocol!(
    /// Asks which leader the receiver has heard from recently. A leader names itself only while it has a majority.
    FollowedLeader = 0x010d, Control, Duration::from_secs(2), () => Option<NodeId>, after_seen false
);
protocol!(
    /// Asks the receiver to promise support for a forced promotion, in which the requester takes over the cluster
    /// without a majority. A node that promises stops taking part in the existing Raft group.
    AskPromise = 0x010b, Control, Duration::from_secs(5), PromiseRequest => PromiseResponse, after_seen false
);
protocol!(
    /// Tells the receiver that the requester has given up its attempt to take over the cluster. The request names the
    /// cluster epoch that the takeover would have started. The receiver drops its promise of support, and takes part in
    /// Raft again.
    ReturnPromise = 0x010c, Control, Duration::from_secs(2), Epoch => (), after_seen false
);

protocol!(
    /// Asks a disaster recovery node to renew the requester's lease, a time-limited permission to acknowledge changes
    /// (see `promotion::lease`). By answering, the receiver promises not to let any node take over the cluster before
    /// the lease expires.
    RenewLease = 0x010e, Control, Duration::from_secs(2), () => (), after_seen false
);

protocol!(
    /// Asks whether the sender must still keep a promise. The sender has promised to support the receiver in taking
    /// over the cluster after a disaster. If the answer is `false`, the sender may drop that promise.
    ///
    /// The request holds the cluster epoch, a number that identifies the takeover.
    NeedsPromise = 0x010f, Control, Duration::from_secs(2), Epoch => bool, after_seen false
);

protocol!(
    /// Asks whether the receiver's cluster works, and has this node back under another id. The sender cannot know that
    /// while a promise keeps it out of Raft.
    HasRejoined = 0x0115, Control, Duration::from_secs(2), NodeId => bool, after_seen false
);

/// A candidate's request for a vote. openraft's own type has a further member, which earlier releases cannot decode.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Ballot {
    pub vote: RaftVote,
    pub last_log_id: Option<LogId>,
}

/// The answer to an append, in the form that all releases know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    Success,
    /// No release sends this. It keeps the numbers of the later variants.
    Unused,
    Conflict,
    HigherVote(RaftVote),
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendResponse {
    /// Returns `None` if this cannot be the answer to `request`.
    pub(crate) fn into_result(self, request: &AppendEntriesRequest<TypeConfig>) -> Option<AppendResult<TypeConfig>> {
        match self {
            Self::Success => Some(Ok(request.last_log_id())),
            Self::Unused => None,
            Self::Conflict => Some(Err(AppendError::Conflict { log_id: request.prev_log_id?, hint: None })),
            Self::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct PromiseRequest {
    /// The cluster epoch that the requester wants to start by taking over the cluster. Each takeover raises the epoch.
    pub epoch: Epoch,
    /// Whether the receiver should support this takeover even if it has already promised to support a different node.
    /// Set when an operator says that the other node is gone.
    pub by_force: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum PromiseResponse {
    Given {
        /// The last entry in the responding node's log. The log cannot grow past it, because a node accepts no entries
        /// once it has promised to support a takeover.
        last: Option<LogId>,
        /// The time until all leases that the responding node has granted expire. A lease allows a node to acknowledge
        /// changes, so unreachable nodes might keep doing that for this long.
        ///
        /// `None` if the cluster uses no leases. An operator must then confirm that the unreachable nodes are shut
        /// down.
        fenced_in: Option<Duration>,
    },
    ToAnother(NodeId),
    /// The receiver is the leader and has a majority.
    IsLeader,
}

/// The header of a snapshot transfer. The file follows as the request body.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    pub vote: RaftVote,
    #[serde(with = "crate::snapshot::named_meta")]
    pub meta: SnapshotMeta,
    pub len: ByteLen,
}

/// The leader's response to forwarded operations.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ProposeResponse {
    /// The entry is committed. Its [`Replies`] follow in the response body, because they can contain whole deleted
    /// records and be too large for this message.
    Committed { index: LogIndex },
    /// Nothing was written because the receiver is not the leader. Names the leader, if known.
    NotLeader(Option<NodeId>),
    /// Nothing was written because too few members are reachable.
    NoQuorum,
    /// It is not known whether the entry will be committed. It is safe to send the same operations again.
    Unknown,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ReadIndexResponse {
    Index(LogIndex),
    /// The receiver is not the leader. Names the leader, if known.
    NotLeader(Option<NodeId>),
    NoQuorum,
}

const REPLIES_FORMAT: u8 = 1;
/// Maximum size of the encoded replies. The codec cannot decode anything larger.
const REPLIES_LIMIT: ByteLen = ByteLen::mib(8);

#[derive(Debug, thiserror::Error)]
pub(crate) enum RepliesError {
    #[error("the replies were truncated")]
    Truncated(#[from] StreamError),
    #[error("failed to decode the replies")]
    Record(#[from] CodecError),
}

impl Replies {
    pub(crate) fn to_body(&self) -> Result<ByteStream, CodecError> {
        codec::encode(REPLIES_FORMAT, self).map(|bytes| Bytes::from(bytes).into())
    }

    pub(crate) async fn from_body(mut body: ByteStream) -> Result<Self, RepliesError> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{StoredMembers, log_id};

    fn bytes<T: Serialize>(message: &T) -> Vec<u8> {
        codec::encode(1, message).unwrap()
    }

    /// The tuples spell out what release 0.3.0 sends and expects.
    #[test]
    fn messages_keep_the_layout_of_the_releases() {
        let (vote, last) = (RaftVote::new_committed(2, NodeId(3)), Some(log_id(2, NodeId(3), 4)));
        let (old_vote, old_last) = ((2u64, NodeId(3), true), Some((2u64, NodeId(3), 4u64)));
        assert_eq!(bytes(&Ballot { vote, last_log_id: last }), bytes(&(old_vote, old_last)));
        assert_eq!(bytes(&VoteResponse::<TypeConfig>::new(vote, last, true)), bytes(&(old_vote, true, old_last)));
        assert_eq!(bytes(&AppendResponse::Success), bytes(&0u32));
        assert_eq!(bytes(&AppendResponse::Conflict), bytes(&2u32));
        assert_eq!(bytes(&AppendResponse::HigherVote(vote)), bytes(&(3u32, old_vote)));

        let meta = SnapshotMeta { last_log_id: last, last_membership: StoredMembers::default() };
        let name = format!("0000000000000002-{}-0000000000000004", NodeId(3));
        let old_header = (old_vote, old_last, StoredMembers::default(), name, ByteLen(5));
        assert_eq!(bytes(&SnapshotHeader { vote, meta, len: ByteLen(5) }), bytes(&old_header));
    }
}
