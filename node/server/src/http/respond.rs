//! Validates a request, builds its [`RequestContext`], and adds the common headers to every response.

use flotilla_base::RequestId;
use flotilla_fleet::MIRROR_HEADER;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;

use super::{
    Body, ListenerKind, RequestContext, RequestHandler,
    ns::Ns,
    observe::{Observation, ObservedBody},
    proxy::forwarded::ClientInfo,
    public_url::{HostPolicy, HostRefused},
    reloadable::ReloadableSettings,
    shared::{ConnectionInfo, ServerState},
};

/// Security headers for every response. The node serves third-party content under its own name, so browsers must not
/// sniff its type, execute it, frame it or send a referrer. Only the console's pages have policies of their own.
const SECURITY_HEADERS: [(HeaderName, HeaderValue); 4] = [
    (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("default-src 'none'; sandbox")),
    (header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY")),
    (header::REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
];
/// HSTS for one year. Subdomains are not included, because they may belong to other services.
const HSTS: HeaderValue = HeaderValue::from_static("max-age=31536000");
const AWS_REQUEST_ID: HeaderName = HeaderName::from_static("x-amzn-requestid");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Adds a Host header if it is missing. HTTP/2 carries the host in the request target, but signature checks and
/// handlers read the header.
pub(super) fn restore_host(request: &mut Request<Incoming>) {
    if !request.headers().contains_key(header::HOST)
        && let Some(authority) = request.uri().authority()
        && let Ok(value) = HeaderValue::from_str(authority.as_str())
    {
        request.headers_mut().insert(header::HOST, value);
    }
}

pub(super) async fn respond<A: RequestHandler>(
    shared: &ServerState<A>,
    settings: &ReloadableSettings,
    peer: ConnectionInfo,
    sender: ClientInfo,
    observation: &Observation,
    request: Request<Incoming>,
) -> Response<Body> {
    let refuse = |reason, status, text: &'static str| {
        shared.observer.metrics.count_refused(reason);
        observation.record.update(|fields| fields.api = "http");
        let mut response = Response::new(Body::from(text));
        *response.status_mut() = status;
        response
    };
    if request.uri().path_and_query().is_some_and(|target| target.as_str().len() > settings.max_uri_bytes) {
        let text = "the request's target is longer than http.max_uri_bytes\n";
        return refuse("uri_too_long", StatusCode::URI_TOO_LONG, text);
    }
    // Check the header size here too. hyper checks it only after each read, and so can accept headers of up to twice
    // the limit.
    let head_bytes = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 4);
    if head_bytes.sum::<usize>() > shared.max_header_bytes {
        let text = "the request's headers are longer than http.max_header_bytes\n";
        return refuse("head_too_large", StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, text);
    }
    let host = HostPolicy::host(request.uri(), request.headers())
        .and_then(|host| settings.hosts.admit(&host, peer.local).map(|()| host));
    let host = match host {
        Ok(host) => host,
        Err(HostRefused::Malformed) => {
            return refuse("host", StatusCode::BAD_REQUEST, "the request needs one valid Host\n");
        }
        Err(HostRefused::Foreign) => {
            let text = "this Host is not allowed on the node's loopback address; see http.allowed_hosts\n";
            return refuse("host", StatusCode::MISDIRECTED_REQUEST, text);
        }
    };
    let listener_kind = match settings.hosts.listener_kind(&host, peer.listener_kind) {
        // Any client may ask for this, because a mirror serves less than the registry does.
        ListenerKind::Registry if request.headers().contains_key(MIRROR_HEADER) => ListenerKind::Mirror,
        kind => kind,
    };
    let is_local = peer.local.ip().to_canonical().is_loopback() && sender.client.is_loopback();
    let public_url = settings.hosts.public_url(Some(&host), peer.local, sender.tls.unwrap_or(peer.tls), listener_kind);
    let context = RequestContext {
        listener_kind,
        has_mirror_hosts: settings.hosts.has_mirror(),
        ns: Ns::read(request.uri(), &settings.hosts, &host, peer.local),
        client: sender.client,
        private: sender.tls.unwrap_or(peer.tls || is_local),
        request_id: observation.request,
        ecr_hosts: settings.hosts.ecr_hosts.clone(),
        public_url,
        log: observation.record.clone(),
    };
    let head_only = request.method() == Method::HEAD;
    let mut response = shared.app.handle(context, request).await;
    if head_only {
        *response.body_mut() = Body::Empty;
    }
    response
}

/// Adds the headers that every response carries, and wraps the body so that its length is enforced.
pub(super) fn finish(
    mut response: Response<Body>,
    id: RequestId,
    multiplexed: bool,
    tls: bool,
    mut observation: Observation,
) -> Response<ObservedBody> {
    observation.set_status(response.status());
    let bodiless = response.status() == StatusCode::NO_CONTENT || response.status() == StatusCode::NOT_MODIFIED;
    let len = match response.body() {
        Body::Empty => Some(0),
        _ if bodiless => Some(0),
        Body::Full(bytes) => Some(bytes.len() as u64),
        Body::Blob(_) | Body::Stream(_) | Body::Multipart(_) => content_length(&response),
    };
    let headers = response.headers_mut();
    if let Some(len) = len
        && !bodiless
        && !headers.contains_key(header::CONTENT_LENGTH)
    {
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(len));
    }
    if let Ok(value) = HeaderValue::from_bytes(&id.text()) {
        headers.insert(AWS_REQUEST_ID, value.clone());
        headers.insert(REQUEST_ID, value);
    }
    for (name, value) in SECURITY_HEADERS {
        headers.entry(name).or_insert(value);
    }
    if tls {
        headers.insert(header::STRICT_TRANSPORT_SECURITY, HSTS);
    }
    response.map(|body| ObservedBody::new(body, len, multiplexed, observation))
}

fn content_length(response: &Response<Body>) -> Option<u64> {
    let header = response.headers().get(header::CONTENT_LENGTH);
    header.and_then(|value| value.to_str().ok()?.parse().ok())
}
