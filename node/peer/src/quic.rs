//! Exchanges over QUIC. Each node dials its own connections, one for each class and peer, and serves those that others
//! dial: bulk never queues before Raft, and a restarted peer is a new connection, never half of an old one.
//!
//! A connection's life: TLS (authority, cluster) → admission (pin, member, time) → greeting both ways → exchanges, one
//! stream each → closed, with a code that says why.
//!
//! Invariants: nothing of a connection is dispatched before it was admitted and greeted; every wait here has a deadline
//! and every table a bound; who a peer is comes from its certificate, never from a frame.

mod accept;
mod admission;
mod body;
mod check;
mod config;
mod congestion;
mod dial;
mod exchange;
mod frame;
mod gate;
mod greet;
mod link;
mod logged;
mod serve;
mod shared;
mod upkeep;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use flotilla_base::{BootId, NodeId};
use flotilla_runtime::{BoxFuture, Host, Published};
use flotilla_state::View;
use quinn::{Endpoint, TokioRuntime, VarInt};
use tokio::{sync::mpsc, time::timeout};

use crate::{
    Directory, Enrol, Greeting, IdentityError, NodeIdentity, PeerError, PeerMetrics, PeerNetwork, Request, Response,
    Router,
};

#[cfg(test)]
pub(crate) use body::SILENCE;
pub use check::{CheckError, Checked};
pub use config::PeerConfig;
pub(crate) use config::bind;
pub(crate) use dial::SERVER_NAME;
#[cfg(any(test, feature = "test-support"))]
pub use frame::rewrite_frames;
pub(crate) use gate::who;
use shared::{Context, Shared};

/// The node stops: ask others.
const STOPPING: VarInt = VarInt::from_u32(4);
/// Closing frames are sent within it, or not at all.
const CLOSE: Duration = Duration::from_secs(1);

/// What the peer port is made of.
pub struct QuicParts {
    pub host: Host,
    pub config: PeerConfig,
    pub identity: NodeIdentity,
    pub boot: BootId,
    /// Highest cluster version this program speaks.
    pub level: u16,
    pub metrics: PeerMetrics,
}

#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("peer: {0}")]
    Config(String),
    #[error("cannot listen for other nodes on {address} (UDP)")]
    Bind { address: SocketAddr, source: io::Error },
    #[error("the papers of this node are not usable")]
    Identity(#[from] IdentityError),
}

/// The peer port. Bound first; exchanges work after [`Quic::connect`]; others are served after [`PeerNetwork::serve`].
pub struct Quic(Arc<Shared>);

impl Quic {
    /// Binds the sockets; nothing is sent or answered yet. Within a tokio runtime.
    ///
    /// # Errors
    /// [`BindError`].
    pub fn bind(parts: QuicParts) -> Result<Self, BindError> {
        parts.config.validate().map_err(BindError::Config)?;
        let mut endpoints = Vec::new();
        for &address in &parts.config.listen {
            let bound = bind(address)
                .and_then(|socket| Endpoint::new(parts.config.endpoint(), None, socket, Arc::new(TokioRuntime)));
            endpoints.push(bound.map_err(|source| BindError::Bind { address, source })?);
        }
        Ok(Self(Arc::new(Shared::new(parts, endpoints)?)))
    }

    /// Says who is a member and what opens connections; from now on others are dialled. Once, by assembly.
    pub fn connect(&self, view: Published<View>, directory: Arc<dyn Directory>, greeting: Arc<dyn Greeting>) {
        if self.0.context.set(Context { view, directory, greeting }).is_ok() {
            let shared = self.0.clone();
            self.0.host.tasks.spawn("peer upkeep", async move { upkeep::run(shared).await });
        }
    }

    /// Who answers nodes that want to join, or whose certificate ran out. Once, before [`PeerNetwork::serve`].
    pub fn enrol_by(&self, enrol: Arc<dyn Enrol>) {
        let _ = self.0.enrol.set(enrol);
    }

    /// Where it really listens: port 0 is replaced.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.0.endpoints.iter().filter_map(|endpoint| endpoint.local_addr().ok()).collect()
    }

    /// New papers, after a renewal or a rotation: for every handshake from now on. What is open stays open.
    ///
    /// # Errors
    /// [`IdentityError::Tls`]; the old papers then stay.
    pub fn set_identity(&self, identity: NodeIdentity) -> Result<(), IdentityError> {
        self.0.set_identity(identity)
    }

    pub fn identity(&self) -> NodeIdentity {
        self.0.credentials().identity.clone()
    }

    /// Looks at the way to the member at `address` (`host:port`). Cancel safe.
    ///
    /// # Errors
    /// [`CheckError`] says how far it came.
    pub async fn check(&self, address: &str) -> Result<Checked, CheckError> {
        check::check(&self.0, address).await
    }

    /// Ends every connection and stops accepting: the last step of a drain, after what needs the others. Cancel safe.
    pub async fn close(&self) {
        self.0.closing.cancel();
        for endpoint in &self.0.endpoints {
            endpoint.close(STOPPING, b"the node stops");
        }
        for endpoint in &self.0.endpoints {
            let _ = timeout(CLOSE, endpoint.wait_idle()).await;
            give_back(endpoint);
        }
    }
}

/// The port is free for the process's next life, though this endpoint is still held: by whoever greets through it, whom it
/// holds. An endpoint keeps the socket before its own one until it has heard from the new one: hence twice.
fn give_back(endpoint: &Endpoint) {
    for _ in 0..2 {
        let other = std::net::UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0));
        if let Err(error) = other.and_then(|socket| endpoint.rebind(socket)) {
            tracing::debug!(%error, "the port of an endpoint that was closed stays taken");
        }
    }
}

#[cfg(test)]
impl Quic {
    pub(crate) fn endpoint(&self) -> Endpoint {
        self.0.endpoints[0].clone()
    }

    pub(crate) fn connection(&self, to: NodeId, class: crate::Class) -> quinn::Connection {
        self.0.link(to, class).open().unwrap().0
    }
}

impl PeerNetwork for Quic {
    fn exchange(&self, to: NodeId, request: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        Box::pin(exchange::exchange(&self.0, to, request))
    }

    fn serve(&self, router: Arc<Router>) {
        if self.0.router.set(router).is_ok() {
            self.0.accept_from_now_on();
            for endpoint in &self.0.endpoints {
                let (shared, endpoint) = (self.0.clone(), endpoint.clone());
                self.0.host.tasks.spawn("peer accept", async move { accept::run(shared, endpoint).await });
            }
        }
    }

    fn lost(&self) -> Option<mpsc::Receiver<NodeId>> {
        self.0.lost.subscribe()
    }
}
