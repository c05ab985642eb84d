//! Appends to one member, which may take longer than a heartbeat (`docs/design/009`).
//!
//! openraft drops every append after one heartbeat interval and asks again. If each try began at the first byte, a member
//! behind a slow link would never get its entries. So they stay in flight, and further tries only send a heartbeat.
//!
//! Invariant: a success that openraft is told was answered to a request sent *during that try*. openraft takes the time of
//! the try for the time at which the member still followed this leader.

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_peer::PeerError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::{task::JoinSet, time::timeout};

use super::Network;
use crate::{
    protocol::Append,
    types::{LogId, TypeConfig},
};

type Request = AppendEntriesRequest<TypeConfig>;
type Outcome = Result<AppendEntriesResponse<NodeId>, PeerError>;

/// Of one leader in one term, so that equal log ids mean equal entries.
pub(super) struct Appender {
    network: Network,
    target: NodeId,
    in_flight: Option<InFlight>,
}

/// The entries after `prev`, up to `last`. Dropping it cancels the exchange.
struct InFlight {
    prev: Option<LogId>,
    last: LogId,
    /// One task, so that it also moves between the tries; none once the member has taken the entries.
    exchange: JoinSet<Outcome>,
}

impl Appender {
    pub(super) fn new(network: Network, target: NodeId) -> Self {
        Self { network, target, in_flight: None }
    }

    /// One try, which the caller drops after `allowed`. Its entries stay in flight then, for a try that begins with the same.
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
    /// Cancel safe. May be asked again after a success.
    async fn outcome(&mut self, target: NodeId) -> Outcome {
        match self.exchange.join_next().await {
            Some(Ok(outcome)) => outcome,
            Some(Err(error)) => Err(PeerError::unreachable(target, error.to_string())),
            None => Ok(AppendEntriesResponse::Success),
        }
    }

    /// Has the member confirm how far it is, by a heartbeat in the place of `request`. Cancel safe.
    async fn follow_up(&mut self, network: &Network, target: NodeId, request: Request, allowed: Duration) -> Outcome {
        let arrived = match self.prev {
            // Paces the heartbeats, and leaves them their round trip, which is half of an interval at most.
            Some(_) => timeout(allowed / 4, self.outcome(target)).await.ok(),
            // openraft takes no success that matches nothing.
            None => Some(self.outcome(target).await),
        };
        let matched = match arrived.transpose()? {
            None => self.prev,
            Some(AppendEntriesResponse::Success) => Some(self.last),
            Some(refusal) => return Ok(refusal),
        };
        match send(network, target, Request { prev_log_id: matched, entries: Vec::new(), ..request }).await? {
            AppendEntriesResponse::Success => Ok(AppendEntriesResponse::PartialSuccess(matched)),
            // openraft would take it for a conflict at `prev`.
            AppendEntriesResponse::Conflict if matched != self.prev => {
                Err(PeerError::unreachable(target, "it has lost entries that it had taken"))
            }
            refusal => Ok(refusal),
        }
    }
}

async fn send(network: &Network, target: NodeId, request: Request) -> Outcome {
    let answer = network.peers.call::<Append>(target, &request).await;
    match &answer {
        Ok(_) => network.contacts.note(target),
        Err(error) => network.fence.look_at(target, error),
    }
    answer.map(|answer| answer.head)
}
