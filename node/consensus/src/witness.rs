//! The leader periodically compares the members' state hashes with its own. A state that differs was damaged, or was
//! applied by a build that behaves differently. Later entries cannot repair it, so that node is halted.

use std::time::Duration;

use flotilla_base::{LogIndex, NodeId};
use flotilla_peer::Peers;
use tokio::{sync::watch, task::JoinSet};

use crate::{
    halt::Halt,
    hashes::{Hashes, Point},
    looks::Looks,
    protocol::{Differs, HashAt},
    way::Way,
};

const LOOK: Duration = Duration::from_secs(10);

/// The halt reason of a node whose state differs from the other nodes' state.
#[derive(Debug, thiserror::Error)]
#[error(
    "this node's state has differed from the other nodes' state since entry {} or earlier: move its folder \
     away and let it join again as a new node", .0.0
)]
pub(crate) struct Diverged(pub LogIndex);

pub(crate) struct Witness {
    pub way: Way,
    pub hashes: Hashes,
    pub halt: Halt,
    pub stopping: watch::Receiver<bool>,
}

impl Witness {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        let mut looks = Looks::every(LOOK, self.stopping.clone());
        while looks.next().await {
            tokio::select! {
                () = looks.ended() => return,
                () = self.look() => {}
            }
        }
    }

    async fn look(&self) {
        let writer = &self.way.writer;
        let (others, voters): (Vec<NodeId>, Vec<NodeId>) = {
            let metrics = writer.raft.metrics();
            let now = metrics.borrow();
            if writer.leads(&now).is_err() {
                return;
            }
            let membership = now.membership_config.membership();
            let others = membership.nodes().map(|(node, _)| *node).filter(|node| *node != writer.node);
            (others.collect(), membership.voter_ids().collect())
        };
        let differing = self.differing(others).await;
        let against = differing.iter().filter(|(node, _)| voters.contains(node)).count();
        if against * 2 > voters.len()
            && let Some((_, (index, _))) = differing.first()
        {
            // A majority of the voters differs from this leader, so treat the leader's own state as the wrong one.
            self.way.hand_over().await;
            self.halt.set(&Diverged(*index));
            if writer.raft.shutdown().await.is_err() {
                tracing::warn!("consensus ended with a panic");
            }
            return;
        }
        for (node, (index, _)) in differing {
            let Some(hash) = self.hashes.at(index) else { continue };
            tracing::error!(%node, index = index.0, "the state of a node differs from the leader's");
            if let Err(error) = self.way.peers.call::<Differs>(node, &(index, hash)).await {
                tracing::debug!(%node, %error, "failed to notify a node that its state differs");
            }
        }
    }

    async fn differing(&self, others: Vec<NodeId>) -> Vec<(NodeId, Point)> {
        let health = self.way.writer.health.load();
        let mut asked = JoinSet::new();
        for node in others.into_iter().filter(|node| !health.is_suspect(*node)) {
            let peers: Peers = self.way.peers.clone();
            asked.spawn(async move { (node, peers.call::<HashAt>(node, &()).await) });
        }
        let mut differing = Vec::new();
        while let Some(answer) = asked.join_next().await {
            if let Ok((node, Ok(told))) = answer
                && let Some(point) = self.hashes.differs(&told.head)
            {
                differing.push((node, point));
            }
        }
        differing
    }
}
