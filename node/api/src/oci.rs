//! The OCI distribution API. `route` parses a request into an `Endpoint`, authenticates the caller, maps the name to a
//! repository, checks the permission and serves the content, in this order.

mod blobs;
mod endpoint;
mod error;
mod lists;
mod manifests;
mod pushes;
mod reply;
mod sign_in;
mod uploads;

use flotilla_oci::ErrorCode;
use flotilla_registry::{
    access::{PrincipalArn, Resource},
    cache_rule::Target,
    mapping::Namespace,
};
use flotilla_service::{Caller, Permit, ServiceError, SignedIn};
use http::{HeaderValue, Request, Response, StatusCode, header, request};
use hyper::body::Incoming;

use self::{
    blobs::BlobFailure,
    endpoint::{Endpoint, SEE_REPOSITORIES},
    error::OciError,
    lists::Page,
    sign_in::{Sent, Wish},
};
use crate::{
    Door,
    door::LAYER_TOKEN,
    http::{Arrival, Body, Entrance, Ns, request_body::discard},
};

pub(crate) async fn serve(door: &Door, arrival: &Arrival, request: Request<Incoming>) -> Response<Body> {
    arrival.record.note(|facts| facts.api = "oci");
    let mut principal = None;
    let answer = route(door, arrival, request, &mut principal).await;
    let mut response = answer.unwrap_or_else(|error| error.into_response(arrival, principal.as_ref()));
    response.headers_mut().insert("docker-distribution-api-version", HeaderValue::from_static("registry/2.0"));
    if door.services.pull.is_isolated() {
        response.headers_mut().insert("x-flotilla-isolated", HeaderValue::from_static("true"));
    }
    response
}

/// Rejects a request that has looped back to this cluster, or has passed through too many caches.
pub(crate) fn refuse_loop(arrival: &Arrival) -> Response<Body> {
    arrival.record.note(|facts| facts.api = "oci");
    let text = "this request has come through this cluster before, or through too many: a cache rule leads back to it";
    OciError::new(StatusCode::LOOP_DETECTED, ErrorCode::Unsupported, text).into_response(arrival, None)
}

async fn route(
    door: &Door,
    arrival: &Arrival,
    request: Request<Incoming>,
    principal: &mut Option<PrincipalArn>,
) -> Result<Response<Body>, OciError> {
    let (head, body) = request.into_parts();
    let endpoint = Endpoint::parse(&head.method, head.uri.path())?;
    if endpoint == Endpoint::Token {
        return Box::pin(sign_in::token(door, arrival, &head, body)).await;
    }
    let sent = sign_in::without_foreign(door, arrival, Sent::read(&head.headers)).await?;
    let wish = Wish(endpoint.wanted());
    if matches!((&endpoint, &sent), (Endpoint::Ping, Sent::None)) {
        let text = "sign in, or ask for an anonymous token";
        return Err(OciError::unauthorized(text, sign_in::challenge(door, arrival, wish)));
    }
    let who = match layer_token(door, &endpoint, &head).await {
        Some(who) => who,
        None => match sign_in::sign_in(door, arrival, &sent, wish).await {
            Ok(who) => who,
            Err(error) => {
                // A request without credentials only gets the sign-in challenge, which is not counted as a denial.
                if !matches!(sent, Sent::None) {
                    count_denied(door, &endpoint, &error);
                }
                // Boxed, so that this rare path does not enlarge the future of every pull.
                Box::pin(discard(body)).await;
                return Err(error);
            }
        },
    };
    let session_policy = who.session_policy();
    let SignedIn { principal: who, scope, .. } = who;
    let who = principal.insert(who).clone();
    arrival.record.note(|facts| {
        facts.principal = Some(who.to_string());
        facts.reference = endpoint.reference();
    });
    if !scope.covers(wish.0) {
        let error = sign_in::insufficient_scope(arrival, wish);
        count_denied(door, &endpoint, &error);
        return Err(error);
    }
    let caller = Caller { session_policy, ..arrival.caller(who) };
    let namespace = namespace(door, arrival)?;
    match &endpoint {
        Endpoint::Ping | Endpoint::Token => Ok(json(&serde_json::json!({}))),
        endpoint if endpoint.is_write() => {
            if namespace != Namespace::Own {
                let text = "a mirror accepts no pushes: push under a name of this registry";
                return Err(OciError::new(StatusCode::METHOD_NOT_ALLOWED, ErrorCode::Unsupported, text));
            }
            let push = pushes::Request { door, arrival, caller: &caller, scope: &scope, head: &head };
            Box::pin(push.serve(endpoint, body)).await
        }
        Endpoint::Catalog if namespace != Namespace::Own => {
            let text = "the catalog is only available for this registry's own repositories";
            Err(OciError::new(StatusCode::NOT_FOUND, ErrorCode::Unsupported, text))
        }
        Endpoint::Catalog => {
            let page = Page::read(&head.uri)?;
            let allowed = door.services.access.allow(&caller, SEE_REPOSITORIES, &Resource::Registry).await;
            let permit = allowed.map_err(|error| refused(door, arrival, &caller, &endpoint, error))?;
            lists::catalog(door, permit, &caller, &page).await
        }
        Endpoint::Tags { name }
        | Endpoint::Manifest { name, .. }
        | Endpoint::Blob { name, .. }
        | Endpoint::BlobHead { name, .. }
        | Endpoint::Referrers { name, .. }
        | Endpoint::BeginUpload { name }
        | Endpoint::Upload { name, .. }
        | Endpoint::PutManifest { name, .. }
        | Endpoint::DeleteManifest { name, .. }
        | Endpoint::DeleteBlob { name, .. } => {
            let mapped = door.services.pull.map(namespace, name);
            let mut target = mapped.map_err(|error| {
                if let Some(kind) = endpoint.pulled() {
                    door.services.pull.count_unmapped(kind);
                }
                OciError::from_service(&error, &door.account_id())
            })?;
            loop {
                arrival.record.note(|facts| facts.repository = Some(target.repository.to_string()));
                let actions = endpoint.actions(target.origin.is_some());
                let allowed = door.services.access.allow_pull(&caller, actions, target, endpoint.sought()).await;
                let (permit, within) = allowed
                    .map_err(|error| refused(door, arrival, &caller, &endpoint, error))
                    .inspect_err(|error| count_denied(door, &endpoint, error))?;
                target = within;
                let error = match content(door, arrival, permit, &target, &endpoint, &head).await {
                    Ok(served) => return Ok(served),
                    Err(BlobFailure::Request(error)) => return Err(error),
                    Err(BlobFailure::Service(error)) => error,
                };
                // The read barrier before a "not found" may have brought a cache rule that covers this name. If so,
                // retry with it (invariant 13).
                match door.services.pull.covered_since(&target, &error) {
                    Some(covered) => target = covered,
                    None if namespace != Namespace::Own && matches!(error, ServiceError::Unavailable { .. }) => {
                        return Err(OciError::mirror_without_leader());
                    }
                    None => return Err(OciError::from_service(&error, &door.account_id())),
                }
            }
        }
    }
}

/// Authenticates a blob request by the token in a `GetDownloadUrlForLayer` URL, if it has a valid one.
async fn layer_token(door: &Door, endpoint: &Endpoint, head: &request::Parts) -> Option<SignedIn> {
    let Endpoint::Blob { name, digest } = endpoint else { return None };
    let mut query = url::form_urlencoded::parse(head.uri.query()?.as_bytes());
    let (_, token) = query.find(|(parameter, _)| parameter == LAYER_TOKEN)?;
    door.services.access.sign_in_for_layer(name, digest, &token).await
}

/// Returns the registry whose names the request uses. The `ns` parameter takes precedence. The mirror listener defaults
/// to its upstream, and never serves this cluster's own names.
fn namespace<'a>(door: &'a Door, arrival: &'a Arrival) -> Result<Namespace<'a>, OciError> {
    let namespace = match (&arrival.ns, arrival.entrance) {
        (Ns::Unreadable, _) => {
            let text = "ns must be a single registry host";
            return Err(OciError::new(StatusCode::BAD_REQUEST, ErrorCode::NameInvalid, text));
        }
        (Ns::Of(host), _) | (Ns::Own(host), Entrance::Mirror) => Namespace::Of(host),
        (Ns::Absent, Entrance::Mirror) => Namespace::Of(&door.mirror_upstream),
        (Ns::Absent | Ns::Own(_), _) => Namespace::Own,
    };
    if let Namespace::Of(host) = namespace {
        arrival.record.note(|facts| facts.ns = Some(host.to_owned()));
    }
    Ok(namespace)
}

async fn content(
    door: &Door,
    arrival: &Arrival,
    permit: Permit<'_>,
    target: &Target,
    endpoint: &Endpoint,
    head: &request::Parts,
) -> Result<Response<Body>, BlobFailure> {
    match endpoint {
        Endpoint::Manifest { reference, .. } => {
            Ok(manifests::get(door, arrival, permit, target, reference, &head.headers).await?)
        }
        Endpoint::Blob { digest, .. } => {
            let response = blobs::get(door, arrival, permit, target, digest, &head.headers).await?;
            Ok(blobs::with_location(response, &head.uri))
        }
        Endpoint::BlobHead { digest, .. } => Ok(blobs::head(door, permit, target, digest, &head.headers).await?),
        Endpoint::Referrers { digest, .. } => {
            Ok(Box::pin(lists::referrers(door, permit, target, digest, &head.uri)).await?)
        }
        Endpoint::Tags { .. } => {
            let page = Page::read(&head.uri).map_err(BlobFailure::Request)?;
            let after = page.last("tag").map_err(BlobFailure::Request)?;
            Ok(Box::pin(lists::tags(door, permit, target, &page, after.as_ref())).await?)
        }
        _ => Err(BlobFailure::Service(ServiceError::Unexpected("an endpoint without content"))),
    }
}

/// Checks every action that a push or deletion needs. Returns the permit of the first action, which identifies the
/// request.
async fn allow_write<'a>(
    door: &Door,
    arrival: &Arrival,
    caller: &'a Caller,
    endpoint: &Endpoint,
    resource: &Resource,
) -> Result<Permit<'a>, OciError> {
    let mut permit = None;
    for action in endpoint.actions(false) {
        let allowed = door.services.access.allow(caller, *action, resource).await;
        let allowed = allowed.map_err(|error| refused(door, arrival, caller, endpoint, error))?;
        permit = permit.or(Some(allowed));
    }
    permit
        .ok_or_else(|| OciError::from_service(&ServiceError::Unexpected("a write without actions"), &door.account_id()))
}

/// Converts an authorization error. An anonymous caller gets a sign-in challenge instead of a denial.
fn refused(door: &Door, arrival: &Arrival, caller: &Caller, endpoint: &Endpoint, error: ServiceError) -> OciError {
    match error {
        ServiceError::Denied { .. } if caller.principal.is_anonymous() => {
            let challenge = sign_in::challenge(door, arrival, Wish(endpoint.wanted()));
            OciError::unauthorized("anonymous callers may not do this", challenge)
        }
        error => OciError::from_service(&error, &door.account_id()),
    }
}

fn count_denied(door: &Door, endpoint: &Endpoint, error: &OciError) {
    let is_denial = matches!(error.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
    if let Some(kind) = endpoint.pulled().filter(|_| is_denial) {
        door.services.pull.count_denied(kind);
    }
}

fn json(value: &serde_json::Value) -> Response<Body> {
    let mut response = Response::new(Body::from(value.to_string()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
