//! The QUIC transport between nodes.
//!
//! Each class of traffic has its own connection to a peer, so bulk data never delays Raft. A node sends requests only
//! on connections that it has opened itself. After a peer restarts, the node therefore always opens a new connection to
//! it.
//!
//! A connection goes through these stages:
//! 1. The TLS handshake checks who issued the peer's certificate, and for which cluster.
//! 2. The node checks that the peer is a member, uses the key that the cluster has recorded, and has an unexpired
//!    certificate.
//! 3. Both sides send a greeting with their identity and log position.
//! 4. Requests are served, each on its own stream.
//! 5. The connection is closed with a code that gives the reason.
//!
//! Invariants:
//! - No request is served before stages 2 and 3 have succeeded.
//! - Every wait has a timeout, and every table has a size limit.
//! - A peer's identity comes from its certificate, never from a message that it sends.
//!
//! All classes can share one socket, because its task only sorts packets. Each connection decrypts in its own task.

mod accept;
mod admission;
mod batching;
mod body;
mod check;
mod config;
mod congestion;
mod dial;
mod exchange;
mod frame;
mod greet;
mod handshake_limiter;
mod link;
mod refusal_log;
mod serve;
mod shared;
mod upkeep;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

pub(crate) use admission::peer_certificate;
use batching::BatchingRuntime;
#[cfg(test)]
pub(crate) use body::BODY_IDLE_TIMEOUT;
pub use check::{CheckError, ConnectivityReport};
pub use config::PeerConfig;
pub(crate) use config::bind;
pub(crate) use dial::SERVER_NAME;
use flotilla_base::{BootId, NodeId};
use flotilla_runtime::{BoxFuture, Host, Published};
use flotilla_state::View;
#[cfg(any(test, feature = "test-support"))]
pub use frame::rewrite_frames;
pub(crate) use handshake_limiter::rate_limit_key;
use quinn::{Endpoint, VarInt};
use shared::{ClusterContext, QuicShared};
use tokio::{sync::mpsc, time::timeout};

use crate::{
    Directory, Enrol, Greeting, IdentityError, NodeIdentity, PeerError, PeerMetrics, PeerNetwork, Request, Response,
    Router,
};

/// The close code for a node that is stopping.
const CLOSE_STOPPING: VarInt = VarInt::from_u32(4);
/// How long to wait for the close frames to be sent at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The dependencies and settings of a [`Quic`] transport.
pub struct QuicParts {
    pub host: Host,
    pub config: PeerConfig,
    pub identity: NodeIdentity,
    pub boot: BootId,
    /// The highest level that this build supports.
    pub level: u16,
    pub metrics: PeerMetrics,
}

#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("peer: {0}")]
    Config(String),
    #[error("cannot listen for other nodes on {address} (UDP)")]
    Bind { address: SocketAddr, source: io::Error },
    #[error("this node's key or certificates are not usable")]
    Identity(#[from] IdentityError),
}

/// The node's peer port. After [`Quic::bind`], call [`Quic::connect`] to enable outgoing requests and
/// [`PeerNetwork::serve`] to accept incoming ones.
pub struct Quic(Arc<QuicShared>);

impl Quic {
    /// Binds the sockets, without sending or accepting anything yet. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, an address cannot be bound, or the node's key or certificates are
    /// unusable.
    pub fn bind(parts: QuicParts) -> Result<Self, BindError> {
        parts.config.validate().map_err(BindError::Config)?;
        let mut endpoints = Vec::new();
        for &address in &parts.config.listen {
            let bound = bind(address)
                .and_then(|socket| Endpoint::new(parts.config.endpoint(), None, socket, Arc::new(BatchingRuntime)));
            endpoints.push(bound.map_err(|source| BindError::Bind { address, source })?);
        }
        Ok(Self(Arc::new(QuicShared::new(parts, endpoints)?)))
    }

    /// Allows this node to open connections to other nodes. Call this once, at startup.
    ///
    /// `directory` lists the cluster's members. `greeting` creates this node's first message on each connection, and
    /// checks the other node's.
    pub fn connect(&self, view: Published<View>, directory: Arc<dyn Directory>, greeting: Arc<dyn Greeting>) {
        if self.0.context.set(ClusterContext { view, directory, greeting }).is_ok() {
            let shared = self.0.clone();
            self.0.host.tasks.spawn("peer upkeep", async move { upkeep::run(shared).await });
        }
    }

    /// Sets the handler for nodes that want to join or to renew their certificate. Call this once, before
    /// [`PeerNetwork::serve`].
    pub fn set_enrol_handler(&self, enrol: Arc<dyn Enrol>) {
        let _ = self.0.enrol.set(enrol);
    }

    /// Returns the addresses that are actually bound, with port 0 replaced by the assigned port.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.0.endpoints.iter().filter_map(|endpoint| endpoint.local_addr().ok()).collect()
    }

    /// Replaces the node's credentials after a renewal or rotation. New handshakes use them, and open connections stay
    /// open.
    ///
    /// # Errors
    /// [`IdentityError::Tls`] if TLS cannot be set up with the new credentials. The old ones then stay in use.
    pub fn set_identity(&self, identity: NodeIdentity) -> Result<(), IdentityError> {
        self.0.set_identity(identity)
    }

    pub fn identity(&self) -> NodeIdentity {
        self.0.credentials().identity.clone()
    }

    /// Tests the connection to the member at `address` (`host:port`). Cancel safe.
    ///
    /// # Errors
    /// [`CheckError`] says which step failed.
    pub async fn check(&self, address: &str) -> Result<ConnectivityReport, CheckError> {
        check::check(&self.0, address).await
    }

    /// Closes all connections and stops accepting. This is the last step of a shutdown, after everything that needs
    /// other nodes. Cancel safe.
    pub async fn close(&self) {
        self.0.closing.cancel();
        for endpoint in &self.0.endpoints {
            endpoint.close(CLOSE_STOPPING, b"the node stops");
        }
        for endpoint in &self.0.endpoints {
            let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
            release_port(endpoint);
        }
    }
}

/// Frees the endpoint's port, so that a node restarted in the same process can bind it again.
///
/// Dropping the endpoint is not enough, because a reference cycle keeps its socket open. So this switches the endpoint
/// to a throwaway socket. It switches twice, because after one switch quinn still holds the previous socket until data
/// arrives on the new one.
fn release_port(endpoint: &Endpoint) {
    for _ in 0..2 {
        let other = std::net::UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0));
        if let Err(error) = other.and_then(|socket| endpoint.rebind(socket)) {
            tracing::debug!(%error, "failed to release the port of a closed endpoint");
        }
    }
}

#[cfg(test)]
impl Quic {
    pub(crate) fn endpoint(&self) -> Endpoint {
        self.0.endpoints[0].clone()
    }

    pub(crate) fn connection(&self, to: NodeId, class: crate::Class) -> quinn::Connection {
        self.open_connection(to, class).unwrap()
    }

    pub(crate) fn open_connection(&self, to: NodeId, class: crate::Class) -> Option<quinn::Connection> {
        Some(self.0.link(to, class).open()?.0)
    }

    pub(crate) fn close_connections_unused_for(&self, span: Duration) {
        self.0.links().iter().for_each(|link| link.close_if_unused_for(span));
    }
}

impl PeerNetwork for Quic {
    fn exchange(&self, to: NodeId, request: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        Box::pin(exchange::exchange(&self.0, to, request))
    }

    fn serve(&self, router: Arc<Router>) {
        if self.0.router.set(router).is_ok() {
            self.0.start_accepting();
            for endpoint in &self.0.endpoints {
                let (shared, endpoint) = (self.0.clone(), endpoint.clone());
                self.0.host.tasks.spawn("peer accept", async move { accept::run(shared, endpoint).await });
            }
        }
    }

    fn disconnects(&self) -> Option<mpsc::Receiver<NodeId>> {
        self.0.disconnects.subscribe()
    }
}
