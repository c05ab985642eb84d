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

/// After a failed accept (too many open files) the next would fail at once too.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Who answers requests. Errors are responses already.
pub(crate) trait Answer: Send + Sync + 'static {
    fn answer(&self, arrival: Arrival, request: Request<Incoming>) -> impl Future<Output = Response<Body>> + Send;

    /// From now on `/readyz` says no.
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

/// A server that is gone without a shutdown leaves its connections alone.
pub(super) async fn reached(stage: &mut watch::Receiver<Stage>, wanted: Stage) {
    if stage.wait_for(|stage| *stage >= wanted).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// What is known of a connection.
#[derive(Clone, Copy)]
pub(super) struct Peer {
    /// The other end, or whom a trusted proxy's header named; canonical.
    pub(super) client: IpAddr,
    pub(super) local: SocketAddr,
    pub(super) tls: bool,
    pub(super) listener: Entrance,
}
