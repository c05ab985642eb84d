//! Finds a fill's next source: the first parent that has room for this agent, or else the nodes.

use std::{sync::atomic::Ordering, time::Duration};

use flotilla_base::NodeId;
use flotilla_fleet::{Ask, MAX_SKIPPED, Parent, Place, Skip, SkipReason, TICKET_LIFETIME};
use flotilla_runtime::ByteStream;
use flotilla_storage::Piece;
use tokio::time::{Instant, sleep, timeout};

use super::{Fill, FillError, Stop};
use crate::{Agent, AskError, NodeReply, ParentReply, Purpose, Request};

/// How long a fill waits for its first connection to an agent, before it starts with the nodes.
const FIRST_CONNECT_WAIT: Duration = Duration::from_millis(250);
/// The same, if the last fill reached no agent.
const CUT_OFF_WAIT: Duration = Duration::from_millis(10);
/// How long a machine may take to accept a connection. It covers one lost packet.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long an agent may take to answer. It may first wait for its own answer from a node.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of parents in a row that do not answer at all.
const MAX_SILENT: usize = 3;
/// Maximum number of places that one fill asks for. Each agent that is put before this one can cost one.
const MAX_ASKS: usize = 256;
/// Number of times that the same parent may be busy or end its stream, before it is skipped.
const MAX_SETBACKS: u32 = 4;
const BUSY_PAUSE: Duration = Duration::from_millis(20);
/// Number of nodes that may decline, before the agent asks for less. A load balancer picks them at random.
const MAX_DECLINED: usize = 8;
/// How long the agent looks for a free link. Each attempt at a dead node costs a timeout.
const FREE_LINK_SEARCH: Duration = Duration::from_millis(700);
/// How long a node may need to get a piece, once no node that the agent reaches has it.
const ANY_NODE_WAIT: Duration = Duration::from_secs(10);
/// Maximum number of requests to nodes that fail, and of their streams in a row that end without a byte.
const MAX_NODE_FAILURES: usize = 8;
const NODE_PAUSE: Duration = Duration::from_millis(100);
const AVOIDED_FOR: Duration = Duration::from_secs(3600);

pub(super) enum Source {
    Parent(Box<Parent>),
    Nodes,
    /// The nodes, for as long as no agent can be reached.
    NodesMeanwhile,
}

impl Source {
    pub(super) fn parent(&self) -> Option<&Parent> {
        match self {
            Self::Parent(parent) => Some(parent),
            Self::Nodes | Self::NodesMeanwhile => None,
        }
    }
}

/// Why a call got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoReply {
    /// The machine did not accept the connection in time.
    Unreachable,
    Silent,
    /// The machine answered, but the agent is not there.
    Gone,
}

pub(super) struct Parents<'a> {
    pub agent: &'a Agent,
    pub fill: &'a Fill,
    pub place: Option<Place>,
    /// When `place` was asked for, or `None` if it is outdated.
    placed_at: Option<Instant>,
    keeps_rank: bool,
    skipped: Vec<Skip>,
    asks: usize,
    has_connected: bool,
    silent: usize,
    /// The parent that last was busy or ended its stream, and how often in a row it did.
    setbacks: (NodeId, u32),
    /// Number of streams from nodes that have ended early, and of those in a row that brought no byte.
    node_cuts: (usize, usize),
    /// Whether the agent has found no node that is ahead of its source, and so stays with a slow one.
    pub waits_for_node: bool,
}

impl<'a> Parents<'a> {
    pub(super) fn new(agent: &'a Agent, fill: &'a Fill, place: Option<Place>) -> Self {
        Self {
            agent,
            fill,
            placed_at: place.is_some().then(Instant::now),
            keeps_rank: place.is_some(),
            place,
            skipped: Vec::new(),
            asks: 0,
            has_connected: false,
            silent: 0,
            setbacks: Default::default(),
            node_cuts: (0, 0),
            waits_for_node: false,
        }
    }

    /// Returns the possible parents that have not been skipped, best first.
    pub(super) fn candidates(&self) -> impl Iterator<Item = &Parent> {
        let all = self.place.iter().flat_map(|place| &place.parents);
        all.filter(|parent| self.skipped.iter().all(|skip| skip.agent != parent.id))
    }

    /// Returns the next source, and its stream from the fill's offset on.
    pub(super) async fn attach(&mut self) -> Result<(Source, ByteStream), FillError> {
        while self.asks < MAX_ASKS && self.silent < MAX_SILENT {
            self.renew_place().await;
            let candidates: Vec<Parent> = self.candidates().cloned().collect();
            if candidates.is_empty() || self.skipped.len() >= MAX_SKIPPED {
                break;
            }
            match self.try_each(candidates).await {
                Some(Ok(attached)) => return Ok(attached),
                Some(Err(_)) => return Ok((Source::NodesMeanwhile, self.feed(true).await?)),
                None => self.placed_at = None,
            }
        }
        Ok((Source::Nodes, self.feed(self.node_cuts.0 >= MAX_SETBACKS as usize).await?))
    }

    /// Asks the parents in turn. Returns `None` if a new place is needed, and an error if no agent may be reachable.
    async fn try_each(&mut self, candidates: Vec<Parent>) -> Option<Result<(Source, ByteStream), NoReply>> {
        let busy = candidates.iter().fold(0, |all, parent| all ^ parent.id.0);
        for parent in &candidates {
            if self.agent.avoided.get(&parent.id).is_some() {
                self.skip(parent, SkipReason::Gone);
                return None;
            }
            let wait = match (self.has_connected, self.agent.is_cut_off.load(Ordering::Relaxed)) {
                (true, _) => CONNECT_TIMEOUT,
                (false, true) => CUT_OFF_WAIT,
                (false, false) => FIRST_CONNECT_WAIT,
            };
            let reply = self.call(parent, Purpose::Download, wait).await;
            if !self.has_connected && matches!(reply, Err(NoReply::Unreachable)) {
                return Some(Err(NoReply::Unreachable));
            }
            self.note_connected();
            self.silent =
                if matches!(reply, Err(NoReply::Unreachable | NoReply::Silent)) { self.silent + 1 } else { 0 };
            match reply {
                Ok((ParentReply::Has(_), units)) => return Some(Ok((Source::Parent(Box::new(parent.clone())), units))),
                Ok((ParentReply::Busy | ParentReply::Expired, _)) => continue,
                // A parent could also say this to keep a child away, so it counts as a setback.
                Ok((ParentReply::Replaced, _)) if !self.is_last_setback(parent.id) => self.keeps_rank = false,
                Ok((ParentReply::Missing | ParentReply::Replaced, _)) | Err(NoReply::Gone) => {
                    self.skip(parent, SkipReason::Gone);
                }
                Err(NoReply::Unreachable | NoReply::Silent) => self.skip(parent, SkipReason::Slow),
            }
            return None;
        }
        // Normally an agent has been put before this one, and the tracker names it next time.
        if self.is_last_setback(NodeId(busy))
            && let Some(nearest) = candidates.iter().rev().nth(self.fallbacks()).or(candidates.first())
        {
            self.skip(nearest, SkipReason::Gone);
        }
        sleep(BUSY_PAUSE * (1 << self.setbacks.1)).await;
        None
    }

    /// Returns how many of the candidates come after the agent that directly precedes this one.
    fn fallbacks(&self) -> usize {
        usize::from(self.place.as_ref().is_some_and(|place| !place.is_near_nodes))
    }

    /// Counts a setback with `cause`, and returns whether it is one too many.
    fn is_last_setback(&mut self, cause: NodeId) -> bool {
        self.setbacks = (cause, if self.setbacks.0 == cause { (self.setbacks.1 + 1).min(MAX_SETBACKS) } else { 1 });
        self.setbacks.1 == MAX_SETBACKS
    }

    pub(super) fn note_connected(&mut self) {
        self.has_connected = true;
        self.agent.is_cut_off.store(false, Ordering::Relaxed);
    }

    pub(super) async fn call(
        &self,
        parent: &Parent,
        purpose: Purpose,
        connect_wait: Duration,
    ) -> Result<(ParentReply, ByteStream), NoReply> {
        let connected = timeout(connect_wait, self.agent.network.connect(parent)).await;
        let connection = connected.map_err(|_| NoReply::Unreachable)?.map_err(|_| NoReply::Gone)?;
        let request = Request { ticket: parent.ticket.clone(), purpose, from: self.fill.offset() };
        timeout(CALL_TIMEOUT, connection.call(request)).await.map_err(|_| NoReply::Silent)?.map_err(|_| NoReply::Gone)
    }

    /// Asks for the place again, and returns whether it has another rank, which needs another parent.
    pub(super) async fn moves_with_new_place(&mut self) -> bool {
        let rank = self.fill.rank();
        self.placed_at = None;
        self.renew_place().await;
        self.fill.rank() != rank
    }

    /// Asks for a new place if the last one is outdated, or its tickets will soon expire. If no node answers, the old
    /// parents are tried again.
    async fn renew_place(&mut self) {
        if self.placed_at.is_some_and(|at| at.elapsed() < TICKET_LIFETIME / 2) {
            return;
        }
        self.asks += usize::from(self.placed_at.is_none());
        let (contact, skipped) = (self.agent.contact().await, self.skipped.clone());
        let ask = Ask::Place { contact, keeps_rank: self.keeps_rank, skipped };
        for attempt in 0..2 {
            if let Ok(NodeReply::Answer(answer)) = self.fill.callers.ask(&ask, attempt).await
                && let Some(place) = answer.place
            {
                *self.fill.rank.lock() = Some(place.rank);
                self.agent.children.dismiss_up_to(&self.fill.digest, place.rank);
                (self.place, self.placed_at, self.keeps_rank) = (Some(place), Some(Instant::now()), true);
                return;
            }
        }
    }

    /// Returns a node's stream. The best node has the next piece and a free link, and the next best only has the piece.
    /// An agent that `insists` does not look for a free link.
    pub(super) async fn feed(&mut self, insists: bool) -> Result<ByteStream, FillError> {
        let from = self.fill.offset();
        // Once the hash is known, some node has the piece.
        self.fill.hashes.of(Piece::containing(from, self.fill.len).number).await;
        let (mut failures, mut declined) = (0, if insists { MAX_DECLINED } else { 0 });
        let began = Instant::now();
        for attempt in 0.. {
            if began.elapsed() >= FREE_LINK_SEARCH {
                declined = declined.max(MAX_DECLINED);
            }
            let (insists, wait) = match declined / MAX_DECLINED {
                0 => (false, Duration::ZERO),
                1 if !self.waits_for_node => (true, Duration::ZERO),
                _ => (true, ANY_NODE_WAIT),
            };
            let ask = Ask::Feed { from, insists, wait_ms: wait.as_millis() as u64 };
            match self.fill.callers.ask(&ask, attempt).await {
                Ok(NodeReply::Feed(units)) => {
                    self.waits_for_node = wait == ANY_NODE_WAIT;
                    return Ok(units);
                }
                Ok(_) if wait != ANY_NODE_WAIT => {
                    declined += 1;
                    continue;
                }
                Err(error @ AskError::Refused(_)) => return Err(error.into()),
                Err(error) if failures >= MAX_NODE_FAILURES => return Err(error.into()),
                Ok(_) if failures >= MAX_NODE_FAILURES => break,
                _ => sleep(NODE_PAUSE * failures as u32).await,
            }
            failures += 1;
        }
        Err(FillError::Stalled)
    }

    /// Records why `source` was left after it had sent `gained` bytes.
    ///
    /// # Errors
    /// Fails if the nodes keep sending nothing.
    pub(super) fn leave(&mut self, source: &Source, stop: Stop, gained: u64) -> Result<(), FillError> {
        let parent = source.parent().map(|parent| parent.address);
        tracing::debug!(digest = %self.fill.digest, ?parent, ?stop, gained, "leaving a source");
        match (source.parent(), stop) {
            (_, Stop::Rejoin) => return Ok(()),
            (Some(parent), Stop::Skip(reason)) => self.skip(parent, reason),
            (Some(parent), Stop::Cut) if self.is_last_setback(parent.id) => self.skip(parent, SkipReason::Gone),
            (Some(_), Stop::Cut) => {}
            (None, _) => {
                self.node_cuts = (self.node_cuts.0 + 1, if gained == 0 { self.node_cuts.1 + 1 } else { 0 });
                return if self.node_cuts.1 > MAX_NODE_FAILURES { Err(FillError::Stalled) } else { Ok(()) };
            }
        }
        self.placed_at = None;
        Ok(())
    }

    fn skip(&mut self, parent: &Parent, reason: SkipReason) {
        tracing::info!(digest = %self.fill.digest, parent = %parent.address, ?reason, "skipping a parent");
        self.agent.metrics.count_skip(reason);
        if reason != SkipReason::Gone {
            self.agent.avoided.put(parent.id, (), AVOIDED_FOR);
        }
        self.skipped.push(Skip { agent: parent.id, reason });
    }
}
