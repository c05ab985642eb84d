//! A cluster with two upstreams, and checks of where an agent gets its bytes.

use std::{ops::Deref, path::PathBuf};

use cluster_tests::{
    Agent, Client, Cluster, Content, Upstream, agent,
    http::Connection,
    process::files_below,
    upstream::{Fault, On, Times},
    wait_for,
};

use crate::support::{
    cluster::{change_and_wait, cluster_with_hub},
    common::{DOCKER_HUB, MIB, WAIT_TIMEOUT, assert_complete, blob_path, create_rule},
    damage::start_accepting_pushes,
};

const ADDED_HOST: &str = "registry.example";
/// The repository `team/app` of the operator-added host.
pub const ADDED_APP: &str = "added/team/app";
/// Number of bytes of a paused blob that reach an agent: the upstream pauses within the next piece.
pub const BEFORE_PAUSE: u64 = 2 * MIB;

/// A cluster that accepts pushes, and has the rules `docker-hub` and `added`.
pub struct Site {
    pub hub: Upstream,
    pub added: Upstream,
    pub cluster: Cluster,
}

impl Deref for Site {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Site {
    pub fn start(nodes: usize) -> Self {
        Self::with_config(nodes, "")
    }

    pub fn with_config(nodes: usize, config: &str) -> Self {
        let (hub, added) = (Upstream::start(), Upstream::start());
        let config = format!("[rules]\nallowed_upstreams = [\"{ADDED_HOST}\"]\n{config}");
        let cluster =
            start_accepting_pushes(cluster_with_hub(&hub, nodes).upstream(ADDED_HOST, &added).config(&config));
        change_and_wait(&cluster, 0, |aws| {
            create_rule(aws, "docker-hub", DOCKER_HUB);
            create_rule(aws, "added", ADDED_HOST);
        });
        Self { hub, added, cluster }
    }

    /// Returns a builder for an agent whose only endpoint is `node`.
    pub fn agent_of(&self, node: usize) -> agent::Builder {
        agent::Builder::new(crate::FLOTILLA, &[self.node(node).endpoint().to_owned()])
    }

    /// Starts agents that take the nodes in turn.
    pub fn agents<const N: usize>(&self) -> [Agent; N] {
        std::array::from_fn(|number| self.agent_of(number % self.len()).start())
    }

    /// Adds a blob to the hub's `library/app`.
    pub fn cold_blob(&self, seed: u64, len: u64) -> Content {
        let blob = Content::seeded(seed, len);
        self.hub.put_blob("library/app", &blob);
        blob
    }

    /// Pulls a blob that the agent must serve from its cache.
    #[track_caller]
    pub fn assert_cached(&self, agent: &Agent, repository: &str, blob: &Content) {
        wait_until_idle(agent);
        let reported = || self.sum("flotilla_agent_bytes_total", &["source=\"cache\""]);
        let expected = reported() + blob.len() as f64;
        assert_eq!(source_of(agent, repository, blob), Source::NoFill);
        wait_for("the agent to report the hit", WAIT_TIMEOUT, || reported() >= expected);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Nodes,
    Agents,
    Both,
    /// The blob was cached, or it passed through.
    NoFill,
}

/// Returns the bytes that the agent's fills have received from other agents, and from nodes.
pub fn received(agent: &Agent) -> [u64; 2] {
    ["source=\"agents\"", "source=\"nodes\""].map(|source| count(agent, "received_bytes", &[source]))
}

/// Returns the agent's counter `flotilla_agent_NAME_total`.
#[track_caller]
pub fn count(agent: &Agent, name: &str, labels: &[&str]) -> u64 {
    agent.metrics().sum(&format!("flotilla_agent_{name}_total"), labels).expect("a counter of the agent") as u64
}

/// Pulls a blob anonymously, verifies it, and returns where the agent got it.
#[track_caller]
pub fn source_of(agent: &Agent, repository: &str, blob: &Content) -> Source {
    let before = received(agent);
    assert_complete(&agent.client().fetch(&blob_path(repository, blob), &[]), blob);
    source_since(agent, before)
}

/// Returns the source of what the agent has [`received`] since `before`.
pub fn source_since(agent: &Agent, before: [u64; 2]) -> Source {
    let now = received(agent);
    match (now[0] > before[0], now[1] > before[1]) {
        (true, true) => Source::Both,
        (true, false) => Source::Agents,
        (false, true) => Source::Nodes,
        (false, false) => Source::NoFill,
    }
}

#[track_caller]
pub fn wait_until_idle(agent: &Agent) {
    let fills = || agent.metrics().sum("flotilla_agent_fills_in_flight", &[]);
    wait_for("the agent's fills to end", WAIT_TIMEOUT, || fills() == Some(0.0));
}

/// Returns the agent's files for the blob, without those of its hashes.
pub fn files_of(agent: &Agent, blob: &Content) -> Vec<PathBuf> {
    let mut files = files_below(agent.data());
    files.retain(|file| file.file_stem().is_some_and(|stem| *stem == *blob.digest().replace(':', "-")));
    files.retain(|file| file.extension().is_none_or(|extension| extension == "enc"));
    files
}

/// Makes the upstream hold back the end of the blob until it is healed. See [`BEFORE_PAUSE`].
pub fn pause(upstream: &Upstream, blob: &Content) {
    let fault = Fault::Pause { after_bytes: BEFORE_PAUSE + MIB / 2 };
    upstream.fault(On::blob(blob.digest()).by("GET"), Times::Always, fault);
}

/// A response of 200 whose body is being read.
pub struct Download {
    connection: Connection,
    pub body: Vec<u8>,
}

impl Download {
    #[track_caller]
    pub fn begin(client: &Client, repository: &str, blob: &Content, headers: &[(&str, &str)]) -> Self {
        let mut connection = client.connect().unwrap();
        assert_eq!(connection.send("GET", &blob_path(repository, blob), headers, b"").unwrap().status, 200);
        Self { connection, body: Vec::new() }
    }

    /// Begins an anonymous download of a paused blob, and reads its first piece.
    #[track_caller]
    pub fn until_pause(agent: &Agent, repository: &str, blob: &Content) -> Self {
        let mut download = Self::begin(&agent.client(), repository, blob, &[]);
        assert!(download.read_up_to(MIB), "the response ended after {} B", download.body.len());
        download
    }

    /// Reads until the body has `len` bytes. Returns `false` if it ends earlier.
    pub fn read_up_to(&mut self, len: u64) -> bool {
        let mut buffer = vec![0; 64 << 10];
        while (self.body.len() as u64) < len {
            let Ok(read @ 1..) = self.connection.read_body(&mut buffer) else { return false };
            self.body.extend_from_slice(&buffer[..read]);
        }
        true
    }

    #[track_caller]
    pub fn finish(mut self, blob: &Content) {
        assert!(self.read_up_to(blob.len()), "the response ended after {} B", self.body.len());
        assert!(self.body == blob.bytes(), "wrong bytes");
    }
}
