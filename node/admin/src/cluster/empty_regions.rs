//! Finds the regions that should get copies, but have no node to take them. Only a region's own nodes report its
//! backlog, so without them nothing else would.

use std::collections::BTreeSet;

use flotilla_registry::document::Replication;
use flotilla_state::View;

/// Returns the regions without nodes that a rule names, and the drained recovery regions.
pub(super) fn all(view: &View) -> BTreeSet<&str> {
    named_by_rules(view).chain(drained_recovery_regions(view)).collect()
}

pub(super) fn warnings(view: &View) -> Vec<String> {
    let warning = |region| match named_by_rules(view).any(|named| named == region) {
        true => {
            format!("a replication rule names the region '{region}', which has no active node: nothing is copied there")
        }
        false => format!(
            "the recovery region '{region}' is drained, and keeps nothing: add a node there, or delete its nodes"
        ),
    };
    all(view).into_iter().map(warning).collect()
}

fn named_by_rules(view: &View) -> impl Iterator<Item = &str> {
    let rules = view.documents.only::<Replication>().into_iter().flat_map(|replication| &replication.rules);
    let own = rules.flat_map(|rule| &rule.destinations).filter(|to| to.account_id == view.settings.account_id);
    own.map(|to| to.region.as_str()).filter(|region| is_empty(view, region))
}

fn drained_recovery_regions(view: &View) -> impl Iterator<Item = &str> {
    let draining = view.cluster.present().filter(|node| node.is_marked_for_recovery() && node.is_draining());
    draining.map(|node| node.record.region.as_str()).filter(|region| is_empty(view, region))
}

/// Returns whether `region` has no share of the ring. A region with a lost node does not count, because that node is
/// reported.
fn is_empty(view: &View, region: &str) -> bool {
    view.cluster.map.ring_members(region).is_empty()
        && view.cluster.unreplaced().all(|node| node.record.region != region)
}
