//! The lines of `flotilla status` that describe the agents.

use flotilla_aws::flotilla::{AgentGroup, AgentsStatus};
use flotilla_base::ByteLen;

/// The number of zones or versions that one line names.
const NAMED_GROUPS: usize = 5;

/// Returns the names and values of the lines, or nothing if the cluster has no agents.
pub(super) fn facts(agents: Option<&AgentsStatus>) -> Vec<(&'static str, Option<String>)> {
    let Some(agents) = agents.filter(|agents| agents.count > 0) else { return Vec::new() };
    let has_zones = agents.zones.iter().any(|zone| !zone.name.is_empty());
    let obstacles = agents.obstacles.as_ref().map(|all| groups(all, 0));
    let mut facts = vec![
        ("agents", Some(summary(agents))),
        ("agent zones", has_zones.then(|| groups(&agents.zones, agents.count))),
        ("agent versions", Some(groups(&agents.versions, agents.count))),
        ("agent bytes", Some(traffic(agents))),
    ];
    facts.extend(obstacles.map(|text| ("agents not sharing", Some(text))));
    facts
}

fn summary(agents: &AgentsStatus) -> String {
    let mut text = format!("{} pulled in the last 24h", agents.count);
    if agents.avoided > 0 {
        text += &format!(", {} avoided as slow or faulty", agents.avoided);
    }
    if agents.silent_nodes > 0 {
        let plural = if agents.silent_nodes == 1 { "" } else { "s" };
        text += &format!("; incomplete, as {} node{plural} did not report", agents.silent_nodes);
    }
    text
}

fn groups(groups: &[AgentGroup], total: u64) -> String {
    let named = &groups[..groups.len().min(NAMED_GROUPS)];
    let describe =
        |AgentGroup { name, count }: &AgentGroup| format!("{} ({count})", if name.is_empty() { "none" } else { name });
    let others = named.iter().fold(total, |left, group| left.saturating_sub(group.count));
    let others = (others > 0).then(|| format!("others ({others})"));
    named.iter().map(describe).chain(others).collect::<Vec<_>>().join(", ")
}

fn traffic(agents: &AgentsStatus) -> String {
    let share = agents.exchanged_permille().map(|permille| format!(" ({} %)", permille as f64 / 10.0));
    format!(
        "{} from agents{}, {} from nodes; {} served from their caches",
        ByteLen(agents.bytes_from_agents),
        share.unwrap_or_default(),
        ByteLen(agents.bytes_from_nodes),
        ByteLen(agents.bytes_from_cache)
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::{fake_node::FakeNode, run::tests::execute_line};

    async fn status(reply: &Value, line: &[&str]) -> String {
        let node = FakeNode::start(&[(200, &reply.to_string())]).await;
        execute_line(&node, line).await.unwrap().text
    }

    async fn agent_lines(agents: Value) -> Vec<String> {
        let text = status(&json!({"agents": agents}), &["status"]).await;
        text.lines().filter(|line| line.starts_with("agent")).map(str::to_owned).collect()
    }

    #[tokio::test]
    async fn status_shows_the_agents_and_the_share_that_they_exchanged() {
        let agents = json!({
            "count": 40, "avoided": 2, "silentNodes": 1,
            "zones": [{"name": "a", "count": 30}, {"name": "", "count": 10}],
            "versions": [{"name": "0.2.0", "count": 40}],
            "obstacles": [{"name": "reaches no other agent", "count": 3}],
            "bytesFromAgents": 7 << 20, "bytesFromNodes": 1 << 20, "bytesFromCache": 2048,
        });
        let lines = [
            "agents              40 pulled in the last 24h, 2 avoided as slow or faulty; \
             incomplete, as 1 node did not report",
            "agent zones         a (30), none (10)",
            "agent versions      0.2.0 (40)",
            "agent bytes         7 MiB from agents (87.5 %), 1 MiB from nodes; 2 KiB served from their caches",
            "agents not sharing  reaches no other agent (3)",
        ];
        assert_eq!(agent_lines(agents.clone()).await, lines);
        let printed = status(&json!({"agents": agents}), &["status", "--json"]).await;
        assert_eq!(serde_json::from_str::<Value>(&printed).unwrap()["agents"], agents);
    }

    #[tokio::test]
    async fn status_omits_what_the_cluster_does_not_have() {
        let of_older_node = status(&json!({}), &["status"]).await;
        assert!(!of_older_node.contains("agent"), "{of_older_node}");
        assert_eq!(status(&json!({"agents": {"silentNodes": 1}}), &["status"]).await, of_older_node);

        let new = json!({"count": 1, "zones": [{"name": "", "count": 1}], "versions": [{"name": "1", "count": 1}]});
        let lines = [
            "agents          1 pulled in the last 24h",
            "agent versions  1 (1)",
            "agent bytes     0 B from agents, 0 B from nodes; 0 B served from their caches",
        ];
        assert_eq!(agent_lines(new).await, lines);
    }

    #[tokio::test]
    async fn agents_can_neither_control_nor_flood_the_terminal() {
        let names = ["\u{1b}[2J", "a\nwarning: b", "\u{9b}1m", "d", "e", "f", "g"];
        let groups = names.map(|name| json!({"name": name, "count": 1}));
        let lines = agent_lines(json!({"count": 500, "zones": groups, "versions": groups})).await;
        let shown = "\u{fffd}[2J (1), a\u{fffd}warning: b (1), \u{fffd}1m (1), d (1), e (1), others (495)";
        assert_eq!(lines[1..3], [format!("agent zones     {shown}"), format!("agent versions  {shown}")]);
    }
}
