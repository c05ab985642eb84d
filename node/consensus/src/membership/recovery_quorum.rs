//! Limits how fast the set of disaster recovery (DR) nodes may change.
//!
//! Two things need a majority of the DR nodes:
//! - the lease that lets a node acknowledge changes (see `promotion::lease`);
//! - a forced promotion, in which one node takes over the cluster.
//!
//! These two majorities must share a node. Otherwise the old cluster could still acknowledge changes after a takeover.
//! They are sure to overlap only if both are counted from nearly the same set of nodes.
//!
//! Therefore only one DR node is added or removed at a time, and only after a majority knows about the previous change.
//! A node whose set is too old cannot be promoted: it finds a node with a longer log than its own, and fails.

use std::collections::BTreeMap;

use flotilla_base::NodeId;

/// The leader's view of the set of disaster recovery nodes.
#[derive(Default)]
pub(crate) struct RecoveryQuorum {
    /// The disaster recovery nodes, each with its region.
    nodes: BTreeMap<NodeId, String>,
    /// The length of the log when the leader first saw this set.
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

    /// Returns whether another disaster recovery node may be added or removed now. That requires a majority of these
    /// nodes to have the log entry of the previous change.
    ///
    /// If `region` is given, a majority of its nodes must have the entry too. This is for `dr.sync`, which lets a
    /// region take over the cluster with the support of only its own nodes.
    ///
    /// `applied` is the number of entries applied to the state. `entries_on` returns the number of entries that a
    /// reachable node has.
    pub(crate) fn may_change(&self, region: Option<&str>, applied: u64, entries_on: impl Fn(NodeId) -> u64) -> bool {
        let majority_knows = |region: Option<&str>| {
            let (mut knowing, mut all) = (0, 0);
            for (node, _) in self.nodes.iter().filter(|(_, of)| region.is_none_or(|region| of.as_str() == region)) {
                knowing += usize::from(entries_on(*node) >= self.seen_at);
                all += 1;
            }
            all == 0 || knowing * 2 > all
        };
        // The first `seen_at` entries must also be applied. Until then, one of them may hold a further change of the
        // nodes that the state does not show yet.
        applied >= self.seen_at && majority_knows(None) && majority_knows(region)
    }

    /// Forgets the current set of disaster recovery nodes. Call this just before one is added or removed.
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
        assert!(may_change(&[], 9, 9, [0; 3]), "there is none");
        assert!(!may_change(&[4, 5, 6], 10, 9, [10; 3]), "the log may say otherwise");
        assert!(!may_change(&[4, 5, 6], 12, 12, [12, 9, 0]));
        assert!(may_change(&[4, 5, 6], 12, 12, [12, 10, 0]), "two of three");
        assert!(!may_change(&[4, 5], 13, 13, [13, 12, 0]), "two do not know that they are two");
        assert!(!may_change(&[4, 5], 20, 20, [20, 12, 0]), "one of two is not most of them");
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
        assert!(counted.may_change(None, 10, near_ones), "three of five");
        assert!(counted.may_change(Some("far"), 10, near_ones));
        assert!(!counted.may_change(Some("farther"), 10, near_ones));
        assert!(counted.may_change(Some("new"), 10, near_ones), "its first node");
    }
}
