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
use http::{HeaderMap, Method, Request, Response, Uri, uri::PathAndQuery};
use http_body_util::Full;
use hyper::body::Incoming;
use tokio::time::{sleep, timeout};

use super::clients::{CONNECT_TIMEOUT, Clients};
use crate::{AgentError, KEPT_WAYS};

/// How long a node may take to begin its response. A manifest may wait for its upstream, and then for a scan.
const HEAD_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a response may be pending before its node is checked, and how long the node then has to answer.
const CHECK_PAUSE: Duration = Duration::from_secs(4);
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
    local_address: TtlCache<(), Option<IpAddr>>,
}

impl Endpoints {
    pub(crate) fn new(urls: &[String], ca_file: Option<PathBuf>, blocking: Blocking) -> Result<Self, AgentError> {
        let urls = urls.iter().map(|url| parse(url).ok_or_else(|| AgentError::Endpoint(without_login(url))));
        let urls = urls.collect::<Result<Vec<Uri>, _>>()?;
        if urls.is_empty() {
            return Err(AgentError::NoEndpoint);
        }
        let clients = Clients::new(urls.iter().any(|url| url.scheme_str() == Some("https")), ca_file, blocking)?;
        Ok(Self { urls, current: AtomicUsize::new(0), clients, local_address: TtlCache::new(1) })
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
        self.clients.reload_if_due().await;
        let response = self.clients.request(way, sent);
        let response = tokio::select! {
            biased;
            response = timeout(HEAD_TIMEOUT, response) => response,
            () = self.wait_until_frozen(url), if self.urls.len() > 1 => return Err(format!("{url} answers nothing")),
        };
        match response {
            Ok(Ok(response)) => Ok(response),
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
            if timeout(CHECK_PAUSE, self.clients.request(0, check)).await.is_err() {
                return;
            }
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
