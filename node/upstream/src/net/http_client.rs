//! Sends one HTTP request over one connection. Adds no upstream credentials, follows no redirects and does not retry
//! failed responses.

mod upload;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_runtime::{BoxFuture, Host, Tasks, Trail};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header, request::Parts};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use prometheus_client::metrics::counter::Counter;
use rustls::ClientConfig;
use tokio::time::timeout;
use url::{Position, Url};

use self::upload::OpenUpload;
pub(crate) use self::upload::UploadError;
use crate::{
    HttpError, UpstreamConfig, UpstreamConfigError,
    metrics::HostMetrics,
    net::{
        connector::Connector,
        destinations::{Destinations, NamedBy},
        origin::UrlOrigin,
        pool::{Connection, Pool, PoolKey, start},
        proxy::Proxies,
        request_body::RequestBody,
    },
};

/// The header with which chained caches detect a loop. It lists the clusters that the request has passed through,
/// ending with this one.
const HOP_HEADER: &str = "flotilla-hop";
/// Maximum number of bytes to read from an unwanted response body. Reading a body to its end lets the connection be
/// reused. Such bodies are usually error messages, which fit within this limit.
const DISCARD_BYTES: usize = 16 << 10;
const DISCARD_TIME: Duration = Duration::from_secs(1);
/// The slowest upload that is not taken for a server that does not answer, in bytes per second.
const MIN_UPLOAD_RATE: u64 = 32 << 10;

pub(crate) struct HttpClient {
    connector: Connector,
    pool: Arc<Pool>,
    tasks: Tasks,
    head_timeout: Duration,
    progress_timeout: Duration,
    user_agent: HeaderValue,
    /// This cluster's id. It is sent in the `flotilla-hop` header, so that chained caches can detect a loop.
    hop: Option<String>,
}

/// The TLS settings and metrics to use for a request. Each upstream has one profile, and the webhooks share another.
#[derive(Clone)]
pub(crate) struct ClientProfile {
    /// Identifies the root certificates that this profile trusts. Profiles with different numbers never share a pooled
    /// connection.
    pub(crate) number: u64,
    pub(crate) tls: Arc<ClientConfig>,
    pub(crate) metrics: HostMetrics,
    /// Multiplies the time limits for a response's head and for progress in its body.
    pub(crate) timeout_factor: u32,
}

pub(crate) struct OutgoingRequest<'a> {
    pub(crate) method: Method,
    pub(crate) url: &'a Url,
    pub(crate) origin: &'a UrlOrigin,
    pub(crate) named_by: NamedBy,
    pub(crate) headers: HeaderMap,
}

/// The destination of a request.
struct Route {
    key: PoolKey,
    named_by: NamedBy,
    target: Arc<str>,
}

pub(crate) struct UpstreamResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Body,
    pub(crate) from_loopback: bool,
}

impl HttpClient {
    /// Creates the client. `tls` is only for connections to proxies. Connections to an upstream use that upstream's own
    /// TLS configuration.
    pub(crate) fn new(
        host: &Host,
        config: &UpstreamConfig,
        tls: Arc<ClientConfig>,
    ) -> Result<Self, UpstreamConfigError> {
        let header = |key, value: &str| HeaderValue::from_str(value).map_err(|_| UpstreamConfigError::Header { key });
        header("hop_header_id", &config.hop_header_id)?;
        let user_agent = header("user_agent", &config.user_agent)?;
        let connector = Connector {
            timeout: config.connect_timeout,
            destinations: Destinations::new(config)?,
            resolver: config.resolver.clone(),
            proxies: Proxies::new(config)?,
            proxy_tls: tls,
            user_agent: user_agent.clone(),
        };
        Ok(Self {
            connector,
            pool: Arc::default(),
            tasks: host.tasks.clone(),
            head_timeout: config.head_timeout,
            progress_timeout: config.progress_timeout,
            user_agent,
            hop: Some(config.hop_header_id.clone()).filter(|id| !id.is_empty()),
        })
    }

    /// Returns whether the host is listed in `allow_hosts`.
    pub(crate) fn lists(&self, origin: &UrlOrigin) -> bool {
        self.connector.destinations.lists(origin)
    }

    fn hops(&self) -> Option<HeaderValue> {
        let own = self.hop.as_deref()?;
        let trail = Trail::current();
        let hops: Vec<_> = trail.hops().iter().map(String::as_str).chain([own]).collect();
        HeaderValue::try_from(hops.join(", ")).ok()
    }

    /// Sends a request. If a connection from the pool turns out to be closed, sends the request again, even if it has a
    /// body.
    ///
    /// Cancel safe: cancelling closes the connection.
    pub(crate) fn send<'a>(
        &'a self,
        profile: &'a ClientProfile,
        outgoing: OutgoingRequest<'a>,
        body: Bytes,
    ) -> BoxFuture<'a, Result<UpstreamResponse, HttpError>> {
        // Boxed, so that the HTTP client is compiled once and not again in each crate that awaits the future.
        Box::pin(async move {
            let result = self.send_uncounted(profile, outgoing, body).await;
            count(profile, result.as_ref());
            result
        })
    }

    async fn send_uncounted(
        &self,
        profile: &ClientProfile,
        outgoing: OutgoingRequest<'_>,
        content: Bytes,
    ) -> Result<UpstreamResponse, HttpError> {
        let (route, head) = self.prepare(profile, outgoing)?;
        let mut pooled = self.pooled(&route);
        loop {
            let reused = pooled.is_some();
            let mut connection = match pooled.take() {
                Some(connection) => connection,
                None => self.connect(profile, &route).await?,
            };
            let sending = Duration::from_secs(content.len() as u64 / MIN_UPLOAD_RATE);
            let sent = timeout(self.head_timeout * profile.timeout_factor + sending, async {
                connection.sender.ready().await?;
                let request = Request::from_parts(head.clone(), RequestBody::Whole(content.clone()));
                connection.sender.send_request(request).await
            });
            match sent.await {
                Ok(Ok(response)) => return Ok(self.response(profile, route, connection, response, None)),
                // The server probably closed this pooled connection while it was idle. Retry on another connection. All
                // requests of this client are safe to repeat.
                Ok(Err(error)) if reused && !error.is_parse() => {}
                Ok(Err(error)) => return Err(cut(&route.target, error)),
                Err(_) => return Err(HttpError::HeadTimeout { target: route.target }),
            }
        }
    }

    /// Returns the destination of a request, and its head with the headers that every request has.
    fn prepare(&self, profile: &ClientProfile, outgoing: OutgoingRequest<'_>) -> Result<(Route, Parts), HttpError> {
        let OutgoingRequest { method, url, origin, named_by, mut headers } = outgoing;
        let target: Arc<str> = origin.to_string().into();
        let unusable = || HttpError::Url { target: target.clone() };
        headers.insert(header::HOST, HeaderValue::from_str(&origin.authority()).map_err(|_| unusable())?);
        headers.insert(header::USER_AGENT, self.user_agent.clone());
        // A content encoding would change the lengths, ranges and digests.
        headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        if let Some(hops) = self.hops() {
            headers.insert(HOP_HEADER, hops);
        }
        // A plain http request through a proxy uses the full URL. An https request goes through a tunnel instead.
        let proxy = self.connector.proxy(origin, named_by).filter(|_| !origin.https);
        if let Some(authorization) = proxy.and_then(|proxy| proxy.authorization.clone()) {
            headers.insert(header::PROXY_AUTHORIZATION, authorization);
        }
        let begin = if proxy.is_some() { Position::BeforeScheme } else { Position::BeforePath };
        let uri: Uri = url[begin..Position::AfterQuery].parse().map_err(|_| unusable())?;
        let (mut head, ()) = Request::new(()).into_parts();
        (head.method, head.uri, head.headers) = (method, uri, headers);
        Ok((Route { key: PoolKey { origin: origin.clone(), upstream: profile.number }, named_by, target }, head))
    }

    fn pooled(&self, route: &Route) -> Option<Connection> {
        self.pool.take(&route.key, |peer| self.connector.permits(route.named_by, &route.key.origin, peer))
    }

    async fn connect(&self, profile: &ClientProfile, route: &Route) -> Result<Connection, HttpError> {
        let (stream, peer) = self.connector.connect(&route.key.origin, &profile.tls, route.named_by).await?;
        start(stream, peer, &self.tasks, &self.pool).await.map_err(|source| cut(&route.target, source))
    }

    fn response(
        &self,
        profile: &ClientProfile,
        route: Route,
        connection: Connection,
        response: Response<Incoming>,
        upload: Option<OpenUpload>,
    ) -> UpstreamResponse {
        let from_loopback = connection.peer.is_loopback();
        let (head, incoming) = response.into_parts();
        let mut body = Body {
            incoming,
            lease: Some((self.pool.clone(), route.key, connection)),
            upload,
            received: [profile.metrics.bytes.clone(), profile.metrics.total_bytes.clone()],
            target: route.target,
            progress_timeout: self.progress_timeout * profile.timeout_factor,
        };
        if body.incoming.is_end_stream() {
            body.release_connection();
        }
        UpstreamResponse { status: head.status, headers: head.headers, body, from_loopback }
    }
}

fn count(profile: &ClientProfile, result: Result<&UpstreamResponse, &HttpError>) {
    match result {
        Ok(response) if response.status.as_u16() < 600 => profile.metrics.request(response.status.as_str()),
        Ok(_) => profile.metrics.request("invalid"),
        Err(error) => profile.metrics.request(error.code()),
    }
}

fn cut(target: &Arc<str>, source: hyper::Error) -> HttpError {
    HttpError::Cut { target: target.clone(), source: Arc::new(source) }
}

/// A streaming response body, which yields its buffers without copying. Dropping it before its end closes the
/// connection.
pub(crate) struct Body {
    incoming: Incoming,
    lease: Option<(Arc<Pool>, PoolKey, Connection)>,
    /// The upload that this response has refused or cut short. Its connection cannot be reused.
    upload: Option<OpenUpload>,
    received: [Counter; 2],
    target: Arc<str>,
    progress_timeout: Duration,
}

impl Body {
    pub(crate) fn target(&self) -> &Arc<str> {
        &self.target
    }

    /// Returns the error for a body that has ended before all expected bytes arrived.
    pub(crate) fn short(&self) -> HttpError {
        HttpError::Short { target: self.target.clone() }
    }

    /// Returns the next chunk, or `None` at the end. Fails if no byte arrives within the progress timeout, or if the
    /// body is truncated. Cancel safe.
    pub(crate) async fn chunk(&mut self) -> Option<Result<Bytes, HttpError>> {
        loop {
            let Ok(frame) = timeout(self.progress_timeout, self.incoming.frame()).await else {
                self.lease = None;
                return Some(Err(HttpError::Stalled { target: self.target.clone() }));
            };
            match frame {
                None => {
                    self.release_connection();
                    return None;
                }
                Some(Err(error)) => {
                    self.lease = None;
                    return Some(Err(cut(&self.target, error)));
                }
                Some(Ok(frame)) => {
                    let Ok(bytes) = frame.into_data() else { continue };
                    for counter in &self.received {
                        counter.inc_by(bytes.len() as u64);
                    }
                    if self.incoming.is_end_stream() {
                        self.release_connection();
                    }
                    if !bytes.is_empty() {
                        return Some(Ok(bytes));
                    }
                }
            }
        }
    }

    /// Reads and drops the rest of a short unwanted body, so that its connection can be reused.
    pub(crate) async fn discard(mut self) {
        let mut left = DISCARD_BYTES;
        let read = async {
            while let Some(Ok(bytes)) = self.chunk().await {
                match left.checked_sub(bytes.len()) {
                    Some(less) => left = less,
                    None => break,
                }
            }
        };
        let _ = timeout(DISCARD_TIME, read).await;
    }

    fn release_connection(&mut self) {
        if let Some((pool, key, connection)) = self.lease.take().filter(|_| self.upload.is_none()) {
            pool.put(key, connection);
        }
    }
}
