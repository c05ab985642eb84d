//! Limits how fast disaster recovery (DR) nodes are added and removed, so that a takeover cannot leave two working
//! clusters.
//!
//! Two things need the consent of a majority of the DR nodes:
//! - Acknowledging changes (see `promotion::lease`).
//! - Taking over the cluster (a forced promotion).
//!
//! Two majorities of the same set always have a node in common. That node keeps the old cluster from acknowledging
//! changes after a takeover. But if the set changed quickly, the old cluster and the new one could count with quite
//! different sets. Each could then find its own majority.
//!
//! Therefore only one DR node is added or removed at a time, and only after a majority knows about the previous change.
//! A node that has missed several changes cannot take over. It gives up, because one of the nodes that it asks for
//! consent has a longer log.

use std::collections::BTreeMap;

use flotilla_base::NodeId;

/// The leader's view of the set of disaster recovery nodes.
#[derive(Default)]
pub(crate) struct RecoveryQuorum {
    /// The disaster recovery nodes, each with its region.
    nodes: BTreeMap<NodeId, String>,
    /// The length of the Raft log when the leader first saw the current `nodes`. A node whose log is at least this long
    /// knows about them.
    seen_at: u64,
}

impl RecoveryQuorum {
    /// Records the current disaster recovery `nodes`. If they have changed, also records `entries`, the current length
    /// of the log.
    pub(crate) fn observe(&mut self, nodes: BTreeMap<NodeId, String>, entries: u64) {
        if self.nodes != nodes {
            (self.nodes, self.seen_at) = (nodes, entries);
        }
    }

    /// Returns whether a disaster recovery (DR) node may be added or removed now. Such changes are made one at a time:
    /// a majority of the DR nodes must first have the previous change in their logs.
    ///
    /// With `region`, a majority of the DR nodes in that region must have it too. Pass a region if `dr.sync` is on,
    /// because a single region can then take over the cluster on its own.
    ///
    /// `applied` is the number of log entries that this node has applied. `entries_on` returns the number of log
    /// entries that a reachable node has.
    pub(crate) fn may_change(&self, region: Option<&str>, applied: u64, entries_on: impl Fn(NodeId) -> u64) -> bool {
        let majority_knows = |region: Option<&str>| {
            let (mut knowing, mut all) = (0, 0);
            for (node, _) in self.nodes.iter().filter(|(_, of)| region.is_none_or(|region| of.as_str() == region)) {
                knowing += usize::from(entries_on(*node) >= self.seen_at);
                all += 1;
            }
            all == 0 || knowing * 2 > all
        };
        // This node must also have applied its log up to `seen_at`. Otherwise one of those entries could still add or
        // remove a DR node, and `self.nodes` would not show that yet.
        applied >= self.seen_at && majority_knows(None) && majority_knows(region)
    }

    /// Returns whether the cluster, or `region`, has exactly three recovery nodes. A silent one must then stay in the
    /// set: the other two are needed either way, and it could not return once one of them has failed.
    pub(crate) fn has_three(&self, region: Option<&str>) -> bool {
        self.nodes.len() == 3 || self.nodes.values().filter(|of| Some(of.as_str()) == region).count() == 3
    }

    /// Forgets the recorded nodes, so that the wait for a majority starts over. Call this just before a disaster
    /// recovery node is added or removed.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(ids: &[u64]) -> BTreeMap<NodeId, String> {
        ids.iter().map(|id| (NodeId(*id), if *id < 7 { "far" } else { "farther" }.to_owned())).collect()
    }

    #[test]
    fn a_majority_must_have_the_last_change_before_the_next_is_allowed() {
        let mut counted = RecoveryQuorum::default();
        let mut may_change = |ids: &[u64], entries, applied, held: [u64; 3]| {
            counted.observe(of(ids), entries);
            counted.may_change(None, applied, |node| usize::try_from(node.0).map_or(0, |node| held[node - 4]))
        };
        assert!(may_change(&[], 9, 9, [0; 3]), "the first recovery node may always be added");
        assert!(!may_change(&[4, 5, 6], 10, 9, [10; 3]), "a change must wait until the log is applied");
        assert!(!may_change(&[4, 5, 6], 12, 12, [12, 9, 0]));
        assert!(
            may_change(&[4, 5, 6], 12, 12, [12, 10, 0]),
            "a change is allowed once two of three nodes have the last one"
        );
        assert!(!may_change(&[4, 5], 13, 13, [13, 12, 0]), "a change must wait until both nodes have the last one");
        assert!(!may_change(&[4, 5], 20, 20, [20, 12, 0]), "one of two nodes must not count as a majority");
        assert!(may_change(&[4, 5], 20, 20, [20, 13, 0]));
        counted.reset();
        counted.observe(of(&[4, 5]), 21);
        assert!(!counted.may_change(None, 20, |_| 21));
    }

    #[test]
    fn an_unreachable_region_cannot_be_changed_even_if_other_regions_answer() {
        let mut counted = RecoveryQuorum::default();
        counted.observe(of(&[4, 5, 6, 7, 8]), 10);
        let near_ones = |node: NodeId| if node.0 < 7 { 10 } else { 0 };
        assert!(counted.may_change(None, 10, near_ones), "three of five nodes must count as a majority");
        assert!(counted.may_change(Some("far"), 10, near_ones));
        assert!(!counted.may_change(Some("farther"), 10, near_ones));
        assert!(counted.may_change(Some("new"), 10, near_ones), "a new region may always get its first node");
    }
}
