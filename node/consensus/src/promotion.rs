//! Losing the majority: one of those that are left asks the others for their word, and goes on alone (`protocols.md` §2.6).
//!
//! 1. [`Consensus::stand`]: nobody hears a leader or could elect one, and whoever answers promises to take part in the epoch of
//!    before no more. So what this node's log lacks then, nobody will acknowledge any more.
//! 2. [`Consensus::go_on`]: written down, it is decided. The process begins anew, and `alone` does the rest.
//! 3. The others are told that they are lost, and join again by themselves, as new nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_base::{Epoch, LogIndex, NodeId};
use flotilla_peer::{FaultKind, PeerError, Protocol};
use flotilla_state::{ClusterNode, Promotion};
use tokio::task::JoinSet;

use crate::{
    Consensus, Turn,
    protocol::{AskPromise, Follows, PromiseAsked, Promised, ReturnPromise},
    types::LogId,
};

/// What came of asking.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consent {
    /// The one that may begin.
    pub epoch: Epoch,
    /// The end of this node's log, which is the longest.
    pub last: LogIndex,
    /// The term in which that entry was made, and who led then.
    pub last_made: (u64, NodeId),
    /// Who gave its word, this node among them.
    pub by: BTreeSet<NodeId>,
    /// After how long none of the others can acknowledge anything any more, by the lease that the cluster wants; `None`: an
    /// operator has to say that they are off.
    pub fenced_in: Option<Duration>,
}

/// Why a node may not go on alone.
#[derive(Debug, thiserror::Error)]
pub enum PromotionError {
    #[error("node {0} follows a leader that may have a majority, or is one")]
    HasLeader(NodeId),
    #[error("{answering} of {voters} voters answer: they elect a leader by themselves")]
    Majority { answering: usize, voters: usize },
    /// It does so for one node in an epoch.
    #[error("node {node} has promised to let node {to} go on")]
    Promised { node: NodeId, to: NodeId },
    #[error("node {node} has {entries} entries that this one lacks")]
    Behind { node: NodeId, entries: u64 },
    #[error("{promised} of {of} nodes gave their word: more than half must")]
    TooFew { promised: usize, of: usize },
    /// Somebody has begun the epoch already.
    #[error("node {0} is in a later epoch")]
    Later(NodeId),
    /// Of a promotion that was never asked for, or taken back.
    #[error("this node has no word of its own")]
    NotAsked,
    #[error("a promise cannot be written down")]
    Disk(#[from] std::io::Error),
    #[error("this node takes part no more")]
    Stopped,
}

impl Consensus {
    /// Asks all nodes that answer to let this one go on alone; of those in `among` more than half must agree, unless it is
    /// `by_force`, which also counts more than a word that another node has. It may be asked again, also after a restart. When it
    /// fails, all words are given back, as far as who gave them answers.
    ///
    /// # Errors
    /// [`PromotionError`]; then this node takes part as before.
    pub async fn stand(&self, among: &BTreeSet<NodeId>, by_force: bool) -> Result<Consent, PromotionError> {
        self.ask_for_words(among, by_force, false).await
    }

    /// As [`Consensus::stand`], of a node that did, and has waited for something since.
    ///
    /// # Errors
    /// Also `NotAsked`, when somebody took its word back meanwhile.
    pub async fn stand_again(&self, among: &BTreeSet<NodeId>, by_force: bool) -> Result<Consent, PromotionError> {
        self.ask_for_words(among, by_force, true).await
    }

    async fn ask_for_words(
        &self,
        among: &BTreeSet<NodeId>,
        by_force: bool,
        is_again: bool,
    ) -> Result<Consent, PromotionError> {
        let epoch = Epoch(self.view.load().meta.cluster_epoch.0.saturating_add(1));
        let (others, own) = (self.others(), self.node);
        let has_word = || self.promised_to() == Some(own);
        let answering = match self.check_need(&others).await {
            Ok(answering) => answering,
            Err(error) => {
                // All may be bound since an attempt before this one.
                if has_word() {
                    self.give_back(epoch, &others).await?;
                }
                return Err(error);
            }
        };
        if !is_again {
            let promises = self.promises.clone();
            if let Some(to) = self.blocking.run(move || promises.give(epoch, own, by_force)).await? {
                return Err(PromotionError::Promised { node: own, to });
            }
        }
        // One answer that is missing is not enough to do without a node, which may have the longest log.
        let health = self.peers_health.load();
        let may_answer = |node: &NodeId| answering.contains(node) || !health.is_suspect(*node);
        let left: Vec<NodeId> = others.iter().copied().filter(may_answer).collect();
        let consent = match has_word() {
            true => self.gather(epoch, &left, among, by_force).await,
            false => Err(PromotionError::NotAsked),
        };
        // Taken back meanwhile it counts no more, though others may have given theirs after that.
        if consent.is_ok() && has_word() {
            return consent;
        }
        self.give_back(epoch, &others).await?;
        consent.and(Err(PromotionError::NotAsked))
    }

    /// Decides it. The process has to begin anew: [`Consensus::turned`] says so.
    ///
    /// # Errors
    /// `NotAsked` without a [`Consent`] for that epoch, `Disk`.
    pub async fn go_on(&self, promotion: Promotion) -> Result<(), PromotionError> {
        let promises = self.promises.clone();
        if !self.blocking.run(move || promises.decide(promotion)).await? {
            return Err(PromotionError::NotAsked);
        }
        self.fence.turn_to(Turn::Alone);
        Ok(())
    }

    /// Takes back this node's word, whoever has it, and if it was for itself that of the others. Who had it; `None` when nobody
    /// had, or when it is decided.
    ///
    /// # Errors
    /// `Disk`.
    pub async fn withdraw(&self) -> Result<Option<NodeId>, PromotionError> {
        let Some(promise) = self.promises.held().filter(|promise| promise.decided.is_none()) else { return Ok(None) };
        if promise.to == self.node {
            self.give_back(promise.epoch, &self.others()).await?;
        } else {
            let promises = self.promises.clone();
            self.blocking.run(move || promises.take_back(|_| true)).await?;
        }
        Ok(Some(promise.to))
    }

    /// Who has this node's word to go on alone; then this node takes no part.
    pub fn promised_to(&self) -> Option<NodeId> {
        self.promises.held().map(|promise| promise.to)
    }

    /// A promotion that this node did not know of: whoever shows it has looked at its signature.
    ///
    /// # Errors
    /// `Disk`: then it counts until the next start only.
    pub async fn left_behind(&self, promotion: &Promotion) -> Result<(), PromotionError> {
        let (epoch, by) = (promotion.epoch, promotion.node);
        // Nothing is acknowledged from here on; the next start remembers. A newcomer at the address of one that is lost has
        // to take part: its log goes through the epoch of before.
        if !self.fence.left_behind(by) {
            return Ok(());
        }
        let promises = self.promises.clone();
        self.blocking.run(move || promises.give(epoch, by, true)).await?;
        Ok(())
    }

    /// As [`Consensus::left_behind`], by the word of a member: it counts this node as lost.
    pub fn hear_lost(&self, by: NodeId) {
        self.fence.left_behind(by);
    }

    /// Until the process has to begin anew, and why. Cancel safe.
    pub async fn turned(&self) -> Turn {
        self.fence.wait().await
    }

    /// Why the process has to begin anew, if it has.
    pub fn turn(&self) -> Option<Turn> {
        self.fence.turned()
    }

    fn others(&self) -> Vec<NodeId> {
        let view = self.view.load();
        view.cluster.present().map(ClusterNode::id).filter(|node| *node != self.node).collect()
    }

    pub(crate) fn follows(&self) -> Option<NodeId> {
        let writer = &self.way.writer;
        let metrics = self.raft.metrics();
        let now = metrics.borrow();
        match now.current_leader {
            Some(leader) if leader == self.node => writer.leads(&now).is_ok().then_some(leader),
            leader => leader.filter(|_| self.heard.since() < writer.quorum_within),
        }
    }

    /// Nobody follows a leader that may have a majority, and those that answer are too few to elect one. Who they are.
    async fn check_need(&self, others: &[NodeId]) -> Result<BTreeSet<NodeId>, PromotionError> {
        let mut follows = BTreeMap::from([(self.node, self.follows())]);
        for (node, answer) in self.ask_all::<Follows>(others, ()).await {
            match answer {
                Ok(leader) => drop(follows.insert(node, leader)),
                Err(error) if error.fault() == Some(FaultKind::Fenced) => return Err(PromotionError::Later(node)),
                Err(_) => {}
            }
        }
        // A leader that was left with too few goes on talking to them. It knows: it does not name itself.
        let counts = |leader: NodeId| follows.get(&leader).is_none_or(|own| *own == Some(leader));
        if let Some(node) =
            follows.iter().find_map(|(node, leader)| leader.filter(|leader| counts(*leader)).map(|_| *node))
        {
            return Err(PromotionError::HasLeader(node));
        }
        let answering: BTreeSet<NodeId> = follows.into_keys().collect();
        let voters = self.raft.metrics().borrow().membership_config.membership().get_joint_config().clone();
        let elects = |set: &BTreeSet<NodeId>| set.intersection(&answering).count() * 2 > set.len();
        match voters.last() {
            Some(newest) if voters.iter().all(elects) => {
                let answering = newest.intersection(&answering).count();
                Err(PromotionError::Majority { answering, voters: newest.len() })
            }
            _ => Ok(answering),
        }
    }

    /// After this node gave its word to itself.
    async fn gather(
        &self,
        epoch: Epoch,
        others: &[NodeId],
        among: &BTreeSet<NodeId>,
        by_force: bool,
    ) -> Result<Consent, PromotionError> {
        let mut by = BTreeSet::from([self.node]);
        let mut longest: Option<(LogId, NodeId)> = None;
        let mut fenced = BTreeMap::from([(self.node, self.lease.ends_in())]);
        for (node, answer) in self.ask_all::<AskPromise>(others, PromiseAsked { epoch, by_force }).await {
            match answer {
                Ok(Promised::Given { last, fenced_in }) => {
                    by.insert(node);
                    fenced.insert(node, fenced_in);
                    longest = longest.max(last.map(|last| (last, node)));
                }
                Ok(Promised::ToAnother(to)) => return Err(PromotionError::Promised { node, to }),
                Ok(Promised::Leads) => return Err(PromotionError::HasLeader(node)),
                Err(error) if error.fault() == Some(FaultKind::Fenced) => return Err(PromotionError::Later(node)),
                Err(error) => tracing::debug!(%node, %error, "a node gives no word"),
            }
        }
        // What was about to be written when this node gave its word is written now.
        self.raft.with_raft_state(|_| ()).await.map_err(|_| PromotionError::Stopped)?;
        let last = self.log.last();
        if let Some((longer, node)) = longest.filter(|(longer, _)| Some(*longer) > last) {
            let entries = longer.index.saturating_sub(last.map_or(0, |last| last.index)).max(1);
            return Err(PromotionError::Behind { node, entries });
        }
        let promised = among.intersection(&by).count();
        if promised * 2 <= among.len() && !by_force {
            return Err(PromotionError::TooFew { promised, of: among.len() });
        }
        let last = last.unwrap_or_default();
        let last_made = (last.leader_id.term, last.leader_id.node_id);
        Ok(Consent { epoch, last: LogIndex(last.index), last_made, by, fenced_in: self.fenced_in(&fenced) })
    }

    /// By the words of more than half of the nodes for disaster recovery.
    fn fenced_in(&self, told: &BTreeMap<NodeId, Option<Duration>>) -> Option<Duration> {
        let view = self.view.load();
        let nodes: Vec<NodeId> = view.cluster.for_recovery().map(ClusterNode::id).collect();
        let known: Vec<Duration> = nodes.iter().filter_map(|node| *told.get(node)?).collect();
        known.iter().max().copied().filter(|_| known.len() * 2 > nodes.len())
    }

    async fn give_back(&self, epoch: Epoch, others: &[NodeId]) -> Result<(), PromotionError> {
        // First its own: without it nothing is decided any more, and what is decided needs the words of the others.
        let (promises, own) = (self.promises.clone(), self.node);
        self.blocking.run(move || promises.take_back(|promise| promise.to == own)).await?;
        if self.promises.held().is_some_and(|promise| promise.decided.is_some()) {
            return Ok(());
        }
        for (node, answer) in self.ask_all::<ReturnPromise>(others, epoch).await {
            if let Err(error) = answer {
                tracing::debug!(%node, %error, "a node may still keep to its word");
            }
        }
        Ok(())
    }

    /// All at once.
    async fn ask_all<P: Protocol>(
        &self,
        nodes: &[NodeId],
        request: P::Request,
    ) -> Vec<(NodeId, Result<P::Response, PeerError>)>
    where
        P::Request: Clone,
    {
        let mut asked = JoinSet::new();
        for node in nodes.iter().copied() {
            let (peers, request) = (self.way.peers.clone(), request.clone());
            asked.spawn(async move { (node, peers.call::<P>(node, &request).await.map(|answer| answer.head)) });
        }
        let mut answers = Vec::with_capacity(nodes.len());
        while let Some(answer) = asked.join_next().await {
            answers.extend(answer.ok());
        }
        answers
    }
}
