//! Tells lookups, which prepare a push, a signature or a deletion, from pulls. Both use the same endpoints.
//!
//! The token's scope and the client's headers only show an intention. The caller must also have the permission to
//! write, so a forged header gives a puller nothing.

use flotilla_registry::{
    access::{Action, Resource},
    cache_rule::Target,
};
use flotilla_service::{Caller, Lookup, RequiredScope, Scope};
use http::{HeaderMap, Method, header, request};

use super::endpoint::Endpoint;
use crate::AppState;

/// The beginnings of the `User-Agent` of clients that read a manifest, with a token for pulls, before they sign it or
/// list it in an index. The last is `docker manifest`; docker's engine names itself otherwise.
const SIGNERS: [&str; 3] = ["cosign/", "notation/", "Docker-Client/"];
/// Clients that send a HEAD for a manifest only to pull it, and for a blob only to push it.
const ENGINES: [&str; 4] = ["docker/", "skopeo/", "containers/", "Buildah/"];
/// Clients besides containerd that send their login only after a 401.
const LATE_SIGN_INS: [&str; 3] = ["oras", "Helm/", "notation/"];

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
    let lookup = intention(scope, endpoint, head)?;
    if app.services.push.would_accept(caller, &target.repository) {
        return Some(lookup);
    }
    let repository = Resource::Repository(target.repository.clone());
    // A HEAD with a login, for an image that nobody can push, is most likely part of a pull.
    let is_deletion = matches!(endpoint, Endpoint::Manifest { .. })
        && (lookup != Lookup::PushOrPull || target.rule().is_none())
        && app.services.access.would_allow(caller, Action("ecr:BatchDeleteImage"), &repository);
    is_deletion.then_some(Lookup::Subject)
}

fn intention(scope: &Scope, endpoint: &Endpoint, head: &request::Parts) -> Option<Lookup> {
    let (is_manifest, name) = match endpoint {
        Endpoint::Manifest { name, .. } => (true, name),
        Endpoint::BlobHead { name, .. } => (false, name),
        _ => return None,
    };
    let (headers, covers_push) = (&head.headers, scope.covers(RequiredScope::Push(name)));
    let has_push_token = covers_push && matches!(scope, Scope::Only(_));
    if head.method == Method::GET || !covers_push {
        // `skopeo delete` reads the manifest to compute its digest.
        let is_subject = is_one_of(headers, &SIGNERS) || has_push_token && is_one_of(headers, &["skopeo/"]);
        return (is_manifest && is_subject).then_some(Lookup::Subject);
    }
    match (containerd_role(headers), is_one_of(headers, &ENGINES)) {
        _ if has_push_token => Some(Lookup::Push),
        (Some(Containerd::Pusher), _) => Some(Lookup::Push),
        (Some(Containerd::Resolver), _) | (None, true) if is_manifest => None,
        (None, true) => Some(Lookup::Push),
        _ => Some(Lookup::PushOrPull),
    }
}

/// Returns whether the client is known to skip a whole push if this lookup finds the manifest. Those are containerd's
/// pusher and the programs that are built on crane's library.
///
/// Any other client must find a stored image wherever its blobs are. It may ask in order to delete the image, and would
/// report that as done.
pub(super) fn skips_push(lookup: Lookup, head: &request::Parts) -> bool {
    let agent = head.headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    let is_crane = agent.contains("go-containerregistry") && !is_one_of(&head.headers, &SIGNERS);
    lookup != Lookup::Subject && (is_crane || containerd_role(&head.headers) == Some(Containerd::Pusher))
}

/// Returns whether a request without credentials may be a lookup, from a client that signs in if it gets a 401.
pub(super) fn may_sign_in(head: &request::Parts) -> bool {
    head.method == Method::HEAD
        && !head.headers.contains_key(header::AUTHORIZATION)
        && (containerd_role(&head.headers) == Some(Containerd::Pusher) || is_one_of(&head.headers, &LATE_SIGN_INS))
}

/// The parts of containerd that send a HEAD. BuildKit, nerdctl and docker's containerd image store use them too.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Containerd {
    /// Accepts the media type that it is about to push, and `*/*`.
    Pusher,
    /// Accepts all types of manifests, and `*/*`. It sends no GET if it already has the image.
    Resolver,
}

fn containerd_role(headers: &HeaderMap) -> Option<Containerd> {
    let types = headers.get(header::ACCEPT)?.to_str().ok()?.strip_suffix("*/*")?.trim_end().strip_suffix(',')?;
    Some(if types.contains(',') { Containerd::Resolver } else { Containerd::Pusher })
}

fn is_one_of(headers: &HeaderMap, clients: &[&str]) -> bool {
    let agent = headers.get(header::USER_AGENT).map_or(&[][..], |agent| agent.as_bytes());
    clients.iter().any(|client| agent.starts_with(client.as_bytes()))
}
