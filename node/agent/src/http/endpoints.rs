//! Sends requests to the nodes. The agent stays with one endpoint until that fails.

use std::{
    fs::File,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteLen, causes, text};
use flotilla_runtime::{Blocking, TtlCache};
use flotilla_tls::TrustStore;
use http::{HeaderMap, Method, Request, Response, Uri, uri::PathAndQuery};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use tokio::time::{Instant, sleep, timeout};

use crate::{AgentError, KEPT_WAYS};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node's machine may leave packets unacknowledged.
const DEAD_AFTER: Duration = Duration::from_secs(10);
/// How long a node may take to begin its response. A manifest may wait for its upstream, and then for a scan.
const HEAD_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a response may be pending before its node is checked, and how long the node then has to answer.
const CHECK_PAUSE: Duration = Duration::from_secs(4);
/// Nodes close idle connections after a minute.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_IDLE_CONNECTIONS: usize = 4;
const CA_FILE_LIMIT: ByteLen = ByteLen::mib(4);
/// The least time between two readings of the trusted certificates, and between two lookups of the route to the nodes.
const REFRESH_PAUSE: Duration = Duration::from_secs(10);

type HttpClient = Client<HttpsConnector<HttpConnector>, Full<Bytes>>;

/// A request that can be sent to any node.
#[derive(Clone)]
pub(crate) struct Forwarded {
    pub method: Method,
    pub target: PathAndQuery,
    pub headers: HeaderMap,
    pub body: Bytes,
}

pub(crate) struct Endpoints {
    urls: Vec<Uri>,
    ca_file: Option<PathBuf>,
    blocking: Blocking,
    current: AtomicUsize,
    /// A client for each kept way, then one that keeps no connections, and when they were made.
    clients: Mutex<([HttpClient; KEPT_WAYS + 1], Instant)>,
    local_address: TtlCache<(), Option<IpAddr>>,
}

impl Endpoints {
    pub(crate) fn new(urls: &[String], ca_file: Option<PathBuf>, blocking: Blocking) -> Result<Self, AgentError> {
        let urls = urls.iter().map(|url| parse(url).ok_or_else(|| AgentError::Endpoint(without_login(url))));
        let urls = urls.collect::<Result<Vec<Uri>, _>>()?;
        if urls.is_empty() {
            return Err(AgentError::NoEndpoint);
        }
        let clients = Mutex::new((clients(&urls, ca_file.as_deref())?, Instant::now()));
        Ok(Self { urls, ca_file, blocking, current: AtomicUsize::new(0), clients, local_address: TtlCache::new(1) })
    }

    /// Returns whether `host`, with its port if it has one, is one of the endpoints.
    pub(crate) fn has(&self, host: &str) -> bool {
        self.urls.iter().filter_map(Uri::authority).any(|own| own == host)
    }

    /// Sends `request` to the first node that answers.
    ///
    /// # Errors
    /// Returns a text that says why the last one did not.
    pub(crate) async fn send(&self, request: &Forwarded) -> Result<Response<Incoming>, String> {
        let (first, mut attempt) = (self.current.load(Ordering::Relaxed), 0);
        loop {
            match self.send_to(first + attempt, request, if attempt == 0 { 0 } else { KEPT_WAYS }).await {
                Ok(response) => {
                    self.current.store((first + attempt) % self.urls.len(), Ordering::Relaxed);
                    return Ok(response);
                }
                Err(why) if attempt >= self.urls.len() => return Err(why),
                Err(_) => attempt += 1,
            }
        }
    }

    /// Sends `request` to another node than the usual one, as far as another connection achieves that.
    pub(crate) async fn send_elsewhere(
        &self,
        request: &Forwarded,
        attempt: usize,
    ) -> Result<Response<Incoming>, String> {
        self.send_to(self.current.load(Ordering::Relaxed) + attempt, request, attempt.min(KEPT_WAYS)).await
    }

    async fn send_to(&self, number: usize, request: &Forwarded, way: usize) -> Result<Response<Incoming>, String> {
        let url = &self.urls[number % self.urls.len()];
        let mut sent = Request::new(Full::new(request.body.clone()));
        *sent.uri_mut() = with_target(url, request.target.clone())?;
        (*sent.method_mut(), *sent.headers_mut()) = (request.method.clone(), request.headers.clone());
        let response = self.clients.lock().0[way].request(sent);
        let response = tokio::select! {
            biased;
            response = timeout(HEAD_TIMEOUT, response) => response,
            () = self.wait_until_frozen(url), if self.urls.len() > 1 => return Err(format!("{url} answers nothing")),
        };
        match response {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => {
                if error.is_connect() {
                    self.reload_certificates().await;
                }
                Err(format!("cannot reach {url}: {}", causes(&error)))
            }
            Err(_) => Err(format!("{url} did not answer within {} s", HEAD_TIMEOUT.as_secs())),
        }
    }

    /// Returns once the node leaves even a health check unanswered. Its machine still acknowledges packets, and clients
    /// give up before [`HEAD_TIMEOUT`], so the agent would otherwise stay with it forever. Cancel safe.
    async fn wait_until_frozen(&self, url: &Uri) {
        loop {
            sleep(CHECK_PAUSE).await;
            let Ok(health) = with_target(url, PathAndQuery::from_static("/healthz")) else { continue };
            let check = self.clients.lock().0[0].get(health);
            if timeout(CHECK_PAUSE, check).await.is_err() {
                return;
            }
        }
    }

    /// Reads the trusted certificates again, because the cluster may have a new authority.
    async fn reload_certificates(&self) {
        {
            let made = &mut self.clients.lock().1;
            if made.elapsed() < REFRESH_PAUSE || self.ca_file.is_none() {
                return;
            }
            *made = Instant::now();
        }
        let (urls, ca_file) = (self.urls.clone(), self.ca_file.clone());
        match self.blocking.run(move || clients(&urls, ca_file.as_deref())).await {
            Ok(clients) => self.clients.lock().0 = clients,
            Err(error) => tracing::warn!(error = causes(&error), "keeping the trusted certificates"),
        }
    }

    /// Returns this machine's address on its route to the nodes.
    pub(crate) async fn local_address(&self) -> Option<IpAddr> {
        if let Some(known) = self.local_address.get(&()) {
            return known;
        }
        let url = &self.urls[self.current.load(Ordering::Relaxed)];
        let resolved =
            timeout(CONNECT_TIMEOUT, tokio::net::lookup_host((url.host()?.trim_matches(['[', ']']), 443))).await;
        let mut nodes: Vec<_> = resolved.into_iter().flatten().flatten().collect();
        // The agents' port is on IPv4 by default.
        nodes.sort_by_key(|node| node.is_ipv6());
        let found = nodes.into_iter().find_map(|node| {
            // Connecting a UDP socket sends nothing.
            let any: IpAddr = if node.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            let socket = UdpSocket::bind((any, 0)).ok()?;
            socket.connect(node).and_then(|()| socket.local_addr()).ok().map(|local| local.ip())
        });
        self.local_address.put((), found, REFRESH_PAUSE);
        found
    }
}

fn with_target(url: &Uri, target: PathAndQuery) -> Result<Uri, String> {
    let mut parts = url.clone().into_parts();
    parts.path_and_query = Some(target);
    Uri::from_parts(parts).map_err(|error| error.to_string())
}

fn parse(url: &str) -> Option<Uri> {
    let url: Uri = url.trim().parse().ok()?;
    let is_bare = !url.authority()?.as_str().contains('@') && url.path() == "/" && url.query().is_none();
    (is_bare && matches!(url.scheme_str(), Some("http" | "https"))).then_some(url)
}

/// Returns `url` for a message, which must not show a password.
fn without_login(url: &str) -> String {
    url.rsplit_once('@').map_or_else(|| url.to_owned(), |(_, rest)| format!("...@{rest}"))
}

fn clients(urls: &[Uri], ca_file: Option<&Path>) -> Result<[HttpClient; KEPT_WAYS + 1], AgentError> {
    let mut roots = TrustStore::default();
    if urls.iter().any(|url| url.scheme_str() == Some("https")) {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    if let Some(path) = ca_file {
        let pem = File::open(path).and_then(|file| text::read(file, CA_FILE_LIMIT));
        let pem = pem.map_err(|source| AgentError::Path { path: path.to_owned(), source })?;
        if roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect()) == 0 {
            return Err(AgentError::NoCertificate(path.to_owned()));
        }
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
        let kept = if way < KEPT_WAYS { MAX_IDLE_CONNECTIONS } else { 0 };
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT).pool_max_idle_per_host(kept);
        builder.build(connector.clone())
    }))
}
