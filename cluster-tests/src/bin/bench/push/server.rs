use std::{
    any::Any,
    env, io,
    path::Path,
    sync::Barrier,
    time::{Duration, Instant},
};

use cluster_tests::{Client, aws::Aws, clients::Registry, cluster, process};
use serde_json::json;

use super::{REPOSITORY, sender::Pusher};
use crate::{
    Effort,
    access::basic,
    machine::{cpu_seconds, sync_disks},
    table::Table,
};

pub const ONE_NODE: &str = "flotilla";
pub const REGISTRY: &str = "docker-registry";
pub const THREE_NODES: &str = "flotilla, three nodes";
/// The same with the binary that `FLOTILLA_RELEASED` names, if that is set.
pub const ONE_RELEASED: &str = "release";
pub const THREE_RELEASED: &str = "release, three nodes";

/// The results of one kind of server, with one value for each round.
pub struct Measured {
    pub name: &'static str,
    pub seconds: Vec<f64>,
    /// The CPU time of all the server's processes.
    pub cpu_seconds: Vec<f64>,
}

/// A new, empty registry. Dropping it stops its processes and deletes its data.
struct Server {
    nodes: Vec<Node>,
    _running: Box<dyn Any>,
}

struct Node {
    client: Client,
    /// The value of the `Authorization` header.
    authorization: Option<String>,
    pid: u32,
}

/// Measures `work` on each server in `names`, in every round. `clients` threads run `work` in parallel, each with its
/// own index. Servers that are not installed are skipped.
pub fn measure_servers(
    names: &[&'static str],
    flotilla: &Path,
    effort: Effort,
    clients: usize,
    work: impl Fn(usize, &mut Pusher) -> io::Result<()> + Sync,
) -> Vec<Measured> {
    let mut all: Vec<_> =
        names.iter().map(|&name| Measured { name, seconds: Vec::new(), cpu_seconds: Vec::new() }).collect();
    for _ in 0..effort.rounds {
        for Measured { name, seconds, cpu_seconds } in &mut all {
            let Some(server) = Server::start(name, flotilla) else { continue };
            sync_disks();
            let before = server.cpu_seconds();
            let took = server.run_clients(clients, |client, sender| {
                work(client, sender).unwrap_or_else(|error| panic!("{name}: {error}"));
            });
            cpu_seconds.push(server.cpu_seconds() - before);
            seconds.push(took.as_secs_f64());
            // Print progress, because all rounds together take many minutes.
            println!("{name}: {:.1} s", took.as_secs_f64());
        }
    }
    all.retain(|measured| !measured.seconds.is_empty());
    all
}

/// Adds a note on the durability that each compared server guarantees when it acknowledges a push.
pub fn note_durability(table: &mut Table) {
    table.note(
        "Pushes: before flotilla says 201 the blob, its piece hashes, their names and the entry of the log are on the disk \
         (fsync); on three nodes, on two of them. docker-registry syncs the bytes of its files and not the folders with their \
         names, so that a loss of power may take what it has acknowledged. Each blob is sent as docker does it (POST, PATCH, \
         PUT), to servers that are empty at the start of a round."
            .to_owned(),
    );
}

impl Server {
    /// Starts the server called `name`. Returns `None` if it is not installed.
    fn start(name: &str, flotilla: &Path) -> Option<Self> {
        Some(match name {
            ONE_RELEASED => Self::start(ONE_NODE, env::var_os("FLOTILLA_RELEASED")?.as_ref())?,
            THREE_RELEASED => Self::start(THREE_NODES, env::var_os("FLOTILLA_RELEASED")?.as_ref())?,
            REGISTRY => {
                let registry = Registry::start(&Registry::find()?);
                let node = Node { client: Client::new(&registry.url()), authorization: None, pid: registry.pid() };
                Self { nodes: vec![node], _running: Box::new(registry) }
            }
            THREE_NODES => {
                let cluster = cluster::Builder::new(flotilla, 3).start();
                let nodes = (0..3).map(|at| Node::of(&cluster.aws(at), cluster.node(at).pid())).collect();
                Self::with_repository(&cluster.aws(0), nodes, Box::new(cluster))
            }
            _ => {
                let node = process::Builder::new(flotilla).arg("--no-default-rules").start();
                let root = Aws::root(&node);
                Self::with_repository(&root, vec![Node::of(&root, node.pid())], Box::new(node))
            }
        })
    }

    fn with_repository(root: &Aws, nodes: Vec<Node>, running: Box<dyn Any>) -> Self {
        root.ecr("CreateRepository", &json!({"repositoryName": REPOSITORY}));
        Self { nodes, _running: running }
    }

    /// Runs `work` on `clients` threads, spread over the nodes. Returns the time until the last one ends.
    fn run_clients(&self, clients: usize, work: impl Fn(usize, &mut Pusher) + Sync) -> Duration {
        let sender = |client: usize| {
            let Node { client, authorization, .. } = &self.nodes[client % self.nodes.len()];
            Pusher::new(client, authorization.clone()).expect("a server that listens")
        };
        // Connect all clients before starting any thread. If a connection failed later, the started threads would wait
        // at the barrier forever.
        let senders: Vec<_> = (0..clients).map(sender).collect();
        let (barrier, work) = (&Barrier::new(clients + 1), &work);
        std::thread::scope(|scope| {
            let begin = |(client, mut sender)| {
                scope.spawn(move || {
                    barrier.wait();
                    work(client, &mut sender);
                })
            };
            let all: Vec<_> = senders.into_iter().enumerate().map(begin).collect();
            barrier.wait();
            let start = Instant::now();
            for one in all {
                one.join().expect("a client that is served");
            }
            start.elapsed()
        })
    }

    /// Returns the total CPU time of all nodes.
    fn cpu_seconds(&self) -> f64 {
        self.nodes.iter().map(|node| cpu_seconds(node.pid)).sum()
    }
}

impl Node {
    fn of(root: &Aws, pid: u32) -> Self {
        let authorization = Some(basic(&root.access_key_id, &root.secret));
        Self { client: root.client.clone(), authorization, pid }
    }
}
