//! Runs the accept loops, and shuts connections down gracefully.

use std::{
    net::{SocketAddr, TcpListener},
    os::fd::AsFd,
    sync::Arc,
    time::Duration,
};

use flotilla_runtime::{Host, Publisher, panics};
use hyper_util::{
    rt::{TokioExecutor, TokioTimer},
    server::conn::auto,
};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
};

use super::{
    BindError, BoundListeners, ListenerKind, ListenersConfig, RequestHandler,
    listener::BoundListener,
    observe::Observer,
    reloadable::ReloadableSettings,
    serve_connection,
    shared::{ACCEPT_PAUSE, ServerState, ShutdownStage, wait_for_stage},
    socket,
    tls::Certificates,
};

/// Maximum number of concurrent streams per HTTP/2 connection. It limits the resources that one connection can use.
/// Real clients open fewer streams than this.
const MAX_STREAMS: u32 = 32;
/// Ping interval of an idle HTTP/2 connection, to detect a peer that has vanished.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// This outlasts the longest pause of an upload, during which a congested link answers no ping.
const PING_TIMEOUT: Duration = Duration::from_secs(70);
/// Maximum bytes that wait to be sent on one HTTP/2 stream. While this buffer is full, the server takes no more data
/// from the response body.
const H2_SEND_BUFFER: usize = 64 << 10;
/// The smallest read buffer that hyper accepts.
const MIN_HEAD_BYTES: usize = 8 << 10;
/// Separate connection limit of the `[admin]` listeners, so that load on the registry cannot lock operators out.
const MAX_ADMIN_CONNECTIONS: usize = 64;

/// The running HTTP server. Dropping it does not stop it; call [`Server::drain`].
pub struct Server {
    stage: watch::Sender<ShutdownStage>,
    ended: watch::Receiver<bool>,
    drain: Box<dyn Fn() + Send + Sync>,
    /// Duplicates of the listening sockets, for handing them over to a new server. They keep the ports open after this
    /// server stops accepting, so new connections wait instead of being refused.
    sockets: Mutex<Vec<TcpListener>>,
    addresses: Vec<SocketAddr>,
    mirror_addresses: Vec<SocketAddr>,
    admin_addresses: Vec<SocketAddr>,
    settings: Publisher<ReloadableSettings>,
    certificates: Option<Arc<Certificates>>,
    host: Host,
    delay: Duration,
    timeout: Duration,
}

impl Server {
    /// Starts accepting connections on all bound listeners.
    pub(crate) fn start<A: RequestHandler>(
        bound: BoundListeners,
        app: Arc<A>,
        host: Host,
        observer: Arc<Observer>,
    ) -> Self {
        let addresses = bound.addresses();
        let (mirror_addresses, admin_addresses) =
            (bound.addresses_of(ListenerKind::Mirror), bound.addresses_of(ListenerKind::Admin));
        let BoundListeners { config, settings, tls, issuer, listeners, socket } = bound;
        // Keep a duplicate of each listening socket, so that the ports can stay open across a restart. Errors are
        // ignored: a port without a duplicate is merely closed for a moment during the restart.
        let sockets = listeners.iter().filter_map(|one| one.listener.as_fd().try_clone_to_owned().ok());
        let sockets = Mutex::new(sockets.map(TcpListener::from).collect());
        let (stage, watch_stage) = watch::channel(ShutdownStage::Open);
        let (publisher, settings) = Publisher::new(settings);
        let (certificates, tls) = tls.unzip();
        if let Some(certificates) = &certificates {
            host.tasks.spawn("certificates", certificates.clone().watch(host.clone(), observer.metrics.clone()));
        }
        if let Some(issuer) = issuer {
            host.tasks.spawn("issuer", issuer.run(settings.clone()));
        }
        let shared = Arc::new(ServerState {
            app: app.clone(),
            host: host.clone(),
            observer,
            settings,
            tls,
            proxy_protocol: config.proxy_protocol,
            max_header_bytes: config.max_header_bytes.max(MIN_HEAD_BYTES),
            client_connections: Arc::default(),
            http1: protocol(config.max_header_bytes, config.max_headers).http1_only(),
            http2: protocol(config.max_header_bytes, config.max_headers).http2_only(),
            stage: watch_stage,
        });
        let permits = Arc::new(Semaphore::new(config.max_connections()));
        let admin_permits = Arc::new(Semaphore::new(MAX_ADMIN_CONNECTIONS + admin_addresses.len()));
        let (running, ended) = watch::channel(false);
        host.tasks.spawn("http", async move {
            let mut accepting = JoinSet::new();
            for listener in listeners {
                let permits = if listener.listener_kind == ListenerKind::Admin { &admin_permits } else { &permits };
                accepting.spawn(accept(shared.clone(), listener, permits.clone()));
            }
            if let Some(socket) = socket {
                accepting.spawn(socket::accept(shared.clone(), socket));
            }
            while accepting.join_next().await.map(panics::propagate).is_some() {}
            running.send_replace(true);
        });
        Self {
            stage,
            ended,
            drain: Box::new(move || app.drain()),
            sockets,
            addresses,
            mirror_addresses,
            admin_addresses,
            settings: publisher,
            certificates,
            host,
            delay: config.drain_delay(),
            timeout: config.drain_timeout(),
        }
    }

    /// Returns the addresses of the registry listeners.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Returns the bound addresses of `mirror.listen`.
    pub fn mirror_addresses(&self) -> &[SocketAddr] {
        &self.mirror_addresses
    }

    /// Returns the bound addresses of `admin.listen`.
    pub fn admin_addresses(&self) -> &[SocketAddr] {
        &self.admin_addresses
    }

    /// Applies the reloadable settings: host names, proxies, timeouts, per-client limits and TLS files. Open
    /// connections keep their old timeouts.
    ///
    /// # Errors
    /// Fails without changing anything if the new configuration is invalid.
    pub async fn reload(&self, config: &ListenersConfig) -> Result<(), BindError> {
        let settings = ReloadableSettings::new(config)?;
        match (&self.certificates, &config.http.tls) {
            (Some(certificates), Some(wanted)) => certificates.replace(wanted, &self.host).await?,
            (None, None) => {}
            _ => return Err(BindError::TlsSwitched),
        }
        self.settings.publish(settings);
        Ok(())
    }

    /// Shuts down gracefully: makes `/readyz` fail, keeps accepting for `drain_delay`, waits up to `drain_timeout` for
    /// requests in flight, and aborts the rest. Returns `false` if any was aborted.
    pub async fn drain(&self) -> bool {
        (self.drain)();
        tokio::time::sleep(self.delay).await;
        drop(self.take_sockets());
        self.finish(self.timeout).await
    }

    /// Stops serving and returns the listening sockets, so that a new server can pass them to
    /// [`BoundListeners::take_over`]. Running requests get time to finish: the shorter of `within` and `drain_timeout`.
    ///
    /// Unlike a shutdown, this does not first report "not ready" on `/readyz`. The sockets stay open, so new
    /// connections just wait for the new server.
    pub async fn hand_over(&self, within: Duration) -> Vec<TcpListener> {
        self.finish(within.min(self.timeout)).await;
        self.take_sockets()
    }

    fn take_sockets(&self) -> Vec<TcpListener> {
        std::mem::take(&mut self.sockets.lock())
    }

    /// Stops accepting, and aborts the connections that are still open after `within`. Returns `false` if any was
    /// aborted.
    async fn finish(&self, within: Duration) -> bool {
        let mut all = self.ended.clone();
        self.stage.send_replace(ShutdownStage::Finishing);
        let finished = tokio::time::timeout(within, ended(&mut all)).await.is_ok();
        if !finished {
            tracing::warn!(timeout_seconds = within.as_secs(), "aborting responses that did not finish in time");
            self.stage.send_replace(ShutdownStage::Aborting);
            ended(&mut all).await;
        }
        finished
    }
}

/// Waits until all connections have ended. Also returns if the accepting task was dropped with its runtime.
async fn ended(ended: &mut watch::Receiver<bool>) {
    let _ = ended.wait_for(|ended| *ended).await;
}

fn protocol(max_header_bytes: usize, max_headers: usize) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    let head = max_header_bytes.max(MIN_HEAD_BYTES);
    // Disable hyper's header timeout, because it would also close idle connections. `Activity::wait_for_timeout`
    // applies separate timeouts to slow headers and to idle connections.
    builder.http1().timer(TokioTimer::new()).header_read_timeout(None).max_headers(max_headers).max_buf_size(head);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(u32::try_from(head).unwrap_or(u32::MAX))
        .max_concurrent_streams(MAX_STREAMS)
        .max_send_buf_size(H2_SEND_BUFFER)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    builder
}

async fn accept<A: RequestHandler>(shared: Arc<ServerState<A>>, listening: BoundListener, permits: Arc<Semaphore>) {
    let BoundListener { listener, listener_kind, .. } = listening;
    let mut connections = JoinSet::new();
    let mut stage = shared.stage.clone();
    loop {
        // Acquire a permit before accepting, so that connections above the limit wait in the kernel's queue.
        let next = async {
            let permit = permits.clone().acquire_owned().await;
            (listener.accept().await, permit)
        };
        tokio::select! {
            biased;
            () = wait_for_stage(&mut stage, ShutdownStage::Finishing) => break,
            Some(_) = connections.join_next() => {}
            (accepted, permit) = next => match accepted {
                Ok((stream, client)) => {
                    let shared = shared.clone();
                    connections.spawn(async move {
                        shared.observer.metrics.connections.inc();
                        serve_connection::connection(&shared, stream, client, listener_kind).await;
                        shared.observer.metrics.connections.dec();
                        drop(permit);
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
    drop(listener);
    tokio::select! {
        () = async { while connections.join_next().await.is_some() {} } => {}
        () = wait_for_stage(&mut stage, ShutdownStage::Aborting) => connections.shutdown().await,
    }
}
