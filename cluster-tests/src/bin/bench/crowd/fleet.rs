//! A cluster and its upstream on a [`Network`]. The first machines each run a node, and any further ones an agent.

use std::{
    fs,
    ops::Range,
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant},
};

use cluster_tests::{
    Agent, Client, Cluster, Content, Flotilla, Upstream, agent,
    cluster::{Builder, WAIT_TIMEOUT},
    wait_for,
    wire::{Network, UNLIMITED},
};
use flotilla_base::NodeId;
use flotilla_placement::{ClusterMap, RingKey, RingNode};
use serde_json::{Value, json};

use super::{Crowd, ONE_REGION, Scale, note_missing_network, output_folder};
use crate::table::Table;

/// The rule prefix and the name of a trusted built-in upstream host.
pub const BUILT_IN: (&str, &str) = ("built-in", "registry-1.docker.io");
/// The same for an operator-added host.
pub const ADDED: (&str, &str) = ("added", "registry.example");
/// The number of nodes that serve a crowd of agents.
const NODES_FOR_AGENTS: usize = 3;
/// The number of owners that a cached blob has in each region.
const OWNERS: usize = 2;
/// A node grants no lease for this long after its start.
const LEASE_PAUSE: Duration = Duration::from_secs(3);
/// A node is quiet if it sends at most `QUIET_BYTES` in this time. Pings and Raft stay below that.
const QUIET_PERIOD: Duration = Duration::from_millis(500);
const QUIET_BYTES: u64 = 256 << 10;
const QUIET_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Fleet {
    agents: Vec<Agent>,
    pub cluster: Cluster,
    pub upstream: Upstream,
    /// Declared after the cluster, so that it is dropped after the processes.
    pub network: Network,
    pub scale: Scale,
    pub crowd: Crowd,
    pub regions: &'static [&'static str],
    /// The nodes' ids, by index.
    ids: Vec<NodeId>,
    map: ClusterMap,
}

impl Fleet {
    /// Forms a cluster that is large enough for a crowd in which no node owns the blob. Adds a note to `table` and
    /// returns `None` if this process cannot make namespaces.
    pub fn start(
        flotilla: &Path,
        scale: Scale,
        crowd: Crowd,
        regions: &'static [&'static str],
        table: &mut Table,
    ) -> Option<Self> {
        let nodes = crowd.askers + OWNERS * regions.len();
        let Some(network) = Network::open(nodes, if regions.len() > 1 { regions.len() } else { crowd.zones }) else {
            note_missing_network(table);
            return None;
        };
        // There are far more nodes than cores, so a second thread per node would only add thread switches.
        let builder = Builder::new(flotilla, nodes).on(&network).env("TOKIO_WORKER_THREADS", "1");
        Some(Self::form(builder, network, scale, crowd, regions))
    }

    /// Like [`Fleet::start`], but forms a cluster of three nodes that serve their clients through the limited links.
    /// The network has `crowd.askers` further machines for [`Fleet::start_agents`].
    pub fn for_agents(flotilla: &Path, scale: Scale, crowd: Crowd, table: &mut Table) -> Option<Self> {
        let Some(network) = Network::open(NODES_FOR_AGENTS + crowd.askers, crowd.zones) else {
            note_missing_network(table);
            return None;
        };
        let builder = Builder::new(flotilla, NODES_FOR_AGENTS).behind_links(&network);
        Some(Self::form(builder, network, scale, crowd, ONE_REGION))
    }

    fn form(builder: Builder, network: Network, scale: Scale, crowd: Crowd, regions: &'static [&'static str]) -> Self {
        let began = Instant::now();
        let upstream = Upstream::start_at(network.upstream_address());
        let builder = builder.regions(regions).zones(crowd.zones);
        let builder = builder.config(&format!("[rules]\nallowed_upstreams = [\"{}\"]", ADDED.1));
        let builder = builder.config(&format!("[raft]\nprofile = \"{}\"", crowd.raft_profile));
        let cluster = builder.upstream(BUILT_IN.1, &upstream).upstream(ADDED.1, &upstream).start();
        for (prefix, host) in [BUILT_IN, ADDED] {
            let rule = json!({"ecrRepositoryPrefix": prefix, "upstreamRegistryUrl": host});
            cluster.aws(0).ecr("CreatePullThroughCacheRule", &rule);
        }
        let ring = settled_ring(&cluster);
        sleep(LEASE_PAUSE);
        println!("{} nodes formed a cluster in {:.0} s", cluster.len(), began.elapsed().as_secs_f64());
        let (ids, map) = (ring.iter().map(|node| node.id).collect(), ClusterMap::new(vec![(1, ring)]));
        Self { agents: Vec::new(), cluster, upstream, network, scale, crowd, regions, ids, map }
    }

    /// Starts an agent on each machine that has no node.
    pub fn start_agents(&mut self, flotilla: &Path, environment: &[(&str, &str)]) {
        for machine in self.cluster.len()..self.network.machines().end {
            let mut endpoints: Vec<_> =
                self.nodes().map(|node| self.cluster.node(node).endpoint().to_owned()).collect();
            // The first choice changes within a zone, so that the order does not do the agent's work of preferring one.
            endpoints.rotate_left(machine / self.crowd.zones % self.cluster.len());
            let mut builder = agent::Builder::new(flotilla, &endpoints).on(&self.network.end(machine));
            if self.crowd.zones > 1 {
                builder = builder.args(&["--zone", &format!("z{}", machine % self.crowd.zones + 1)]);
            }
            self.agents
                .push(environment.iter().fold(builder, |builder, (name, value)| builder.env(name, value)).start());
        }
    }

    pub fn nodes(&self) -> Range<usize> {
        0..self.cluster.len()
    }

    /// Returns the machines that run an agent.
    pub fn agents(&self) -> Range<usize> {
        self.cluster.len()..self.cluster.len() + self.agents.len()
    }

    /// Returns the machines that run a node or an agent.
    pub fn machines(&self) -> Range<usize> {
        0..self.agents().end
    }

    pub fn agent_mut(&mut self, machine: usize) -> &mut Agent {
        &mut self.agents[machine - self.cluster.len()]
    }

    /// Returns the machine's node or agent.
    pub fn process(&self, machine: usize) -> &Flotilla {
        match machine.checked_sub(self.cluster.len()) {
            Some(agent) => self.agents[agent].process(),
            None => self.cluster.node(machine),
        }
    }

    /// Returns `n1`, `n2`, … for nodes, and `a1`, `a2`, … for agents.
    pub fn name(&self, machine: usize) -> String {
        match machine.checked_sub(self.cluster.len()) {
            Some(agent) => format!("a{}", agent + 1),
            None => self.cluster.name(machine).to_owned(),
        }
    }

    pub fn client(&self, machine: usize) -> Client {
        self.process(machine).client()
    }

    pub fn is_running(&self, machine: usize) -> bool {
        self.client(machine).connect().is_ok()
    }

    pub fn kill(&mut self, machine: usize) {
        if self.nodes().contains(&machine) {
            self.cluster.kill(machine);
        } else {
            self.agent_mut(machine).kill();
        }
    }

    /// Returns the blob's owners in ring order, region by region.
    pub fn owners(&self, blob: &Content) -> Vec<usize> {
        let hash = hex::decode(blob.digest().trim_start_matches("sha256:")).expect("a SHA-256 digest");
        let owners = self.regions.iter().map(|region| self.map.owners(region, RingKey::of(&hash), OWNERS));
        let ids = owners.flat_map(|owners| owners.as_slice().to_vec());
        ids.map(|id| self.ids.iter().position(|known| *known == id).expect("a node of the ring")).collect()
    }

    /// Limits every link to the crowd's rate, and the link of `slow` to a tenth of it.
    pub fn limit_links(&self, slow: Option<usize>) {
        for machine in self.machines() {
            self.network.set_rate(machine, self.crowd.bits_per_second / if slow == Some(machine) { 10 } else { 1 });
        }
    }

    pub fn free_links(&self) {
        self.machines().for_each(|machine| self.network.set_rate(machine, UNLIMITED));
    }

    /// Returns a machine's metric, which is 0 if it has not been exported yet.
    pub fn metric(&self, machine: usize, name: &str, labels: &[&str]) -> f64 {
        self.process(machine).metrics().sum(name, labels).unwrap_or(0.0)
    }

    /// Waits until no machine is downloading or sending, and returns false if that takes too long. A node may keep
    /// sending after its readers have turned to another source, which must not count for the next scenario.
    pub fn wait_until_quiet(&self) -> bool {
        let deadline = Instant::now() + QUIET_TIMEOUT;
        let sent = || self.machines().map(|machine| self.network.sent(machine).bytes).collect::<Vec<_>>();
        let is_filling =
            |agent| self.is_running(agent) && self.metric(agent, "flotilla_agent_fills_in_flight", &[]) > 0.0;
        while Instant::now() < deadline {
            let before = sent();
            sleep(QUIET_PERIOD);
            let is_sending = sent().into_iter().zip(before).any(|(now, before)| now - before > QUIET_BYTES);
            if !is_sending && self.cluster.sum("flotilla_fills_in_flight", &[]) == 0.0 && !self.agents().any(is_filling)
            {
                return true;
            }
        }
        false
    }

    /// Restarts killed nodes, and waits until they take part again.
    pub fn revive(&mut self, nodes: &[usize]) {
        if !nodes.is_empty() {
            nodes.iter().for_each(|node| self.cluster.restart(*node));
            sleep(LEASE_PAUSE);
            self.cluster.wait_until_healthy();
        }
    }

    /// Writes each machine's log into a folder that is named after `title`, and returns that folder.
    pub fn keep_logs(&self, title: &str) -> PathBuf {
        let words: Vec<_> = title.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
        let folder = output_folder().join("crowd-logs").join(words.join("-"));
        // The nodes of an earlier run had other ids, so their logs would not be overwritten.
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).expect("a folder for the logs");
        for machine in self.machines() {
            // The logs name a node by its id, and an agent by its address.
            let id =
                self.ids.get(machine).map_or_else(|| self.network.end(machine).address.to_string(), NodeId::to_string);
            let file = folder.join(format!("{}-{id}.log", self.name(machine)));
            fs::write(file, self.process(machine).log().join("\n") + "\n").expect("a file for the log");
        }
        folder
    }
}

/// Waits until every node has its share of the ring and has placed the same epoch. Returns the nodes by index.
fn settled_ring(cluster: &Cluster) -> Vec<RingNode> {
    let mut listed = Vec::new();
    wait_for("the ring to settle", WAIT_TIMEOUT, || {
        listed = cluster.nodes_seen_by(0).unwrap_or_default();
        let is_placed =
            |node: &Value| node["ringShare"].as_f64() > Some(0.0) && node["placedEpoch"] == listed[0]["placedEpoch"];
        listed.len() == cluster.len() && listed.iter().all(is_placed)
    });
    let ring_node = |index| {
        let node = listed.iter().find(|node| node["nodeName"] == cluster.name(index))?;
        Some(RingNode {
            id: NodeId(u64::from_str_radix(node["nodeId"].as_str()?, 16).ok()?),
            region: node["region"].as_str()?.to_owned(),
            zone: node["zone"].as_str()?.to_owned(),
            weight: node["weight"].as_u64()?.try_into().ok()?,
            dr: false,
        })
    };
    (0..cluster.len()).map(|index| ring_node(index).expect("a listed node")).collect()
}
