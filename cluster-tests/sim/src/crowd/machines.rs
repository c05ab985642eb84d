//! Simulates machines that pull through agents. They run the real code for tickets, links, verification and the
//! cache, and the nodes run the real tracker. There is no HTTP or TLS, and every caller is allowed.

use std::{
    collections::BTreeMap,
    future::pending,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Weak},
    time::Duration,
};

use flotilla_agent::{Agent, AgentParts, AskError, Connection, Message, Network, NodeReply, Nodes};
use flotilla_base::{ByteLen, ByteRange, NodeId};
use flotilla_fleet::{AllowedBlob, Ask, Key, Partner, Reply};
use flotilla_runtime::{Blocking, BoxFuture, ByteStream, Host, MemoryDisk, TaskGate, Tasks};
use flotilla_transfer::{Blob, BlobRequest};
use futures_util::{SinkExt, StreamExt, sink, stream};
use parking_lot::Mutex;
use prometheus_client::{encoding::text::encode, registry::Registry};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, sleep_until},
};

use super::{Crowd, PARALLEL_LAYERS, UPSTREAM, disk::PatternDisk, zone_of};
use crate::{bandwidth::DELAY, rng::SeededRng};

/// The id of the first machine. Nodes have lower ones.
pub const FIRST_MACHINE: u64 = 1_000;
/// The bytes that HTTP, TLS and TCP add to a node's answer.
const ANSWER_OVERHEAD_BYTES: usize = 600;
/// The same for a message between agents.
const MESSAGE_OVERHEAD_BYTES: usize = 150;
/// Number of chunks that a node's stream has on their way.
const CHUNKS_IN_FLIGHT: usize = 4;
/// How long a connection to a dead node takes to fail.
const DEAD_NODE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineFault {
    /// The machine is off, so it does not even refuse connections.
    Dead,
    /// The agent sends wrong bytes to other agents.
    Lies,
    /// The agent answers other agents, but sends them no bytes.
    Stalls,
    /// A firewall drops all packets between this machine and other machines.
    CutOff,
}

type Machine = (Arc<Agent>, Tasks, TaskGate);

/// The machines around a [`Crowd`] of nodes. Each reaches a random node, as through a load balancer.
pub struct Machines {
    pub crowd: Crowd,
    agents: Mutex<BTreeMap<NodeId, Machine>>,
    faults: Mutex<BTreeMap<NodeId, MachineFault>>,
    metrics: Mutex<Vec<Registry>>,
    rng: SeededRng,
}

fn address_of(machine: NodeId) -> SocketAddr {
    (Ipv4Addr::from_bits(machine.0 as u32), 1).into()
}

impl Machines {
    /// Starts `count` agents, each behind a link of `bytes_per_second`.
    pub async fn start(crowd: Crowd, count: u64, bytes_per_second: u64, seed: u64) -> Arc<Self> {
        Self::start_limited(crowd, count, bytes_per_second, None, seed).await
    }

    /// Like [`Machines::start`], with a limit on what each agent sends per second.
    pub async fn start_limited(
        crowd: Crowd,
        count: u64,
        bytes_per_second: u64,
        upload_limit: Option<ByteLen>,
        seed: u64,
    ) -> Arc<Self> {
        let (agents, faults, metrics) = Default::default();
        let all = Arc::new(Self { crowd, agents, faults, metrics, rng: SeededRng::new(seed) });
        for id in (FIRST_MACHINE..FIRST_MACHINE + count).map(NodeId) {
            all.crowd.bandwidth.set_rate(id, bytes_per_second);
            let gate = TaskGate::default();
            let tasks = Tasks::with_gate(gate.clone());
            let disk = Arc::new(PatternDisk { disk: MemoryDisk::default(), pattern: all.crowd.pattern.clone() });
            let (entropy, blocking) = (all.rng.entropy(), Blocking::Inline);
            let parts = AgentParts {
                host: Host { entropy, blocking, disk, tasks: tasks.clone(), ..Host::system() },
                network: Arc::new(Link { all: Arc::downgrade(&all), from: id }),
                folder: "/agent".into(),
                cache_size: ByteLen::gib(1),
                upload_limit,
                zone: format!("z{}", zone_of(id)),
            };
            let mut registry = Registry::default();
            let agent = Agent::new(parts, &mut registry).await.expect("a disk in memory");
            all.metrics.lock().push(registry);
            all.agents.lock().insert(id, (agent, tasks, gate));
        }
        all
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.agents.lock().keys().copied().collect()
    }

    pub fn set_fault(&self, machine: NodeId, fault: MachineFault) {
        self.faults.lock().insert(machine, fault);
        if fault == MachineFault::Dead {
            self.agents.lock()[&machine].2.kill();
        }
    }

    /// Fills the machine's link with `bytes` of other traffic, behind which all of its own waits.
    pub fn jam(&self, machine: NodeId, bytes: u64) {
        self.crowd.bandwidth.book(UPSTREAM, machine, bytes, Instant::now());
    }

    /// Returns how often an agent has blamed a partner as slow.
    pub fn blamed_as_slow(&self) -> u64 {
        let of_agent = |registry: &Registry| {
            let mut text = String::new();
            encode(&mut text, registry).expect("a string takes any text");
            let count = text.lines().find_map(|line| line.split_once(r#"{reason="slow"} "#)?.1.parse::<u64>().ok());
            count.expect("a count of slow partners")
        };
        self.metrics.lock().iter().map(of_agent).sum()
    }

    fn has_fault(&self, machine: NodeId, fault: MachineFault) -> bool {
        self.faults.lock().get(&machine) == Some(&fault)
    }

    /// Like [`Crowd::pull`], through the agent of `machine`. Every layer must be large enough to be shared.
    pub fn pull(
        self: &Arc<Self>,
        machine: NodeId,
        layers: &[BlobRequest],
        delay: Duration,
    ) -> oneshot::Receiver<Duration> {
        let ((agent, tasks, _), (sender, receiver)) = (self.agents.lock()[&machine].clone(), oneshot::channel());
        let node = self.random_node();
        let pulls: Vec<_> =
            layers.iter().map(|blob| Pull { all: Arc::downgrade(self), machine, node, blob: blob.clone() }).collect();
        tasks.spawn("client", async move {
            sleep(delay).await;
            let began = Instant::now();
            let pulls = stream::iter(pulls).map(|pull| Box::pin(pull.run(agent.clone())));
            if pulls.buffer_unordered(PARALLEL_LAYERS).all(|read| std::future::ready(read.is_some())).await {
                let _ = sender.send(began.elapsed());
            }
        });
        receiver
    }

    fn random_node(&self) -> NodeId {
        NodeId(1 + self.rng.below(self.crowd.nodes.len()) as u64)
    }

    /// Sends a node's `body` over the links of both ends. It falls silent once the node's `gate` has killed it.
    fn send(&self, (from, to): (NodeId, NodeId), gate: TaskGate, mut body: ByteStream) -> ByteStream {
        let links = self.crowd.bandwidth.clone();
        let chunks = stream::poll_fn(move |cx| body.poll_chunk(cx)).map(move |chunk| {
            let len = chunk.as_ref().map_or(0, |bytes| bytes.len() as u64);
            let sent = gate.is_open().then(|| links.book(from, to, len, Instant::now()));
            async move {
                let Some(sent) = sent else { return pending().await };
                sleep_until(sent + DELAY).await;
                chunk
            }
        });
        ByteStream::new(chunks.buffered(CHUNKS_IN_FLIGHT))
    }

    /// Returns the two ends of one direction of a connection.
    fn pipe(self: &Arc<Self>, from: NodeId, to: NodeId) -> Connection {
        let (all, (queue, queued)) = (self.clone(), mpsc::unbounded_channel());
        let sender = sink::unfold((), move |(), mut message| {
            let mut len = MESSAGE_OVERHEAD_BYTES;
            if let Message::Block { bytes, .. } = &mut message {
                len += bytes.len();
                if all.has_fault(from, MachineFault::Lies) {
                    *bytes = bytes.iter().map(|byte| !byte).collect();
                }
            }
            if len == MESSAGE_OVERHEAD_BYTES || !all.has_fault(from, MachineFault::Stalls) {
                let _ = queue.send((all.crowd.bandwidth.book(from, to, len as u64, Instant::now()) + DELAY, message));
            }
            std::future::ready(Ok(()))
        });
        let receiver = stream::unfold((self.clone(), queued), move |(all, mut queued)| async move {
            let next = queued.recv().await;
            if all.has_fault(from, MachineFault::Dead) {
                pending::<()>().await;
            }
            let (arrival, message) = next?;
            sleep_until(arrival).await;
            Some((Ok(message), (all, queued)))
        });
        Connection {
            sender: Box::pin(sender.with_flat_map(|all: Vec<Message>| stream::iter(all).map(Ok))),
            receiver: receiver.boxed(),
            round_trip: 3 * DELAY,
        }
    }
}

/// One client's pull of one blob.
#[derive(Clone)]
struct Pull {
    all: Weak<Machines>,
    machine: NodeId,
    /// The node to which the machine keeps connections.
    node: NodeId,
    blob: BlobRequest,
}

impl Pull {
    /// Returns `None` if the pull fails. The disk has already checked every byte.
    async fn run(self, agent: Arc<Agent>) -> Option<()> {
        let opening = agent.prepare(self.blob.digest, None).await;
        let NodeReply::Answer(answer) = self.ask(&opening.ask, 0).await.ok()? else { return None };
        let mut rest = ByteRange { start: 0, end: answer.len.0 };
        let mut download = Box::pin(agent.open(opening, *answer, rest, Arc::new(self))).await?;
        while rest.start < rest.end {
            rest.start += download.chunk().await?.len() as u64;
        }
        Some(())
    }

    /// Sends `ask` to `node`, and returns `None` if that node is dead.
    async fn ask_at(&self, all: &Arc<Machines>, id: NodeId, ask: Ask) -> Option<NodeReply> {
        let (node, (sender, receiver)) = (all.crowd.node(id), oneshot::channel());
        let (transfer, fleet, blob) = (node.transfer.clone(), node.fleet.clone(), self.blob.clone());
        let client = address_of(self.machine).ip();
        sleep(DELAY).await;
        node.tasks.spawn("ask", async move {
            if let Ask::Done { contact, received, obstacle, .. } = ask {
                fleet.count(contact, client, received, obstacle, None).await;
                return drop(sender.send(Reply::Empty));
            }
            let blob = BlobRequest { is_for_agent: true, ..blob };
            let Ok(Blob::Local(reader)) = Box::pin(transfer.open(&blob)).await else { return };
            let allowed =
                AllowedBlob { reader, repository: "app".to_owned(), is_proven: true, is_encrypted: false, client };
            drop(sender.send(Box::pin(fleet.serve(ask, allowed)).await));
        });
        let (reply, len) = match receiver.await.ok()? {
            Reply::Answer(answer) => {
                let len = serde_json::to_vec(&answer).expect("an answer encodes").len();
                (NodeReply::Answer(Box::new(answer)), len)
            }
            Reply::Stream(body) => (NodeReply::Stream(all.send((id, self.machine), node.gate.clone(), body)), 0),
            Reply::Empty | Reply::Plain => (NodeReply::Empty, 0),
        };
        sleep_until(
            all.crowd.bandwidth.book(id, self.machine, (len + ANSWER_OVERHEAD_BYTES) as u64, Instant::now()) + DELAY,
        )
        .await;
        Some(reply)
    }
}

impl Nodes for Pull {
    fn ask(&self, ask: &Ask, attempt: usize) -> BoxFuture<'static, Result<NodeReply, AskError>> {
        let (pull, ask) = (self.clone(), ask.clone());
        Box::pin(async move {
            let all = pull.all.upgrade().ok_or_else(|| AskError::Failed("the simulation has ended".to_owned()))?;
            let mut node = if attempt == 0 { pull.node } else { all.random_node() };
            loop {
                if let Some(reply) = pull.ask_at(&all, node, ask.clone()).await {
                    return Ok(reply);
                }
                sleep(DEAD_NODE_TIMEOUT).await;
                node = all.random_node();
            }
        })
    }
}

/// The network as one machine sees it.
struct Link {
    all: Weak<Machines>,
    from: NodeId,
}

impl Network for Link {
    fn identity(&self) -> BoxFuture<'_, (SocketAddr, Key)> {
        Box::pin(std::future::ready((address_of(self.from), Key([0; 32]))))
    }

    fn connect(&self, partner: &Partner) -> BoxFuture<'static, io::Result<Connection>> {
        let SocketAddr::V4(address) = partner.address else { unreachable!("all machines have IPv4") };
        let (all, from, to) = (self.all.upgrade(), self.from, NodeId(address.ip().to_bits().into()));
        Box::pin(async move {
            let all = all.ok_or(io::ErrorKind::NotConnected)?;
            let is_cut = [from, to].iter().any(|machine| all.has_fault(*machine, MachineFault::CutOff));
            if is_cut || all.has_fault(to, MachineFault::Dead) {
                pending::<()>().await;
            }
            // TCP and TLS take a round trip each.
            sleep(4 * DELAY).await;
            let (mut own, mut other) = (all.pipe(from, to), all.pipe(to, from));
            std::mem::swap(&mut own.receiver, &mut other.receiver);
            let (agent, tasks, _) = all.agents.lock()[&to].clone();
            tasks.spawn_for_request("link", Box::pin(agent.serve(other)));
            Ok(own)
        })
    }
}
