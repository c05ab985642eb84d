//! The pull API on the agent's machine. Every request goes to a node with the client's own credentials, and only the
//! bytes of blobs come from elsewhere.

mod blobs;
mod clients;
mod content;
mod endpoints;
mod pull;
mod server;

use std::{error::Error, net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_fleet::MIRROR_HEADER;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header, uri::Authority};
use http_body_util::{BodyExt, Full, Limited, combinators::UnsyncBoxBody};
use hyper::body::Incoming;
use prometheus_client::registry::Registry;
use serde_json::json;
use tokio::time::timeout;
use url::form_urlencoded;

use self::endpoints::Forwarded;
pub(crate) use self::{endpoints::Endpoints, server::accept};
use crate::Agent;

type BodyError = Box<dyn Error + Send + Sync>;
type Body = UnsyncBoxBody<Bytes, BodyError>;

/// The request headers that reach the nodes. Others could make a client pass for another machine.
const FORWARDED_HEADERS: [&str; 8] =
    ["accept", "authorization", "content-type", "flotilla-hop", "if-none-match", "if-range", "range", "user-agent"];
/// The response headers that concern only the connection to the node.
const DROPPED_HEADERS: [&str; 4] = ["connection", "keep-alive", "strict-transport-security", "transfer-encoding"];
/// The size and time limits of a login form.
const FORM_LIMITS: (usize, Duration) = (16 << 10, Duration::from_secs(10));
/// The registry that the mirror port stands for. dockerd mirrors no other.
const MIRRORED: &str = "docker.io";

pub(crate) struct Proxy {
    pub agent: Arc<Agent>,
    pub endpoints: Arc<Endpoints>,
    pub registry: Registry,
}

#[derive(Clone, Copy)]
struct Client {
    is_mirror: bool,
    /// Whether the client has a loopback address, so that nobody can eavesdrop on it.
    is_local: bool,
}

impl Proxy {
    async fn handle(&self, client: Client, request: Request<Incoming>) -> Response<Body> {
        let host = request.headers().get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        // A web page could point its own name at 127.0.0.1, and so pull with this machine's address.
        let Some(host) = host.filter(|host| !client.is_local || is_local_name(host)) else {
            return refusal(StatusCode::MISDIRECTED_REQUEST, "name the agent by its address, or as localhost");
        };
        let (path, is_read) = (request.uri().path(), matches!(*request.method(), Method::GET | Method::HEAD));
        match path {
            "/readyz" if is_read => return text(StatusCode::OK, "text/plain; charset=utf-8", "ready\n".to_owned()),
            "/healthz" if is_read => return text(StatusCode::OK, "text/plain; charset=utf-8", "ok\n".to_owned()),
            "/metrics" if is_read => return self.metrics(),
            _ if path != "/v2" && !path.starts_with("/v2/") => {
                return refusal(StatusCode::NOT_FOUND, "an agent serves only pulls: send this request to a node");
            }
            _ if !is_read && (path, request.method()) != ("/v2/token", &Method::POST) => {
                return refusal(StatusCode::METHOD_NOT_ALLOWED, "an agent serves only pulls: push to a node");
            }
            _ if !client.is_local && (!is_read || request.headers().contains_key(header::AUTHORIZATION)) => {
                return refusal(StatusCode::FORBIDDEN, "an agent accepts credentials only on a loopback address");
            }
            _ => {}
        }
        let Some(request) = forwarded(client, &self.endpoints, request).await else {
            return refusal(StatusCode::BAD_REQUEST, "the request is malformed or too long");
        };
        let response = match blobs::requested(&request) {
            Some(digest) => Box::pin(blobs::get(&self.agent, &self.endpoints, request, digest)).await,
            None => self.endpoints.send_for_client(&request).await.map(relayed),
        };
        let mut response = response.unwrap_or_else(|why| {
            tracing::warn!(error = why, "failed to pass a request to the nodes");
            refusal(StatusCode::BAD_GATEWAY, &format!("the agent {why}"))
        });
        let headers = response.headers_mut();
        DROPPED_HEADERS.iter().for_each(|name| drop(headers.remove(*name)));
        if let Some(challenge) = headers.get(header::WWW_AUTHENTICATE).and_then(|theirs| own_challenge(theirs, &host)) {
            headers.insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }

    fn metrics(&self) -> Response<Body> {
        let mut metrics = String::new();
        // Writing to a string does not fail.
        let _ = prometheus_client::encoding::text::encode(&mut metrics, &self.registry);
        text(StatusCode::OK, "application/openmetrics-text; version=1.0.0; charset=utf-8", metrics)
    }
}

fn is_local_name(host: &Authority) -> bool {
    let name = host.host().trim_end_matches('.');
    let is_localhost = name.rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("localhost"));
    is_localhost || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

async fn forwarded(client: Client, endpoints: &Endpoints, request: Request<Incoming>) -> Option<Forwarded> {
    let (head, body) = request.into_parts();
    let mut target = head.uri.path_and_query()?.clone();
    let kept = head.headers.iter().filter(|(name, _)| FORWARDED_HEADERS.contains(&name.as_str()));
    let mut headers: HeaderMap = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
    if client.is_mirror {
        headers.insert(MIRROR_HEADER, HeaderValue::from_static("true"));
        // An older node ignores the header, and would take the name for one of its own repositories.
        if !target.query().is_some_and(|query| query.split('&').any(|pair| pair.starts_with("ns="))) {
            let separator = if target.query().is_some() { '&' } else { '?' };
            target = format!("{target}{separator}ns={MIRRORED}").parse().ok()?;
        }
    } else if let Some(query) = target.query() {
        // An image may be named after one endpoint, while another answers that does not know that name as its own.
        let is_own = |pair: &&str| {
            form_urlencoded::parse(pair.as_bytes()).any(|(name, host)| name == "ns" && endpoints.has(&host))
        };
        let kept: Vec<&str> = query.split('&').filter(|pair| !is_own(pair)).collect();
        let separator = if kept.is_empty() { "" } else { "?" };
        target = format!("{}{separator}{}", target.path(), kept.join("&")).parse().ok()?;
    }
    let body = timeout(FORM_LIMITS.1, Limited::new(body, FORM_LIMITS.0).collect()).await.ok()?.ok()?.to_bytes();
    Some(Forwarded { method: head.method, target, headers, body })
}

/// Points a node's challenge at the agent, which the client reaches as `host`. The client may be unable to reach or to
/// trust the node itself.
fn own_challenge(challenge: &HeaderValue, host: &Authority) -> Option<HeaderValue> {
    let (before, realm) = challenge.to_str().ok()?.split_once("realm=\"")?;
    let (_, address) = realm.split_once("://")?;
    format!("{before}realm=\"http://{host}{}", &address[address.find(['/', '"'])?..]).try_into().ok()
}

fn relayed(response: Response<Incoming>) -> Response<Body> {
    response.map(|body| body.map_err(Into::into).boxed_unsync())
}

fn refusal(status: StatusCode, message: &str) -> Response<Body> {
    let code = match status {
        StatusCode::FORBIDDEN => "DENIED",
        StatusCode::BAD_GATEWAY => "UNAVAILABLE",
        _ => "UNSUPPORTED",
    };
    text(status, "application/json", json!({"errors": [{"code": code, "message": message}]}).to_string())
}

fn text(status: StatusCode, media_type: &'static str, content: String) -> Response<Body> {
    let mut response = Response::new(Full::from(content).map_err(Into::into).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}
