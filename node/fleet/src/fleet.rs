//! Answers agents' asks. Bytes come from this node's copy of the blob, and places from the blob's tracker.

mod protocol;

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, ByteRange, NodeId};
use flotilla_oci::Digest;
use flotilla_peer::{Health, Peers};
use flotilla_placement::{MAX_OWNERS, RingKey};
use flotilla_runtime::{ByteStream, Flight, Host, Published, SingleFlight, StreamError};
use flotilla_state::View;
use flotilla_storage::{PIECE_BYTES, Piece, UNIT_BYTES};
use flotilla_transfer::Reader;
use futures_util::{future::join_all, stream};
use parking_lot::Mutex;
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use tokio::time::timeout;

use self::protocol::{AvoidMachine, CountAgent, PlaceAgent, TakeCensus};
use crate::{
    Answer, Ask, Contact, FleetOverview, Key, Place, Received,
    census::{Census, Report},
    messages::MAX_HASHES,
    metrics::Metrics,
    tracker::{Machine, PlaceRequest, Tracker},
    unit_stream,
    units::stream_len,
};

/// A blob up to this size is sent as to any client. A place and a handshake would cost a good part of that.
const MAX_UNSHARED: ByteLen = ByteLen::kib(32);
/// From this many agents on, their hashes would take a noticeable part of the link that feeds the first of them.
const MANY_AGENTS: usize = 32;
/// Maximum time that an ask waits for a piece.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// The dependencies of a [`Fleet`].
pub struct FleetParts {
    pub node: NodeId,
    pub host: Host,
    pub peers: Peers,
    pub view: Published<View>,
    pub health: Published<Health>,
}

/// A blob that the agent's caller has just been allowed to read.
pub struct AllowedBlob {
    pub reader: Reader,
    pub repository: String,
    /// Whether the caller may get the blob's bytes from any source, and not only from the repository's origin.
    pub is_proven: bool,
    pub is_encrypted: bool,
    pub client: IpAddr,
}

pub enum Reply {
    Answer(Answer),
    /// The blob's [`unit_stream`].
    Feed {
        len: u64,
        body: ByteStream,
    },
    /// The node declines to send the blob, or the ask needs no answer.
    Empty,
    /// The node sends the blob as to any client.
    Plain,
}

/// One node's share of the work for all agents.
pub struct Fleet {
    parts: FleetParts,
    tracker: Mutex<Tracker>,
    census: Census,
    /// The blobs that this node is sending to an agent.
    feeds: SingleFlight<Digest, ()>,
    fed_bytes: Counter,
}

impl Fleet {
    pub fn new(parts: FleetParts, registry: &mut Registry) -> Arc<Self> {
        let metrics = Metrics::register(registry);
        let (census, fed_bytes) = (Census::new(metrics.clone()), metrics.fed_bytes);
        Arc::new(Self { parts, tracker: Mutex::default(), census, feeds: SingleFlight::default(), fed_bytes })
    }

    /// Answers an ask about `blob`. Cancel safe.
    pub async fn serve(&self, ask: Ask, blob: AllowedBlob) -> Reply {
        let AllowedBlob { reader, repository, is_proven, is_encrypted, client } = blob;
        let len = reader.len();
        let plain = |reader: Reader| {
            reader.hurry();
            Reply::Plain
        };
        let Some(stored) = reader.stored().filter(|_| len > MAX_UNSHARED) else { return plain(reader) };
        let (from, placing) = match ask {
            Ask::Open { cache, .. } if len > cache => return plain(reader),
            Ask::Open { contact, .. } => (Some(0), contact.map(|contact| (contact, false, Vec::new()))),
            Ask::Place { contact, keeps_rank, skipped } => (None, Some((contact, keeps_rank, skipped))),
            Ask::Hashes { from } => {
                let pieces = len.0.div_ceil(PIECE_BYTES) as usize;
                let _ = timeout(MAX_WAIT, reader.piece_hashes(from.saturating_add(1).min(pieces))).await;
                (Some(from), None)
            }
            Ask::Feed { from, insists, wait_ms } => {
                return self.feed(reader, from, insists, Duration::from_millis(wait_ms).min(MAX_WAIT)).await;
            }
            Ask::Pass {} => return plain(reader),
            Ask::Done { .. } => return Reply::Empty,
        };
        let is_proven = is_proven || stored.is_verified();
        let unproven_for = (!is_proven).then(|| repository.clone());
        let mut place = None;
        if let Some((contact, keeps_rank, skipped)) = placing {
            let digest = *reader.digest();
            let request = PlaceRequest { digest, len, repository, is_proven, client, contact, keeps_rank, skipped };
            place = Some(self.place(&request).await);
        }
        let is_head = self.head(RingKey::of(&reader.digest().hash())) == self.parts.node;
        let is_busy = is_head && self.tracker.lock().known_agents() > MANY_AGENTS;
        let all = if from.is_some() { reader.piece_hashes(0).await } else { Vec::new() };
        let (earlier, later) = all.split_at(from.unwrap_or_default().min(all.len()));
        let hashes = later.iter().take(MAX_HASHES).copied().map(Key).collect();
        Reply::Answer(Answer { len, is_encrypted, unproven_for, hashes, earlier: Key::of_all(earlier), place, is_busy })
    }

    /// Sends the blob, if this node's link is free for it and its copy is far enough. A node that sent it twice would
    /// halve the rate of a whole chain, so the agent had better try another node.
    async fn feed(&self, reader: Reader, from: u64, insists: bool, wait: Duration) -> Reply {
        let (len, flight) = (reader.len(), self.feeds.claim(*reader.digest()));
        let Some(stored) = reader.stored() else { return Reply::Empty };
        // A background copy of a complete blob has already handed megabytes to the transport, and cannot give way.
        let is_taken = matches!(flight, Flight::Follow(_)) || reader.is_forwarding(stored.is_verified());
        // The node from which a background copy comes is a hop nearer, and has a free link as soon as it feeds.
        if ((is_taken || reader.is_background()) && !insists) || from >= len.0 || !from.is_multiple_of(UNIT_BYTES) {
            return Reply::Empty;
        }
        let end = Piece::containing(from, len).range.end;
        if stored.readable().0 < end {
            if wait.is_zero() {
                return Reply::Empty;
            }
            reader.hurry();
            let mut last_byte = stored.reopen().range(ByteRange { start: end - 1, end });
            if !matches!(timeout(wait, last_byte.chunk()).await, Ok(Some(Ok(_)))) {
                return Reply::Empty;
            }
        }
        reader.hurry();
        let held = (flight, reader.begin_feeding());
        let mut units = unit_stream(
            move || stored.reopen(),
            from,
            Arc::new(|_| Box::pin(async { None })),
            self.parts.host.blocking,
        );
        let fed_bytes = self.fed_bytes.clone();
        let body = stream::poll_fn(move |cx| {
            let _held = &held;
            units.poll_chunk(cx).map(|chunk| match chunk? {
                Ok(_) if !insists && reader.is_forwarding(false) => {
                    Some(Err(StreamError(Box::new(io::Error::other("another node now needs this node's link")))))
                }
                chunk => Some(chunk.inspect(|chunk| _ = fed_bytes.inc_by(chunk.len() as u64))),
            })
        });
        Reply::Feed { len: stream_len(from, len), body: ByteStream::new(body) }
    }

    /// Returns the first node that is not suspect among those that its region's ring names for `key`.
    fn head(&self, key: RingKey) -> NodeId {
        let FleetParts { node, view, health, .. } = &self.parts;
        let (view, health) = (view.load(), health.load());
        let map = &view.cluster.map;
        let candidates = map.candidates(map.region_of(*node).unwrap_or_default(), key, MAX_OWNERS);
        candidates.iter().find(|candidate| candidate == node || !health.is_suspect(*candidate)).unwrap_or(*node)
    }

    /// Returns the node that counts `machine`.
    fn counter_of(&self, machine: &Machine) -> NodeId {
        self.head(RingKey::of(machine.advertised.to_string().as_bytes()))
    }

    fn other_nodes(&self) -> Vec<NodeId> {
        let view = self.parts.view.load();
        view.cluster.map.nodes().iter().map(|node| node.id).filter(|node| *node != self.parts.node).collect()
    }

    async fn place(&self, request: &PlaceRequest) -> Place {
        let tracker = self.head(RingKey::of(&request.digest.hash()));
        if tracker != self.parts.node {
            match self.parts.peers.call::<PlaceAgent>(tracker, request).await {
                Ok(answer) => return answer.head,
                Err(error) => {
                    tracing::debug!(%tracker, %error, "the tracker did not answer, so this node places the agent");
                }
            }
        }
        self.place_here(request)
    }

    fn place_here(&self, request: &PlaceRequest) -> Place {
        let (place, accused) = self.tracker.lock().place(request);
        for machine in accused {
            tracing::info!(agent = %machine.advertised, reported_by = %request.client, "avoiding a faulty agent");
            let (peers, nodes, report) = (self.parts.peers.clone(), self.other_nodes(), (machine, request.client));
            self.parts.host.tasks.spawn_for_request("avoid agent", async move {
                // A node that misses this hears it from the next agent that meets the machine.
                join_all(nodes.into_iter().map(|node| peers.call::<AvoidMachine>(node, &report))).await;
            });
        }
        place
    }

    /// Counts a pull that an agent at the address `client` has finished. Cancel safe.
    pub async fn count(&self, contact: Contact, client: IpAddr, received: Received) {
        let machine = Machine { seen: client, advertised: contact.address };
        let (node, report) =
            (self.counter_of(&machine), Report { machine, zone: contact.zone, version: contact.version, received });
        if node == self.parts.node || self.parts.peers.call::<CountAgent>(node, &report).await.is_err() {
            self.census.record(report);
        }
    }

    /// Returns this node's part of the overview, and updates its gauges.
    pub fn count_here(&self) -> FleetOverview {
        let avoided: Vec<Machine> = self.tracker.lock().avoided.machines().copied().collect();
        self.census.take(|machine| self.counter_of(machine) == self.parts.node, &avoided)
    }

    /// Sums the parts of all nodes. Suspect nodes are not asked. Cancel safe.
    pub async fn overview(&self) -> FleetOverview {
        let (nodes, health) = (self.other_nodes(), self.parts.health.load());
        let alive = nodes.iter().filter(|node| !health.is_suspect(**node));
        let parts = join_all(alive.map(|node| self.parts.peers.call::<TakeCensus>(*node, &()))).await;
        let mut sum = FleetOverview { silent_nodes: nodes.len() as u64, ..self.count_here() };
        for part in parts.into_iter().flatten() {
            sum.add(part.head);
            sum.silent_nodes -= 1;
        }
        sum
    }
}
