//! Limits how fast the set of disaster recovery (DR) nodes may change, so that a takeover cannot leave two working
//! clusters.
//!
//! Two things need the consent of a majority of the DR nodes:
//! - A node's permission to acknowledge changes (see `promotion::lease`).
//! - A takeover of the cluster by one node (a forced promotion).
//!
//! The two majorities must share a node. Otherwise the old cluster could still acknowledge changes after a takeover. If
//! the set changed quickly, the two sides could count their majorities from quite different sets, with no node in
//! common.
//!
//! Therefore only one DR node is added or removed at a time, and only after a majority knows about the previous change.
//! A node that has missed several changes cannot take over. When it asks for consent, it meets a node with a longer log
//! and gives up.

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

    /// Returns whether another disaster recovery (DR) node may be added or removed now. The previous such change must
    /// first have reached the logs of a majority of the DR nodes.
    ///
    /// If `region` is given, the change must also have reached a majority of that region's DR nodes. The setting
    /// `dr.sync` needs this, because it lets a single region take over the cluster without asking other regions.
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
        // Also wait until this node has applied the first `seen_at` log entries. An entry that is not applied yet could
        // hide another change to the set of nodes.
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
