//! Judges whether the cluster's majority would survive the replacement of the next machine.

use std::collections::BTreeSet;

use flotilla_base::{NodeId, Timestamp};
use flotilla_placement::voters_for;
use flotilla_state::ClusterNode;
use tokio::time::sleep;

use super::{NEIGHBOUR_CHECK_INTERVAL, SettlingIn};

/// How many times in a row a new node must find no ready neighbour that votes.
const ROUNDS_WITHOUT_NEIGHBOUR: usize = 8;

impl SettlingIn {
    /// Returns whether this node is on the ring, and the cluster has as many voters as its reachable nodes allow. A
    /// silent voter counts only if the majority would survive the loss of another, or if no node could take its
    /// vote.
    pub(super) fn has_its_place(&self) -> bool {
        let (cluster, health) = (self.cluster(), self.health.load());
        let Some(voters) = self.consensus.settled_voters() else { return false };
        // Recovery nodes get votes while they have some, as after a promotion.
        let all_may_vote = cluster.for_recovery().any(|node| voters.contains(&node.id()));
        let can_vote =
            |node: &&ClusterNode| (all_may_vote || !node.is_marked_for_recovery()) && !health.is_suspect(node.id());
        let candidates = cluster.active(None).filter(can_vote).count();
        let working = cluster.present().filter(|node| voters.contains(&node.id())).count();
        let Some(own) = cluster.get(self.node).filter(|own| own.takes_part()) else { return false };
        // A recovery node that cannot vote has replaced no voter, and cannot make up for one.
        !can_vote(&own)
            || (working >= voters_for(candidates) || voters.contains(&self.node))
                && (!self.needs_every_answering_voter(&voters) || self.answering(&voters) >= candidates)
    }

    /// Returns whether the majority would survive the replacement of this region's next machine. Without a ready
    /// neighbour that votes, waiting would protect no vote, and could leave the region without a ready node. That is
    /// final, so one late answer or a quick restart must not decide it.
    pub(super) async fn can_spare_a_neighbour(&self) -> bool {
        for _ in 0..ROUNDS_WITHOUT_NEIGHBOUR {
            let Some(voters) = self.consensus.settled_voters().filter(|_| self.has_its_place()) else { return false };
            let has_voting_neighbour = self.neighbours(&self.cluster()).any(|node| voters.contains(&node.id()));
            if !has_voting_neighbour || !self.needs_every_answering_voter(&voters) {
                return true;
            }
            if self.has_ready_neighbour(|node| voters.contains(&node)).await {
                return false;
            }
            sleep(NEIGHBOUR_CHECK_INTERVAL).await;
        }
        true
    }

    /// Returns whether some voters are silent, and the loss of another would end the majority.
    fn needs_every_answering_voter(&self, voters: &BTreeSet<NodeId>) -> bool {
        let answering = self.answering(voters);
        answering < voters.len() && answering.saturating_sub(1) * 2 <= voters.len()
    }

    fn answering(&self, nodes: &BTreeSet<NodeId>) -> usize {
        let health = self.health.load();
        // A node that has just started suspects nobody yet.
        let has_answered = |node| health.get(node).is_some_and(|peer| !peer.suspect && peer.last_heard > Timestamp(0));
        nodes.iter().filter(|node| **node == self.node || has_answered(**node)).count()
    }
}
