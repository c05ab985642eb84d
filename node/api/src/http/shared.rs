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

use super::{Arrival, Body, Entrance, live::Live, observe::Observer, places::Places};

/// Pause after a failed accept (such as too many open files), because an immediate retry would fail too.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Handles requests. Errors are returned as responses.
pub(crate) trait Answer: Send + Sync + 'static {
    fn answer(&self, arrival: Arrival, request: Request<Incoming>) -> impl Future<Output = Response<Body>> + Send;

    /// Makes `/readyz` fail from now on.
    fn drain(&self);
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Open,
    Finishing,
    Cutting,
}

pub(super) struct Shared<A> {
    pub(super) door: Arc<A>,
    pub(super) host: Host,
    pub(super) observer: Arc<Observer>,
    pub(super) live: Published<Live>,
    pub(super) tls: Option<TlsAcceptor>,
    pub(super) proxy_protocol: bool,
    pub(super) max_header_bytes: usize,
    pub(super) places: Arc<Places>,
    pub(super) http1: auto::Builder<TokioExecutor>,
    pub(super) http2: auto::Builder<TokioExecutor>,
    pub(super) stage: watch::Receiver<Stage>,
}

/// Waits until shutdown reaches the stage `wanted`. Never returns if the server was dropped without a shutdown, so that
/// its connections keep running.
pub(super) async fn reached(stage: &mut watch::Receiver<Stage>, wanted: Stage) {
    if stage.wait_for(|stage| *stage >= wanted).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// The addresses and properties of one connection.
#[derive(Clone, Copy)]
pub(super) struct Peer {
    /// The canonical address of the other end, or of the client named in a trusted proxy's PROXY header.
    pub(super) client: IpAddr,
    pub(super) local: SocketAddr,
    pub(super) tls: bool,
    pub(super) listener: Entrance,
}
