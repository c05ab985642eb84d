//! Records failed pulls. Every answer of the OCI API passes [`Attempt::answer`], which records any error that is not
//! known to be an ordinary step of a client's protocol.

use std::time::Duration;

use flotilla_fleet::Ask;
use flotilla_oci::Name;
use flotilla_registry::{access::PrincipalArn, mapping::Namespace};
use flotilla_service::{FailedPull, Lookup, PullFailure};
use http::{Method, Response, StatusCode, request};
use tokio::time::Instant;

use super::{Endpoint, OciError, RequestCredentials, agents, lookup, namespace};
use crate::{
    AppState,
    http::{Body, RequestContext},
};

/// A client that leaves after waiting this long has timed out. One that leaves earlier was most likely cancelled.
const LONG_WAIT: Duration = Duration::from_secs(5);

/// A request, with all that has been learnt about it on its way to an answer.
pub(super) struct Attempt<'a> {
    pub app: &'a AppState,
    pub context: &'a RequestContext,
    pub head: &'a request::Parts,
    pub endpoint: &'a Endpoint,
    pub principal: Option<PrincipalArn>,
    pub lookup: Option<Lookup>,
    presented: Presented,
    /// The name that the client wants to pull with the token for which it asks.
    token_for: Option<Name>,
    /// `None` once the request is answered.
    waiting_since: Option<Instant>,
}

#[derive(Clone, Copy)]
enum Presented {
    Nothing,
    Token,
    Login,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(
        app: &'a AppState,
        context: &'a RequestContext,
        head: &'a request::Parts,
        endpoint: &'a Endpoint,
    ) -> Self {
        let (presented, waiting_since) = (Presented::Nothing, Some(Instant::now()));
        Self { app, context, head, endpoint, principal: None, lookup: None, presented, token_for: None, waiting_since }
    }

    pub(super) fn presents(&mut self, credentials: &RequestCredentials) {
        self.presented = match credentials {
            RequestCredentials::None => Presented::Nothing,
            RequestCredentials::Bearer(_) => Presented::Token,
            RequestCredentials::Basic { .. } | RequestCredentials::Unusable => Presented::Login,
        };
    }

    /// Notes a request for a token. A pull whose login is refused there never asks for its manifest.
    pub(super) fn asks_for_token(&mut self, scopes: &[String], credentials: &RequestCredentials) {
        self.presents(credentials);
        let pulled = |scope: &str| scope.strip_prefix("repository:")?.strip_suffix(":pull")?.parse().ok();
        let names: Option<Vec<Name>> = scopes.iter().flat_map(|it| it.split_whitespace()).map(pulled).collect();
        self.token_for = names.and_then(|mut names| names.pop());
    }

    /// Arranges that a layer is recorded if its download breaks off after the response has begun.
    pub(super) fn watch_layer(&self, repository: Name) {
        if matches!(self.endpoint, Endpoint::Blob { .. }) && !self.is_later_ask() {
            let (services, pull) = (self.app.services.clone(), self.pull_of(repository));
            let record = move |cause| {
                let message = "the download of a layer broke off".to_owned();
                services.record_unfinished_pull(pull, PullFailure { reason: "cut", message, cause: Some(cause) });
            };
            self.context.log.update(|fields| fields.on_cut = Some(Box::new(record)));
        }
    }

    pub(super) fn answer(mut self, result: Result<Response<Body>, OciError>) -> Response<Body> {
        self.waiting_since = None;
        result.unwrap_or_else(|error| {
            let failure = error.pull_failure();
            if !self.is_ordinary(error.status(), failure.reason)
                && let Some(pull) = self.failed_pull(&failure)
            {
                self.app.services.record_failed_pull(pull, failure);
            }
            error.into_response(self.context, self.principal.as_ref())
        })
    }

    /// Returns whether clients expect this error, and continue after it.
    fn is_ordinary(&self, status: StatusCode, reason: &str) -> bool {
        match (status, self.presented) {
            (StatusCode::UNAUTHORIZED, Presented::Nothing) => true,
            // A client replaces a token that has expired or has another scope.
            (StatusCode::UNAUTHORIZED, Presented::Token) => reason == "sign-in",
            // Where anonymous pulls are allowed, some pushers look a manifest up before they sign in.
            (StatusCode::NOT_FOUND, Presented::Nothing) => lookup::may_sign_in(self.head),
            (StatusCode::NOT_FOUND, _) => self.lookup.is_some() && self.head.method == Method::HEAD,
            _ => false,
        }
    }

    /// Returns whether an agent coordinates a pull that it has begun. It may drop such a request at any time.
    fn is_later_ask(&self) -> bool {
        agents::ask(&self.head.headers).is_some_and(|ask| !matches!(ask, Ask::Join { .. } | Ask::Pass {}))
    }

    /// Returns the pull that `failure` ends, if the request is part of one.
    fn failed_pull(&self, failure: &PullFailure) -> Option<FailedPull> {
        // Helm lists the tags to find the version that it pulls.
        let lacks_tags = matches!(self.endpoint, Endpoint::Tags { .. }) && failure.reason.starts_with("upstream");
        let is_pull = lacks_tags || self.endpoint.pull_kind().is_some();
        let name = self.endpoint.name().filter(|_| is_pull).or(self.token_for.as_ref());
        let name = name.filter(|_| self.lookup != Some(Lookup::Push))?;
        let namespace = namespace(self.app, self.context).unwrap_or(Namespace::Own);
        Some(match (self.app.services.pull.map(namespace, name), namespace) {
            (Ok(target), _) => self.pull_of(target.repository),
            (Err(_), Namespace::Other(host)) => {
                FailedPull { namespace: Some(host.to_owned()), ..self.pull_of(name.clone()) }
            }
            (Err(_), Namespace::Own) => self.pull_of(name.clone()),
        })
    }

    fn pull_of(&self, repository: Name) -> FailedPull {
        let (manifest, layer) = match self.endpoint {
            Endpoint::Manifest { reference, .. } => (Some(reference.clone()), None),
            Endpoint::Blob { digest, .. } => (None, Some(*digest)),
            _ => (None, None),
        };
        let (principal, address) = (self.principal.clone(), Some(self.context.client));
        FailedPull { principal, address, repository, namespace: None, manifest, layer }
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let waited = self.waiting_since.map(|since| since.elapsed());
        if let Some(waited) = waited.filter(|waited| *waited >= LONG_WAIT && !self.is_later_ask()) {
            let message = format!("the client left after {} s without an answer", waited.as_secs());
            let failure = PullFailure { reason: "timeout", message, cause: None };
            if let Some(pull) = self.failed_pull(&failure) {
                self.app.services.record_unfinished_pull(pull, failure);
            }
        }
    }
}
