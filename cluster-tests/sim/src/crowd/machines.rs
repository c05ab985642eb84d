//! Simulates machines that pull through agents. They run the real code for tickets, parents, verification and the
//! cache, and the nodes run the real tracker. There is no HTTP or TLS, and every caller is allowed.

use std::{
    collections::BTreeMap,
    future::pending,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_agent::{
    Agent, AgentParts, AskError, Connection, KEPT_WAYS, Network, NodeReply, Nodes, ParentReply, Request,
};
use flotilla_base::{ByteLen, NodeId};
use flotilla_fleet::{AllowedBlob, Ask, Key, Parent, Reply};
use flotilla_runtime::{Blocking, BoxFuture, ByteStream, Host, MemoryDisk, TaskGate, Tasks};
use flotilla_storage::PIECE_BYTES;
use flotilla_transfer::{Blob, BlobRequest};
use futures_util::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, sleep_until},
};

use super::{
    Crowd, PARALLEL_LAYERS,
    disk::PatternDisk,
    sending::{RECORD_BYTES, Sending},
    zone_of,
};
use crate::{bandwidth::DELAY, rng::SeededRng};

/// The id of the first machine. Nodes have lower ones.
pub const FIRST_MACHINE: u64 = 1_000;
/// The bytes that HTTP, TLS and TCP add to a node's answer.
const ANSWER_OVERHEAD_BYTES: usize = 600;
/// A client looks at its blob as soon as that could be complete at this rate, which no link has.
const MAX_RATE: f64 = 20e6;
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
    rng: SeededRng,
    bytes_per_second: u64,
    batch_bytes: AtomicUsize,
}

fn address_of(machine: NodeId) -> SocketAddr {
    (Ipv4Addr::from_bits(machine.0 as u32), 1).into()
}

impl Machines {
    /// Starts `count` agents, each behind a link of `bytes_per_second`.
    pub async fn start(crowd: Crowd, count: u64, bytes_per_second: u64, seed: u64) -> Arc<Self> {
        let all = Arc::new(Self {
            crowd,
            agents: Mutex::default(),
            faults: Mutex::default(),
            rng: SeededRng::new(seed),
            bytes_per_second,
            batch_bytes: AtomicUsize::new(RECORD_BYTES),
        });
        for id in (FIRST_MACHINE..FIRST_MACHINE + count).map(NodeId) {
            all.crowd.bandwidth.set_rate(id, bytes_per_second);
            let gate = TaskGate::default();
            let tasks = Tasks::with_gate(gate.clone());
            let disk = Arc::new(PatternDisk { disk: MemoryDisk::default(), pattern: all.crowd.pattern.clone() });
            let (entropy, blocking) = (all.rng.entropy(), Blocking::Inline);
            let parts = AgentParts {
                host: Host { entropy, blocking, disk, tasks: tasks.clone(), ..Host::system() },
                network: Arc::new(Link { all: Arc::downgrade(&all), from: id, to: id }),
                folder: "/agent".into(),
                cache_size: ByteLen::gib(1),
                zone: format!("z{}", zone_of(id)),
            };
            let agent = Agent::new(parts, &mut Registry::default()).await.expect("a disk in memory");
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
        let nodes = std::array::from_fn(|_| self.random_node());
        let pulls: Vec<_> =
            layers.iter().map(|blob| Pull { all: Arc::downgrade(self), machine, nodes, blob: blob.clone() }).collect();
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

    /// Makes the links deliver 256 KiB at a time, which simulates thousands of agents several times faster. Each batch
    /// arrives when its last record would have, given that an agent forwards each record as it arrives.
    pub fn deliver_in_batches(&self) {
        self.batch_bytes.store(256 << 10, Ordering::Relaxed);
    }

    /// Sends `body`, which starts at the blob's `offset`, over the links of `from` and `to`. The stream falls silent
    /// once the sender's `gate` has killed it.
    fn send(&self, (from, to): (NodeId, NodeId), gate: TaskGate, offset: u64, mut body: ByteStream) -> ByteStream {
        let (links, pattern) = (self.crowd.bandwidth.clone(), self.crowd.pattern.clone());
        let (batch_bytes, bytes_per_second) = (self.batch_bytes.load(Ordering::Relaxed), self.bytes_per_second);
        // A sender may look at its body again after the end.
        let body = ByteStream::new(stream::poll_fn(move |cx| body.poll_chunk(cx)).fuse());
        let (ready, link_free) = (None, Instant::now());
        let sending =
            Sending { links, from, to, gate, body, pattern, offset, batch_bytes, bytes_per_second, ready, link_free };
        ByteStream::new(stream::unfold(Box::new(sending), async |mut sending| {
            Some((Ok(sending.next().await?), sending))
        }))
    }
}

/// One client's pull of one blob.
#[derive(Clone)]
struct Pull {
    all: Weak<Machines>,
    machine: NodeId,
    /// The nodes to which the machine keeps connections.
    nodes: [NodeId; KEPT_WAYS],
    blob: BlobRequest,
}

impl Pull {
    /// Returns `None` if the pull fails. The disk has already checked every byte.
    async fn run(self, agent: Arc<Agent>) -> Option<()> {
        let opening = agent.prepare(self.blob.digest).await;
        let NodeReply::Answer(answer) = self.ask(&opening.ask, 0).await.ok()? else { return None };
        let reader = agent.open(opening, *answer, Arc::new(self)).await?;
        // Waking the client for every unit would slow down the simulation of thousands.
        loop {
            if let Some(has_matched) = reader.matched().now_or_never() {
                return has_matched.then_some(());
            }
            let missing = reader.len().0.saturating_sub(reader.readable().0 + PIECE_BYTES);
            sleep(Duration::from_secs_f64(missing as f64 / MAX_RATE) + 10 * DELAY).await;
        }
    }

    /// Sends `ask` to `node`, and returns `None` if that node is dead.
    async fn ask_at(&self, all: &Arc<Machines>, id: NodeId, ask: Ask) -> Option<NodeReply> {
        let (node, (sender, receiver)) = (all.crowd.node(id), oneshot::channel());
        let (transfer, fleet, blob) = (node.transfer.clone(), node.fleet.clone(), self.blob.clone());
        let client = address_of(self.machine).ip();
        let offset = if let Ask::Feed { from, .. } = ask { from } else { 0 };
        sleep(DELAY).await;
        node.tasks.spawn("ask", async move {
            if let Ask::Done { contact, received } = ask {
                fleet.count(contact, client, received).await;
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
            Reply::Feed { body, .. } => {
                (NodeReply::Feed(all.send((id, self.machine), node.gate.clone(), offset, body)), 0)
            }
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
            let mut node = pull.nodes.get(attempt).copied().unwrap_or_else(|| all.random_node());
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

/// The way from one machine to another. As a machine's [`Network`], it leads to the machine itself.
struct Link {
    all: Weak<Machines>,
    from: NodeId,
    to: NodeId,
}

impl Network for Link {
    fn identity(&self) -> BoxFuture<'_, (SocketAddr, Key)> {
        Box::pin(std::future::ready((address_of(self.from), Key([0; 32]))))
    }

    fn connect(&self, parent: &Parent) -> BoxFuture<'static, io::Result<Box<dyn Connection>>> {
        let SocketAddr::V4(address) = parent.address else { unreachable!("all machines have IPv4") };
        let link = Self { all: self.all.clone(), from: self.from, to: NodeId(address.ip().to_bits().into()) };
        Box::pin(async move {
            let all = link.all.upgrade().ok_or(io::ErrorKind::NotConnected)?;
            let is_cut = [link.from, link.to].iter().any(|machine| all.has_fault(*machine, MachineFault::CutOff));
            if is_cut || all.has_fault(link.to, MachineFault::Dead) {
                pending::<()>().await;
            }
            sleep(2 * DELAY).await;
            Ok(Box::new(link) as _)
        })
    }
}

impl Connection for Link {
    fn call(self: Box<Self>, request: Request) -> BoxFuture<'static, io::Result<(ParentReply, ByteStream)>> {
        Box::pin(async move {
            let all = self.all.upgrade().ok_or(io::ErrorKind::NotConnected)?;
            let ((agent, tasks, gate), (sender, receiver)) = (all.agents.lock()[&self.to].clone(), oneshot::channel());
            let offset = request.from;
            // The TLS handshake takes a round trip.
            sleep(3 * DELAY).await;
            tasks.spawn("serve", async move { drop(sender.send(Box::pin(agent.serve(request)).await)) });
            let Ok((reply, mut units)) = receiver.await else { return pending().await };
            if all.has_fault(self.to, MachineFault::Lies) {
                let chunks = stream::poll_fn(move |cx| units.poll_chunk(cx));
                let spoil =
                    |chunk: Bytes| if chunk.len() > 4_096 { chunk.iter().map(|byte| !byte).collect() } else { chunk };
                units = ByteStream::new(chunks.map(move |chunk| chunk.map(spoil)));
            } else if all.has_fault(self.to, MachineFault::Stalls) {
                units = ByteStream::new(stream::poll_fn(move |_| {
                    let _keeps_its_place = &units;
                    std::task::Poll::Pending
                }));
            }
            let units = all.send((self.to, self.from), gate, offset, units);
            sleep(DELAY).await;
            Ok((reply, units))
        })
    }
}
