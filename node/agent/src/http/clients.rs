//! The HTTP clients for the nodes. They follow changes of the CA file, so that a running agent trusts an authority that
//! was added, and stops trusting one that was removed.

use std::{
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteLen, causes, text};
use flotilla_runtime::Blocking;
use flotilla_tls::TrustStore;
use http::Request;
use http_body_util::Full;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, ResponseFuture, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use tokio::time::{Instant, timeout};

use crate::AgentError;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node's machine may leave packets unacknowledged.
const DEAD_AFTER: Duration = Duration::from_secs(10);
/// Nodes close idle connections after a minute.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_IDLE_CONNECTIONS: usize = 4;
const CA_FILE_LIMIT: ByteLen = ByteLen::mib(4);
/// How long requests use the CA file's content before one of them reads it again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request waits for that reading. A hung disk must not stop pulls.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(2);

type HttpClient = Client<HttpsConnector<HttpConnector>, Full<Bytes>>;

pub(super) struct Clients {
    has_tls: bool,
    /// `None` unless the certificates came from a regular file. A pipe cannot be read twice.
    watched: Option<PathBuf>,
    blocking: Blocking,
    /// A client that keeps its connections, then one that keeps none, and so may reach another node.
    by_way: Mutex<[HttpClient; 2]>,
    read_at: Mutex<Instant>,
    /// The file's text at the last reading, or `None` if that failed. It stays locked during a reading.
    last_read: Arc<tokio::sync::Mutex<Option<String>>>,
}

impl Clients {
    pub(super) fn new(has_tls: bool, ca_file: Option<PathBuf>, blocking: Blocking) -> Result<Arc<Self>, AgentError> {
        let pem = ca_file.as_deref().map(read).transpose()?;
        Ok(Arc::new(Self {
            has_tls,
            by_way: Mutex::new(build(has_tls, ca_file.as_deref().zip(pem.as_deref()))?),
            watched: ca_file.filter(|path| path.is_file()),
            blocking,
            read_at: Mutex::new(Instant::now()),
            last_read: Arc::new(tokio::sync::Mutex::new(pem)),
        }))
    }

    pub(super) fn request(&self, is_fresh: bool, request: Request<Full<Bytes>>) -> ResponseFuture {
        self.by_way.lock()[usize::from(is_fresh)].request(request)
    }

    pub(super) async fn reload_if_due(self: &Arc<Self>) {
        let is_due = self.watched.is_some() && self.read_at.lock().elapsed() >= RELOAD_INTERVAL;
        if is_due && self.last_read.try_lock().is_ok() {
            self.reload().await;
        }
    }

    /// Reads the CA file, and replaces the clients if it has changed. Running responses keep their connections.
    pub(super) async fn reload(self: &Arc<Self>) {
        let Some(path) = self.watched.clone() else { return };
        *self.read_at.lock() = Instant::now();
        let reload = async {
            let (clients, mut last_read) = (self.clone(), self.last_read.clone().lock_owned().await);
            self.blocking.run(move || clients.follow(&path, &mut last_read)).await;
        };
        let _ = timeout(RELOAD_TIMEOUT, reload).await;
    }

    fn follow(&self, path: &Path, last_read: &mut Option<String>) {
        let pem = read(path);
        if pem.as_ref().ok() == last_read.as_ref() {
            return;
        }
        *last_read = pem.as_ref().ok().cloned();
        match pem.and_then(|pem| build(self.has_tls, Some((path, &pem)))) {
            Ok(clients) => {
                *self.by_way.lock() = clients;
                tracing::info!(file = %path.display(), "reloaded the trusted certificates");
            }
            Err(error) => tracing::warn!(error = causes(&error), "keeping the trusted certificates"),
        }
    }
}

fn read(path: &Path) -> Result<String, AgentError> {
    let pem = File::open(path).and_then(|file| text::read(file, CA_FILE_LIMIT));
    pem.map_err(|source| AgentError::Path { path: path.to_owned(), source })
}

/// Builds clients that trust the system's authorities, and those in `ca_file`, which is a path and its text.
fn build(has_tls: bool, ca_file: Option<(&Path, &str)>) -> Result<[HttpClient; 2], AgentError> {
    let mut roots = TrustStore::default();
    if has_tls {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    if let Some((path, pem)) = ca_file
        && roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect()) == 0
    {
        return Err(AgentError::NoCertificate(path.to_owned()));
    }
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_keepalive(Some(DEAD_AFTER / 2));
    tcp.set_keepalive_interval(Some(DEAD_AFTER / 5));
    tcp.set_tcp_user_timeout(Some(DEAD_AFTER));
    let tls = HttpsConnectorBuilder::new().with_tls_config(roots.into_client_config()?);
    let connector = tls.https_or_http().enable_http1().wrap_connector(tcp);
    Ok(std::array::from_fn(|way| {
        let kept = if way == 0 { MAX_IDLE_CONNECTIONS } else { 0 };
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT).pool_max_idle_per_host(kept);
        builder.build(connector.clone())
    }))
}
