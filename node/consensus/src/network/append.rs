//! Sends log entries to one member, even if that takes longer than a heartbeat interval (see
//! `docs/design/lossy-links.md`).
//!
//! openraft cancels every append after one heartbeat interval and tries again. If each attempt started from the first
//! byte, a member behind a slow link would never get its entries. So the first request keeps running, and later
//! attempts only send a heartbeat.
//!
//! Invariant: an attempt succeeds only if the member answers a request sent *during that attempt*. An answer to an
//! earlier request is not enough, because openraft takes a success as proof that the member still followed this leader
//! when the attempt began.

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

/// Sends log entries to one member. Each `Appender` serves only one term of one leader. It can therefore recognize
/// entries that it is already sending by their log ids alone.
pub(super) struct Appender {
    network: Network,
    target: NodeId,
    in_flight: Option<InFlight>,
}

/// A running append of the entries after `prev`, up to `last`. Dropping it cancels the request.
struct InFlight {
    prev: Option<LogId>,
    last: LogId,
    /// The task that sends the entries. It keeps running when openraft cancels an attempt. The set is empty once the
    /// receiving node has accepted the entries.
    exchange: JoinSet<Outcome>,
}

impl Appender {
    pub(super) fn new(network: Network, target: NodeId) -> Self {
        Self { network, target, in_flight: None }
    }

    /// Makes one attempt to send `request`.
    ///
    /// openraft cancels the attempt after `allowed`, which may be too short to send the entries. They are therefore
    /// sent in a background task. If openraft retries from the same log position, the retry uses that task's result
    /// instead of sending them again.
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

    /// Handles openraft's retry of an append whose entries were already sent. The entries are not sent again. Instead,
    /// this sends a heartbeat to confirm which entries the member has. Cancel safe.
    async fn follow_up(&mut self, network: &Network, target: NodeId, request: Request, allowed: Duration) -> Outcome {
        let arrived = match self.prev {
            // Give the entries a quarter of the allowed time to arrive, then send the heartbeat. Without this wait,
            // heartbeats would be sent too often. Enough time remains, because a heartbeat needs at most half of the
            // allowed time.
            Some(_) => timeout(allowed / 4, self.outcome(target)).await.ok(),
            // These are the first entries of the log, so a heartbeat has no earlier entry to confirm. openraft rejects
            // a success that names no entry. So wait, without a timeout, until the entries have arrived.
            None => Some(self.outcome(target).await),
        };
        let matched = match arrived.transpose()? {
            None => self.prev,
            Some(AppendEntriesResponse::Success) => Some(self.last),
            Some(refusal) => return Ok(refusal),
        };
        match send(network, target, Request { prev_log_id: matched, entries: Vec::new(), ..request }).await? {
            AppendEntriesResponse::Success => Ok(AppendEntriesResponse::PartialSuccess(matched)),
            // The member reports that it lacks the entry `matched`. openraft asked about `prev`, and would wrongly
            // apply the conflict to that entry. So return an error instead.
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
