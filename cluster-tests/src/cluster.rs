//! Several servers that are one cluster: real processes, each with a folder and a configuration file of its own, founded
//! and joined as an operator does it.

mod config;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    Client, Flotilla, Shaper, Upstream, Wire,
    aws::{Aws, AwsError},
    image::ACCEPT_ALL,
    process,
    shaper::{Link, NodeIndex},
    wait_for, wait_for_some,
    wire::End,
};

/// For what a cluster does by itself, on a busy machine of two cores.
pub const SOON: Duration = Duration::from_secs(120);

/// How to start one.
pub struct Builder {
    program: PathBuf,
    nodes: usize,
    regions: Vec<String>,
    seed: Option<u64>,
    /// Nodes are at these in turn; `None`: all on loopback.
    ends: Option<[End; 2]>,
    upstreams: Vec<(String, String)>,
    /// Between the regions, from the start.
    link: Option<Link>,
    http: String,
    peer: String,
    more: String,
    disks: Vec<(usize, PathBuf)>,
}

/// Running servers. Dropped with all their processes and files.
pub struct Cluster {
    builder: Builder,
    places: Vec<config::Place>,
    nodes: Vec<Flotilla>,
    shaper: Option<Shaper>,
    /// The last to go: what a node writes into a folder that is being removed stays, and all that is beside it.
    folder: TempDir,
}

impl Builder {
    /// Of `nodes` nodes, named `n1`, `n2`, …, in zones of their own.
    pub fn new(program: impl Into<PathBuf>, nodes: usize) -> Self {
        let (regions, upstreams, more, disks) = (Vec::new(), Vec::new(), String::new(), Vec::new());
        Self {
            program: program.into(),
            nodes,
            regions,
            seed: None,
            ends: None,
            upstreams,
            link: None,
            http: "drain_delay_seconds = 0".to_owned(),
            peer: String::new(),
            more,
            disks,
        }
    }

    /// Puts the nodes into these regions in turn, as `flotilla dev --regions` does: of two, `n1` and `n3` are in the first.
    /// One that is called `dr` is for disaster recovery.
    #[must_use]
    pub fn regions(self, regions: &[&str]) -> Self {
        Self { regions: regions.iter().map(|region| (*region).to_owned()).collect(), ..self }
    }

    /// Puts a [`Shaper`] between the nodes.
    #[must_use]
    pub fn shaped(self, seed: u64) -> Self {
        Self { seed: Some(seed), ..self }
    }

    /// As [`Cluster::link_regions`], before the first node starts: no connection remembers a better path.
    #[must_use]
    pub fn link(self, link: Link) -> Self {
        Self { link: Some(link), ..self }
    }

    /// Puts the nodes to its two ends in turn, as [`Builder::regions`] does with two regions. In the place of a [`Shaper`].
    #[must_use]
    pub fn over(self, wire: &Wire) -> Self {
        Self { ends: Some(wire.ends()), ..self }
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

    /// Tables for every node's file.
    #[must_use]
    pub fn config(self, more: &str) -> Self {
        Self { more: self.more + more + "\n", ..self }
    }

    /// Keys for every node's `[http]` table, instead of the one that makes nodes stop without a delay.
    #[must_use]
    pub fn http(self, keys: &str) -> Self {
        Self { http: keys.to_owned(), ..self }
    }

    /// Keys for every node's `[peer]` table.
    #[must_use]
    pub fn peer(self, keys: &str) -> Self {
        Self { peer: self.peer + keys + "\n", ..self }
    }

    /// Keeps the data of node `node` (0 is the first) in this folder.
    #[must_use]
    pub fn data(mut self, node: usize, folder: &std::path::Path) -> Self {
        self.disks.push((node, folder.to_owned()));
        self
    }

    /// Founds it with the first node, lets the others join, and waits until all take part.
    ///
    /// # Panics
    /// When that does not come to be.
    #[track_caller]
    pub fn start(self) -> Cluster {
        let folder = TempDir::new().expect("a temporary folder");
        let shaper = self.seed.map(Shaper::start);
        let mut cluster = Cluster { builder: self, places: Vec::new(), nodes: Vec::new(), shaper, folder };
        for _ in 0..cluster.builder.nodes {
            cluster.place();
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
        let joined: Vec<Flotilla> = std::thread::scope(|scope| {
            let starting: Vec<_> = joining.into_iter().map(|node| scope.spawn(|| node.start())).collect();
            starting.into_iter().map(|node| node.join().expect("the node joins")).collect()
        });
        cluster.nodes.extend(joined);
        cluster.wait_until_whole();
        cluster
    }
}

impl Cluster {
    /// Decides where one more node lives.
    fn place(&mut self) -> usize {
        let index = self.places.len();
        let disk = self.builder.disks.iter().find(|(node, _)| *node == index);
        let data =
            disk.map_or_else(|| self.folder.path().join(format!("n{}", index + 1)), |(_, folder)| folder.clone());
        let region = self.builder.regions.iter().cycle().nth(index).cloned();
        let end = self.builder.ends.as_ref().map(|ends| &ends[index % ends.len()]);
        let place = config::Place::choose(index, region, data, self.shaper.as_ref(), end);
        self.places.push(place);
        index
    }

    fn process(&self, index: usize) -> process::Builder {
        let place = &self.places[index];
        let file = place.write(self.folder.path(), &self.builder, None);
        process::Builder::new(&self.builder.program).through(&place.launcher).data(&place.data).serve(&file)
    }

    fn joining(&self, index: usize, token: &str) -> process::Builder {
        let place = &self.places[index];
        let seeds: Vec<_> = self.places.iter().filter(|other| other.name != place.name).collect();
        let join = config::Join { seeds: seeds.iter().map(|seed| seed.advertised.to_string()).collect(), token };
        let file = place.write(self.folder.path(), &self.builder, Some(&join));
        process::Builder::new(&self.builder.program).through(&place.launcher).data(&place.data).serve(&file)
    }

    /// A new join token, made through the first node that lives.
    ///
    /// # Panics
    /// When it is refused.
    #[track_caller]
    pub fn token(&self, input: &Value) -> String {
        let made = self.aws(0).flotilla("CreateJoinToken", input);
        made["token"].as_str().expect("a token").to_owned()
    }

    /// A node more, not started yet: its number, and how to start it with this token.
    pub fn newcomer(&mut self, token: &str) -> (usize, process::Builder) {
        let index = self.place();
        (index, self.joining(index, token))
    }

    /// Another node in the place of one that is gone: its name and ports, and an empty folder.
    pub fn replacement(&mut self, index: usize, token: &str) -> process::Builder {
        let fresh = self.folder.path().join(format!("{}-again", self.places[index].name));
        self.places[index].data = fresh;
        self.joining(index, token)
    }

    /// Takes a started newcomer among the nodes.
    pub fn adopt(&mut self, node: Flotilla) {
        self.nodes.push(node);
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// 0 is the founder.
    pub fn node(&self, index: usize) -> &Flotilla {
        &self.nodes[index]
    }

    pub fn node_mut(&mut self, index: usize) -> &mut Flotilla {
        &mut self.nodes[index]
    }

    pub fn name(&self, index: usize) -> &str {
        &self.places[index].name
    }

    /// Where the node hears other nodes, past the shaper.
    pub fn peer_address(&self, index: usize) -> std::net::SocketAddr {
        self.places[index].peer
    }

    /// The network between the nodes.
    ///
    /// # Panics
    /// When it is not shaped.
    pub fn shaper(&self) -> &Shaper {
        self.shaper.as_ref().expect("a cluster that was built with a shaper")
    }

    /// The nodes of a region, those of [`Builder::regions`].
    pub fn in_region(&self, region: &str) -> Vec<usize> {
        (0..self.places.len()).filter(|index| self.places[*index].region.as_deref() == Some(region)).collect()
    }

    /// From now on, from each region to each other one: all that their nodes send each other shares its rate.
    ///
    /// # Panics
    /// When the network is not shaped.
    pub fn link_regions(&self, link: Link) {
        let mut ways: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (from, to) in self.between_regions() {
            let regions = [from, to].map(|node| self.places[node].region.as_deref());
            ways.entry(regions).or_default().push((from, to));
        }
        ways.values().for_each(|ways| self.shaper().set_shared(ways, link));
    }

    /// Bytes of all datagrams so far from nodes of one region to those of another.
    ///
    /// # Panics
    /// When the network is not shaped.
    pub fn crossed_bytes(&self) -> u64 {
        self.between_regions().map(|(from, to)| self.shaper().counts(from, to).passed_bytes).sum()
    }

    /// Both directions of each pair.
    fn between_regions(&self) -> impl Iterator<Item = (NodeIndex, NodeIndex)> {
        let count = self.places.len();
        let pairs = (0..count).flat_map(move |from| (0..count).map(move |to| (from, to)));
        pairs.filter(move |(from, to)| self.places[*from].region != self.places[*to].region)
    }

    /// What the shaper calls the node.
    pub fn link(&self, index: usize) -> NodeIndex {
        index
    }

    /// A client of the node that takes every kind of manifest.
    pub fn client(&self, index: usize) -> Client {
        self.nodes[index].client().with("Accept", ACCEPT_ALL)
    }

    /// Root, at this node.
    ///
    /// # Panics
    /// When the founder left no credentials.
    #[track_caller]
    pub fn aws(&self, index: usize) -> Aws {
        Aws { client: self.nodes[index].client(), ..Aws::root(&self.nodes[0]) }
    }

    /// What the node says of all nodes.
    ///
    /// # Errors
    /// As it answers.
    pub fn nodes_seen_by(&self, index: usize) -> Result<Vec<Value>, AwsError> {
        let listed = self.aws(index).try_flotilla("ListNodes", &json!({}))?;
        Ok(listed["nodes"].as_array().cloned().unwrap_or_default())
    }

    /// The leader as the node sees it, if there is one that lives.
    pub fn leader_seen_by(&self, index: usize) -> Option<usize> {
        let nodes = self.nodes_seen_by(index).ok()?;
        let leader = nodes.iter().find(|node| node["role"] == "LEADER" && node["suspect"] != true)?;
        self.places.iter().position(|place| leader["nodeName"] == place.name.as_str())
    }

    /// Waits for a leader, asking this node.
    ///
    /// # Panics
    /// When there is none in time.
    #[track_caller]
    pub fn leader(&self, asking: usize) -> usize {
        wait_for_some("a leader", SOON, || self.leader_seen_by(asking))
    }

    /// Waits until every node sees every other one active and alive, as many vote as should, and one of them leads.
    ///
    /// # Panics
    /// When that does not come to be.
    #[track_caller]
    pub fn wait_until_whole(&self) {
        let voters = match self.nodes.len() {
            1 | 2 => 1,
            3 | 4 => 3,
            _ => 5,
        };
        for index in 0..self.nodes.len() {
            let mut seen = Vec::new();
            wait_for(&format!("{} to see all nodes, {voters} of them voting", self.name(index)), SOON, || {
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

    /// `SIGKILL`.
    pub fn kill(&mut self, index: usize) {
        self.nodes[index].kill();
    }

    /// After its end, on the same folder and the same ports.
    ///
    /// # Panics
    /// When it does not start.
    #[track_caller]
    pub fn restart(&mut self, index: usize) {
        self.nodes[index].start_again();
    }

    /// Starts a node that ended, without waiting for it to serve: a process of the caller's.
    ///
    /// # Panics
    /// When the program does not start.
    #[track_caller]
    pub fn spawn_again(&self, index: usize) -> std::process::Child {
        let file = self.folder.path().join(format!("{}.toml", self.places[index].name));
        let mut command = std::process::Command::new(&self.builder.program);
        command.arg("serve").arg("--config").arg(file);
        command
            .stdin(std::process::Stdio::null())
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::null());
        command.spawn().expect("the program starts")
    }

    /// A counter over all nodes that live.
    pub fn sum(&self, metric: &str, labels: &[&str]) -> f64 {
        let living = (0..self.nodes.len()).filter(|index| self.nodes[*index].client().connect().is_ok());
        living.filter_map(|index| self.nodes[index].metrics().sum(metric, labels)).sum()
    }
}
