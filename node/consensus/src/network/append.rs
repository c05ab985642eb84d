//! Sends appends to one member, allowing them to take longer than a heartbeat (see `docs/design/lossy-links.md`).
//!
//! openraft cancels every append after one heartbeat interval and tries again. If each attempt started from the first
//! byte, a member behind a slow link would never get its entries. So the first request keeps running, and later
//! attempts only send a heartbeat.
//!
//! Invariant: an attempt only reports success if the member answered a request that was sent *during that attempt*.
//! openraft concludes from a success that the member still followed this leader when the attempt began.

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_peer::PeerError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::{task::JoinSet, time::timeout};

use super::Network;
use crate::{
    network::protocol::Append,
    types::{LogId, TypeConfig},
};

type Request = AppendEntriesRequest<TypeConfig>;
type Outcome = Result<AppendEntriesResponse<NodeId>, PeerError>;

/// Sends appends to one member. It is used for only one term of one leader, so entries with equal log ids are always
/// equal.
pub(super) struct Appender {
    network: Network,
    target: NodeId,
    in_flight: Option<InFlight>,
}

/// A running append of the entries after `prev`, up to `last`. Dropping it cancels the request.
struct InFlight {
    prev: Option<LogId>,
    last: LogId,
    /// The task that sends the entries, so that they progress between attempts. The set is empty once the member has
    /// accepted them.
    exchange: JoinSet<Outcome>,
}

impl Appender {
    pub(super) fn new(network: Network, target: NodeId) -> Self {
        Self { network, target, in_flight: None }
    }

    /// Makes one attempt to send `request`. openraft cancels the attempt after `allowed`, but the entries continue to
    /// be sent. A later attempt that starts at the same log position picks up their result.
    pub(super) async fn append(&mut self, request: Request, allowed: Duration) -> Outcome {
        let (network, target, prev) = (&self.network, self.target, request.prev_log_id);
        let Some(last) = request.entries.last().map(|entry| entry.log_id) else {
            return send(network, target, request).await;
        };
        let outcome = match &mut self.in_flight {
            Some(earlier) if earlier.prev == prev && earlier.last <= last => {
                earlier.follow_up(network, target, request, allowed).await
            }
            other => {
                let (mut exchange, network) = (JoinSet::new(), network.clone());
                exchange.spawn(async move { send(&network, target, request).await });
                other.insert(InFlight { prev, last, exchange }).outcome(target).await
            }
        };
        if !matches!(outcome, Ok(AppendEntriesResponse::PartialSuccess(matched)) if matched == prev) {
            self.in_flight = None;
        }
        outcome
    }
}

impl InFlight {
    /// Waits for the result of the append. It can be called again after a success. Cancel safe.
    async fn outcome(&mut self, target: NodeId) -> Outcome {
        match self.exchange.join_next().await {
            Some(Ok(outcome)) => outcome,
            Some(Err(error)) => Err(PeerError::unreachable(target, error.to_string())),
            None => Ok(AppendEntriesResponse::Success),
        }
    }

    /// Handles a repeated attempt for entries that were already sent. Instead of resending `request`, it sends a
    /// heartbeat that confirms how far the member's log has got. Cancel safe.
    async fn follow_up(&mut self, network: &Network, target: NodeId, request: Request, allowed: Duration) -> Outcome {
        let arrived = match self.prev {
            // Wait for the entries for a quarter of the allowed time. This keeps heartbeats from being sent too often,
            // and leaves enough time for the heartbeat's round trip, which takes at most half.
            Some(_) => timeout(allowed / 4, self.outcome(target)).await.ok(),
            // There is no previous entry that a heartbeat could confirm, and openraft rejects a success without a log
            // id. So wait until the entries have arrived.
            None => Some(self.outcome(target).await),
        };
        let matched = match arrived.transpose()? {
            None => self.prev,
            Some(AppendEntriesResponse::Success) => Some(self.last),
            Some(refusal) => return Ok(refusal),
        };
        match send(network, target, Request { prev_log_id: matched, entries: Vec::new(), ..request }).await? {
            AppendEntriesResponse::Success => Ok(AppendEntriesResponse::PartialSuccess(matched)),
            // The conflict is at `matched`, but openraft would assume that it is at `prev`. Return an error instead.
            AppendEntriesResponse::Conflict if matched != self.prev => {
                Err(PeerError::unreachable(target, "the member lost entries that it had accepted"))
            }
            refusal => Ok(refusal),
        }
    }
}

async fn send(network: &Network, target: NodeId, request: Request) -> Outcome {
    let answer = network.peers.call::<Append>(target, &request).await;
    match &answer {
        Ok(_) => network.contacts.record(target),
        Err(error) => network.fence.check_error(target, error),
    }
    answer.map(|answer| answer.head)
}
