//! The overview's card about the agents.

use super::prelude::*;
use crate::format::percent;

/// The number of zones or versions that the card names.
const NAMED_GROUPS: usize = 5;

/// Returns the card, or nothing if the cluster has no agents.
pub(super) fn summary(agents: &AgentsStatus) -> Option<Html> {
    if agents.count == 0 {
        return None;
    }
    let avoided = (agents.avoided > 0).then(|| badge(Tone::Warning, format!("{} avoided", number(agents.avoided))));
    let share = agents.exchanged_permille().map_or_else(|| muted("No downloads"), |share| text(percent(share)));
    let sources =
        format!("{} from agents, {} from nodes", bytes(agents.bytes_from_agents), bytes(agents.bytes_from_nodes));
    let has_zones = agents.zones.iter().any(|zone| !zone.name.is_empty());
    let body = facts(vec![
        ("Pulled in the last 24 hours", text(count(agents.count, "agent")) + avoided),
        ("Exchanged between agents", share + detail(sources)),
        ("Served from their caches", text(bytes(agents.bytes_from_cache))),
        ("Zones", if has_zones { groups(&agents.zones, agents.count) } else { Html::default() }),
        ("Not sharing", agents.obstacles.as_ref().map(|all| groups(all, 0)).unwrap_or_default()),
        ("Versions", groups(&agents.versions, agents.count)),
    ]);
    let incomplete = (agents.silent_nodes > 0)
        .then(|| muted(format!("Incomplete: {} did not report", count(agents.silent_nodes, "node"))));
    Some(card("Agents", incomplete, body))
}

fn groups(groups: &[AgentGroup], total: u64) -> Html {
    let named = &groups[..groups.len().min(NAMED_GROUPS)];
    let describe = |AgentGroup { name, count }: &AgentGroup| {
        format!("{} ({})", if name.is_empty() { "none" } else { name }, number(*count))
    };
    let others = named.iter().fold(total, |left, group| left.saturating_sub(group.count));
    let others = (others > 0).then(|| format!("others ({})", number(others)));
    text(named.iter().map(describe).chain(others).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(name: &str, count: u64) -> AgentGroup {
        AgentGroup { name: name.to_owned(), count }
    }

    #[test]
    fn the_card_shows_the_agents_and_the_share_that_they_exchanged() {
        let agents = AgentsStatus {
            obstacles: None,
            count: 1_200,
            avoided: 2,
            zones: vec![group("a", 1_190), group("", 10)],
            versions: ["1", "2", "3", "4", "5", "6"].map(|name| group(name, 200)).into(),
            bytes_from_agents: 7 << 20,
            bytes_from_nodes: 1 << 20,
            bytes_from_cache: 2_048,
            silent_nodes: 1,
        };
        let card = summary(&agents).unwrap().to_string();
        for part in [
            "1,200 agents",
            "2 avoided",
            "87.5%",
            "7 MiB from agents, 1 MiB from nodes",
            "2 KiB",
            "a (1,190), none (10)",
            "5 (200), others (200)",
            "1 node did not report",
        ] {
            assert!(card.contains(part), "{part}: {card}");
        }
    }

    #[test]
    fn a_cluster_without_agents_has_no_card() {
        assert!(summary(&AgentsStatus { silent_nodes: 1, ..AgentsStatus::default() }).is_none());
    }

    #[test]
    fn zones_and_versions_stay_text() {
        let hostile = vec![group("\"'><img src=x>`code`", 1)];
        let agents = AgentsStatus { count: 1, zones: hostile.clone(), versions: hostile, ..AgentsStatus::default() };
        let card = summary(&agents).unwrap().to_string();
        assert_eq!(card.matches("img src=x").count(), 2, "{card}");
        assert!(!card.contains("<img") && !card.contains("<code") && !card.contains("\"'"), "{card}");
    }
}
