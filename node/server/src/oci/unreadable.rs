//! Keeps clients from skipping the push of content that no reachable node can read.
//!
//! A client skips what the registry claims to have, and reports success. So a push is told that such content is absent.
//! A pull or a deletion must not be told that. A request that could be either is asked to sign in for a token, whose
//! scope shows its purpose. If that is impossible, the request is refused.

use std::time::Duration;

use flotilla_oci::{Digest, ErrorCode, Name, Reference};
use flotilla_registry::{cache_rule::Target, mapping::Namespace};
use flotilla_runtime::TtlCache;
use flotilla_service::{Caller, Lookup, Permit, RequiredScope, Scope, ServiceError};
use http::{Method, StatusCode, request};

use super::{
    OciError,
    blobs::ReadFailure,
    endpoint::Endpoint,
    lookup::{self, Containerd, LATE_SIGN_INS, agent, containerd_role, is_cosign, is_one_of},
    sign_in::bearer_challenge,
};
use crate::{AppState, http::RequestContext};

/// Maximum number of pairs of a repository and a program in [`RefusedPushes`].
const MAX_REFUSED_PUSHES: usize = 1_024;
/// Number of characters of a `User-Agent` that tell programs apart.
const MAX_AGENT_CHARS: usize = 64;
const REFUSED_PUSH_TTL: Duration = Duration::from_mins(30);
const ORAS: [&str; 1] = ["oras/"];

/// The answer to a request whose client may skip a push, if the content that it finds cannot be read.
#[derive(Clone, Copy)]
pub(super) enum IfUnreadable<'a> {
    Absent(Lookup),
    /// Asks for a token for this name, which is the client's spelling of the repository.
    SignIn(&'a Name),
    Refusal,
}

impl<'a> IfUnreadable<'a> {
    /// Returns `None` if the client must find stored content wherever its blobs are. An unknown client may ask in order
    /// to delete an image, and would report an absent one as deleted.
    pub(super) fn choose(
        app: &AppState,
        (caller, scope): (&Caller, &Scope),
        (endpoint, target): (&'a Endpoint, &Target),
        head: &request::Parts,
        lookup: Option<Lookup>,
    ) -> Option<Self> {
        let (headers, repository, push) = (&head.headers, &target.repository, &app.services.push);
        if lookup::may_sign_in(head) {
            return endpoint.name().filter(|_| push.rule_allows(repository)).map(Self::SignIn);
        }
        let Endpoint::Manifest { name, reference } = endpoint else { return None };
        let Some(lookup) = lookup else {
            // `skopeo sync` looks an image up as a pull does, and copies it after any error.
            let may_sync = head.method == Method::GET && is_one_of(headers, &["skopeo/"]);
            return (may_sync && push.would_accept(caller, repository)).then_some(Self::Refusal);
        };
        let is_push = match scope {
            _ if !lookup.may_prepare_upload() => false,
            Scope::Only(_) if is_one_of(headers, &LATE_SIGN_INS) => !scope.announces_deletion(name),
            // A copy looks its image up by digest.
            Scope::Everything if is_one_of(headers, &ORAS) => {
                return reference.tag().is_none().then_some(Self::Refusal);
            }
            _ => {
                agent(headers).contains("go-containerregistry") && !is_cosign(head)
                    || containerd_role(headers) == Some(Containerd::Pusher)
                    || app.refused_pushes.contains(repository, head)
            }
        };
        is_push.then_some(Self::Absent(lookup))
    }

    /// Fails with this answer if a blob of the image cannot be read.
    pub(super) async fn check_image(
        self,
        (app, context): (&AppState, &RequestContext),
        permit: Permit<'_>,
        target: &Target,
        (reference, digest): (&Reference, &Digest),
        head: &request::Parts,
    ) -> Result<(), ReadFailure> {
        let lookup = if let Self::Absent(lookup) = self { lookup } else { Lookup::PushOrPull };
        match (app.services.pull.check_readable(permit, target, (reference, digest), lookup).await, self) {
            (Err(ServiceError::NoManifest { .. }), Self::SignIn(name)) => {
                // A pull must stay a pull. oras and containerd add `push` to the scope themselves, but Helm does not.
                let pushes = app.refused_pushes.contains(&target.repository, head);
                let scope = if pushes { RequiredScope::Push(name) } else { RequiredScope::Pull(name) };
                Err(ReadFailure::Request(ask_for_token(context, scope)))
            }
            (Err(ServiceError::NoManifest { .. }), Self::Refusal) => {
                if is_one_of(&head.headers, &ORAS) {
                    app.refused_pushes.record(&target.repository, head);
                }
                let text = "no reachable node has some layers of this image: push it again, or remove it with \
                            `flotilla image delete`";
                let refusal = OciError::new(StatusCode::CONFLICT, ErrorCode::ManifestBlobUnknown, text);
                Err(ReadFailure::Request(refusal.reason("lost-layers")))
            }
            (checked, _) => Ok(checked?),
        }
    }

    /// Asks a client to sign in if its push would then be told to upload the blob.
    pub(super) async fn check_blob(
        self,
        (app, context): (&AppState, &RequestContext),
        permit: Permit<'_>,
        target: &Target,
        digest: &Digest,
    ) -> Result<(), OciError> {
        match self {
            Self::SignIn(name)
                if app.services.pull.look_up_blob(permit, target, digest, Lookup::Push).await.is_err() =>
            {
                Err(ask_for_token(context, RequiredScope::Push(name)))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the challenge for the next attempt of an oras that was just refused. It would otherwise send its password
/// again.
pub(super) fn challenge_after_refusal(
    app: &AppState,
    context: &RequestContext,
    endpoint: &Endpoint,
    head: &request::Parts,
) -> Option<OciError> {
    let name = endpoint.name().filter(|_| is_one_of(&head.headers, &ORAS))?;
    let target = app.services.pull.map(Namespace::Own, name).ok()?;
    app.refused_pushes.contains(&target.repository, head).then(|| ask_for_token(context, endpoint.required_scope()))
}

fn ask_for_token(context: &RequestContext, scope: RequiredScope<'_>) -> OciError {
    OciError::unauthorized("ask for a token, whose scope says whether you push", bearer_challenge(context, scope))
}

/// Remembers the programs that a repository has just refused because of missing blobs. Some skip the blobs of every
/// image that they find, so their next attempt would fail in the same way.
pub(crate) struct RefusedPushes(TtlCache<(Name, String), ()>);

impl Default for RefusedPushes {
    fn default() -> Self {
        Self(TtlCache::new(MAX_REFUSED_PUSHES))
    }
}

impl RefusedPushes {
    pub(super) fn record(&self, repository: &Name, head: &request::Parts) {
        self.0.put(Self::key(repository, head), (), REFUSED_PUSH_TTL);
    }

    fn contains(&self, repository: &Name, head: &request::Parts) -> bool {
        self.0.get(&Self::key(repository, head)).is_some()
    }

    fn key(repository: &Name, head: &request::Parts) -> (Name, String) {
        (repository.clone(), agent(&head.headers).chars().take(MAX_AGENT_CHARS).collect())
    }
}
