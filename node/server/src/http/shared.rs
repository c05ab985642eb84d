//! The state and the types that the accept loops share with their connections.

use std::{
    future::Future,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use flotilla_runtime::{Host, Published};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::{rt::TokioExecutor, server::conn::auto};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use super::{
    Body, ListenerKind, RequestContext, client_limit::ClientConnections, observe::Observer,
    reloadable::ReloadableSettings,
};

/// Pause after a failed accept (such as too many open files), because an immediate retry would fail too.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Handles requests. Errors are returned as responses.
pub(crate) trait RequestHandler: Send + Sync + 'static {
    fn handle(
        self: &Arc<Self>,
        context: RequestContext,
        request: Request<Incoming>,
    ) -> impl Future<Output = Response<Body>> + Send;

    /// Makes `/readyz` fail from now on.
    fn drain(&self);
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ShutdownStage {
    Open,
    Finishing,
    Aborting,
}

pub(super) struct ServerState<A> {
    pub(super) app: Arc<A>,
    pub(super) host: Host,
    pub(super) observer: Arc<Observer>,
    pub(super) settings: Published<ReloadableSettings>,
    pub(super) tls: Option<TlsAcceptor>,
    pub(super) proxy_protocol: bool,
    pub(super) max_header_bytes: usize,
    pub(super) client_connections: Arc<ClientConnections>,
    pub(super) http1: auto::Builder<TokioExecutor>,
    pub(super) http2: auto::Builder<TokioExecutor>,
    pub(super) stage: watch::Receiver<ShutdownStage>,
}

/// Waits until shutdown reaches the stage `wanted`. If the server is dropped without a shutdown, this waits forever.
/// Dropping the server therefore does not close its connections.
pub(super) async fn wait_for_stage(stage: &mut watch::Receiver<ShutdownStage>, wanted: ShutdownStage) {
    if stage.wait_for(|stage| *stage >= wanted).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// The addresses and properties of one connection.
#[derive(Clone, Copy)]
pub(super) struct ConnectionInfo {
    /// The client's IP address. If a trusted proxy sent a PROXY header, the address comes from that header. IPv4-mapped
    /// IPv6 addresses are converted to IPv4.
    pub(super) client: IpAddr,
    pub(super) local: SocketAddr,
    pub(super) tls: bool,
    pub(super) listener_kind: ListenerKind,
}
