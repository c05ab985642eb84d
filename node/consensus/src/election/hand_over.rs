//! Transfers leadership to another node, so that the cluster does not have to wait for an election timeout.

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use flotilla_base::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use tokio::time::timeout;

use crate::{
    Consensus,
    network::protocol::TakeOver,
    proposal::{leader_client::LeaderClient, writer::LeaderWriter},
    types::{TypeConfig, wait_for_metrics},
};

/// Maximum number of nodes that the leader asks, one after another, to become the new leader.
const MAX_SUCCESSORS: usize = 3;
/// Number of elections that the chosen successor starts. The first may fail, because the other nodes refuse to vote for
/// a short time after hearing from the old leader.
const ELECTION_ATTEMPTS: usize = 2;

impl Consensus {
    /// Hands leadership to the most up-to-date reachable voter. Returns `true` if this node is not the leader
    /// afterwards, even if it never was.
    ///
    /// At most three voters are tried. Proposals wait during the hand-over. Cancel safe.
    pub async fn hand_over(&self) -> bool {
        self.leader_client.hand_over().await
    }
}

/// Blocks writes during a hand-over. Dropping it allows them again, even if the future is cancelled.
struct HandOverGuard<'a>(&'a LeaderWriter);

impl<'a> HandOverGuard<'a> {
    fn begin(writer: &'a LeaderWriter) -> Self {
        writer.is_handing_over.store(true, Ordering::Relaxed);
        Self(writer)
    }
}

impl Drop for HandOverGuard<'_> {
    fn drop(&mut self) {
        self.0.is_handing_over.store(false, Ordering::Relaxed);
    }
}

impl LeaderClient {
    pub(crate) async fn hand_over(&self) -> bool {
        self.hand_over_among(None).await
    }

    /// Like [`Consensus::hand_over`], but only to one of `candidates`.
    pub(crate) async fn hand_over_to(&self, candidates: &BTreeSet<NodeId>) -> bool {
        self.hand_over_among(Some(candidates)).await
    }

    async fn hand_over_among(&self, candidates: Option<&BTreeSet<NodeId>>) -> bool {
        let writer = &self.writer;
        let own = writer.node;
        let metrics = writer.raft.metrics();
        if metrics.borrow_watched().current_leader != Some(own) {
            return true;
        }
        // From here on, proposals wait for the next leader.
        let leaving = HandOverGuard::begin(writer);
        // Give each successor enough time to win an election. It cannot win at once, because followers refuse to vote
        // for a while after they last heard from this leader.
        let attempt_timeout = writer.quorum_timeout * 3;
        let mut asked = Vec::new();
        let mut handed_over = false;
        while asked.len() < MAX_SUCCESSORS
            && let Some(next) = self.successor(candidates, &asked)
        {
            asked.push(next);
            let mut seen = metrics.clone();
            let another = wait_for_metrics(&mut seen, |now| now.current_leader.is_some_and(|leader| leader != own));
            let another = async { timeout(attempt_timeout, another).await == Ok(true) };
            let refused = async {
                if let Err(error) = self.peers.call::<TakeOver>(next, &()).await {
                    tracing::debug!(node = %next, %error, "a node did not take over leadership");
                    return;
                }
                // The node did not refuse, so this future must never complete. The `select!` below then waits for
                // `another`, which reports whether a new leader was elected.
                std::future::pending::<()>().await;
            };
            handed_over = tokio::select! {
                handed_over = another => handed_over,
                () = refused => false,
            };
            if handed_over {
                break;
            }
        }
        drop(leaving);
        match metrics.borrow_watched().current_leader {
            Some(leader) if leader != own => tracing::info!(%leader, "handed leadership over to another node"),
            _ => tracing::debug!(?asked, "leadership was not handed over"),
        }
        handed_over || metrics.borrow_watched().current_leader != Some(own)
    }

    /// Chooses the next leader: the reachable voter with the longest log, preferring nodes that are not about to stop.
    /// Skips nodes in `asked`. If `candidates` is given, chooses only among them.
    fn successor(&self, candidates: Option<&BTreeSet<NodeId>>, asked: &[NodeId]) -> Option<NodeId> {
        let metrics = self.writer.raft.metrics();
        let now = metrics.borrow_watched();
        let matched = now.replication.as_ref()?;
        let health = self.writer.health.load();
        let is_eligible = |node: &NodeId| {
            let is_candidate = candidates.is_none_or(|candidates| candidates.contains(node));
            is_candidate && *node != self.writer.node && !asked.contains(node) && !health.is_suspect(*node)
        };
        let voters = now.membership_config.membership().voter_ids().filter(is_eligible);
        let is_draining = |node: NodeId| health.get(node).is_some_and(|peer| peer.sample.draining);
        voters.max_by_key(|node| (!is_draining(*node), matched.get(node).copied().flatten(), std::cmp::Reverse(*node)))
    }
}

/// How long the leader waits for the answer when it asks another node to take over (`TakeOver`). This is enough for two
/// elections and the pause between them, even if the nodes are far apart.
pub(crate) const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(10);

impl Consensus {
    /// Starts an election because the leader asked this node to take over.
    ///
    /// The first election may fail, because nodes refuse to vote for a short time after hearing from the old leader.
    /// This node then tries again as soon as that time is over, before any other node would start an election.
    pub(crate) async fn take_over(&self) -> Result<(), Fatal<TypeConfig>> {
        let mut metrics = self.raft.metrics();
        // The other nodes refuse to vote for `quorum_timeout` after they last heard from the old leader. Wait slightly
        // longer than that before the next attempt. The wait still ends before any other node starts its own election.
        let lease = self.leader_client.writer.quorum_timeout * 17 / 16;
        for _ in 0..ELECTION_ATTEMPTS {
            self.raft.trigger().elect(false).await?;
            // Wait until this node has won the election, which openraft shows by marking the vote as committed.
            // `current_leader` alone could be a stale value from before the election.
            let elected =
                wait_for_metrics(&mut metrics, |now| now.vote.is_committed() && now.current_leader == Some(self.node));
            if timeout(lease, elected).await == Ok(true) {
                break;
            }
        }
        Ok(())
    }
}
