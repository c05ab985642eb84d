//! Finds the regions that replication rules name in vain. Only a region's own nodes report its backlog, so without them
//! nothing else would.

use std::collections::BTreeSet;

use flotilla_registry::document::Replication;
use flotilla_state::View;

/// Returns the regions that a rule names and that have no share of the ring. A region with a lost node is left out,
/// because that node is reported.
pub(super) fn named_by_rules(view: &View) -> BTreeSet<&str> {
    let rules = view.documents.only::<Replication>().into_iter().flat_map(|replication| &replication.rules);
    let own = rules.flat_map(|rule| &rule.destinations).filter(|to| to.account_id == view.settings.account_id);
    let mut regions = BTreeSet::from_iter(own.map(|to| to.region.as_str()));
    regions.retain(|region| {
        view.cluster.map.ring_members(region).is_empty()
            && view.cluster.unreplaced().all(|node| node.record.region != *region)
    });
    regions
}

pub(super) fn warnings(view: &View) -> Vec<String> {
    let warning = |region| {
        format!("a replication rule names the region '{region}', which has no active node: nothing is copied there")
    };
    named_by_rules(view).into_iter().map(warning).collect()
}
