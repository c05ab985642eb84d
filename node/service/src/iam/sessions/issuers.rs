//! The configured OIDC issuers, with their endpoints and public keys.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_base::{ByteLen, Timestamp, causes};
use flotilla_runtime::Host;
use flotilla_upstream::Upstreams;
use url::Url;

use super::{
    OidcIssuer, WebIdentity,
    cached::Cached,
    config::{self, KEYS_LIMIT},
    discovery::Endpoints,
    keys::KeySet,
    token::{Claims, Unverified, WebIdentityError},
};
use crate::Parts;

const DISCOVERY_LIMIT: ByteLen = ByteLen::kib(64);

pub(super) struct Issuers(Vec<Issuer>);

pub(super) struct Issuer {
    pub(super) config: Arc<OidcIssuer>,
    pub(super) host: Host,
    pub(super) upstreams: Upstreams,
    keys: Cached<KeySet>,
    endpoints: Cached<Endpoints>,
}

impl Issuers {
    pub(super) fn new(parts: &Parts, mut configured: Vec<OidcIssuer>) -> Self {
        // People come first. If a workload's entry had the same audience, they could otherwise choose their names.
        configured.sort_by_key(|config| config.client_id.is_none());
        let issuer = |config| Issuer {
            config: Arc::new(config),
            host: parts.host.clone(),
            upstreams: parts.upstreams.clone(),
            keys: Cached::new(),
            endpoints: Cached::new(),
        };
        Self(configured.into_iter().map(issuer).collect())
    }

    /// Returns the entries at which people sign in, each with its client id.
    pub(super) fn for_people(&self) -> impl Iterator<Item = (&Issuer, &str)> {
        self.0.iter().filter_map(|issuer| Some((issuer, issuer.config.client_id.as_deref()?)))
    }

    /// Verifies an OIDC token and returns the identity that it asserts.
    ///
    /// # Errors
    /// Fails if the token is malformed, has expired, is not valid yet or has a wrong signature. Also fails if its
    /// issuer and audience are not configured, or if the issuer's keys cannot be read.
    pub(super) async fn verify(&self, token: &str, now: Timestamp) -> Result<WebIdentity, WebIdentityError> {
        let token = Unverified::parse(token)?;
        let claims = &token.claims;
        // The same issuer may be configured several times, with different audiences.
        let issuer = self.0.iter().find(|issuer| issuer.accepts(claims));
        let issuer = issuer.ok_or_else(|| WebIdentityError::Issuer(claims.iss.chars().take(200).collect()))?;
        claims.check_time(now)?;
        let keys = issuer.keys.get(|keys| keys.has(token.header.kid.as_deref()), Box::pin(issuer.load_keys())).await;
        keys.map_err(|_| WebIdentityError::Keys)?.verify(&token)?;
        WebIdentity::of(issuer.config.clone(), claims)
    }
}

impl Issuer {
    fn accepts(&self, claims: &Claims) -> bool {
        self.config.issuer == claims.iss
            && claims.aud.includes(self.config.audience())
            && self.config.client_id.as_deref().is_none_or(|client_id| claims.was_issued_to(client_id))
    }

    /// Returns the endpoints that the issuer's discovery document names.
    ///
    /// # Errors
    /// The reason why the document cannot be used.
    pub(super) async fn endpoints(&self) -> Result<Arc<Endpoints>, String> {
        let issuer = &self.config.issuer;
        let load = async {
            let document = self.get(&Endpoints::location(issuer), DISCOVERY_LIMIT).await;
            let endpoints = document.and_then(|document| Endpoints::parse(issuer, &document));
            endpoints.inspect_err(|error| tracing::warn!(issuer, error, "failed to discover an OIDC issuer"))
        };
        self.endpoints.get(|_| true, Box::pin(load)).await
    }

    pub(super) fn url(&self) -> Result<Url, String> {
        Url::parse(&self.config.issuer).map_err(|error| error.to_string())
    }

    async fn get(&self, url: &str, limit: ByteLen) -> Result<Bytes, String> {
        let url = Url::parse(url).map_err(|error| error.to_string())?;
        match self.upstreams.ask_provider(&self.url()?, &url, None, limit).await.map_err(|error| causes(&error))? {
            (200, document) => Ok(document),
            (status, _) => Err(format!("{url} answered {status}")),
        }
    }

    async fn load_keys(&self) -> Result<KeySet, String> {
        let issuer = &self.config.issuer;
        let keys = self.read_keys().await;
        keys.inspect_err(|error| tracing::warn!(issuer, error, "failed to load the keys of an OIDC issuer"))
    }

    async fn read_keys(&self) -> Result<KeySet, String> {
        let document = match (&self.config.jwks_url, self.config.jwks_file.clone()) {
            (Some(url), _) => self.upstreams.document(url, KEYS_LIMIT).await.map_err(|error| causes(&error))?,
            (None, Some(path)) => {
                let disk = self.host.disk.clone();
                return self.host.blocking.run(move || config::read_keys(&*disk, &path)).await;
            }
            (None, None) => self.get(self.endpoints().await?.keys.as_str(), KEYS_LIMIT).await?,
        };
        KeySet::parse(&document).ok_or_else(|| "not a JSON Web Key Set".to_owned())
    }
}
