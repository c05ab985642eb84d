//! A cluster of real server processes, each with its own data folder and configuration file. The nodes found and join
//! the cluster through the same steps that an operator uses.

mod config;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    Client, Flotilla, Shaper, Upstream, Wire,
    aws::{Aws, AwsError},
    image::ACCEPT_ALL,
    process,
    shaper::{Link, NodeIndex},
    wait_for, wait_for_some,
    wire::{Network, WireEnd},
};

/// How long to wait for a cluster's background work, generous enough for a busy two-core machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The number of nodes that join at once. A node refuses further join requests, and their senders would back off.
const PARALLEL_JOINS: usize = 6;

/// Configures and starts a [`Cluster`].
pub struct Builder {
    program: PathBuf,
    nodes: usize,
    regions: Vec<String>,
    /// The region that is marked for disaster recovery.
    recovery_region: String,
    /// The number of zones, to which nodes are assigned round-robin.
    zones: usize,
    seed: Option<u64>,
    /// The places to which nodes are assigned round-robin. If there are none, all nodes are on loopback.
    ends: Vec<WireEnd>,
    upstreams: Vec<(String, String)>,
    /// The link to emulate between the regions from the start.
    link: Option<Link>,
    http: String,
    peer: String,
    extra_config: String,
    disks: Vec<(usize, PathBuf)>,
    environment: Vec<(String, String)>,
}

/// A running cluster. Dropping it kills its processes and deletes their files.
pub struct Cluster {
    builder: Builder,
    node_specs: Vec<config::NodeSpec>,
    nodes: Vec<Flotilla>,
    shaper: Option<Shaper>,
    /// Declared last, so that it is dropped after the nodes. Removing the folder fails if a node is still writing to
    /// it.
    folder: TempDir,
}

impl Builder {
    /// Returns a builder for `nodes` nodes named `n1`, `n2`, …, each in its own zone.
    pub fn new(program: impl Into<PathBuf>, nodes: usize) -> Self {
        let (regions, upstreams, extra_config, disks) = (Vec::new(), Vec::new(), String::new(), Vec::new());
        Self {
            program: program.into(),
            nodes,
            regions,
            recovery_region: "dr".to_owned(),
            zones: usize::MAX,
            seed: None,
            ends: Vec::new(),
            upstreams,
            link: None,
            http: "drain_delay_seconds = 0".to_owned(),
            peer: String::new(),
            extra_config,
            disks,
            environment: Vec::new(),
        }
    }

    /// Sets an environment variable for every node.
    #[must_use]
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Assigns the nodes to these regions round-robin, as `flotilla dev --regions` does: with two regions, `n1` and
    /// `n3` are in the first. A region named `dr` is marked for disaster recovery.
    #[must_use]
    pub fn regions(self, regions: &[&str]) -> Self {
        Self { regions: regions.iter().map(|region| (*region).to_owned()).collect(), ..self }
    }

    /// Marks `region` for disaster recovery, instead of the region named `dr`.
    #[must_use]
    pub fn recovery_region(self, region: &str) -> Self {
        Self { recovery_region: region.to_owned(), ..self }
    }

    /// Assigns the nodes to `zones` zones round-robin.
    #[must_use]
    pub fn zones(self, zones: usize) -> Self {
        Self { zones, ..self }
    }

    /// Puts a [`Shaper`] between the nodes.
    #[must_use]
    pub fn shaped(self, seed: u64) -> Self {
        Self { seed: Some(seed), ..self }
    }

    /// Like [`Cluster::link_regions`], but applies before the first node starts, so that no connection has measured a
    /// faster path.
    #[must_use]
    pub fn link(self, link: Link) -> Self {
        Self { link: Some(link), ..self }
    }

    /// Places the nodes alternately at the two ends of `wire`, matching [`Builder::regions`] with two regions. Use this
    /// instead of a [`Shaper`].
    #[must_use]
    pub fn over(self, wire: &Wire) -> Self {
        Self { ends: wire.ends().into(), ..self }
    }

    /// Places each node on the machine of `network` that has its index.
    #[must_use]
    pub fn on(self, network: &Network) -> Self {
        Self { ends: (0..self.nodes).map(|node| network.end(node)).collect(), ..self }
    }

    /// Like [`Builder::on`], but clients also reach the nodes only through their limited links.
    #[must_use]
    pub fn behind_links(self, network: &Network) -> Self {
        let ends = (0..self.nodes).map(|node| network.end(node));
        Self { ends: ends.map(|end| WireEnd { http_address: end.address, ..end }).collect(), ..self }
    }

    /// Sends requests for the upstream `host` to `upstream`.
    #[must_use]
    pub fn upstream(self, host: &str, upstream: &Upstream) -> Self {
        self.upstream_url(host, &upstream.url())
    }

    #[must_use]
    pub fn upstream_url(mut self, host: &str, url: &str) -> Self {
        self.upstreams.push((host.to_owned(), url.to_owned()));
        self
    }

    /// Appends TOML tables to every node's configuration file.
    #[must_use]
    pub fn config(self, extra_config: &str) -> Self {
        Self { extra_config: self.extra_config + extra_config + "\n", ..self }
    }

    /// Sets extra keys for every node's `[http]` table. They replace the default, `drain_delay_seconds = 0`.
    #[must_use]
    pub fn http(self, keys: &str) -> Self {
        Self { http: keys.to_owned(), ..self }
    }

    /// Adds keys to every node's `[peer]` table.
    #[must_use]
    pub fn peer(self, keys: &str) -> Self {
        Self { peer: self.peer + keys + "\n", ..self }
    }

    /// Uses `folder` as the data folder of the node with index `node`.
    #[must_use]
    pub fn data(mut self, node: usize, folder: &Path) -> Self {
        self.disks.push((node, folder.to_owned()));
        self
    }

    /// Founds the cluster on the first node, joins the other nodes, and waits until the cluster is healthy.
    ///
    /// # Panics
    /// If a node fails to start or the cluster does not become healthy in time.
    #[track_caller]
    pub fn start(self) -> Cluster {
        let folder = TempDir::new().expect("a temporary folder");
        let shaper = self.seed.map(Shaper::start);
        let mut cluster = Cluster { builder: self, node_specs: Vec::new(), nodes: Vec::new(), shaper, folder };
        for _ in 0..cluster.builder.nodes {
            cluster.add_node_spec();
        }
        if let Some(link) = cluster.builder.link {
            cluster.link_regions(link);
        }
        let founder = cluster.process(0).arg_once("--init").start();
        cluster.nodes.push(founder);
        let joining: Vec<_> = (1..cluster.builder.nodes)
            .map(|index| {
                let token = cluster.token(&json!({}));
                cluster.joining(index, &token)
            })
            .collect();
        for batch in joining.chunks(PARALLEL_JOINS) {
            std::thread::scope(|scope| {
                let starting: Vec<_> = batch.iter().map(|node| scope.spawn(|| node.clone().start())).collect();
                cluster.nodes.extend(starting.into_iter().map(|node| node.join().expect("the node joins")));
            });
        }
        cluster.wait_until_healthy();
        cluster
    }
}

impl Cluster {
    /// Chooses the name, region, folder and ports of one more node, and returns its index.
    fn add_node_spec(&mut self) -> usize {
        let index = self.node_specs.len();
        let disk = self.builder.disks.iter().find(|(node, _)| *node == index);
        let data =
            disk.map_or_else(|| self.folder.path().join(format!("n{}", index + 1)), |(_, folder)| folder.clone());
        let region = self.builder.regions.iter().cycle().nth(index).cloned();
        let end = self.builder.ends.iter().cycle().nth(index);
        let spec = config::NodeSpec::choose(index, region, index % self.builder.zones, data, self.shaper.as_ref(), end);
        self.node_specs.push(spec);
        index
    }

    fn process(&self, index: usize) -> process::Builder {
        let spec = &self.node_specs[index];
        let file = spec.write(self.folder.path(), &self.builder, None);
        self.serving(spec, &file)
    }

    fn serving(&self, spec: &config::NodeSpec, file: &Path) -> process::Builder {
        let process = process::Builder::new(&self.builder.program).with_launcher(&spec.launcher).data(&spec.data);
        self.builder.environment.iter().fold(process, |process, (name, value)| process.env(name, value)).serve(file)
    }

    fn joining(&self, index: usize, token: &str) -> process::Builder {
        let spec = &self.node_specs[index];
        let seeds: Vec<_> = self.node_specs.iter().filter(|other| other.name != spec.name).collect();
        let join = config::Join { seeds: seeds.iter().map(|seed| seed.advertised.to_string()).collect(), token };
        let file = spec.write(self.folder.path(), &self.builder, Some(&join));
        self.serving(spec, &file)
    }

    /// Creates a join token through node 0.
    ///
    /// # Panics
    /// If the call fails.
    #[track_caller]
    pub fn token(&self, input: &Value) -> String {
        let made = self.aws(0).flotilla("CreateJoinToken", input);
        made["token"].as_str().expect("a token").to_owned()
    }

    /// Prepares an additional node that joins with `token`. Returns its index and the builder that starts it.
    pub fn newcomer(&mut self, token: &str) -> (usize, process::Builder) {
        let index = self.add_node_spec();
        (index, self.joining(index, token))
    }

    /// Prepares a replacement for a lost node, with the same name and ports but an empty data folder.
    pub fn replacement(&mut self, index: usize, token: &str) -> process::Builder {
        let fresh = self.folder.path().join(format!("{}-again", self.node_specs[index].name));
        self.node_specs[index].data = fresh;
        self.joining(index, token)
    }

    /// Adds a node that was started from [`Cluster::newcomer`] to the list of nodes.
    pub fn adopt(&mut self, node: Flotilla) {
        self.nodes.push(node);
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns the node with this index. Node 0 founded the cluster.
    pub fn node(&self, index: usize) -> &Flotilla {
        &self.nodes[index]
    }

    pub fn node_mut(&mut self, index: usize) -> &mut Flotilla {
        &mut self.nodes[index]
    }

    pub fn name(&self, index: usize) -> &str {
        &self.node_specs[index].name
    }

    /// Returns the node's real peer address, which bypasses the shaper.
    pub fn peer_address(&self, index: usize) -> std::net::SocketAddr {
        self.node_specs[index].peer
    }

    /// Returns the shaper between the nodes.
    ///
    /// # Panics
    /// If the cluster was built without [`Builder::shaped`].
    pub fn shaper(&self) -> &Shaper {
        self.shaper.as_ref().expect("a cluster that was built with a shaper")
    }

    /// Returns the indexes of the nodes that [`Builder::regions`] assigned to `region`.
    pub fn in_region(&self, region: &str) -> Vec<usize> {
        (0..self.node_specs.len()).filter(|index| self.node_specs[*index].region.as_deref() == Some(region)).collect()
    }

    /// Emulates `link` from each region to each other region. All traffic in one direction between two regions shares
    /// the link's rate.
    ///
    /// # Panics
    /// If the cluster has no shaper.
    pub fn link_regions(&self, link: Link) {
        let mut directions: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (from, to) in self.between_regions() {
            let regions = [from, to].map(|node| self.node_specs[node].region.as_deref());
            directions.entry(regions).or_default().push((from, to));
        }
        directions.values().for_each(|directions| self.shaper().set_shared(directions, link));
    }

    /// Returns the total size of the datagrams that have passed between regions.
    ///
    /// # Panics
    /// If the cluster has no shaper.
    pub fn crossed_bytes(&self) -> u64 {
        self.between_regions().map(|(from, to)| self.shaper().counts(from, to).passed_bytes).sum()
    }

    /// Returns every ordered pair of nodes that are in different regions.
    fn between_regions(&self) -> impl Iterator<Item = (NodeIndex, NodeIndex)> {
        let count = self.node_specs.len();
        let pairs = (0..count).flat_map(move |from| (0..count).map(move |to| (from, to)));
        pairs.filter(move |(from, to)| self.node_specs[*from].region != self.node_specs[*to].region)
    }

    /// Returns the node's index in the shaper.
    pub fn link(&self, index: usize) -> NodeIndex {
        index
    }

    /// Returns an HTTP client for the node that accepts every manifest media type.
    pub fn client(&self, index: usize) -> Client {
        self.nodes[index].client().with("Accept", ACCEPT_ALL)
    }

    /// Returns an AWS client for the node, with the root credentials.
    ///
    /// # Panics
    /// If the first node's credentials file is missing.
    #[track_caller]
    pub fn aws(&self, index: usize) -> Aws {
        Aws { client: self.nodes[index].client(), ..Aws::root(&self.nodes[0]) }
    }

    /// Returns the node list as the node `index` reports it.
    ///
    /// # Errors
    /// Fails if the `ListNodes` call fails.
    pub fn nodes_seen_by(&self, index: usize) -> Result<Vec<Value>, AwsError> {
        let listed = self.aws(index).try_flotilla("ListNodes", &json!({}))?;
        Ok(listed["nodes"].as_array().cloned().unwrap_or_default())
    }

    /// Returns the leader as the node `index` reports it, or `None` if there is none or it is suspect.
    pub fn leader_seen_by(&self, index: usize) -> Option<usize> {
        let nodes = self.nodes_seen_by(index).ok()?;
        let leader = nodes.iter().find(|node| node["role"] == "LEADER" && node["suspect"] != true)?;
        self.node_specs.iter().position(|spec| leader["nodeName"] == spec.name.as_str())
    }

    /// Waits until the node `asking` reports a leader, and returns the leader's index.
    ///
    /// # Panics
    /// On a timeout.
    #[track_caller]
    pub fn leader(&self, asking: usize) -> usize {
        wait_for_some("a leader", WAIT_TIMEOUT, || self.leader_seen_by(asking))
    }

    /// Waits until every node reports all nodes as active and not suspect, with one leader and the expected number of
    /// voters.
    ///
    /// # Panics
    /// On a timeout.
    #[track_caller]
    pub fn wait_until_healthy(&self) {
        let voters = match self.nodes.len() {
            1 | 2 => 1,
            3 | 4 => 3,
            _ => 5,
        };
        // In a large cluster, listing the nodes makes a node connect to all others. So only the founder is asked there.
        let asked = if self.nodes.len() > 16 { 1 } else { self.nodes.len() };
        for index in 0..asked {
            let mut seen = Vec::new();
            wait_for(&format!("{} to see all nodes, {voters} of them voting", self.name(index)), WAIT_TIMEOUT, || {
                seen = self.nodes_seen_by(index).unwrap_or_default();
                let present = seen.iter().filter(|node| node["state"] == "ACTIVE" && node["suspect"] != true).count();
                let has_role = |role: &str| seen.iter().filter(|node| node["role"] == role).count();
                let leaders = has_role("LEADER");
                present == self.nodes.len() && leaders == 1 && leaders + has_role("VOTER") == voters
            });
        }
    }

    /// Freezes the process (`SIGSTOP`).
    pub fn freeze(&self, index: usize) {
        self.nodes[index].freeze();
    }

    pub fn thaw(&self, index: usize) {
        self.nodes[index].thaw();
    }

    /// Kills the process (`SIGKILL`).
    pub fn kill(&mut self, index: usize) {
        self.nodes[index].kill();
    }

    /// Starts a stopped node again, with the same folder and ports.
    ///
    /// # Panics
    /// If the node does not start.
    #[track_caller]
    pub fn restart(&mut self, index: usize) {
        self.nodes[index].start_again();
    }

    /// Starts all nodes again at the same time, so that none waits for a majority.
    pub fn restart_all(&mut self) {
        std::thread::scope(|scope| self.nodes.iter_mut().for_each(|node| drop(scope.spawn(|| node.start_again()))));
    }

    /// Starts a stopped node again without waiting until it is ready. The caller owns the returned process.
    ///
    /// # Panics
    /// If the process cannot be spawned.
    #[track_caller]
    pub fn spawn_again(&self, index: usize) -> std::process::Child {
        let mut command = std::process::Command::new(&self.builder.program);
        command.arg("serve").arg("--config").arg(self.config_file(index));
        command
            .stdin(std::process::Stdio::null())
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::null());
        command.spawn().expect("the program starts")
    }

    pub fn config_file(&self, index: usize) -> PathBuf {
        self.folder.path().join(format!("{}.toml", self.node_specs[index].name))
    }

    /// Returns the sum of a metric over all nodes that accept connections.
    pub fn sum(&self, metric: &str, labels: &[&str]) -> f64 {
        let living = (0..self.nodes.len()).filter(|index| self.nodes[*index].client().connect().is_ok());
        living.filter_map(|index| self.nodes[index].metrics().sum(metric, labels)).sum()
    }
}
