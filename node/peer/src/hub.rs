use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_runtime::{BoxFuture, ByteStream};
use tokio::sync::oneshot;

use crate::{Peer, PeerError, PeerNetwork, Request, Response, Router};

/// How long a caller waits for a response that cannot arrive. This matches QUIC's idle timeout.
const IDLE: Duration = Duration::from_secs(12);

/// An in-memory network for tests. It connects all nodes in one process, with links that can be cut.
#[derive(Clone, Default)]
pub struct Hub(Arc<Mutex<Wires>>);

#[derive(Default)]
struct Wires {
    routers: BTreeMap<NodeId, Arc<Router>>,
    cut: BTreeSet<(NodeId, NodeId)>,
    delay: Duration,
    watch: Option<Watch>,
}

/// The state of [`MemoryNetwork::stall`], which counts response bytes and stalls one response midway.
struct Watch {
    after_bytes: usize,
    /// Notified when a response stalls. `None` after that has happened.
    tell: Option<oneshot::Sender<(NodeId, NodeId)>>,
    received_bytes: BTreeMap<NodeId, usize>,
}

struct Port {
    hub: Hub,
    node: NodeId,
}

impl Hub {
    fn wires(&self) -> MutexGuard<'_, Wires> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn port(&self, node: NodeId) -> Arc<dyn PeerNetwork> {
        Arc::new(Port { hub: self.clone(), node })
    }

    /// Cuts the link in both directions. Data that is already in flight still arrives.
    pub fn cut(&self, one: NodeId, other: NodeId) {
        self.wires().cut.extend([(one, other), (other, one)]);
    }

    /// Cuts the link from `from` to `to`, and leaves the other direction unchanged.
    pub fn cut_one_way(&self, from: NodeId, to: NodeId) {
        self.wires().cut.insert((from, to));
    }

    pub fn heal(&self) {
        self.wires().cut.clear();
    }

    /// Takes the node off the network, as a crash would.
    pub fn remove(&self, node: NodeId) {
        self.wires().routers.remove(&node);
    }

    /// Sets the one-way delay of each exchange.
    pub fn set_delay(&self, delay: Duration) {
        self.wires().delay = delay;
    }

    /// Makes the next response body that is longer than `after_bytes` stall forever at that point. The returned channel
    /// then receives its sender and receiver, so that a test can kill one of them mid-transfer.
    pub fn stall(&self, after_bytes: usize) -> oneshot::Receiver<(NodeId, NodeId)> {
        let (tell, told) = oneshot::channel();
        self.wires().watch = Some(Watch { after_bytes, tell: Some(tell), received_bytes: BTreeMap::new() });
        told
    }

    /// Returns the bytes of response bodies that `node` has received since [`MemoryNetwork::stall`] was called.
    pub fn received_bytes(&self, node: NodeId) -> usize {
        let wires = self.wires();
        wires.watch.as_ref().and_then(|watch| watch.received_bytes.get(&node)).copied().unwrap_or_default()
    }

    fn carry(&self, from: NodeId, to: NodeId, body: ByteStream) -> ByteStream {
        if self.wires().watch.is_none() {
            return body;
        }
        let state = (self.clone(), body, 0_usize);
        ByteStream::new(futures_util::stream::unfold(state, move |(hub, mut body, before)| async move {
            let chunk = body.chunk().await?;
            let len = chunk.as_ref().map_or(0, Bytes::len);
            if hub.stops(from, to, before, len) {
                std::future::pending::<()>().await;
            }
            Some((chunk, (hub, body, before + len)))
        }))
    }

    /// Returns whether the body should stall instead of delivering its next `len` bytes.
    fn stops(&self, from: NodeId, to: NodeId, before: usize, len: usize) -> bool {
        let mut wires = self.wires();
        let Some(watch) = &mut wires.watch else { return false };
        if before + len > watch.after_bytes
            && let Some(tell) = watch.tell.take()
        {
            // The test may have dropped the receiver.
            let _ = tell.send((from, to));
            return true;
        }
        *watch.received_bytes.entry(to).or_default() += len;
        false
    }
}

impl PeerNetwork for Port {
    fn exchange(&self, to: NodeId, request: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        Box::pin(async move {
            let (router, delay) = {
                let wires = self.hub.wires();
                let router = wires.routers.get(&to).filter(|_| !wires.cut.contains(&(self.node, to))).cloned();
                (router.ok_or_else(|| PeerError::unreachable(to, "cut"))?, wires.delay)
            };
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            let response = router.dispatch(Peer { node: self.node }, request).await;
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            if self.hub.wires().cut.contains(&(to, self.node)) {
                tokio::time::sleep(IDLE).await;
                return Err(PeerError::unreachable(to, "the connection was lost"));
            }
            Ok(response.map(|(head, body)| (head, self.hub.carry(to, self.node, body))))
        })
    }

    fn serve(&self, router: Arc<Router>) {
        self.hub.wires().routers.insert(self.node, router);
    }
}
