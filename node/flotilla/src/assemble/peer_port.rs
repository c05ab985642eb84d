//! The node's QUIC port for peers. It is bound before the state is opened, so that a busy port is reported early, and
//! starts serving once all of its handlers are assembled.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_admin::IntroducedNodes;
use flotilla_base::{BootId, NodeId};
use flotilla_consensus::Consensus;
use flotilla_peer::{
    FailureDetector, Greeting, Health, HealthSample, MAX_PAUSES, Peer, PeerError, PeerMetrics, PeerNetwork,
    PeerRefusal, Peers, Quic, QuicParts, Request, Response, Router,
};
use flotilla_runtime::{BoxFuture, Host, Published};
use flotilla_state::View;
use flotilla_storage::{BlobStore, DiskHealth};
use flotilla_upstream::Upstreams;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::{mpsc, watch};

use crate::{
    StartError,
    config::PeerSection,
    member::{KnownPeers, MemberDirectory, NodeCredentials},
};

/// A reference to consensus that is filled in later. The transport needs consensus to open connections, but is created
/// first.
type ConsensusSlot = Arc<OnceLock<Weak<Consensus>>>;

pub struct PeerPort {
    quic: Arc<Quic>,
    peers: OnceLock<Peers>,
    known_peers: KnownPeers,
    introduced: IntroducedNodes,
    consensus: ConsensusSlot,
    blobs: Arc<OnceLock<BlobStore>>,
    upstreams: Arc<OnceLock<Upstreams>>,
    detector: Arc<FailureDetector>,
    draining: Arc<AtomicBool>,
    opened: watch::Sender<bool>,
    refusals: Refusals,
}

impl PeerPort {
    /// Binds the port without serving it yet.
    ///
    /// # Errors
    /// Fails if the `[peer]` settings are invalid, an address cannot be bound, or the node's key or certificates are
    /// unusable.
    pub fn bind(
        host: &Host,
        section: &PeerSection,
        credentials: NodeCredentials,
        max_level: u16,
        registry: &mut Registry,
    ) -> Result<Self, StartError> {
        let metrics = PeerMetrics::register(registry);
        let quic = Quic::bind(QuicParts {
            host: host.clone(),
            config: section.transport(),
            identity: credentials.identity.clone(),
            boot: BootId(host.entropy.u64()),
            level: max_level,
            metrics: metrics.clone(),
        })?;
        let (consensus, blobs, draining) = (ConsensusSlot::default(), Arc::default(), Arc::default());
        let upstreams = Arc::default();
        let sampler = StatusSampler {
            host: host.clone(),
            consensus: Arc::clone(&consensus),
            blobs: Arc::clone(&blobs),
            upstreams: Arc::clone(&upstreams),
            max_level,
            draining: Arc::clone(&draining),
        };
        let detector =
            FailureDetector::new(host.clone(), credentials.identity.node, Arc::new(move || sampler.sample()), metrics);
        let refusals =
            Refusals { consensus: Arc::clone(&consensus), first: watch::Sender::new(None), witnesses: Arc::default() };
        Ok(Self {
            quic: Arc::new(quic),
            peers: OnceLock::new(),
            known_peers: Arc::new(credentials.seed_peers.into()),
            introduced: IntroducedNodes::default(),
            consensus,
            blobs,
            upstreams,
            detector,
            draining,
            opened: watch::Sender::new(false),
            refusals,
        })
    }

    /// Returns the failure detector's view of the other nodes.
    pub fn health(&self) -> Published<Health> {
        self.detector.health()
    }

    /// Reports this node as draining, so that other nodes send their requests elsewhere.
    pub fn mark_draining(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }

    /// Returns a callback with which the consensus layer creates its client for calling other nodes.
    ///
    /// That client holds back all calls until [`PeerPort::set_consensus`] has run. Every new connection must begin by
    /// saying where this node's Raft log ends, and only the consensus layer knows that.
    pub fn connect(&self, node: NodeId) -> Box<dyn FnOnce(Published<View>) -> Peers + Send> {
        let (quic, seeds, consensus) = (self.quic.clone(), self.known_peers(), self.consensus.clone());
        let greeting = Arc::new(RollbackCheck { consensus: consensus.clone(), refusals: self.refusals() });
        let (opened, introduced) = (self.opened.subscribe(), self.introduced());
        Box::new(move |view| {
            let members = Arc::new(MemberDirectory::new(node, view.clone(), seeds, introduced, consensus));
            quic.connect(view.clone(), members, greeting);
            Peers::new(Arc::new(DeferredNetwork { quic, opened }), view)
        })
    }

    /// Returns the peer client for components other than consensus. They share it with the failure detector, which
    /// thereby learns of their unanswered requests.
    pub fn peers(&self, view: Published<View>) -> Peers {
        self.peers.get_or_init(|| Peers::new(self.quic.clone(), view)).clone()
    }

    pub fn set_consensus(&self, consensus: &Arc<Consensus>) {
        let _set_once = self.consensus.set(Arc::downgrade(consensus));
        self.opened.send_replace(true);
    }

    pub fn set_blobs(&self, blobs: &BlobStore) {
        let _set_once = self.blobs.set(blobs.clone());
    }

    /// Gives the port access to the upstream clients. The port then tells the other nodes, in its ping responses, when
    /// a registry has asked this node to back off.
    pub fn set_upstreams(&self, upstreams: &Upstreams) {
        let _set_once = self.upstreams.set(upstreams.clone());
    }

    pub fn quic(&self) -> &Arc<Quic> {
        &self.quic
    }

    /// Starts serving requests and running the failure detector.
    pub fn serve(&self, router: Router, view: Published<View>) {
        self.quic.serve(Arc::new(self.detector.mount(router)));
        self.detector.start(self.peers(view.clone()), view);
    }

    pub(crate) fn known_peers(&self) -> KnownPeers {
        self.known_peers.clone()
    }

    pub(crate) fn introduced(&self) -> IntroducedNodes {
        self.introduced.clone()
    }

    pub(crate) fn refusals(&self) -> Refusals {
        self.refusals.clone()
    }

    /// Closes the port, as the last step of shutdown. Cancel safe.
    pub async fn close(&self) {
        self.quic.close().await;
    }
}

/// Remembers that the cluster no longer accepts this node's id. Retrying does not help after such a refusal.
#[derive(Clone)]
pub(crate) struct Refusals {
    consensus: ConsensusSlot,
    /// The first refusal, unless the node has been removed since.
    first: watch::Sender<Option<PeerRefusal>>,
    witnesses: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl Refusals {
    /// Records a refusal, and stops this node from acknowledging changes that the cluster would discard. `by` is this
    /// node itself if the refusal's sender is not known.
    pub(crate) fn report(&self, by: NodeId, why: PeerRefusal) {
        self.witnesses.lock().extend((why == PeerRefusal::RolledBack).then_some(by));
        let is_news =
            |first: &Option<PeerRefusal>| first.is_none_or(|first| why == PeerRefusal::Removed && first != why);
        let is_new = self.first.send_if_modified(|first| {
            let is_new = is_news(first);
            if is_new {
                *first = Some(why);
            }
            is_new
        });
        if is_new {
            tracing::error!(%by, %why, "another node no longer admits this node");
        }
        if let Some(consensus) = self.consensus.get().and_then(Weak::upgrade).filter(|_| why != PeerRefusal::Removed) {
            consensus.reported_lost(by);
        }
    }

    /// Returns the nodes that have found this one rolled back. They have the entries that it has forgotten.
    pub(crate) fn witnesses(&self) -> BTreeSet<NodeId> {
        self.witnesses.lock().clone()
    }

    pub(crate) fn current(&self) -> Option<PeerRefusal> {
        *self.first.borrow()
    }

    /// Waits for a refusal. Cancel safe.
    pub(crate) async fn wait(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.first.subscribe().wait_for(Option::is_some).await;
    }
}

/// A peer network that holds back all requests until consensus has started. A new connection must tell the other side
/// where this node's Raft log ends, and that is not known earlier. A request can time out while it is held back.
struct DeferredNetwork {
    quic: Arc<Quic>,
    opened: watch::Receiver<bool>,
}

impl PeerNetwork for DeferredNetwork {
    fn exchange(&self, to: NodeId, request: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        let mut opened = self.opened.clone();
        Box::pin(async move {
            // The wait fails if the `PeerPort` was dropped. Ignore that, because the exchange below then fails with its
            // own error.
            let _ = opened.wait_for(|opened| *opened).await;
            self.quic.exchange(to, request).await
        })
    }

    fn serve(&self, router: Arc<Router>) {
        self.quic.serve(router);
    }

    fn disconnects(&self) -> Option<mpsc::Receiver<NodeId>> {
        self.quic.disconnects()
    }
}

/// Produces the status that this node includes in each ping response.
struct StatusSampler {
    host: Host,
    consensus: ConsensusSlot,
    blobs: Arc<OnceLock<BlobStore>>,
    upstreams: Arc<OnceLock<Upstreams>>,
    max_level: u16,
    draining: Arc<AtomicBool>,
}

impl StatusSampler {
    fn sample(&self) -> HealthSample {
        let consensus = self.consensus.get().and_then(Weak::upgrade);
        let status = consensus.as_ref().map(|consensus| consensus.status());
        let heartbeat = consensus.as_ref().map(|consensus| consensus.heartbeat());
        let heard = status.as_ref().map_or(Duration::MAX, |status| status.leader_heard);
        let has_trouble = |blobs: &BlobStore| blobs.is_disk_full() || blobs.disk_health() != DiskHealth::Working;
        HealthSample {
            seen: consensus.map(|consensus| consensus.view().load().seen()).unwrap_or_default(),
            clock: self.host.clock.now(),
            leader: status.and_then(|status| status.leader),
            disk_full: self.blobs.get().is_some_and(has_trouble),
            draining: self.draining.load(Ordering::Relaxed),
            level: self.max_level,
            leader_heard_ms: u64::try_from(heard.as_millis()).unwrap_or(u64::MAX),
            heartbeat_ms: heartbeat.map_or(0, |every| u64::try_from(every.as_millis()).unwrap_or(u64::MAX)),
            pauses: self.upstreams.get().map(|upstreams| upstreams.pauses(MAX_PAUSES)).unwrap_or_default(),
        }
    }
}

/// Exchanges log positions when two nodes connect, to detect a node whose disk was rolled back (see
/// `docs/protocols.md#connections`).
struct RollbackCheck {
    consensus: ConsensusSlot,
    refusals: Refusals,
}

impl RollbackCheck {
    fn consensus(&self) -> Option<Arc<Consensus>> {
        self.consensus.get().and_then(Weak::upgrade)
    }
}

impl Greeting for RollbackCheck {
    /// Returns the greeting that this node sends on a new connection: its Raft vote and log position.
    ///
    /// Until consensus has started, the greeting is empty. The other node then refuses the connection and retries
    /// later.
    fn own(&self) -> Bytes {
        self.consensus().map(|consensus| consensus.greeting()).unwrap_or_default()
    }

    fn check(&self, from: Peer, greeting: &[u8]) -> Result<(), PeerRefusal> {
        if greeting.is_empty() {
            return Err(PeerRefusal::Unwelcome);
        }
        let Some(consensus) = self.consensus() else { return Ok(()) };
        consensus.check_greeting(from.node, greeting).map_err(|reason| {
            tracing::error!(node = %from.node, reason, "a node reconnected with a shorter log than it had acknowledged");
            PeerRefusal::RolledBack
        })
    }

    fn refused(&self, by: NodeId, why: PeerRefusal) {
        if matches!(why, PeerRefusal::RolledBack | PeerRefusal::Lost | PeerRefusal::Removed) {
            self.refusals.report(by, why);
        }
    }
}
