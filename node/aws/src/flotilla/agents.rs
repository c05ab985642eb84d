//! The summary of the machines that run `flotilla agent`, which `GetStatus` returns.

use crate::shape::shapes;

shapes! {
    /// The agents of the whole cluster. Bytes are counted as the agents report them, since each node started.
    AgentsStatus {
        /// The number of machines whose agent pulled a blob in the last 24 hours.
        count: u64,
        /// The number of agents that others have reported as slow or lying, and that no longer forward blobs.
        avoided: u64,
        /// The 100 zones with the most agents, largest first. Agents without a zone have the empty name.
        zones: Vec<AgentGroup>,
        /// The 100 versions with the most agents, largest first.
        versions: Vec<AgentGroup>,
        /// The agents that cannot share blobs, by the reason that they give. Absent if there are none.
        obstacles: Option<Vec<AgentGroup>>,
        /// The blob bytes that agents received from other agents.
        bytes_from_agents: u64,
        /// The blob bytes that agents received from nodes.
        bytes_from_nodes: u64,
        /// The blob bytes that agents served from their own caches.
        bytes_from_cache: u64,
        /// The number of nodes that did not answer, or whose release has no agents. Their agents are not counted.
        silent_nodes: u64,
    }

    /// The agents that share a zone, a version or an obstacle.
    AgentGroup {
        /// The name as the agents gave it. Agents are not trusted, so it may contain any character.
        name: String,
        /// The number of agents.
        count: u64,
    }
}

impl AgentsStatus {
    /// Returns the share of the agents' downloads that came from other agents, in thousandths and rounded down.
    /// Returns `None` if they have downloaded nothing.
    pub fn exchanged_permille(&self) -> Option<u64> {
        let (from_agents, from_nodes) = (u128::from(self.bytes_from_agents), u128::from(self.bytes_from_nodes));
        (from_agents * 1_000).checked_div(from_agents + from_nodes).and_then(|share| share.try_into().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exchanged_share_rounds_down_and_cannot_overflow() {
        for (bytes_from_agents, bytes_from_nodes, share) in
            [(0, 0, None), (0, 5, Some(0)), (9_999, 1, Some(999)), (5, 0, Some(1_000)), (u64::MAX, u64::MAX, Some(500))]
        {
            let agents = AgentsStatus { bytes_from_agents, bytes_from_nodes, ..AgentsStatus::default() };
            assert_eq!(agents.exchanged_permille(), share, "{agents:?}");
        }
    }
}
