//! Counts the agents and the bytes that they report. Each machine is counted by the node that the ring names for it, so
//! the nodes' figures can be summed.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use flotilla_oci::Name;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{Progress, Received, metrics::Metrics, tracker::Machine};

/// How long a machine is counted after its last pull.
const COUNTED_FOR: Duration = Duration::from_secs(24 * 3600);
const MAX_MACHINES: usize = 32_768;
/// Maximum number of zones, and of versions, that one node lists.
const MAX_LABELS: usize = 64;
/// Maximum number of bytes that one report adds to a counter, so that a lying agent cannot overflow it at once.
const MAX_REPORTED_BYTES: u64 = 1 << 40;

/// The agents that have pulled a blob in the last 24 hours.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetOverview {
    pub agents: u64,
    /// Number of agents that others have reported as slow or lying.
    pub avoided: u64,
    /// Number of agents by zone. The names come from the agents.
    pub zones: BTreeMap<String, u64>,
    pub versions: BTreeMap<String, u64>,
    /// Number of agents that cannot share, by the reason that they give.
    pub obstacles: BTreeMap<String, u64>,
    /// The bytes that agents have reported since each node started.
    pub bytes_from_agents: u64,
    pub bytes_from_nodes: u64,
    pub bytes_from_cache: u64,
    /// Number of nodes whose agents are missing, because they did not answer.
    pub silent_nodes: u64,
}

impl FleetOverview {
    pub(crate) fn add(&mut self, other: Self) {
        for (sum, part) in [
            (&mut self.agents, other.agents),
            (&mut self.avoided, other.avoided),
            (&mut self.bytes_from_agents, other.bytes_from_agents),
            (&mut self.bytes_from_nodes, other.bytes_from_nodes),
            (&mut self.bytes_from_cache, other.bytes_from_cache),
        ] {
            *sum = sum.saturating_add(part);
        }
        other.obstacles.iter().for_each(|(obstacle, agents)| count(&mut self.obstacles, obstacle, *agents));
        other.zones.iter().for_each(|(zone, agents)| count(&mut self.zones, zone, *agents));
        other.versions.iter().for_each(|(version, agents)| count(&mut self.versions, version, *agents));
    }
}

fn count(counts: &mut BTreeMap<String, u64>, label: &str, agents: u64) {
    if let Some(sum) = counts.get_mut(label) {
        *sum = sum.saturating_add(agents);
    } else if counts.len() < MAX_LABELS {
        counts.insert(label.to_owned(), agents);
    }
}

/// An agent's activity since its last report.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    pub machine: Machine,
    pub zone: String,
    pub version: String,
    pub received: Received,
    pub obstacle: Option<String>,
    pub downloads: Option<(Name, Vec<Progress>)>,
}

pub(crate) struct Census {
    latest: Mutex<HashMap<Machine, (Report, Instant)>>,
    metrics: Metrics,
}

impl Census {
    pub(crate) fn new(metrics: Metrics) -> Self {
        Self { latest: Mutex::default(), metrics }
    }

    pub(crate) fn record(&self, report: Report) {
        let Received { agents, nodes, cache } = report.received;
        for (counter, bytes) in self.metrics.bytes.iter().zip([agents, nodes, cache]) {
            counter.inc_by(bytes.min(MAX_REPORTED_BYTES));
        }
        let mut latest = self.latest.lock();
        if latest.len() >= MAX_MACHINES {
            latest.retain(|_, (_, at)| at.elapsed() < COUNTED_FOR);
        }
        if latest.len() < MAX_MACHINES || latest.contains_key(&report.machine) {
            latest.insert(report.machine, (report, Instant::now()));
        }
    }

    /// Returns this node's part of the overview, and updates the gauges. It covers the machines for which `is_own`
    /// holds, because another node may have counted the others since.
    pub(crate) fn take(&self, is_own: impl Fn(&Machine) -> bool, avoided: &[Machine]) -> FleetOverview {
        let [bytes_from_agents, bytes_from_nodes, bytes_from_cache] =
            self.metrics.bytes.each_ref().map(|bytes| bytes.get());
        let mut part = FleetOverview { bytes_from_agents, bytes_from_nodes, bytes_from_cache, ..Default::default() };
        let mut latest = self.latest.lock();
        latest.retain(|_, (_, at)| at.elapsed() < COUNTED_FOR);
        for (report, _) in latest.values().filter(|(report, _)| is_own(&report.machine)) {
            part.agents += 1;
            report.obstacle.iter().for_each(|obstacle| count(&mut part.obstacles, obstacle, 1));
            count(&mut part.zones, &report.zone, 1);
            count(&mut part.versions, &report.version, 1);
        }
        part.avoided = avoided.iter().filter(|machine| is_own(machine)).count() as u64;
        self.metrics.agents.set(part.agents as i64);
        self.metrics.avoided.set(part.avoided as i64);
        part
    }
}
