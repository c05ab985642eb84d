//! Keeps clients from skipping the push of content that no reachable node can read.
//!
//! A client skips what the registry claims to have, and reports success. So a push is told that such content is absent.
//! A pull or a deletion must not be told that. A request that could be either is asked to sign in for a token, whose
//! scope shows its purpose. If that is impossible, the request is refused.

use std::time::Duration;

use flotilla_oci::{Digest, Name, Reference};
use flotilla_registry::{cache_rule::Target, mapping::Namespace};
use flotilla_runtime::TtlCache;
use flotilla_service::{Caller, Lookup, Permit, RequiredScope, Scope, ServiceError};
use http::{Method, request};

use super::{
    OciError,
    blobs::ReadFailure,
    endpoint::Endpoint,
    lookup::{self, Containerd, LATE_SIGN_INS, agent, containerd_role, is_cosign, is_one_of},
    sign_in::bearer_challenge,
};
use crate::{AppState, http::RequestContext};

/// Maximum number of entries in [`RefusedPushes`].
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
    /// Refuses the request. If the client tries again, asks for a token for this name.
    RefusalThenSignIn(&'a Name),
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
            Scope::Only(_) if is_one_of(headers, &LATE_SIGN_INS) => true,
            // A copy looks its image up by digest.
            Scope::Everything if is_one_of(headers, &ORAS) => {
                return reference.tag().is_none().then_some(Self::RefusalThenSignIn(name));
            }
            _ => {
                agent(headers).contains("go-containerregistry") && !is_cosign(head)
                    || containerd_role(headers) == Some(Containerd::Pusher)
                    || app.refused_pushes.contains(repository, None, head)
            }
        };
        is_push.then_some(Self::Absent(lookup))
    }

    /// Fails with this answer if a blob of the image cannot be read, or if skipping the push would leave this region
    /// without the image.
    pub(super) async fn check_image(
        self,
        (app, context): (&AppState, &RequestContext),
        permit: Permit<'_>,
        target: &Target,
        (reference, digest): (&Reference, &Digest),
        head: &request::Parts,
    ) -> Result<(), ReadFailure> {
        let (pull, refused, repository) = (&app.services.pull, &app.refused_pushes, &target.repository);
        // Only a push asks like this, so no other command can be misled.
        let is_elsewhere = containerd_role(&head.headers) == Some(Containerd::Pusher)
            && !app.services.push.is_kept_here(permit, repository, digest).await?;
        let error = match self {
            Self::Absent(_) if is_elsewhere => {
                return Err(
                    ServiceError::NoManifest { repository: repository.clone(), reference: reference.clone() }.into()
                );
            }
            Self::Absent(lookup) => {
                return Ok(pull.check_readable(permit, target, (reference, digest), lookup).await?);
            }
            _ if !is_elsewhere && pull.is_readable(permit, target, digest).await? => return Ok(()),
            // oras and containerd add `push` to the scope when they push. Helm never does.
            Self::SignIn(name) if !is_one_of(&head.headers, &ORAS) && refused.contains(repository, None, head) => {
                ask_for_token(context, RequiredScope::Push(name))
            }
            Self::SignIn(name) => ask_for_token(context, RequiredScope::Pull(name)),
            Self::RefusalThenSignIn(name) if refused.contains(repository, Some(*digest), head) => {
                ask_for_token(context, RequiredScope::Pull(name))
            }
            // oras follows one challenge per request, and may just have followed that for its password.
            Self::RefusalThenSignIn(_) => {
                refused.record(repository, Some(*digest), head);
                OciError::lost_layers()
            }
            Self::Refusal => OciError::lost_layers(),
        };
        Err(ReadFailure::Request(error))
    }

    /// Asks a client to sign in if its push would then be told to upload the blob.
    pub(super) async fn check_blob(
        self,
        (app, context): (&AppState, &RequestContext),
        permit: Permit<'_>,
        target: &Target,
        digest: &Digest,
    ) -> Result<(), OciError> {
        let Self::SignIn(name) = self else { return Ok(()) };
        match app.services.pull.look_up_blob(permit, target, digest, Lookup::PushOrPull).await {
            Err(ServiceError::NoBlob { .. }) => Err(ask_for_token(context, RequiredScope::Push(name))),
            _ => Ok(()),
        }
    }
}

/// Returns the challenge for the next attempt of a lookup that was just refused. The client would otherwise send its
/// password again.
pub(super) fn challenge_after_refusal(
    app: &AppState,
    context: &RequestContext,
    endpoint: &Endpoint,
    head: &request::Parts,
) -> Option<OciError> {
    let Endpoint::Manifest { name, reference: Reference::Digest(digest) } = endpoint else { return None };
    let target = app.services.pull.map(Namespace::Own, name).ok()?;
    let was_refused =
        head.method == Method::HEAD && app.refused_pushes.contains(&target.repository, Some(*digest), head);
    was_refused.then(|| ask_for_token(context, RequiredScope::Pull(name)))
}

fn ask_for_token(context: &RequestContext, scope: RequiredScope<'_>) -> OciError {
    OciError::unauthorized("ask for a token, whose scope says whether you push", bearer_challenge(context, scope))
}

/// Remembers the programs that a repository has just refused because of missing blobs. Some skip the blobs of every
/// image that they find, so their next attempt would fail in the same way. A refused lookup is kept with its image.
pub(crate) struct RefusedPushes(TtlCache<(Name, Option<Digest>, String), ()>);

impl Default for RefusedPushes {
    fn default() -> Self {
        Self(TtlCache::new(MAX_REFUSED_PUSHES))
    }
}

impl RefusedPushes {
    pub(super) fn record(&self, repository: &Name, image: Option<Digest>, head: &request::Parts) {
        self.0.put(Self::key(repository, image, head), (), REFUSED_PUSH_TTL);
    }

    fn contains(&self, repository: &Name, image: Option<Digest>, head: &request::Parts) -> bool {
        self.0.get(&Self::key(repository, image, head)).is_some()
    }

    fn key(repository: &Name, image: Option<Digest>, head: &request::Parts) -> (Name, Option<Digest>, String) {
        (repository.clone(), image, agent(&head.headers).chars().take(MAX_AGENT_CHARS).collect())
    }
}
