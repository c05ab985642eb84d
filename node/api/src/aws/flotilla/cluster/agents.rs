//! The agents' part of the status.

use std::{cmp::Reverse, collections::BTreeMap};

use flotilla_aws::flotilla::{AgentGroup, AgentsStatus};
use flotilla_service::FleetOverview;

/// The number of zones, and of versions, that a status lists. Each agent can invent its own.
const MAX_GROUPS: usize = 100;

pub(super) fn agents_shape(fleet: FleetOverview) -> AgentsStatus {
    AgentsStatus {
        count: fleet.agents,
        avoided: fleet.avoided,
        zones: largest(fleet.zones),
        versions: largest(fleet.versions),
        obstacles: Some(largest(fleet.obstacles)).filter(|groups| !groups.is_empty()),
        bytes_from_agents: fleet.bytes_from_agents,
        bytes_from_nodes: fleet.bytes_from_nodes,
        bytes_from_cache: fleet.bytes_from_cache,
        silent_nodes: fleet.silent_nodes,
    }
}

fn largest(counts: BTreeMap<String, u64>) -> Vec<AgentGroup> {
    let mut groups: Vec<_> = counts.into_iter().map(|(name, count)| AgentGroup { name, count }).collect();
    groups.sort_by_key(|group| Reverse(group.count));
    groups.truncate(MAX_GROUPS);
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invented_zones_do_not_displace_the_largest() {
        let invented = (0..1_000).map(|number| (format!("{number:04}"), 1));
        let zones = largest(invented.chain([("real".to_owned(), 2)]).collect());
        assert_eq!((zones.len(), zones[0].name.as_str(), zones[1].name.as_str()), (MAX_GROUPS, "real", "0000"));
    }
}
