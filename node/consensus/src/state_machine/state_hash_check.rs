//! The leader periodically compares the members' state hashes with its own. A state that differs was damaged, or was
//! applied by a build that behaves differently. Later entries cannot repair it, so that node is halted.

use std::time::Duration;

use flotilla_base::{LogIndex, NodeId};
use flotilla_peer::Peers;
use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use tokio::{sync::watch, task::JoinSet, time::timeout};

use crate::{
    Consensus,
    halt::Halt,
    log_store::LogStore,
    network::protocol::{HashAt, ReadIndexResponse, StateDiffers},
    proposal::leader_client::LeaderClient,
    state_machine::hash_history::{HashHistory, HashPoint},
    ticker::Ticker,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a node waits for a voter's hashes. The leader waits twice as long for that node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The halt reason of a node whose state differs from the other nodes' state.
#[derive(Debug, thiserror::Error)]
#[error(
    "this node's state has differed from the other nodes' state since entry {} or earlier: move its folder \
     away and let it join again as a new node", .0.0
)]
pub(crate) struct Diverged(pub LogIndex);

impl Consensus {
    /// Returns whether most voters share this node's state, not counting `leader`. That one has then lost its majority
    /// without knowing it, as after the rollback of its disk to a time when it was the only voter.
    pub(crate) async fn shares_state_against(&self, leader: NodeId) -> bool {
        let (writer, peers) = (&self.leader_client.writer, &self.leader_client.peers);
        let shares = |voter| async move {
            let Ok(Ok(remote)) = timeout(ANSWER_TIMEOUT, peers.call::<HashAt>(voter, &())).await else { return false };
            let (hashes, points) = (&self.state.hashes, remote.head);
            points.iter().any(|(index, _)| hashes.at(*index).is_some()) && hashes.first_mismatch(&points).is_none()
        };
        let answers = join_all(writer.other_voters().into_iter().filter(|voter| *voter != leader).map(shares)).await;
        writer.is_majority_with(answers.into_iter().filter(|shares| *shares).count())
    }
}

pub(crate) struct StateHashChecker {
    pub leader_client: LeaderClient,
    pub hashes: HashHistory,
    pub log: LogStore,
    pub halt: Halt,
    pub stopping: watch::Receiver<bool>,
}

impl StateHashChecker {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        let mut ticker = Ticker::every(CHECK_INTERVAL, self.stopping.clone());
        while ticker.tick().await {
            tokio::select! {
                () = ticker.stopped() => return,
                () = self.check() => {}
            }
        }
    }

    async fn check(&self) {
        let writer = &self.leader_client.writer;
        let (others, voters): (Vec<NodeId>, Vec<NodeId>) = {
            let metrics = writer.raft.metrics();
            let now = metrics.borrow_watched();
            if writer.check_leadership(&now).is_err() {
                return;
            }
            let membership = now.membership_config.membership();
            let others = membership.nodes().map(|(node, _)| *node).filter(|node| *node != writer.node);
            (others.collect(), membership.voter_ids().collect())
        };
        let differing = self.find_differing(others).await;
        let differing_voters = differing.iter().filter(|(node, _)| voters.contains(node)).count();
        if differing_voters * 2 > voters.len()
            && let Some((_, (index, _))) = differing.first()
        {
            // A majority of the voters differs from this leader, so treat the leader's own state as the wrong one.
            self.leader_client.hand_over().await;
            self.halt.set(&Diverged(*index));
            if writer.raft.try_shutdown().await.is_err() {
                tracing::warn!("consensus ended with a panic");
            }
            return;
        }
        for (node, (index, _)) in differing {
            // The leader has no hash for an entry that it lacks, and no state has the default one.
            let is_beyond_log = Some(index.0) > self.log.last().map(|last| last.index);
            let Some(hash) = self.hashes.at(index).or(is_beyond_log.then_some([0; 32])) else { continue };
            tracing::error!(%node, index = index.0, "the state of a node differs from the leader's");
            if let Err(error) = self.leader_client.peers.call::<StateDiffers>(node, &(index, hash)).await {
                tracing::debug!(%node, %error, "failed to notify a node that its state differs");
            }
        }
    }

    async fn find_differing(&self, others: Vec<NodeId>) -> Vec<(NodeId, HashPoint)> {
        let health = self.leader_client.writer.health.load();
        let mut requests = JoinSet::new();
        for node in others.into_iter().filter(|node| !health.is_suspect(*node)) {
            let peers: Peers = self.leader_client.peers.clone();
            requests.spawn(async move { (node, peers.call::<HashAt>(node, &()).await) });
        }
        let (mut differing, mut ahead) = (Vec::new(), Vec::new());
        while let Some(answer) = requests.join_next().await {
            let Ok((node, Ok(remote))) = answer else { continue };
            let is_beyond_log = |(index, _): &&HashPoint| Some(index.0) > self.log.last().map(|last| last.index);
            match self.hashes.first_mismatch(&remote.head) {
                Some(point) => differing.push((node, point)),
                None => ahead.extend(remote.head.first().filter(is_beyond_log).map(|point| (node, *point))),
            }
        }
        // A member may be ahead of a leader that was replaced, but never of one that a majority still confirms.
        let writer = &self.leader_client.writer;
        if !ahead.is_empty() && matches!(writer.confirm_read_index().await, ReadIndexResponse::Index(_)) {
            let last = self.log.last().map(|last| last.index);
            differing.extend(ahead.into_iter().filter(|(_, (index, _))| Some(index.0) > last));
        }
        differing
    }
}
