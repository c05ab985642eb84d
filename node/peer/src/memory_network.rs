use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_runtime::{BoxFuture, ByteStream};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::{Peer, PeerError, PeerNetwork, Request, Response, Router};

/// How long a caller waits for a response that cannot arrive. This matches QUIC's idle timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(12);

/// An in-memory network for tests. It connects all nodes in one process, with links that can be cut.
#[derive(Clone, Default)]
pub struct MemoryNetwork(Arc<Mutex<NetworkState>>);

#[derive(Default)]
struct NetworkState {
    routers: BTreeMap<NodeId, Arc<Router>>,
    cut: BTreeSet<(NodeId, NodeId)>,
    delay: Duration,
    stall: Option<Stall>,
}

/// The state of [`MemoryNetwork::stall`], which counts response bytes and stalls one response midway.
struct Stall {
    after_bytes: usize,
    /// Notified when a response stalls. `None` after that has happened.
    notify: Option<oneshot::Sender<(NodeId, NodeId)>>,
    received_bytes: BTreeMap<NodeId, usize>,
}

struct Port {
    hub: MemoryNetwork,
    node: NodeId,
}

impl MemoryNetwork {
    fn state(&self) -> MutexGuard<'_, NetworkState> {
        self.0.lock()
    }

    pub fn port(&self, node: NodeId) -> Arc<dyn PeerNetwork> {
        Arc::new(Port { hub: self.clone(), node })
    }

    /// Cuts the link in both directions. Data that is already in flight still arrives.
    pub fn cut(&self, one: NodeId, other: NodeId) {
        self.state().cut.extend([(one, other), (other, one)]);
    }

    /// Cuts the link from `from` to `to`, and leaves the other direction unchanged.
    pub fn cut_one_way(&self, from: NodeId, to: NodeId) {
        self.state().cut.insert((from, to));
    }

    pub fn heal(&self) {
        self.state().cut.clear();
    }

    /// Takes the node off the network, as a crash would.
    pub fn remove(&self, node: NodeId) {
        self.state().routers.remove(&node);
    }

    /// Sets the one-way delay of each exchange.
    pub fn set_delay(&self, delay: Duration) {
        self.state().delay = delay;
    }

    /// Makes the next response body that is longer than `after_bytes` stall forever at that point. The returned channel
    /// then yields the ids of the sending and the receiving node, so that a test can kill one of them mid-transfer.
    pub fn stall(&self, after_bytes: usize) -> oneshot::Receiver<(NodeId, NodeId)> {
        let (notify, stalled) = oneshot::channel();
        self.state().stall = Some(Stall { after_bytes, notify: Some(notify), received_bytes: BTreeMap::new() });
        stalled
    }

    /// Returns the bytes of response bodies that `node` has received since [`MemoryNetwork::stall`] was called.
    pub fn received_bytes(&self, node: NodeId) -> usize {
        let wires = self.state();
        wires.stall.as_ref().and_then(|watch| watch.received_bytes.get(&node)).copied().unwrap_or_default()
    }

    fn wrap_body(&self, from: NodeId, to: NodeId, body: ByteStream) -> ByteStream {
        if self.state().stall.is_none() {
            return body;
        }
        let state = (self.clone(), body, 0_usize);
        ByteStream::new(futures_util::stream::unfold(state, move |(hub, mut body, before)| async move {
            let chunk = body.chunk().await?;
            let len = chunk.as_ref().map_or(0, Bytes::len);
            if hub.should_stall(from, to, before, len) {
                std::future::pending::<()>().await;
            }
            Some((chunk, (hub, body, before + len)))
        }))
    }

    /// Returns whether the body should stall instead of delivering its next `len` bytes.
    fn should_stall(&self, from: NodeId, to: NodeId, before: usize, len: usize) -> bool {
        let mut wires = self.state();
        let Some(watch) = &mut wires.stall else { return false };
        if before + len > watch.after_bytes
            && let Some(notify) = watch.notify.take()
        {
            // The test may have dropped the receiver.
            let _ = notify.send((from, to));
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
                let wires = self.hub.state();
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
            if self.hub.state().cut.contains(&(to, self.node)) {
                tokio::time::sleep(IDLE_TIMEOUT).await;
                return Err(PeerError::unreachable(to, "the connection was lost"));
            }
            Ok(response.map(|(head, body)| (head, self.hub.wrap_body(to, self.node, body))))
        })
    }

    fn serve(&self, router: Arc<Router>) {
        self.hub.state().routers.insert(self.node, router);
    }
}
