//! Forced promotion: after the majority is lost, one surviving node (the *candidate*) takes over the cluster as its
//! only member. This starts a new cluster *epoch*. See `docs/protocols.md#losing-the-majority`.
//!
//! 1. [`Consensus::prepare_promotion`] checks that no leader exists or could be elected.
//! 2. Every reachable node *promises* to stop taking part in Raft. Otherwise it could still acknowledge new entries,
//!    which the candidate would lack.
//! 3. [`Consensus::commit_promotion`] writes the decision to disk.
//! 4. The process restarts, and the `sole_member` module makes the candidate the only member.
//! 5. The other nodes are told that they are no longer members. They rejoin automatically as new nodes.

pub(crate) mod fence;
pub(crate) mod former_log;
pub(crate) mod lease;
pub(crate) mod promise;
pub(crate) mod promise_cleanup;
pub(crate) mod region_sync;
pub(crate) mod sole_member;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_base::{Epoch, LogIndex, NodeId, count};
use flotilla_peer::{FaultKind, PeerError, Protocol};
use flotilla_state::{ClusterNode, Promotion};
use openraft::async_runtime::WatchReceiver;
use tokio::task::JoinSet;

use crate::{
    Consensus, RestartReason,
    network::protocol::{AskPromise, FollowedLeader, PromiseRequest, PromiseResponse, ReturnPromise},
    types::LogId,
};

/// The permission for this node to take over a cluster that has lost its majority (a forced promotion). It is given by
/// the surviving nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PromotionConsent {
    /// The new cluster epoch that this node may start. Each promotion raises the epoch by one.
    pub epoch: Epoch,
    /// The index of the last entry in this node's log. No node in `promised_by` has a longer log.
    pub last: LogIndex,
    /// The term and the leader that created that last entry.
    pub last_term_and_leader: (u64, NodeId),
    /// The nodes that promised to support the promotion, including this node.
    pub promised_by: BTreeSet<NodeId>,
    /// How much longer the lost nodes might keep acknowledging changes. They must stop when their time-limited
    /// permission (their lease) expires.
    ///
    /// `None` if there is no such time limit. An operator must then confirm that the lost nodes are switched off.
    pub fenced_in: Option<Duration>,
}

/// The reason why a node cannot be promoted.
#[derive(Debug, thiserror::Error)]
pub enum PromotionError {
    #[error("node {0} is a leader, or follows a leader, that may still have a majority")]
    HasLeader(NodeId),
    #[error("{answering} of {voters} voters answer: they can elect a leader by themselves")]
    Majority { answering: usize, voters: usize },
    /// A node has already promised to support the promotion of another node, and can only support one.
    #[error("node {node} has already promised to support the promotion of node {to}")]
    Promised { node: NodeId, to: NodeId },
    #[error("node {node} has {} that this one lacks", count(*.entries, "entry"))]
    Behind { node: NodeId, entries: u64 },
    #[error("{promised} of {} promised to support the promotion: more than half must", count(*.of as u64, "node"))]
    TooFew { promised: usize, of: usize },
    /// Another node has already been promoted.
    #[error("node {0} is in a later epoch")]
    LaterEpoch(NodeId),
    /// The promotion was never prepared, or was withdrawn.
    #[error("no promotion is prepared on this node, or it was withdrawn")]
    NotPrepared,
    #[error("failed to write the promotion promise to disk")]
    Disk(#[from] std::io::Error),
    #[error("consensus has stopped on this node")]
    Stopped,
}

impl Consensus {
    /// Prepares this node to take over a cluster that has lost its majority. Asks all reachable nodes to promise that
    /// they will support the takeover. More than half of the nodes in `among` must promise. The call can be repeated,
    /// even after a restart.
    ///
    /// With `by_force`, fewer promises are enough, and nodes break any promise that they gave to another node.
    ///
    /// # Errors
    /// Fails if the takeover is unnecessary or unsafe. For example, a leader may still exist, or too few nodes may
    /// promise. After a failure, the reachable nodes are released from their promises, and this node takes part in Raft
    /// again.
    pub async fn prepare_promotion(
        &self,
        among: &BTreeSet<NodeId>,
        by_force: bool,
    ) -> Result<PromotionConsent, PromotionError> {
        self.request_promises(among, by_force, false).await
    }

    /// Checks that this node can still take over the cluster, some time after [`Consensus::prepare_promotion`]. It asks
    /// the other nodes for their support again.
    ///
    /// # Errors
    /// Fails like `prepare_promotion`. Also fails with `NotPrepared` if the takeover has since been withdrawn on this
    /// node.
    pub async fn reconfirm_promotion(
        &self,
        among: &BTreeSet<NodeId>,
        by_force: bool,
    ) -> Result<PromotionConsent, PromotionError> {
        self.request_promises(among, by_force, true).await
    }

    async fn request_promises(
        &self,
        among: &BTreeSet<NodeId>,
        by_force: bool,
        is_again: bool,
    ) -> Result<PromotionConsent, PromotionError> {
        let epoch = Epoch(self.view.load().meta.cluster_epoch.0.saturating_add(1));
        let (mut others, own) = (self.other_nodes(), self.node);
        // The operator may know that a lost node is back.
        let lost = Vec::from_iter(among.iter().filter(|node| **node != own && !others.contains(node)).copied());
        others.extend(lost);
        let has_own_promise = || self.promised_to() == Some(own);
        let answering = match self.check_majority_lost(&others, by_force && self.promised_to().is_some()).await {
            Ok(answering) => answering,
            Err(error) => {
                // The promotion cannot go ahead. In an earlier attempt, other nodes may have promised to support it.
                // Release them, because a node takes no part in Raft while it is bound by a promise.
                if has_own_promise() {
                    self.release_promises(epoch, &others).await?;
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
        // Ask every node that may still be up, because any of them could have the longest log. Skip a node only if it
        // did not answer just now and the failure detector also suspects that it is down.
        let health = self.peers_health.load();
        let may_answer = |node: &NodeId| answering.contains(node) || !health.is_suspect(*node);
        let reachable: Vec<NodeId> = others.iter().copied().filter(may_answer).collect();
        let consent = match has_own_promise() {
            true => self.collect_promises(epoch, &reachable, among, by_force).await,
            false => Err(PromotionError::NotPrepared),
        };
        // Check again that this node still supports its own promotion. The promotion may have been cancelled here while
        // the other nodes were being asked.
        if consent.is_ok() && has_own_promise() {
            return consent;
        }
        self.release_promises(epoch, &others).await?;
        consent.and(Err(PromotionError::NotPrepared))
    }

    /// Makes this node's takeover of the cluster final by writing it to disk. It takes effect after the process
    /// restarts. [`Consensus::restart_required`] signals that the restart is due.
    ///
    /// # Errors
    /// - `NotPrepared` if [`Consensus::prepare_promotion`] has not succeeded for this promotion's epoch.
    /// - `Disk` if the decision cannot be written.
    pub async fn commit_promotion(&self, promotion: Promotion) -> Result<(), PromotionError> {
        let promises = self.promises.clone();
        if !self.blocking.run(move || promises.decide(promotion)).await? {
            return Err(PromotionError::NotPrepared);
        }
        self.fence.request_restart(RestartReason::Promoted);
        Ok(())
    }

    /// Withdraws this node's promise to support a *promotion*, in which one node takes over the cluster after a
    /// disaster. This node then takes part in Raft again.
    ///
    /// If this node was the one to be promoted, it also releases the other nodes from their promises.
    ///
    /// Returns the node that was to be promoted. Returns `None`, and changes nothing, if there is no promise or the
    /// promotion is already final.
    ///
    /// # Errors
    /// `Disk` if the promise file cannot be removed.
    pub async fn withdraw_promise(&self) -> Result<Option<NodeId>, PromotionError> {
        let Some(promise) = self.promises.current().filter(|promise| promise.decided.is_none()) else {
            return Ok(None);
        };
        if promise.to == self.node {
            // A lost node that an operator has named may have promised too.
            let lost = self.view.load().cluster.resumable.clone().into_iter().filter(|node| *node != self.node);
            let others: BTreeSet<NodeId> = lost.chain(self.other_nodes()).collect();
            self.release_promises(promise.epoch, &Vec::from_iter(others)).await?;
        } else {
            let promises = self.promises.clone();
            self.blocking.run(move || promises.release_if(|_| true)).await?;
        }
        Ok(Some(promise.to))
    }

    /// Returns the node that may take over the cluster with this node's consent, if any. A node gives such a promise
    /// during a disaster recovery. While the promise stands, this node takes no part in Raft.
    pub fn promised_to(&self) -> Option<NodeId> {
        self.promises.current().map(|promise| promise.to)
    }

    /// Stops this node from acknowledging changes, because another node has taken over the cluster without it. The
    /// caller must have authenticated the node that presents `promotion`.
    ///
    /// # Errors
    /// `Disk` if this cannot be saved to disk. The node still stops acknowledging changes, but only until it restarts.
    pub async fn left_behind(&self, promotion: &Promotion) -> Result<(), PromotionError> {
        let (epoch, by) = (promotion.epoch, promotion.node);
        // Halt, unless this node is still joining the cluster. A joining node may have received this message by
        // mistake, because a lost node had the same address. It must keep running Raft to receive the log.
        //
        // After halting, save to disk that this node supports the one that took over. This saved promise keeps it out
        // of Raft even after a restart.
        if !self.fence.left_behind(by) {
            return Ok(());
        }
        let promises = self.promises.clone();
        self.blocking.run(move || promises.give(epoch, by, true)).await?;
        Ok(())
    }

    /// Handles a report from the node `by` that the cluster no longer accepts this node's id. This node then stops
    /// acknowledging changes. Unlike [`Consensus::left_behind`], this saves nothing to disk.
    pub fn reported_lost(&self, by: NodeId) {
        self.fence.give_up(by);
    }

    /// Keeps this node's log out of Raft even after a restart, because the cluster continues on the node `by` without
    /// this node's id. A rejoin or [`Consensus::withdraw_promise`] ends that.
    ///
    /// # Errors
    /// `Disk` if this cannot be saved.
    pub async fn stay_out_of_raft(&self, by: NodeId) -> Result<(), PromotionError> {
        let (promises, epoch) = (self.promises.clone(), Epoch(self.view.load().meta.cluster_epoch.0.saturating_add(1)));
        // An earlier promise has the same effect.
        self.blocking.run(move || promises.give(epoch, by, false)).await?;
        Ok(())
    }

    /// Returns whether this node has left Raft because it must rejoin. Its state is intact, but no longer changes.
    pub fn is_left_behind(&self) -> bool {
        self.halt.is_left_behind()
    }

    /// Waits until the process has to restart, and returns the reason. Cancel safe.
    pub async fn restart_required(&self) -> RestartReason {
        self.fence.wait().await
    }

    /// Returns the reason why the process has to restart, if it has to.
    pub fn restart_reason(&self) -> Option<RestartReason> {
        self.fence.restart_reason()
    }

    fn other_nodes(&self) -> Vec<NodeId> {
        let view = self.view.load();
        let present = view.cluster.present().map(ClusterNode::id).filter(|node| *node != self.node);
        // A lost node that still has a vote may be back, and complete a majority.
        let voters = self.leader_client.writer.other_voters().into_iter();
        present.chain(voters.filter(|voter| view.cluster.may_resume(*voter))).collect()
    }

    pub(crate) fn followed_leader(&self) -> Option<NodeId> {
        let writer = &self.leader_client.writer;
        let metrics = self.raft.metrics();
        let now = metrics.borrow_watched();
        match now.current_leader {
            Some(leader) if leader == self.node => writer.check_leadership(&now).is_ok().then_some(leader),
            leader => leader.filter(|_| self.leader_contact.elapsed() < writer.quorum_timeout),
        }
    }

    /// Checks that the cluster has really lost its majority, so that a promotion is needed. Returns the nodes that
    /// answered.
    ///
    /// Fails if any node still follows a leader that may be working, or if enough voters answer to elect a new one.
    /// With `breaks_promise`, only a leader counts, because the answering voters may all have left Raft for a node that
    /// is gone.
    async fn check_majority_lost(
        &self,
        others: &[NodeId],
        breaks_promise: bool,
    ) -> Result<BTreeSet<NodeId>, PromotionError> {
        let mut follows = BTreeMap::from([(self.node, self.followed_leader())]);
        for (node, answer) in self.call_all::<FollowedLeader>(others, ()).await {
            match answer {
                Ok(leader) => drop(follows.insert(node, leader)),
                Err(error) if error.fault() == Some(FaultKind::Fenced) => return Err(PromotionError::LaterEpoch(node)),
                Err(_) => {}
            }
        }
        // A node may still follow a leader that has lost its majority, because that leader keeps sending heartbeats. So
        // disregard a leader if its own answer says that it no longer leads.
        let counts = |leader: NodeId| follows.get(&leader).is_none_or(|own| *own == Some(leader));
        if let Some(node) =
            follows.iter().find_map(|(node, leader)| leader.filter(|leader| counts(*leader)).map(|_| *node))
        {
            return Err(PromotionError::HasLeader(node));
        }
        let answering: BTreeSet<NodeId> = follows.into_keys().collect();
        let voters = self.raft.metrics().borrow_watched().membership_config.membership().get_joint_config().clone();
        let elects = |set: &BTreeSet<NodeId>| set.intersection(&answering).count() * 2 > set.len();
        match voters.last() {
            Some(newest) if !breaks_promise && voters.iter().all(elects) => {
                let answering = newest.intersection(&answering).count();
                Err(PromotionError::Majority { answering, voters: newest.len() })
            }
            _ => Ok(answering),
        }
    }

    /// Asks the other nodes to promise that they will support this node in taking over the cluster. This node counts as
    /// a supporter too, so the caller must first store this node's own promise.
    async fn collect_promises(
        &self,
        epoch: Epoch,
        others: &[NodeId],
        among: &BTreeSet<NodeId>,
        by_force: bool,
    ) -> Result<PromotionConsent, PromotionError> {
        let mut promised_by = BTreeSet::from([self.node]);
        let mut longest: Option<(LogId, NodeId)> = None;
        let mut fenced = BTreeMap::from([(self.node, self.lease.grants_expire_in())]);
        for (node, answer) in self.call_all::<AskPromise>(others, PromiseRequest { epoch, by_force }).await {
            match answer {
                Ok(PromiseResponse::Given { last, fenced_in }) => {
                    promised_by.insert(node);
                    fenced.insert(node, fenced_in);
                    longest = longest.max(last.map(|last| (last, node)));
                }
                Ok(PromiseResponse::ToAnother(to)) => return Err(PromotionError::Promised { node, to }),
                Ok(PromiseResponse::IsLeader) => return Err(PromotionError::HasLeader(node)),
                Err(error) if error.fault() == Some(FaultKind::Fenced) => return Err(PromotionError::LaterEpoch(node)),
                Err(error) => tracing::debug!(%node, %error, "failed to get a promotion promise from a node"),
            }
        }
        // Wait for Raft to finish any write that is in progress, so that the end of this node's log is final.
        while self.accepted_log_end().await.map_err(|_| PromotionError::Stopped)? != self.log.last() {
            tokio::time::sleep(self.heartbeat).await;
        }
        let last = self.log.last();
        if let Some((longer, node)) = longest.filter(|(longer, _)| Some(*longer) > last) {
            let entries = longer.index.saturating_sub(last.map_or(0, |last| last.index)).max(1);
            return Err(PromotionError::Behind { node, entries });
        }
        let promised = among.intersection(&promised_by).count();
        if promised * 2 <= among.len() && !by_force {
            return Err(PromotionError::TooFew { promised, of: among.len() });
        }
        let last = last.unwrap_or_else(|| crate::types::log_id(0, NodeId(0), 0));
        let last_term_and_leader = (last.leader_id.term, last.leader_id.node_id);
        Ok(PromotionConsent {
            epoch,
            last: LogIndex(last.index),
            last_term_and_leader,
            promised_by,
            fenced_in: self.fenced_in(&fenced),
        })
    }

    /// Returns how long to wait until the unreachable nodes have certainly stopped acknowledging changes. They stop
    /// when their time-limited permissions, called *leases*, expire.
    ///
    /// The disaster recovery nodes grant the leases. `reported` holds each node's answer on how long its grants are
    /// still valid, and the longest time counts. Returns `None` unless a majority of those nodes gave a time.
    fn fenced_in(&self, reported: &BTreeMap<NodeId, Option<Duration>>) -> Option<Duration> {
        let view = self.view.load();
        let nodes: Vec<NodeId> = view.cluster.for_recovery().map(ClusterNode::id).collect();
        let known: Vec<Duration> = nodes.iter().filter_map(|node| *reported.get(node)?).collect();
        known.iter().max().copied().filter(|_| known.len() * 2 > nodes.len())
    }

    async fn release_promises(&self, epoch: Epoch, others: &[NodeId]) -> Result<(), PromotionError> {
        // This node is giving up its attempt to take over the cluster. The other nodes have promised to support it, and
        // must be released. The order matters:
        // 1. Withdraw this node's own promise, so that the takeover can no longer become final.
        // 2. Release the others. Skip this if step 1 came too late and the takeover is already final.
        let (promises, own) = (self.promises.clone(), self.node);
        self.blocking.run(move || promises.release_if(|promise| promise.to == own)).await?;
        if self.promises.current().is_some_and(|promise| promise.decided.is_some()) {
            return Ok(());
        }
        for (node, answer) in self.call_all::<ReturnPromise>(others, epoch).await {
            if let Err(error) = answer {
                tracing::debug!(%node, %error, "failed to release a node's promotion promise");
            }
        }
        Ok(())
    }

    /// Sends the request to all `nodes` concurrently and collects their results.
    async fn call_all<P: Protocol>(
        &self,
        nodes: &[NodeId],
        request: P::Request,
    ) -> Vec<(NodeId, Result<P::Response, PeerError>)>
    where
        P::Request: Clone,
    {
        let mut requests = JoinSet::new();
        for node in nodes.iter().copied() {
            let (peers, request) = (self.leader_client.peers.clone(), request.clone());
            requests.spawn(async move { (node, peers.call::<P>(node, &request).await.map(|answer| answer.head)) });
        }
        let mut answers = Vec::with_capacity(nodes.len());
        while let Some(answer) = requests.join_next().await {
            answers.extend(answer.ok());
        }
        answers
    }
}
