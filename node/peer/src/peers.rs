use std::{collections::BTreeSet, sync::Arc};

use flotilla_base::{NodeId, codec};
use flotilla_runtime::{BoxFuture, ByteStream, Published};
use flotilla_state::View;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::mpsc, time::timeout};

use crate::{
    Answer, PeerError, PeerNetwork, Protocol, Request, Response, Router,
    router::{FORMAT, HEAD_LIMIT, seen},
};

/// The typed client for requests to other nodes. Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    network: Arc<dyn PeerNetwork>,
    view: Published<View>,
    /// The nodes that have answered nothing since the last request to them began. Clones share the set.
    unanswered: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl Peers {
    pub fn new(network: Arc<dyn PeerNetwork>, view: Published<View>) -> Self {
        Self { network, view, unanswered: Arc::default() }
    }

    /// Returns a client for a standalone node, which has no connections to other nodes. Every request fails as
    /// unreachable.
    pub fn none(view: Published<View>) -> Self {
        Self::new(Arc::new(NoNetwork), view)
    }

    /// Sends a request without a body. Cancel safe.
    ///
    /// # Errors
    /// [`PeerError`], which is `TimedOut` after the protocol's deadline.
    pub async fn call<P: Protocol>(&self, to: NodeId, request: &P::Request) -> Result<Answer<P::Response>, PeerError> {
        self.send::<P>(to, request, ByteStream::empty()).await
    }

    /// Sends a request with a body. Cancel safe: dropping the call also cancels the handler on the other node.
    ///
    /// # Errors
    /// As [`Peers::call`].
    pub async fn send<P: Protocol>(
        &self,
        to: NodeId,
        request: &P::Request,
        body: ByteStream,
    ) -> Result<Answer<P::Response>, PeerError> {
        let malformed = |source| PeerError::Malformed { node: to, source };
        let head = codec::encode(FORMAT, request).map_err(malformed)?.into();
        let request = Request { kind: P::KIND, class: P::CLASS, seen: seen(&self.view), head, body };
        self.unanswered().insert(to);
        let response = timeout(P::DEADLINE, self.network.exchange(to, request)).await;
        let response = response.map_err(|_| PeerError::TimedOut(to))??;
        self.unanswered().remove(&to);
        let (head, body) = response.map_err(|source| PeerError::Fault { node: to, source })?;
        let head = codec::decode_version(FORMAT, HEAD_LIMIT, &head).map_err(malformed)?;
        Ok(Answer { head, body })
    }

    pub(crate) fn unanswered(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.unanswered.lock()
    }

    /// Returns a channel that reports each node whose connection closes. See [`PeerNetwork::disconnects`].
    pub fn disconnects(&self) -> Option<mpsc::Receiver<NodeId>> {
        self.network.disconnects()
    }

    /// Starts accepting other nodes' requests.
    pub fn serve(&self, router: Arc<Router>) {
        self.network.serve(router);
    }
}

struct NoNetwork;

impl PeerNetwork for NoNetwork {
    fn exchange(&self, to: NodeId, _: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        Box::pin(std::future::ready(Err(PeerError::unreachable(to, "this node has no peer port"))))
    }

    fn serve(&self, _: Arc<Router>) {}
}
