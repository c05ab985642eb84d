//! Endpoints for operators: liveness, readiness and metrics. They need no permission, because they reveal no content or
//! callers.

use std::sync::atomic::Ordering;

use http::{HeaderValue, Request, Response, StatusCode, header};
use serde_json::json;

use crate::{
    AppState,
    http::{Body, ListenerKind, RequestContext},
};

const WELCOME: &str = "flotilla: a pull through container registry cache\n\n\
    docker pull HOST/PREFIX/IMAGE    pulls through the cache rule of PREFIX\n\
    AWS_ENDPOINT_URL=http://HOST     makes the aws command line manage this registry\n\
    /healthz /readyz /metrics        for those who run it\n";

/// Serves these routes, which the API's reference takes from here:
/// - `GET /healthz`: Answers 200 while the process responds.
/// - `GET /readyz`: Answers 200 if the node is ready, and otherwise 503 with the reason. An isolated node adds the
///   header `x-flotilla-isolated`.
/// - `GET /readyz?verbose`: Also describes the node and its view of Raft, as JSON. It is served where `/metrics` is.
/// - `GET /metrics`: Returns OpenMetrics on `admin.listen`, or on `http.listen` if that is unset.
pub fn serve<B>(app: &AppState, context: &RequestContext, request: &Request<B>) -> Response<Body> {
    let at = context.listener_kind;
    let is_for_operators = matches!(at, ListenerKind::Admin | ListenerKind::Socket);
    context.log.update(|fields| {
        fields.api = "operations";
        fields.is_probe = is_for_operators && matches!(request.uri().path(), "/healthz" | "/readyz");
    });
    let details = is_for_operators || (at == ListenerKind::Registry && !app.has_admin_listener);
    match request.uri().path() {
        "/" if at != ListenerKind::Mirror => plain(StatusCode::OK, WELCOME),
        // Liveness only means that the process responds.
        "/healthz" => plain(StatusCode::OK, "ok\n"),
        "/readyz" => ready(app, details && request.uri().query().is_some_and(|query| query.split('&').any(is_verbose))),
        "/metrics" if details => metrics(app),
        _ => not_found(context),
    }
}

pub fn not_found(context: &RequestContext) -> Response<Body> {
    context.log.update(|fields| fields.api = "operations");
    plain(StatusCode::NOT_FOUND, "not found\n")
}

fn is_verbose(parameter: &str) -> bool {
    parameter == "verbose" || parameter.starts_with("verbose=")
}

/// Answers `/readyz`. A node is ready once it has caught up with the leader after starting. A node that is cut off from
/// the cluster also counts as ready, because it can still serve its stored content.
fn ready(app: &AppState, verbose: bool) -> Response<Body> {
    let not_ready = if app.draining.load(Ordering::Relaxed) { Some("stopping") } else { app.admin.local.ready().err() };
    let status = if not_ready.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    if !verbose {
        return plain(status, format!("{}\n", not_ready.unwrap_or("ready")));
    }
    let raft = app.admin.local.raft();
    let node = app.admin.local.node();
    let fields = json!({
        "ready": not_ready.is_none(),
        "reason": not_ready,
        "node": node.node.to_string(),
        "name": node.name,
        "region": node.region,
        "version": node.version,
        "leader": raft.leader.map(|leader| leader.to_string()),
        "isLeader": raft.is_leader,
        "isolated": raft.is_isolated,
        "term": raft.term,
        "lastLog": raft.last_log.map(|index| index.0),
        "applied": raft.applied.map(|index| index.0),
        "mirrors": app.mirror_upstream,
        "health": format!("{:?}", raft.health),
    });
    let mut response = plain(status, format!("{fields:#}\n"));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn metrics(app: &AppState) -> Response<Body> {
    app.refresh_metrics();
    let mut text = String::with_capacity(16 << 10);
    if let Err(error) = prometheus_client::encoding::text::encode(&mut text, &app.registry) {
        tracing::error!(%error, "failed to encode metrics");
        return plain(StatusCode::INTERNAL_SERVER_ERROR, "failed to encode metrics\n");
    }
    let mut response = plain(StatusCode::OK, text);
    let media_type = HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, media_type);
    response
}

fn plain(status: StatusCode, text: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(text.into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
