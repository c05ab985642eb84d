//! Sends log entries to one member, even if that takes longer than a heartbeat interval (see
//! `docs/design/lossy-links.md`).
//!
//! openraft cancels every append after one heartbeat interval and tries again. If each attempt started from the first
//! byte, a member behind a slow link would never get its entries. So the first request keeps running, and later
//! attempts only send a heartbeat.
//!
//! Invariant: an attempt succeeds only if the member answers a request sent *during that attempt*. openraft takes a
//! success as proof that the member still accepted this leader when the attempt began. An answer to an earlier request
//! would not prove that.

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

/// Sends log entries to one other node, and avoids resending entries that are already on their way.
///
/// Entries are compared only by their log ids. Equal ids mean equal entries here, because a new `Appender` is created
/// whenever the leader or the term changes.
pub(super) struct Appender {
    network: Network,
    target: NodeId,
    in_flight: Option<InFlight>,
}

/// A running request that sends log entries to another node. It covers the entries after `prev`, up to and including
/// `last`. Dropping it cancels the request.
struct InFlight {
    prev: Option<LogId>,
    last: LogId,
    /// The background task that sends the entries. It keeps running even if openraft times out and stops waiting for
    /// it. The `JoinSet` holds only this task, and is empty once the other node has accepted the entries.
    exchange: JoinSet<Outcome>,
}

impl Appender {
    pub(super) fn new(network: Network, target: NodeId) -> Self {
        Self { network, target, in_flight: None }
    }

    /// Makes one attempt to send `request`.
    ///
    /// openraft cancels the attempt once the time `allowed` has passed, which may be before all entries are sent. So
    /// the entries are sent by a background task, which survives the cancellation. If openraft then retries from the
    /// same log position, the retry waits for that task instead of sending the entries again.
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
    /// Waits for the result of the append. Once it has returned success, further calls return success at once. Cancel
    /// safe.
    async fn outcome(&mut self, target: NodeId) -> Outcome {
        match self.exchange.join_next().await {
            Some(Ok(outcome)) => outcome,
            Some(Err(error)) => Err(PeerError::unreachable(target, error.to_string())),
            None => Ok(AppendEntriesResponse::Success),
        }
    }

    /// Handles openraft's retry of an append whose entries have already been sent. Sends a heartbeat instead of sending
    /// them again. The answer to the heartbeat shows which entries the other node has. Cancel safe.
    async fn follow_up(&mut self, network: &Network, target: NodeId, request: Request, allowed: Duration) -> Outcome {
        // The attempt must end within `allowed`. The wait for the entries gets a quarter of that time, because the
        // heartbeat that follows may need half.
        let arrived = match self.prev {
            // Give the entries some time to arrive, so that heartbeats are not sent too often.
            Some(_) => timeout(allowed / 4, self.outcome(target)).await.ok(),
            // These are the first entries of the log, so wait without a timeout until they have arrived. After a
            // heartbeat, this function must report the last entry that the member has. So far the member has none, and
            // openraft would reject a report without an entry.
            None => Some(self.outcome(target).await),
        };
        let matched = match arrived.transpose()? {
            None => self.prev,
            Some(AppendEntriesResponse::Success) => Some(self.last),
            Some(refusal) => return Ok(refusal),
        };
        match send(network, target, Request { prev_log_id: matched, entries: Vec::new(), ..request }).await? {
            AppendEntriesResponse::Success => Ok(AppendEntriesResponse::PartialSuccess(matched)),
            // The other node accepted the entries, but now says that it lacks them. Report it as unreachable. If
            // openraft saw the conflict, it would wrongly conclude that the node also lacks `prev`, the entry before
            // them.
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
