//! A cluster with one node on each machine of a [`Network`], and its upstream.

use std::{
    fs,
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant},
};

use cluster_tests::{
    Cluster, Content, Upstream,
    cluster::{Builder, WAIT_TIMEOUT},
    wait_for,
    wire::{Network, UNLIMITED},
};
use flotilla_base::NodeId;
use flotilla_placement::{ClusterMap, RingKey, RingNode};
use serde_json::{Value, json};

use super::{Crowd, Scale, note_missing_network, output_folder};
use crate::table::Table;

/// The rule prefix and the name of a trusted built-in upstream host.
pub const BUILT_IN: (&str, &str) = ("built-in", "registry-1.docker.io");
/// The same for an operator-added host.
pub const ADDED: (&str, &str) = ("added", "registry.example");
const ZONES: usize = 3;
/// The number of owners that a cached blob has in each region.
const OWNERS: usize = 2;
/// A node grants no lease for this long after its start.
const LEASE_PAUSE: Duration = Duration::from_secs(3);
/// A node is quiet if it sends at most `QUIET_BYTES` in this time. Pings and Raft stay below that.
const QUIET_PERIOD: Duration = Duration::from_millis(500);
const QUIET_BYTES: u64 = 256 << 10;
const QUIET_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Fleet {
    pub cluster: Cluster,
    pub upstream: Upstream,
    /// Declared after the cluster, so that it is dropped after the nodes.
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
        let (began, nodes) = (Instant::now(), crowd.askers + OWNERS * regions.len());
        let Some(network) = Network::open(nodes, if regions.len() > 1 { regions.len() } else { ZONES }) else {
            note_missing_network(table);
            return None;
        };
        let upstream = Upstream::start_at(network.upstream_address());
        let builder = Builder::new(flotilla, nodes).on(&network).regions(regions).zones(ZONES);
        let builder = builder.config(&format!("[rules]\nallowed_upstreams = [\"{}\"]", ADDED.1));
        let builder = builder.config(&format!("[raft]\nprofile = \"{}\"", crowd.raft_profile));
        // There are far more nodes than cores, so a second thread per node would only add thread switches.
        let builder = builder.env("TOKIO_WORKER_THREADS", "1");
        let cluster = builder.upstream(BUILT_IN.1, &upstream).upstream(ADDED.1, &upstream).start();
        for (prefix, host) in [BUILT_IN, ADDED] {
            let rule = json!({"ecrRepositoryPrefix": prefix, "upstreamRegistryUrl": host});
            cluster.aws(0).ecr("CreatePullThroughCacheRule", &rule);
        }
        let ring = settled_ring(&cluster);
        sleep(LEASE_PAUSE);
        println!("{nodes} nodes formed a cluster in {:.0} s", began.elapsed().as_secs_f64());
        let (ids, map) = (ring.iter().map(|node| node.id).collect(), ClusterMap::new(vec![(1, ring)]));
        Some(Self { cluster, upstream, network, scale, crowd, regions, ids, map })
    }

    pub fn nodes(&self) -> std::ops::Range<usize> {
        0..self.cluster.len()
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
        for node in self.nodes() {
            self.network.set_rate(node, self.crowd.bits_per_second / if slow == Some(node) { 10 } else { 1 });
        }
    }

    pub fn free_links(&self) {
        self.nodes().for_each(|node| self.network.set_rate(node, UNLIMITED));
    }

    /// Returns a node's metric, which is 0 if the node has not exported it yet.
    pub fn metric(&self, node: usize, name: &str, labels: &[&str]) -> f64 {
        self.cluster.node(node).metrics().sum(name, labels).unwrap_or(0.0)
    }

    /// Waits until no node is downloading or sending, and returns false if that takes too long. A node may keep sending
    /// after its readers have turned to another source, which must not count for the next scenario.
    pub fn wait_until_quiet(&self) -> bool {
        let deadline = Instant::now() + QUIET_TIMEOUT;
        let sent = || self.nodes().map(|node| self.network.sent(node).bytes).collect::<Vec<_>>();
        while Instant::now() < deadline {
            let before = sent();
            sleep(QUIET_PERIOD);
            let is_sending = sent().into_iter().zip(before).any(|(now, before)| now - before > QUIET_BYTES);
            if !is_sending && self.cluster.sum("flotilla_fills_in_flight", &[]) == 0.0 {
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

    /// Writes each node's log into a folder that is named after `title`, and returns that folder.
    pub fn keep_logs(&self, title: &str) -> PathBuf {
        let words: Vec<_> = title.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
        let folder = output_folder().join("crowd-logs").join(words.join("-"));
        // The nodes of an earlier run had other ids, so their logs would not be overwritten.
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).expect("a folder for the logs");
        for node in self.nodes() {
            let file = folder.join(format!("{}-{}.log", self.cluster.name(node), self.ids[node]));
            fs::write(file, self.cluster.node(node).log().join("\n") + "\n").expect("a file for the log");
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
