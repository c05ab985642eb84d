//! Sends requests to the nodes. The agent stays with one endpoint until that fails.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::causes;
use flotilla_runtime::{Blocking, TtlCache};
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri, uri::PathAndQuery};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::HttpInfo;
use tokio::time::{Instant, sleep, timeout};

use super::clients::{CONNECT_TIMEOUT, Clients};
use crate::AgentError;

/// How long a node may take to begin its response. A manifest may wait for its upstream, and then for a scan.
const HEAD_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a response may be pending before its node is checked, and how long the node then has to answer.
const CHECK_PAUSE: Duration = Duration::from_secs(4);
/// How long a proxy's rate limit is taken to remember a request.
const LIMIT_PERIOD: Duration = Duration::from_secs(60);
/// How long a client waits for such a limit. containerd waits 30 s for a response to begin.
const LIMIT_PATIENCE: Duration = Duration::from_secs(20);
/// The least time between two lookups of the route to the nodes.
const REFRESH_PAUSE: Duration = Duration::from_secs(10);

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
    current: AtomicUsize,
    clients: Arc<Clients>,
    has_sent_extra: TtlCache<(), ()>,
    /// This machine's address on the route that a lookup found, and on the connection of the latest response.
    looked_up: TtlCache<(), IpAddr>,
    connected_from: TtlCache<(), IpAddr>,
}

impl Endpoints {
    pub(crate) fn new(urls: &[String], ca_file: Option<PathBuf>, blocking: Blocking) -> Result<Self, AgentError> {
        let urls = urls.iter().map(|url| parse(url).ok_or_else(|| AgentError::Endpoint(without_login(url))));
        let urls = urls.collect::<Result<Vec<Uri>, _>>()?;
        if urls.is_empty() {
            return Err(AgentError::NoEndpoint);
        }
        let clients = Clients::new(urls.iter().any(|url| url.scheme_str() == Some("https")), ca_file, blocking)?;
        Ok(Self {
            urls,
            current: AtomicUsize::new(0),
            clients,
            has_sent_extra: TtlCache::new(1),
            looked_up: TtlCache::new(1),
            connected_from: TtlCache::new(1),
        })
    }

    /// Returns whether `host`, with its port if it has one, is one of the endpoints.
    pub(crate) fn has(&self, host: &str) -> bool {
        self.urls.iter().filter_map(Uri::authority).any(|own| own == host)
    }

    /// Sends a client's request. A proxy's limit may have been used up by the agent's own, so its refusal is waited
    /// out.
    pub(crate) async fn send_for_client(&self, request: &Forwarded) -> Result<Response<Incoming>, String> {
        let began = Instant::now();
        loop {
            let response = self.send(request, 0).await?;
            let may_be_own_fault =
                is_throttled(&response) && !is_from_node(&response) && self.has_sent_extra.get(&()).is_some();
            if !may_be_own_fault || began.elapsed() >= LIMIT_PATIENCE {
                return Ok(response);
            }
            sleep(began.elapsed() / 4 + Duration::from_millis(200)).await;
        }
    }

    /// Sends a request that a direct pull would not have needed.
    pub(crate) async fn send_extra(&self, request: &Forwarded, skip: usize) -> Result<Response<Incoming>, String> {
        self.has_sent_extra.put((), (), LIMIT_PERIOD);
        self.send(request, skip).await
    }

    /// Sends `request` to the first node that can serve it, beginning `skip` endpoints after the usual one.
    ///
    /// # Errors
    /// Returns a text that says why the last one did not answer, if none did.
    async fn send(&self, request: &Forwarded, skip: usize) -> Result<Response<Incoming>, String> {
        let (first, mut outcome) = (self.current.load(Ordering::Relaxed) + skip, Err(String::new()));
        // A kept connection may have been closed, so the first endpoint gets a second chance if no other answers.
        for attempt in 0..=self.urls.len() {
            if attempt == self.urls.len() && outcome.is_ok() {
                break;
            }
            let number = (first + attempt) % self.urls.len();
            match self.send_to(number, request, attempt + skip > 0).await {
                Ok(response) if !may_differ_elsewhere(&response) => {
                    if skip == 0 && self.current.swap(number, Ordering::Relaxed) != number && attempt > 0 {
                        tracing::info!(endpoint = %self.urls[number], "moved to another endpoint, because the last one failed");
                    }
                    return Ok(response);
                }
                failure => outcome = outcome.or(failure),
            }
        }
        outcome
    }

    async fn send_to(&self, number: usize, request: &Forwarded, is_fresh: bool) -> Result<Response<Incoming>, String> {
        let url = &self.urls[number];
        let mut sent = Request::new(Full::new(request.body.clone()));
        *sent.uri_mut() = with_target(url, request.target.clone())?;
        (*sent.method_mut(), *sent.headers_mut()) = (request.method.clone(), request.headers.clone());
        self.clients.reload_if_due().await;
        let response = self.clients.request(is_fresh, sent);
        let response = tokio::select! {
            biased;
            response = timeout(HEAD_TIMEOUT, response) => response,
            () = self.wait_until_frozen(url), if self.urls.len() > 1 => return Err(format!("{url} answers nothing")),
        };
        match response {
            Ok(Ok(response)) => {
                if let Some(connection) = response.extensions().get::<HttpInfo>() {
                    self.connected_from.put((), connection.local_addr().ip(), REFRESH_PAUSE);
                }
                Ok(response)
            }
            Ok(Err(error)) => {
                if error.is_connect() {
                    self.clients.reload().await;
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
            let mut check = Request::default();
            *check.uri_mut() = health;
            if timeout(CHECK_PAUSE, self.clients.request(false, check)).await.is_err() {
                return;
            }
        }
    }

    /// Returns this machine's address on its route to the nodes. It prefers IPv4, which more machines have.
    pub(crate) async fn local_address(&self) -> Option<IpAddr> {
        let connected_from = self.connected_from.get(&());
        if let Some(known) = connected_from.filter(IpAddr::is_ipv4).or_else(|| self.looked_up.get(&())) {
            return Some(known);
        }
        let found = self.look_up_route().await.or(connected_from);
        found.inspect(|address| self.looked_up.put((), *address, REFRESH_PAUSE))
    }

    async fn look_up_route(&self) -> Option<IpAddr> {
        let url = &self.urls[self.current.load(Ordering::Relaxed)];
        let resolved =
            timeout(CONNECT_TIMEOUT, tokio::net::lookup_host((url.host()?.trim_matches(['[', ']']), 443))).await;
        let mut nodes: Vec<_> = resolved.into_iter().flatten().flatten().collect();
        nodes.sort_by_key(|node| node.is_ipv6());
        nodes.into_iter().find_map(|node| {
            // Connecting a UDP socket sends nothing.
            let any: IpAddr = if node.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            let socket = UdpSocket::bind((any, 0)).ok()?;
            socket.connect(node).and_then(|()| socket.local_addr()).ok().map(|local| local.ip())
        })
    }
}

/// Returns whether a node has made the response, and not a proxy before it.
pub(super) fn is_from_node(response: &Response<Incoming>) -> bool {
    response.headers().contains_key("docker-distribution-api-version")
}

/// nginx answers 503 at its limits, and most others 429.
pub(super) fn is_throttled(response: &Response<Incoming>) -> bool {
    matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE)
}

/// A node's 502 and 504 are about its upstream, which another node would only wait for again.
fn may_differ_elsewhere(response: &Response<Incoming>) -> bool {
    let blames_gateway = matches!(response.status(), StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT);
    response.status().is_server_error() && !(blames_gateway && is_from_node(response))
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
