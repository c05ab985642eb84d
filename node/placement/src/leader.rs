//! Chooses the best region for the leader: the one with the most voters, so that committing a change crosses between
//! regions as little as possible.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::NodeId;

use crate::VoterCandidate;

/// Returns the voters that would be better leaders than `leader`: those in the best region that are alive and caught
/// up.
///
/// The best region is the one with the most voters, and the home region wins a tie. The result is empty if the leader's
/// region is just as good.
pub fn better_leaders(nodes: &[VoterCandidate], voters: &BTreeSet<NodeId>, leader: NodeId) -> BTreeSet<NodeId> {
    let voting: Vec<&VoterCandidate> = nodes.iter().filter(|node| voters.contains(&node.node)).collect();
    // Regions are ranked by their number of voters, then by whether they are the home region.
    let mut regions: BTreeMap<&str, (usize, bool)> = BTreeMap::new();
    for node in &voting {
        let (count, is_home) = regions.entry(&node.region).or_default();
        *count += 1;
        *is_home |= node.home;
    }
    let leader_rank = voting.iter().find(|node| node.node == leader).and_then(|node| regions.get(node.region.as_str()));
    let best = regions.iter().max_by_key(|(_, rank)| **rank);
    let (Some(leader_rank), Some((best, rank))) = (leader_rank, best) else { return BTreeSet::new() };
    if leader_rank >= rank {
        return BTreeSet::new();
    }
    voting.iter().filter(|node| node.region == **best && node.is_ready()).map(|node| node.node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MAX_VOTER_LAG, NodeDisposition};

    fn node(id: u64, region: &str) -> VoterCandidate {
        VoterCandidate {
            node: NodeId(id),
            region: region.into(),
            zone: "a".into(),
            home: region == "home",
            dr: false,
            is_left_by_failover: false,
            alive: true,
            lag: Some(0),
            disposition: NodeDisposition::Staying,
        }
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn the_leader_belongs_in_the_region_with_most_voters_and_home_breaks_ties() {
        let two = [node(1, "home"), node(2, "home"), node(3, "far"), node(4, "far"), node(5, "far")];
        assert_eq!(better_leaders(&two, &ids(&[1, 2, 3]), NodeId(3)), ids(&[1, 2]));
        assert_eq!(better_leaders(&two, &ids(&[1, 2, 3]), NodeId(1)), ids(&[]));
        assert_eq!(
            better_leaders(&two, &ids(&[1, 3, 4]), NodeId(1)),
            ids(&[3, 4]),
            "a region with more voters must win over the home region"
        );
        assert_eq!(
            better_leaders(&two, &ids(&[1, 2, 3]), NodeId(4)),
            ids(&[]),
            "a leader that is no longer a voter must get no suggestions"
        );
        let three = [node(1, "home"), node(2, "far"), node(3, "other")];
        assert_eq!(better_leaders(&three, &ids(&[1, 2, 3]), NodeId(2)), ids(&[1]));
        let abroad = [node(1, "home"), node(2, "far"), node(3, "far"), node(4, "other"), node(5, "other")];
        for leader in 2..=5 {
            assert_eq!(better_leaders(&abroad, &ids(&[1, 2, 3, 4, 5]), NodeId(leader)), ids(&[]), "{leader}");
        }
    }

    #[test]
    fn a_lagging_or_silent_voter_is_not_a_better_leader() {
        let silent = VoterCandidate { alive: false, ..node(1, "home") };
        let behind = VoterCandidate { lag: Some(MAX_VOTER_LAG), ..node(2, "home") };
        let nodes = [silent, behind, node(3, "home"), node(4, "far")];
        assert_eq!(better_leaders(&nodes, &ids(&[1, 2, 4]), NodeId(4)), ids(&[]));
        assert_eq!(better_leaders(&nodes, &ids(&[1, 2, 3, 4]), NodeId(4)), ids(&[3]));
    }
}
