//! Detects a node whose configured name, region, zone or `dr` differs from what it joined with. The cluster keeps
//! using the original values to place blobs and choose voters, so later changes to the file have no effect.

use flotilla_registry::NodeRecord;
use flotilla_state::ClusterNode;

use crate::config::NodeConfig;

/// Returns a warning for each setting in which the configuration differs from the node's record.
pub(crate) fn drift_warnings(node: &ClusterNode, config: &NodeConfig) -> Vec<String> {
    let dr = node.member.as_ref().map_or(config.dr, |member| member.dr);
    let warning = |(key, file, cluster)| {
        format!("joined with {key} '{cluster}', and ignores '{file}': set it back, or drain the node and join it again")
    };
    differences(&node.record, dr, config).into_iter().map(warning).collect()
}

/// Returns each differing key, with its value in the file and its value in the cluster.
fn differences<'a>(record: &'a NodeRecord, dr: bool, config: &'a NodeConfig) -> Vec<(&'static str, &'a str, &'a str)> {
    let word = |is_set| if is_set { "true" } else { "false" };
    let settings = [
        ("node.dr", word(config.dr), word(dr)),
        ("node.name", config.name.as_str(), record.name.as_str()),
        ("node.region", config.region.as_str(), record.region.as_str()),
        ("node.zone", config.zone.as_str(), record.zone.as_str()),
    ];
    settings.into_iter().filter(|(_, file, cluster)| file != cluster).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_base::{NodeId, Timestamp};
    use flotilla_registry::NodeState;

    use super::*;
    use crate::Config;

    #[test]
    fn config_changes_after_joining_are_detected() {
        let config = Config::for_folder("/x".into()).node;
        let joined = NodeRecord {
            id: NodeId(1),
            name: config.name.clone(),
            region: config.region.clone(),
            zone: config.zone.clone(),
            max_level: 1,
            state: NodeState::Active,
            joined_at: Timestamp(0),
        };
        assert!(differences(&joined, false, &config).is_empty());
        assert_eq!(differences(&joined, true, &config), [("node.dr", "false", "true")]);
        let elsewhere = NodeConfig { zone: "b".to_owned(), ..config };
        assert_eq!(differences(&joined, false, &elsewhere), [("node.zone", "b", "a")]);
    }
}
