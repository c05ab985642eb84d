//! The OCI distribution API. `route` parses a request into an `Endpoint`, authenticates the caller, maps the name to a
//! repository, checks the permission and serves the content, in this order.

mod agents;
mod attempt;
mod blobs;
mod endpoint;
mod error;
mod lists;
mod lookup;
mod manifests;
mod pushes;
mod replicas;
mod reply;
mod sign_in;
mod unreadable;
mod uploads;

use flotilla_oci::ErrorCode;
use flotilla_registry::{access::Resource, cache_rule::Target, mapping::Namespace};
use flotilla_service::{Caller, Lookup, Permit, ServiceError, SignedIn};
use http::{HeaderName, HeaderValue, Request, Response, StatusCode, header, request};
use hyper::body::Incoming;

pub use self::error::OciError;
pub(crate) use self::unreadable::RefusedPushes;
use self::{
    attempt::Attempt,
    blobs::ReadFailure,
    endpoint::{Endpoint, LIST_REPOSITORIES},
    lists::PageParams,
    sign_in::RequestCredentials,
    unreadable::IfUnreadable,
};
use crate::{
    AppState,
    app_state::LAYER_TOKEN,
    http::{Body, ListenerKind, Ns, RequestContext, request_body::discard},
};

const API_VERSION: HeaderName = HeaderName::from_static("docker-distribution-api-version");

pub(crate) async fn serve(app: &AppState, context: &RequestContext, request: Request<Incoming>) -> Response<Body> {
    context.log.update(|fields| fields.api = "oci");
    let (head, body) = request.into_parts();
    let mut response = match Endpoint::parse(&head.method, head.uri.path()) {
        Ok(endpoint) => {
            let mut attempt = Attempt::new(app, context, &head, &endpoint);
            let result = route(&mut attempt, body).await;
            attempt.answer(result)
        }
        Err(error) => error.into_response(context, None),
    };
    response.headers_mut().insert(API_VERSION, const { HeaderValue::from_static("registry/2.0") });
    response
}

/// Rejects a request that has looped back to this cluster, or has passed through too many caches.
pub(crate) fn refuse_loop(context: &RequestContext) -> Response<Body> {
    context.log.update(|fields| fields.api = "oci");
    let text = "this request has come through this cluster before, or through too many: a cache rule leads back to it";
    OciError::new(StatusCode::LOOP_DETECTED, ErrorCode::Unsupported, text).into_response(context, None)
}

async fn route(attempt: &mut Attempt<'_>, body: Incoming) -> Result<Response<Body>, OciError> {
    let Attempt { app, context, head, endpoint, .. } = *attempt;
    if *endpoint == Endpoint::Token {
        return Box::pin(sign_in::token(app, context, head, body, attempt)).await;
    }
    let credentials = sign_in::drop_foreign_credentials(app, context, RequestCredentials::read(&head.headers)).await?;
    attempt.presents(&credentials);
    let required = endpoint.required_scope();
    let ask_to_sign_in =
        || OciError::unauthorized("sign in, or ask for an anonymous token", sign_in::challenge(app, context, required));
    if matches!((endpoint, &credentials), (Endpoint::Ping, RequestCredentials::None)) {
        return Err(ask_to_sign_in());
    }
    let caught_up = match endpoint {
        // A blob changes no image, so its upload pays for no barrier unless it may create the repository.
        Endpoint::BeginUpload { name } | Endpoint::Upload { name, .. } if app.services.push.knows(name) => Ok(()),
        Endpoint::Inventory { .. } => Ok(()),
        endpoint if endpoint.is_write() => Box::pin(app.services.access.catch_up_for_change()).await,
        _ => Ok(()),
    };
    let identity = match sign_in_with_layer_token(app, endpoint, head).await {
        Some(identity) => identity,
        None => match sign_in::sign_in(app, context, &credentials, required).await {
            Ok(identity) => identity,
            Err(error) => {
                // A request without credentials only gets the sign-in challenge, which is not counted as a denial.
                let error = if matches!(credentials, RequestCredentials::None) {
                    unreadable::challenge_after_refusal(app, context, endpoint, head).unwrap_or(error)
                } else {
                    count_denied(app, endpoint, &error);
                    error
                };
                // Boxed, so that this rare path does not enlarge the future of every pull.
                Box::pin(discard(body)).await;
                return Err(error);
            }
        },
    };
    let session_policy = identity.session_policy();
    let resume_token = agents::resume_token(app, endpoint, &head.headers, &identity);
    let SignedIn { principal: identity, scope, .. } = identity;
    let identity = attempt.principal.insert(identity).clone();
    context.log.update(|fields| {
        fields.principal = Some(identity.to_string());
        fields.reference = endpoint.reference();
    });
    if !scope.covers(required) {
        let error = sign_in::insufficient_scope(context, required);
        count_denied(app, endpoint, &error);
        return Err(error);
    }
    attempt.lookup = lookup::intention(&scope, endpoint, head);
    let caller = Caller { session_policy, ..context.caller(identity) };
    let sender = match replicas::sender(app, &caller, &head.headers) {
        Ok(sender) => sender,
        Err(error) => {
            Box::pin(discard(body)).await;
            return Err(error);
        }
    };
    let namespace = namespace(app, context)?;
    match endpoint {
        Endpoint::Ping if sender.is_some() => Ok(replicas::ping(app)),
        Endpoint::Ping | Endpoint::Token => Ok(json(&serde_json::json!({}))),
        endpoint if endpoint.is_write() => {
            if namespace != Namespace::Own {
                let text = "a mirror accepts no pushes: push under a name of this registry";
                return Err(OciError::new(StatusCode::METHOD_NOT_ALLOWED, ErrorCode::Unsupported, text));
            }
            // Clients take an applied change for a done one when they repeat it, so none is made that cannot be confirmed.
            let is_ready = match (caught_up, endpoint) {
                (Ok(()), Endpoint::PutManifest { .. } | Endpoint::DeleteManifest { .. }) => {
                    Box::pin(app.services.access.confirm_change()).await
                }
                (caught_up, _) => caught_up,
            };
            if let Err(error) = is_ready {
                Box::pin(discard(body)).await;
                return Err(OciError::from_service(&error, &app.account_id()));
            }
            let push = pushes::WriteRequest { app, context, caller: &caller, scope: &scope, head, sender };
            Box::pin(push.serve(endpoint, body)).await
        }
        Endpoint::Catalog if namespace != Namespace::Own => {
            let text = "the catalog is only available for this registry's own repositories";
            Err(OciError::new(StatusCode::NOT_FOUND, ErrorCode::Unsupported, text))
        }
        Endpoint::Catalog => {
            let page = PageParams::read(&head.uri)?;
            let allowed = app.services.access.allow(&caller, LIST_REPOSITORIES, &Resource::Registry).await;
            let permit = allowed.map_err(|error| authorization_error(app, context, &caller, endpoint, error))?;
            Box::pin(lists::catalog(app, permit, &caller, &page)).await
        }
        Endpoint::Tags { name }
        | Endpoint::Manifest { name, .. }
        | Endpoint::Blob { name, .. }
        | Endpoint::BlobHead { name, .. }
        | Endpoint::Referrers { name, .. }
        | Endpoint::Inventory { name }
        | Endpoint::BeginUpload { name }
        | Endpoint::Upload { name, .. }
        | Endpoint::PutManifest { name, .. }
        | Endpoint::DeleteManifest { name, .. }
        | Endpoint::DeleteBlob { name, .. } => {
            let mapped = app.services.pull.map(namespace, name);
            let mut target = mapped.map_err(|error| {
                if let Some(kind) = endpoint.pull_kind() {
                    app.services.pull.count_unmapped(kind);
                }
                OciError::from_service(&error, &app.account_id())
            })?;
            loop {
                context.log.update(|fields| fields.repository = Some(target.repository.to_string()));
                let actions = endpoint.actions(target.origin.is_some());
                let allowed =
                    app.services.access.allow_pull(&caller, actions, target, endpoint.requested_content()).await;
                let (permit, allowed_target) = allowed
                    .map_err(|error| authorization_error(app, context, &caller, endpoint, error))
                    .inspect_err(|error| count_denied(app, endpoint, error))?;
                target = allowed_target;
                let is_own = namespace == Namespace::Own;
                let lookup = is_own.then(|| lookup::classify(app, &caller, &scope, endpoint, &target, head)).flatten();
                attempt.lookup = lookup;
                // Ask a possible pusher to sign in wherever a lookup could get another answer than a pull.
                let may_sign_in = is_own && lookup::may_sign_in(head);
                if may_sign_in && target.rule().is_some() && app.services.push.rule_allows(&target.repository) {
                    return Err(ask_to_sign_in());
                }
                let choose = || IfUnreadable::choose(app, (&caller, &scope), (endpoint, &target), head, lookup);
                let purpose = Purpose { lookup, if_unreadable: is_own.then(choose).flatten() };
                let error = match serve_content(app, context, permit, &target, endpoint, head, purpose).await {
                    Ok(served) => {
                        attempt.watch_layer(target.repository);
                        return Ok(agents::with_resume_token(served, resume_token));
                    }
                    Err(ReadFailure::Request(error)) => return Err(error),
                    Err(ReadFailure::Service(ServiceError::Blocked { .. } | ServiceError::Gated(_))) if may_sign_in => {
                        return Err(ask_to_sign_in());
                    }
                    Err(ReadFailure::Service(ServiceError::Gated(objection)))
                        if is_own
                            && !head.headers.contains_key(header::AUTHORIZATION)
                            && lookup::may_publish(app, &target, endpoint, head) =>
                    {
                        return Err(OciError::unauthorized(
                            &objection.reason,
                            sign_in::challenge(app, context, required),
                        ));
                    }
                    Err(ReadFailure::Service(error)) => error,
                };
                // Retry if a new cache rule now covers this name, to avoid a false "not found" (invariant 13 in
                // `docs/invariants.md`). The rule may have just been created on another node. This node knows it by
                // now, because it catches up with the leader before it produces a "not found" error.
                match app.services.pull.newly_covered_target(&target, &error) {
                    Some(covered) => target = covered,
                    None if namespace != Namespace::Own && matches!(error, ServiceError::Unavailable { .. }) => {
                        return Err(OciError::mirror_without_leader());
                    }
                    None => return Err(OciError::from_service(&error, &app.account_id())),
                }
            }
        }
    }
}

/// Authenticates a blob request by the token in a `GetDownloadUrlForLayer` URL or in an agent's ask, if it is valid.
async fn sign_in_with_layer_token(app: &AppState, endpoint: &Endpoint, head: &request::Parts) -> Option<SignedIn> {
    let Endpoint::Blob { name, digest } = endpoint else { return None };
    if let Some(identity) = agents::sign_in(app, endpoint, &head.headers).await {
        return Some(identity);
    }
    let mut query = url::form_urlencoded::parse(head.uri.query()?.as_bytes());
    let (_, token) = query.find(|(parameter, _)| parameter == LAYER_TOKEN)?;
    app.services.access.sign_in_for_layer(name, digest, &token).await
}

/// Returns the registry whose image the client is asking for. The first match applies:
/// 1. The registry in the `ns` query parameter, if it is not this cluster.
/// 2. The mirrored upstream, if the client is using this node as a registry mirror.
/// 3. This cluster.
///
/// A client that uses this node as a mirror never reaches this cluster's own repositories. For such a client, `ns`
/// always counts as another registry, even if it is this cluster's host name.
fn namespace<'a>(app: &'a AppState, context: &'a RequestContext) -> Result<Namespace<'a>, OciError> {
    let namespace = match (&context.ns, context.listener_kind) {
        (Ns::Invalid, _) => {
            let text = "ns must be a single registry host";
            return Err(OciError::new(StatusCode::BAD_REQUEST, ErrorCode::NameInvalid, text));
        }
        (Ns::Other(host), _) | (Ns::Own(host), ListenerKind::Mirror) => Namespace::Other(host),
        (Ns::Absent, ListenerKind::Mirror) => Namespace::Other(&app.mirror_upstream),
        (Ns::Absent | Ns::Own(_), _) => Namespace::Own,
    };
    if let Namespace::Other(host) = namespace {
        context.log.update(|fields| fields.ns = Some(host.to_owned()));
    }
    Ok(namespace)
}

/// What a read may prepare. Both members are `None` for a pull.
#[derive(Clone, Copy)]
struct Purpose<'a> {
    lookup: Option<Lookup>,
    if_unreadable: Option<IfUnreadable<'a>>,
}

async fn serve_content(
    app: &AppState,
    context: &RequestContext,
    permit: Permit<'_>,
    target: &Target,
    endpoint: &Endpoint,
    head: &request::Parts,
    purpose: Purpose<'_>,
) -> Result<Response<Body>, ReadFailure> {
    match endpoint {
        Endpoint::Manifest { reference, .. } => {
            manifests::get(app, context, permit, target, reference, head, purpose).await
        }
        Endpoint::Blob { digest, .. } => {
            let (pull, repository) = (&app.services.pull, &target.repository);
            if pull.has_gate(repository) && app.services.push.would_accept(permit.caller(), repository) {
                Box::pin(pull.check_layer(permit, target, digest)).await?;
            }
            let response = match agents::ask(&head.headers) {
                Some(ask) => Box::pin(agents::get(app, context, permit, (target, digest), &head.headers, ask)).await?,
                None => Box::pin(blobs::get(app, context, permit, target, digest, &head.headers)).await?,
            };
            Ok(blobs::with_location(response, &head.uri))
        }
        Endpoint::BlobHead { digest, .. } => {
            let found = Box::pin(blobs::head(app, permit, target, digest, &head.headers, purpose.lookup)).await?;
            if let Some(answer) = purpose.if_unreadable {
                Box::pin(answer.check_blob((app, context), permit, target, digest))
                    .await
                    .map_err(ReadFailure::Request)?;
            }
            Ok(found)
        }
        Endpoint::Referrers { digest, .. } => Ok(Box::pin(lists::referrers(app, permit, target, digest, head)).await?),
        Endpoint::Tags { .. } => {
            let page = PageParams::read(&head.uri).map_err(ReadFailure::Request)?;
            let after = page.last("tag").map_err(ReadFailure::Request)?;
            Ok(Box::pin(lists::tags(app, permit, target, &page, after.as_ref())).await?)
        }
        _ => Err(ReadFailure::Service(ServiceError::Unexpected("an endpoint without content"))),
    }
}

/// Checks that the caller is allowed every action that a push or deletion needs. Returns the `Permit` for the first
/// action, which is the request's main one.
async fn allow_write<'a>(
    app: &AppState,
    context: &RequestContext,
    caller: &'a Caller,
    endpoint: &Endpoint,
    resource: &Resource,
) -> Result<Permit<'a>, OciError> {
    let mut permit = None;
    for action in endpoint.actions(false) {
        let allowed = app.services.access.allow(caller, *action, resource).await;
        let allowed = allowed.map_err(|error| authorization_error(app, context, caller, endpoint, error))?;
        permit = permit.or(Some(allowed));
    }
    permit
        .ok_or_else(|| OciError::from_service(&ServiceError::Unexpected("a write without actions"), &app.account_id()))
}

/// Converts an authorization error. An anonymous caller gets a sign-in challenge instead of a denial.
fn authorization_error(
    app: &AppState,
    context: &RequestContext,
    caller: &Caller,
    endpoint: &Endpoint,
    error: ServiceError,
) -> OciError {
    match error {
        ServiceError::Denied { .. } if caller.principal.is_anonymous() => {
            let challenge = sign_in::challenge(app, context, endpoint.required_scope());
            OciError::unauthorized("anonymous callers may not do this", challenge).reason("denied")
        }
        error => OciError::from_service(&error, &app.account_id()),
    }
}

fn count_denied(app: &AppState, endpoint: &Endpoint, error: &OciError) {
    let is_denial = matches!(error.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
    if let Some(kind) = endpoint.pull_kind().filter(|_| is_denial) {
        app.services.pull.count_denied(kind);
    }
}

fn json(value: &serde_json::Value) -> Response<Body> {
    let mut response = Response::new(Body::from(value.to_string()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
