//! The peer port: bound before the node's state is opened, so that a busy port is told early; answering when everything
//! that answers is assembled.

use std::{
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{BootId, ByteLen, NodeId};
use flotilla_consensus::Consensus;
use flotilla_peer::{
    Detector, Greeting, Health, PAUSES_MOST, Peer, PeerError, PeerMetrics, PeerNetwork, Peers, Quic, QuicParts,
    Refusal, Request, Response, Router, Sample,
};
use flotilla_runtime::{BoxFuture, Host, Published};
use flotilla_state::View;
use flotilla_storage::BlobStore;
use flotilla_upstream::Upstreams;
use prometheus_client::registry::Registry;
use tokio::sync::{mpsc, watch};

use crate::{
    StartError,
    config::PeerSection,
    member::{Members, Papers},
};

/// The node's consensus, once there is one: what opens connections asks it, and is made before it.
type Slot = Arc<OnceLock<Weak<Consensus>>>;

pub struct PeerPort {
    quic: Arc<Quic>,
    papers: Papers,
    consensus: Slot,
    blobs: Arc<OnceLock<BlobStore>>,
    upstreams: Arc<OnceLock<Upstreams>>,
    detector: Arc<Detector>,
    leaving: Arc<AtomicBool>,
    opened: watch::Sender<bool>,
    refused: watch::Sender<Option<Refusal>>,
}

impl PeerPort {
    /// `reserve`: with less free space than that, this node takes no fills, and says so.
    ///
    /// # Errors
    /// [`StartError::Peer`].
    pub fn bind(
        host: &Host,
        section: &PeerSection,
        papers: Papers,
        reserve: ByteLen,
        speaks: u16,
        registry: &mut Registry,
    ) -> Result<Self, StartError> {
        let metrics = PeerMetrics::register(registry);
        let quic = Quic::bind(QuicParts {
            host: host.clone(),
            config: section.transport(),
            identity: papers.identity.clone(),
            boot: BootId(host.entropy.u64()),
            level: speaks,
            metrics: metrics.clone(),
        })?;
        let (consensus, blobs, leaving) = (Slot::default(), Arc::default(), Arc::default());
        let upstreams = Arc::default();
        let own = Own {
            host: host.clone(),
            consensus: Arc::clone(&consensus),
            blobs: Arc::clone(&blobs),
            upstreams: Arc::clone(&upstreams),
            reserve,
            speaks,
            leaving: Arc::clone(&leaving),
        };
        let detector = Detector::new(host.clone(), papers.identity.node, Arc::new(move || own.sample()), metrics);
        let refused = watch::Sender::new(None);
        Ok(Self {
            quic: Arc::new(quic),
            papers,
            consensus,
            blobs,
            upstreams,
            detector,
            leaving,
            opened: watch::Sender::new(false),
            refused,
        })
    }

    /// What is known of the others.
    pub fn health(&self) -> Published<Health> {
        self.detector.health()
    }

    /// The others ask somebody else from now on.
    pub fn leave(&self) {
        self.leaving.store(true, Ordering::Relaxed);
    }

    /// The way to the others: for consensus, which has the view first. Nobody is dialled before there is a log to speak of
    /// in the greeting: [`PeerPort::has`] says so.
    pub fn connect(&self, node: NodeId) -> Box<dyn FnOnce(Published<View>) -> Peers + Send> {
        let (quic, told, consensus) = (self.quic.clone(), self.papers.told.clone(), self.consensus.clone());
        let greeting = Arc::new(Marks { consensus: consensus.clone(), refused: self.refused.clone() });
        let opened = self.opened.subscribe();
        Box::new(move |view| {
            let members = Arc::new(Members::new(node, view.clone(), told, consensus));
            quic.connect(view.clone(), members, greeting);
            Peers::new(Arc::new(Later { quic, opened }), view)
        })
    }

    /// For everybody else who asks other nodes.
    pub fn peers(&self, view: Published<View>) -> Peers {
        Peers::new(self.quic.clone(), view)
    }

    pub fn has(&self, consensus: &Arc<Consensus>) {
        let _set_once = self.consensus.set(Arc::downgrade(consensus));
        self.opened.send_replace(true);
    }

    pub fn holds(&self, blobs: &BlobStore) {
        let _set_once = self.blobs.set(blobs.clone());
    }

    /// The others hear what these are told to wait for.
    pub fn asks(&self, upstreams: &Upstreams) {
        let _set_once = self.upstreams.set(upstreams.clone());
    }

    pub fn quic(&self) -> &Arc<Quic> {
        &self.quic
    }

    /// Begins to answer, and to look after the others.
    pub fn serve(&self, router: Router, view: Published<View>) {
        self.quic.serve(Arc::new(self.detector.mount(router)));
        self.detector.start(self.peers(view.clone()), view);
    }

    /// That others do not let this node in, and why: of what it cannot mend by trying again.
    pub fn refused(&self) -> watch::Receiver<Option<Refusal>> {
        self.refused.subscribe()
    }

    /// For who hears it in another way than at this port.
    pub(crate) fn refusals(&self) -> watch::Sender<Option<Refusal>> {
        self.refused.clone()
    }

    /// The last step of a drain. Cancel safe.
    pub async fn close(&self) {
        self.quic.close().await;
    }
}

/// Exchanges wait, within their own deadlines, until the node can greet.
struct Later {
    quic: Arc<Quic>,
    opened: watch::Receiver<bool>,
}

impl PeerNetwork for Later {
    fn exchange(&self, to: NodeId, request: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        let mut opened = self.opened.clone();
        Box::pin(async move {
            // The sender goes with the port: then the exchange fails for its own reason.
            let _ = opened.wait_for(|opened| *opened).await;
            self.quic.exchange(to, request).await
        })
    }

    fn serve(&self, router: Arc<Router>) {
        self.quic.serve(router);
    }

    fn lost(&self) -> Option<mpsc::Receiver<NodeId>> {
        self.quic.lost()
    }
}

/// What this node says of itself with each answer to a ping.
struct Own {
    host: Host,
    consensus: Slot,
    blobs: Arc<OnceLock<BlobStore>>,
    upstreams: Arc<OnceLock<Upstreams>>,
    reserve: ByteLen,
    speaks: u16,
    leaving: Arc<AtomicBool>,
}

impl Own {
    fn sample(&self) -> Sample {
        let consensus = self.consensus.get().and_then(Weak::upgrade);
        let status = consensus.as_ref().map(|consensus| consensus.status());
        let heartbeat = consensus.as_ref().map(|consensus| consensus.heartbeat());
        let heard = status.as_ref().map_or(Duration::MAX, |status| status.leader_heard);
        Sample {
            seen: consensus.map(|consensus| consensus.view().load().seen()).unwrap_or_default(),
            clock: self.host.clock.now(),
            leader: status.and_then(|status| status.leader),
            disk_full: self.blobs.get().is_some_and(|blobs| blobs.usage().free < self.reserve),
            draining: self.leaving.load(Ordering::Relaxed),
            level: self.speaks,
            leader_heard_ms: u64::try_from(heard.as_millis()).unwrap_or(u64::MAX),
            heartbeat_ms: heartbeat.map_or(0, |every| u64::try_from(every.as_millis()).unwrap_or(u64::MAX)),
            pauses: self.upstreams.get().map(|upstreams| upstreams.pauses(PAUSES_MOST)).unwrap_or_default(),
        }
    }
}

/// What a node remembers of the log (`protocols.md` §2.5).
struct Marks {
    consensus: Slot,
    refused: watch::Sender<Option<Refusal>>,
}

impl Marks {
    fn consensus(&self) -> Option<Arc<Consensus>> {
        self.consensus.get().and_then(Weak::upgrade)
    }
}

impl Greeting for Marks {
    /// Nothing, until there is a log to speak of: the other side then asks again later.
    fn own(&self) -> Bytes {
        self.consensus().map(|consensus| consensus.greeting()).unwrap_or_default()
    }

    fn check(&self, from: Peer, marks: &[u8]) -> Result<(), Refusal> {
        if marks.is_empty() {
            return Err(Refusal::Unwelcome);
        }
        let Some(consensus) = self.consensus() else { return Ok(()) };
        consensus.check_greeting(from.node, marks).map_err(|reason| {
            tracing::error!(node = %from.node, reason, "a node came back with less than it had acknowledged");
            Refusal::RolledBack
        })
    }

    fn refused(&self, by: NodeId, why: Refusal) {
        if matches!(why, Refusal::RolledBack | Refusal::Lost | Refusal::Removed) {
            tracing::error!(%by, %why, "this node is not let in any more");
            if why == Refusal::Lost
                && let Some(consensus) = self.consensus()
            {
                // Those that went on without it count it so: what it still agrees on with others is void (15).
                consensus.hear_lost(by);
            }
            self.refused.send_replace(Some(why));
        }
    }
}
