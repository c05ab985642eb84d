//! Answers agents' asks. Bytes come from this node's copy of the blob, and places from the blob's tracker.

mod follow;
mod protocol;

use std::{net::IpAddr, sync::Arc, time::Duration};

use flotilla_base::{ByteRange, NodeId};
use flotilla_oci::{
    Digest, Name,
    range::{self, RangeRequest},
};
use flotilla_peer::{Health, Peers};
use flotilla_placement::{MAX_OWNERS, RingKey};
use flotilla_runtime::{ByteStream, Host, Published};
use flotilla_state::View;
use flotilla_storage::PIECE_BYTES;
use flotilla_transfer::Reader;
use futures_util::{TryStreamExt, future::join_all, stream};
use parking_lot::Mutex;
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use tokio::{sync::Semaphore, time::timeout};

use self::protocol::{AvoidMachine, CountAgent, CountRefusal, PlaceAgent, TakeCensus};
use crate::{
    AgentDownloads, Answer, Ask, Blocks, Contact, FleetOverview, Key, MAX_UNSHARED, Place, Progress, Received,
    Selection,
    census::{Census, Report},
    downloads::Downloads,
    messages::MAX_HASHES,
    metrics::Metrics,
    tracker::{Machine, PlaceRequest, Tracker},
};

/// Maximum number of optional feeds that a node sends at once. A stalled crowd thus cannot flood it.
const MAX_OPTIONAL_FEEDS: usize = 4;
/// How long an answer waits for the first hashes of a growing blob.
const HEAD_WAIT: Duration = Duration::from_millis(10);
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
    /// A feed, or batches of hashes.
    Stream(ByteStream),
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
    downloads: Mutex<Downloads>,
    optional_feeds: Arc<Semaphore>,
    /// Each stream of hashes holds a clone.
    followers: Arc<()>,
    fed_bytes: Counter,
}

impl Fleet {
    pub fn new(parts: FleetParts, registry: &mut Registry) -> Arc<Self> {
        let metrics = Metrics::register(registry);
        let (census, fed_bytes) = (Census::new(metrics.clone()), metrics.fed_bytes);
        let optional_feeds = Arc::new(Semaphore::new(MAX_OPTIONAL_FEEDS));
        Arc::new(Self {
            parts,
            tracker: Mutex::default(),
            census,
            downloads: Mutex::default(),
            optional_feeds,
            followers: Arc::default(),
            fed_bytes,
        })
    }

    /// Answers an ask about `blob`. Cancel safe.
    pub async fn serve(&self, ask: Ask, blob: AllowedBlob) -> Reply {
        let AllowedBlob { reader, repository, is_proven, is_encrypted, client } = blob;
        let len = reader.len();
        let plain = |reader: Reader| {
            reader.hurry();
            Reply::Plain
        };
        let Some(stored) = reader.stored().filter(|_| len > MAX_UNSHARED) else {
            let wants_blob = matches!(ask, Ask::Join { range: None, .. } | Ask::Pass {});
            return if wants_blob { plain(reader) } else { Reply::Empty };
        };
        let (from, placing) = match ask {
            Ask::Join { contact, known, range } => {
                let from = match range.map(|text| range::parse(&text, len.0)) {
                    Some(RangeRequest::Ranges(ranges)) => ranges.first().map_or(0, |first| first.start),
                    _ => 0,
                };
                (Some(known), contact.map(|contact| (contact, from, Vec::new())))
            }
            Ask::Partners { contact, from, skipped } => (None, Some((contact, from, skipped))),
            Ask::Follow { from, earlier } => {
                return follow::hashes(reader, from, earlier, self.followers.clone()).await;
            }
            Ask::Hashes { from } => {
                let pieces = len.0.div_ceil(PIECE_BYTES) as usize;
                let _ = timeout(MAX_WAIT, reader.piece_hashes(from.saturating_add(1).min(pieces))).await;
                (Some(from), None)
            }
            Ask::Blocks { selection, is_optional } => return self.feed(reader, selection, 0, is_optional).await,
            Ask::Feed { from } => {
                let span = Blocks::of(len).covering(ByteRange { start: from.min(len.0), end: len.0 });
                return self.feed(reader, Selection { span, stripes: vec![u64::MAX] }, from.min(len.0), false).await;
            }
            Ask::Pass {} => return plain(reader),
            Ask::Done { .. } => return Reply::Empty,
        };
        let is_proven = is_proven || stored.is_verified();
        let unproven_for = (!is_proven).then(|| repository.clone());
        let mut place = None;
        if let Some((contact, from, skipped)) = placing {
            let (digest, from) = (*reader.digest(), from - from % PIECE_BYTES);
            let request = PlaceRequest { digest, len, repository, is_proven, client, contact, from, skipped };
            place = Some(self.place(&request).await);
        }
        if from.is_some() && !stored.is_verified() {
            // The region head may have the whole blob, while this node's copy has only begun.
            let _ = timeout(HEAD_WAIT, reader.piece_hashes(1)).await;
        }
        let all = if from.is_some() { reader.piece_hashes(0).await } else { Vec::new() };
        let (earlier, later) = all.split_at(from.unwrap_or_default().min(all.len()));
        let hashes = later.iter().take(MAX_HASHES).copied().map(Key).collect();
        let (earlier, is_growing) = (Key::of_all(earlier), (all.len() as u64) < len.0.div_ceil(PIECE_BYTES));
        Reply::Answer(Answer { len, is_encrypted, unproven_for, hashes, earlier, place, is_busy: false, is_growing })
    }

    async fn feed(&self, reader: Reader, selection: Selection, from: u64, is_optional: bool) -> Reply {
        let Ok(permit) = self.optional_feeds.clone().try_acquire_many_owned(is_optional.into()) else {
            return Reply::Empty;
        };
        let Some(mut body) = reader.feed(selection, from).await else { return Reply::Empty };
        let fed_bytes = self.fed_bytes.clone();
        Reply::Stream(ByteStream::new(stream::poll_fn(move |cx| body.poll_chunk(cx)).inspect_ok(move |chunk| {
            let _permit = &permit;
            fed_bytes.inc_by(chunk.len() as u64);
        })))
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

    /// Counts the report of an agent at the address `client`. Cancel safe.
    pub async fn count(
        &self,
        contact: Contact,
        client: IpAddr,
        received: Received,
        obstacle: Option<String>,
        downloads: Option<(Name, Vec<Progress>)>,
    ) {
        let machine = Machine { seen: client, advertised: contact.address };
        let (node, report) = (
            self.counter_of(&machine),
            Report { machine, zone: contact.zone, version: contact.version, received, obstacle, downloads },
        );
        if node == self.parts.node || self.parts.peers.call::<CountAgent>(node, &report).await.is_err() {
            self.record(report);
        }
    }

    /// Counts a download that an agent could not begin, and therefore does not report. Cancel safe.
    pub async fn count_refusal(&self, contact: Contact, client: IpAddr, repository: Name, blob: Digest) {
        let machine = Machine { seen: client, advertised: contact.address };
        let (node, refusal) = (self.counter_of(&machine), (machine, contact.zone, repository, blob));
        if node == self.parts.node || self.parts.peers.call::<CountRefusal>(node, &refusal).await.is_err() {
            self.record_refusal(refusal);
        }
    }

    fn record_refusal(&self, (machine, zone, repository, blob): (Machine, String, Name, Digest)) {
        self.downloads.lock().record(machine, &zone, &repository, &[Progress::refused(blob, Duration::ZERO)]);
    }

    fn record(&self, mut report: Report) {
        if let Some((repository, downloads)) = report.downloads.take() {
            self.downloads.lock().record(report.machine, &report.zone, &repository, &downloads);
        }
        self.census.record(report);
    }

    /// Returns the downloads of the machines that this node counts, and whether some are missing for lack of room.
    pub fn downloads(&self) -> (Vec<Arc<AgentDownloads>>, bool) {
        let (machines, is_cut) = self.downloads.lock().list();
        let own = machines.into_iter().filter(|(machine, _)| self.counter_of(machine) == self.parts.node);
        (own.map(|(_, agent)| agent).collect(), is_cut)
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
