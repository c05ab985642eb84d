//! Tells lookups, which prepare a push, a signature or a deletion, from pulls. Both use the same endpoints.
//!
//! A tool that signs or tags an image sends the same GET as one that pulls it. So a writer gets the manifest that a
//! gate refuses, and is stopped at its layers. Headers never give a caller more than that.

use flotilla_registry::{
    access::{Action, Resource},
    cache_rule::Target,
};
use flotilla_service::{Caller, Lookup, RequiredScope, Scope};
use http::{HeaderMap, Method, header, request};

use super::endpoint::Endpoint;
use crate::AppState;

/// Further clients that only pull. Like [`ENGINES`], they may have all layers already, so the manifest must be refused.
const PULLERS: [&str; 5] = ["containerd/", "cri-o/", "libpod/", "buildkit/", "flotilla"];
/// Clients that send a HEAD for a manifest only to pull it, and for a blob only to push it.
const ENGINES: [&str; 4] = ["docker/", "skopeo/", "containers/", "Buildah/"];
/// Clients besides containerd that send their login only after a 401. They are built on oras's library.
pub(super) const LATE_SIGN_INS: [&str; 3] = ["oras", "Helm/", "notation/"];

/// Returns the purpose of a read of one of this registry's own names, or `None` if it is a pull.
pub(super) fn classify(
    app: &AppState,
    caller: &Caller,
    scope: &Scope,
    endpoint: &Endpoint,
    target: &Target,
    head: &request::Parts,
) -> Option<Lookup> {
    if caller.principal.is_anonymous() {
        return None;
    }
    // Another account cannot pull, so each of its reads prepares a push or a deletion.
    if app.services.access.other_account(caller).is_some() {
        return Some(if head.method == Method::HEAD { Lookup::Push } else { Lookup::Subject });
    }
    let lookup = match intention(scope, endpoint, head) {
        Some(lookup) => lookup,
        None if may_publish(app, target, endpoint, head) => Lookup::Publishing,
        None => return None,
    };
    if app.services.push.would_accept(caller, &target.repository) {
        return Some(lookup);
    }
    let repository = Resource::Repository(target.repository.clone());
    // A HEAD with a login, for an image that nobody can push, is most likely part of a pull.
    let is_deletion = matches!(endpoint, Endpoint::Manifest { .. })
        && lookup != Lookup::Publishing
        && (lookup != Lookup::PushOrPull || target.rule().is_none())
        && app.services.access.would_allow(caller, Action("ecr:BatchDeleteImage"), &repository);
    is_deletion.then_some(Lookup::Subject)
}

/// Returns whether a request behind a gate is for a manifest, and comes from a registry client that is no engine.
pub(super) fn may_publish(app: &AppState, target: &Target, endpoint: &Endpoint, head: &request::Parts) -> bool {
    if !matches!(endpoint, Endpoint::Manifest { .. }) || !app.services.pull.has_gate(&target.repository) {
        return false;
    }
    let (headers, agent) = (&head.headers, agent(&head.headers));
    // Programs such as buildx embed containerd's library, which then knows no version.
    let is_engine = is_one_of(headers, &ENGINES) || is_one_of(headers, &PULLERS) && !agent.ends_with("+unknown");
    let names_types =
        headers.get_all(header::ACCEPT).iter().any(|types| types.as_bytes().starts_with(b"application/vnd."));
    !agent.is_empty() && names_types && !is_engine && app.services.push.rule_allows(&target.repository)
}

/// Returns the purpose that a request shows, whatever its caller may do.
pub(super) fn intention(scope: &Scope, endpoint: &Endpoint, head: &request::Parts) -> Option<Lookup> {
    let (is_manifest, name) = match endpoint {
        Endpoint::Manifest { name, .. } => (true, name),
        Endpoint::BlobHead { name, .. } => (false, name),
        _ => return None,
    };
    let (headers, covers_push) = (&head.headers, scope.covers(RequiredScope::Push(name)));
    let has_push_token = covers_push && matches!(scope, Scope::Only(_));
    if is_manifest && scope.announces_deletion(name) {
        return Some(Lookup::Subject);
    }
    if head.method == Method::GET || !covers_push {
        // `skopeo delete` reads the manifest to compute its digest.
        return (is_manifest && has_push_token && is_one_of(headers, &["skopeo/"])).then_some(Lookup::Subject);
    }
    match (containerd_role(headers), is_one_of(headers, &ENGINES)) {
        _ if has_push_token => Some(Lookup::Push),
        (Some(Containerd::Pusher), _) => Some(Lookup::Push),
        (Some(Containerd::Resolver), _) | (None, true) if is_manifest => None,
        (None, true) => Some(Lookup::Push),
        _ => Some(Lookup::PushOrPull),
    }
}

/// Returns whether a request without credentials may be a lookup, from a client that signs in if it gets a 401.
pub(super) fn may_sign_in(head: &request::Parts) -> bool {
    head.method == Method::HEAD
        && !head.headers.contains_key(header::AUTHORIZATION)
        && (containerd_role(&head.headers) == Some(Containerd::Pusher) || is_one_of(&head.headers, &LATE_SIGN_INS))
}

/// The parts of containerd that send a HEAD. BuildKit, nerdctl and docker's containerd image store use them too.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Containerd {
    /// Accepts the media type that it is about to push, and `*/*`.
    Pusher,
    /// Accepts all types of manifests, and `*/*`. It sends no GET if it already has the image.
    Resolver,
}

pub(super) fn containerd_role(headers: &HeaderMap) -> Option<Containerd> {
    let types = headers.get(header::ACCEPT)?.to_str().ok()?.strip_suffix("*/*")?.trim_end().strip_suffix(',')?;
    Some(if types.contains(',') { Containerd::Resolver } else { Containerd::Pusher })
}

pub(super) fn agent(headers: &HeaderMap) -> &str {
    headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default()
}

pub(super) fn is_cosign(head: &request::Parts) -> bool {
    is_one_of(&head.headers, &["cosign/"])
}

pub(super) fn is_one_of(headers: &HeaderMap, clients: &[&str]) -> bool {
    clients.iter().any(|client| agent(headers).starts_with(client))
}
