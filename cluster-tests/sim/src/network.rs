//! The simulated network between nodes. A message is delayed in each direction, may be lost and retransmitted, and
//! waits while its link is cut, until the connection would time out. A dead or frozen node stays silent; it never
//! refuses a connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_peer::{Peer, PeerError, PeerNetwork, Request, Response, Router};
use flotilla_runtime::{BoxFuture, ByteStream, StreamError, Tasks};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{bandwidth, bandwidth::Bandwidth, regions::Layout, rng::SeededRng};

/// QUIC's idle timeout: a connection that is silent for this long fails.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of chunks of one body in flight.
const WINDOW_CHUNKS: usize = 8;

/// The links between all nodes. Clones share the state.
#[derive(Clone)]
pub struct Network(Arc<Shared>);

struct Shared {
    links: Mutex<LinkTable>,
    /// Incremented whenever a link is cut or healed.
    changed: watch::Sender<u64>,
    rng: SeededRng,
    layout: Layout,
    bandwidth: Option<Bandwidth>,
}

#[derive(Default)]
struct LinkTable {
    ports: BTreeMap<NodeId, (Arc<Router>, Tasks)>,
    cut: BTreeSet<(NodeId, NodeId)>,
    /// The minimum and maximum one-way delay of slowed links, in milliseconds. Other links use `NEAR_MS` or `FAR_MS`.
    delays: BTreeMap<(NodeId, NodeId), (u64, u64)>,
    loss: f64,
}

/// The default range of one-way delays within a region. `FAR_MS` is the range between regions.
const NEAR_MS: (u64, u64) = (0, 3);
const FAR_MS: (u64, u64) = (35, 45);

impl Network {
    pub fn new(rng: SeededRng, layout: Layout) -> Self {
        Self::with_bandwidth(rng, layout, None)
    }

    /// With `bandwidth`, bodies are limited to the rates of the nodes' links, and all delays are equal.
    pub fn with_bandwidth(rng: SeededRng, layout: Layout, bandwidth: Option<Bandwidth>) -> Self {
        Self(Arc::new(Shared { links: Mutex::default(), changed: watch::Sender::new(0), rng, layout, bandwidth }))
    }

    fn links(&self) -> MutexGuard<'_, LinkTable> {
        self.0.links.lock()
    }

    /// Returns the network endpoint for the process of `node`. Incoming requests are served on `tasks`.
    pub fn port(&self, node: NodeId, tasks: Tasks) -> Arc<dyn PeerNetwork> {
        Arc::new(Port { network: self.clone(), node, tasks })
    }

    /// Disconnects a node whose process has died.
    pub fn unplug(&self, node: NodeId) {
        self.links().ports.remove(&node);
    }

    pub fn cut_one_way(&self, from: NodeId, to: NodeId) {
        self.links().cut.insert((from, to));
        self.0.changed.send_modify(|moves| *moves += 1);
    }

    pub fn cut(&self, one: NodeId, other: NodeId) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    pub fn heal(&self) {
        let mut links = self.links();
        links.cut.clear();
        links.delays.clear();
        links.loss = 0.0;
        drop(links);
        self.0.changed.send_modify(|moves| *moves += 1);
    }

    pub fn slow(&self, one: NodeId, other: NodeId, delay_ms: (u64, u64)) {
        self.links().delays.extend([((one, other), delay_ms), ((other, one), delay_ms)]);
    }

    pub fn set_loss(&self, share: f64) {
        self.links().loss = share;
    }

    /// Returns whether the link works in both directions.
    pub fn is_connected(&self, one: NodeId, other: NodeId) -> bool {
        let links = self.links();
        one == other || !(links.cut.contains(&(one, other)) || links.cut.contains(&(other, one)))
    }

    /// Draws the delay of one datagram. Each simulated loss adds a retransmission timeout.
    fn delay(&self, from: NodeId, to: NodeId) -> Duration {
        if self.0.bandwidth.is_some() {
            return bandwidth::DELAY;
        }
        let (links, layout) = (self.links(), &self.0.layout);
        let usual = if layout.region_of(from) == layout.region_of(to) { NEAR_MS } else { FAR_MS };
        let (min_ms, max_ms) = links.delays.get(&(from, to)).copied().unwrap_or(usual);
        let mut delay = self.0.rng.millis(min_ms, max_ms + 1);
        while self.0.rng.chance(links.loss) {
            delay += Duration::from_millis(2 * max_ms + 25);
        }
        delay
    }

    /// Waits until a datagram sent now has arrived. Returns `false` if the connection times out first.
    async fn transmit(&self, from: NodeId, to: NodeId) -> bool {
        let mut moved = self.0.changed.subscribe();
        let arrives = async {
            loop {
                sleep(self.delay(from, to)).await;
                moved.mark_unchanged();
                if !self.links().cut.contains(&(from, to)) {
                    return;
                }
                // This cannot fail, because `self` owns the sender.
                let _ = moved.changed().await;
            }
        };
        timeout(IDLE_TIMEOUT, arrives).await.is_ok()
    }

    /// Streams a body from one node to another, with the link's delay. The body is read on the sender's `tasks`.
    fn stream_body(&self, from: NodeId, to: NodeId, tasks: &Tasks, mut body: ByteStream) -> ByteStream {
        let (sender, receiver) = mpsc::channel::<Option<(Instant, Result<Bytes, StreamError>)>>(WINDOW_CHUNKS);
        if let Some(bandwidth) = &self.0.bandwidth {
            body = bandwidth.limit(from, to, body);
        }
        let network = self.clone();
        tasks.spawn("body", async move {
            while let Some(chunk) = body.chunk().await {
                let due = Instant::now() + network.delay(from, to);
                if sender.send(Some((due, chunk))).await.is_err() {
                    return;
                }
            }
            let _ = sender.send(None).await;
        });
        let state = (self.clone(), receiver);
        ByteStream::new(futures_util::stream::unfold(Some(state), move |state| async move {
            let (network, mut receiver) = state?;
            let (due, chunk) = match timeout(IDLE_TIMEOUT, receiver.recv()).await {
                Ok(Some(Some(chunk))) => chunk,
                // The body ended normally.
                Ok(Some(None)) => return None,
                // The sender's process died. The receiver notices only through the idle timeout.
                Ok(None) => {
                    sleep(IDLE_TIMEOUT).await;
                    return Some((Err(timeout_error()), None));
                }
                Err(_) => return Some((Err(timeout_error()), None)),
            };
            sleep_until(due).await;
            let is_cut = network.links().cut.contains(&(from, to));
            if is_cut && !network.transmit(from, to).await {
                return Some((Err(timeout_error()), None));
            }
            Some((chunk, Some((network, receiver))))
        }))
    }
}

fn timeout_error() -> StreamError {
    StreamError(Box::new(std::io::Error::from(std::io::ErrorKind::TimedOut)))
}

struct Port {
    network: Network,
    node: NodeId,
    tasks: Tasks,
}

impl PeerNetwork for Port {
    fn exchange(&self, to: NodeId, request: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        Box::pin(async move {
            let (network, from) = (&self.network, self.node);
            let lost = || PeerError::unreachable(to, "connection timed out");
            if !network.transmit(from, to).await {
                return Err(lost());
            }
            let port = network.links().ports.get(&to).cloned();
            let Some((router, tasks)) = port else {
                sleep(IDLE_TIMEOUT).await;
                return Err(lost());
            };
            let (answer, answered) = oneshot::channel();
            // Dropping this future closes the channel, which cancels the handler like a stream reset.
            let (_cancel_on_drop, cancelled) = oneshot::channel::<()>();
            tasks.spawn("serve", async move {
                tokio::select! {
                    biased;
                    _ = cancelled => {}
                    response = router.dispatch(Peer { node: from }, request) => {
                        let _ = answer.send(response);
                    }
                }
            });
            let Ok(response) = answered.await else {
                // The node was killed while it handled the request.
                sleep(IDLE_TIMEOUT).await;
                return Err(lost());
            };
            if !network.transmit(to, from).await {
                return Err(lost());
            }
            Ok(response.map(|(head, body)| (head, network.stream_body(to, from, &tasks, body))))
        })
    }

    fn serve(&self, router: Arc<Router>) {
        self.network.links().ports.insert(self.node, (router, self.tasks.clone()));
    }
}
