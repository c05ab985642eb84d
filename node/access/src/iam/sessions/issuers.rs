//! The configured OIDC issuers, with their endpoints and public keys.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_base::{ByteLen, Timestamp, causes};
use flotilla_runtime::Host;
use flotilla_upstream::Upstreams;
use parking_lot::RwLock;
use serde_json::{Map, Value};
use url::Url;

use super::{
    OidcIssuer, WebIdentity,
    cached::Cached,
    code_exchange::REPLY_LIMIT,
    config::{self, KEYS_LIMIT},
    discovery::Endpoints,
    keys::KeySet,
    token::{Claims, Unverified, WebIdentityError},
};
use crate::AccessParts;

const DISCOVERY_LIMIT: ByteLen = ByteLen::kib(64);

pub(super) struct Issuers {
    host: Host,
    upstreams: Upstreams,
    entries: RwLock<Vec<Arc<Issuer>>>,
}

#[derive(Clone)]
pub(super) struct Issuer {
    pub(super) config: Arc<OidcIssuer>,
    pub(super) host: Host,
    pub(super) upstreams: Upstreams,
    keys: Cached<KeySet>,
    endpoints: Cached<Endpoints>,
}

impl Issuers {
    pub(super) fn new(parts: &AccessParts, configured: Vec<OidcIssuer>) -> Self {
        let issuers = Self { host: parts.host.clone(), upstreams: parts.upstreams.clone(), entries: RwLock::default() };
        issuers.replace(configured);
        issuers
    }

    pub(super) fn replace(&self, mut configured: Vec<OidcIssuer>) {
        // People come first. If a workload's entry had the same audience, they could otherwise choose their names.
        configured.sort_by_key(|config| config.client_id.is_none());
        let before = self.all();
        let key_source = |it: &OidcIssuer| (it.issuer.clone(), it.jwks_url.clone(), it.jwks_file.clone());
        let issuer = |config: OidcIssuer| {
            // The issuer may be down just now, which must not lock out its users.
            let same = before.iter().filter(|old| key_source(&old.config) == key_source(&config));
            let same = same.max_by_key(|old| old.config.audience() == config.audience());
            Issuer {
                host: self.host.clone(),
                upstreams: self.upstreams.clone(),
                keys: same.map_or_else(Cached::new, |old| old.keys.expired()),
                endpoints: same.map_or_else(Cached::new, |old| old.endpoints.expired()),
                config: Arc::new(config),
            }
        };
        *self.entries.write() = configured.into_iter().map(issuer).map(Arc::new).collect();
    }

    /// Returns the entries at which people sign in, each with its client id.
    pub(super) fn for_people(&self) -> impl Iterator<Item = (Arc<Issuer>, String)> {
        self.all().into_iter().filter_map(|issuer| issuer.config.client_id.clone().map(|id| (issuer, id)))
    }

    pub(super) fn all(&self) -> Vec<Arc<Issuer>> {
        self.entries.read().clone()
    }

    /// Verifies an OIDC token and returns the identity that it asserts. With `access_token`, the userinfo endpoint
    /// supplies the claims that a person's token lacks.
    ///
    /// # Errors
    /// Fails if the token is malformed, has expired, is not valid yet or has a wrong signature. Also fails if its
    /// issuer and audience are not configured, or if the issuer's keys cannot be read.
    pub(super) async fn verify(
        &self,
        token: &str,
        access_token: Option<&str>,
        now: Timestamp,
    ) -> Result<WebIdentity, WebIdentityError> {
        let token = Unverified::parse(token)?;
        let (claims, all) = (&token.claims, self.all());
        // The same issuer may be configured several times, with different audiences.
        let issuer = all.iter().find(|issuer| issuer.accepts(claims));
        let issuer = issuer.ok_or_else(|| match all.iter().any(|issuer| issuer.is_addressed_by(claims)) {
            true => WebIdentityError::NoPerson,
            false => WebIdentityError::Issuer(claims.iss.chars().take(200).collect()),
        })?;
        claims.check_time(now)?;
        token.header.check_algorithm()?;
        let load = || Box::pin(Issuer::clone(issuer).load_keys());
        let keys = issuer.keys.get(&self.host.tasks, |keys| keys.has(token.header.kid.as_deref()), load).await;
        keys.map_err(|_| WebIdentityError::Keys)?.verify(&token)?;
        let (config, mut claims) = (&issuer.config, token.claims);
        let is_thin = config.client_id.is_some() && config.claims().iter().any(|name| claims.other(name).is_none());
        if let Some(access_token) = access_token.filter(|it| is_thin && claims.may_belong_to(it, &token.header)) {
            match Box::pin(issuer.user_info(access_token)).await {
                Ok(info) => claims.complete(&config.claims(), &info),
                Err(error) => tracing::warn!(issuer = config.issuer, error, "failed to read a person's userinfo"),
            }
        }
        WebIdentity::of(config.clone(), &claims)
    }
}

impl Issuer {
    fn accepts(&self, claims: &Claims) -> bool {
        self.is_addressed_by(claims) && (self.config.client_id.is_none() || !claims.is_of_workload())
    }

    fn is_addressed_by(&self, claims: &Claims) -> bool {
        // Google may leave out the scheme.
        (self.config.issuer == claims.iss || (claims.iss == "accounts.google.com" && self.config.name() == claims.iss))
            && claims.aud.includes(self.config.audience())
            && self.config.client_id.as_deref().is_none_or(|client_id| claims.was_issued_to(client_id))
    }

    /// Returns the endpoints that the issuer's discovery document names.
    ///
    /// # Errors
    /// The reason why the document cannot be used.
    pub(super) async fn endpoints(&self) -> Result<Arc<Endpoints>, String> {
        self.endpoints.get(&self.host.tasks, |_| true, || Box::pin(self.clone().discover())).await
    }

    async fn discover(self) -> Result<Endpoints, String> {
        let issuer = &self.config.issuer;
        let document = self.get(&Endpoints::location(issuer), None, DISCOVERY_LIMIT).await;
        let endpoints = document.and_then(|document| Endpoints::parse(issuer, &document));
        endpoints.inspect_err(|error| tracing::warn!(issuer, error, "failed to discover an OIDC issuer"))
    }

    pub(super) fn url(&self) -> Result<Url, String> {
        Url::parse(&self.config.issuer).map_err(|error| error.to_string())
    }

    async fn user_info(&self, access_token: &str) -> Result<Map<String, Value>, String> {
        let url = self.endpoints().await?.url("userinfo_endpoint")?;
        let reply = self.get(url.as_str(), Some(access_token), REPLY_LIMIT).await?;
        serde_json::from_slice(&reply).map_err(|_| format!("{url} answered with no JSON object"))
    }

    async fn get(&self, url: &str, bearer: Option<&str>, limit: ByteLen) -> Result<Bytes, String> {
        let authorization = bearer.and_then(|token| format!("Bearer {token}").parse().ok());
        let url = Url::parse(url).map_err(|error| error.to_string())?;
        match self
            .upstreams
            .ask_provider(&self.url()?, &url, None, authorization, limit)
            .await
            .map_err(|error| causes(&error))?
        {
            (200, document) => Ok(document),
            (status, _) => Err(format!("{url} answered {status}")),
        }
    }

    async fn load_keys(self) -> Result<KeySet, String> {
        let issuer = &self.config.issuer;
        // A faulty issuer may publish no keys for a while. The earlier ones then stay in use.
        let usable =
            |keys: KeySet| if keys.has(None) { Ok(keys) } else { Err("it has no RSA or ECDSA key".to_owned()) };
        let keys = self.read_keys().await.and_then(usable);
        keys.inspect_err(|error| tracing::warn!(issuer, error, "failed to load the keys of an OIDC issuer"))
    }

    async fn read_keys(&self) -> Result<KeySet, String> {
        let document = match (&self.config.jwks_url, self.config.jwks_file.clone()) {
            (Some(url), _) => self.upstreams.document(url, KEYS_LIMIT).await.map_err(|error| causes(&error))?,
            (None, Some(path)) => {
                let disk = self.host.disk.clone();
                return self.host.blocking.run(move || config::read_keys(&*disk, &path)).await;
            }
            (None, None) => self.get(self.endpoints().await?.url("jwks_uri")?.as_str(), None, KEYS_LIMIT).await?,
        };
        KeySet::parse(&document).ok_or_else(|| "not a JSON Web Key Set".to_owned())
    }
}
