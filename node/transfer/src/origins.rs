pub(crate) mod credentials;
pub(crate) mod failure_cache;
pub(crate) mod fetch;
pub(crate) mod limits;

use std::sync::Arc;

use flotilla_oci::Name;
use flotilla_registry::{
    Prefix,
    cache_rule::{CacheRule, Origin},
    document::{Login, Remote},
    secret::{Secret, pin_for_writing},
    upstream::is_built_in,
};
use flotilla_runtime::Published;
use flotilla_state::View;
use flotilla_storage::Keyring;
use flotilla_upstream::{Upstream, Upstreams, Writer};

use crate::origins::credentials::{CredentialCache, CredentialError};

/// Provides the upstream client for an origin. Blob and manifest requests both get it here, and so share its rate limit
/// and its token cache.
pub struct Origins {
    view: Published<View>,
    upstreams: Upstreams,
    credentials: CredentialCache,
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum OriginError {
    #[error("cache rule '{0}' no longer exists")]
    NoRule(Prefix),
    #[error("the credential of cache rule '{rule}' cannot be used")]
    Credential {
        rule: Prefix,
        #[source]
        source: CredentialError,
    },
}

/// The upstream client for an origin, and the repository's name at that upstream.
#[derive(Clone)]
pub struct ResolvedOrigin {
    /// The upstream's canonical host. Rate limits and circuit breakers are keyed by it.
    pub host: String,
    pub upstream: Arc<Upstream>,
    pub name: Name,
    pub rule_version: u64,
    /// Whether a successful HEAD request is enough as a proof. It is not for an operator-added host.
    pub trust_head: bool,
}

impl Origins {
    pub fn new(view: Published<View>, upstreams: Upstreams, keyring: Arc<Keyring>) -> Self {
        Self { view, upstreams, credentials: CredentialCache::new(keyring) }
    }

    /// Returns the upstream client and repository name for `origin`.
    ///
    /// # Errors
    /// Fails if the rule no longer exists or its credential cannot be used.
    pub fn resolve(&self, origin: &Origin) -> Result<ResolvedOrigin, OriginError> {
        let view = self.view.load();
        let rule = view.rules.get(&origin.rule).ok_or_else(|| OriginError::NoRule(origin.rule.clone()))?;
        let account = self.credentials.account(&view, rule, &self.upstreams);
        let account = account.map_err(|source| OriginError::Credential { rule: origin.rule.clone(), source })?;
        Ok(ResolvedOrigin {
            upstream: self.upstreams.client(&account),
            name: origin.name.clone(),
            rule_version: rule.version,
            trust_head: is_built_in(&rule.upstream_host),
            host: rule.upstream_host.clone(),
        })
    }

    /// Returns the client with which a migration reads from the canonical `host`. Its requests never hold up those of a
    /// cache rule. Call this again from time to time, so that a rotated secret takes effect.
    ///
    /// # Errors
    /// Fails if the credential cannot be used.
    pub fn source(&self, host: &str, login: &Login) -> Result<Arc<Upstream>, CredentialError> {
        let account = self.credentials.login_account(&self.view.load(), (host, host), login, &self.upstreams)?;
        Ok(self.upstreams.source(&account))
    }

    /// Returns the client that writes to `remote`.
    ///
    /// # Errors
    /// Fails if the credential cannot be used.
    pub fn remote(&self, remote: &Remote) -> Result<Writer, CredentialError> {
        let (view, pin) = (self.view.load(), pin_for_writing(&remote.host));
        let account = self.credentials.login_account(&view, (&remote.host, &pin), &remote.login, &self.upstreams)?;
        Ok(self.upstreams.writer(&account, &format!("{}/{}", view.settings.account_id, view.settings.home_region)))
    }

    /// Checks that the current value of a secret is a credential, without contacting an upstream.
    ///
    /// # Errors
    /// Says what is wrong with the secret, and never quotes its value.
    pub fn check_secret(&self, secret: &Secret) -> Result<(), CredentialError> {
        self.credentials.decrypt(secret).map(|_| ())
    }

    /// Returns whether this node would assume the role `arn` for a cache rule.
    pub fn allows_role(&self, arn: &str) -> bool {
        self.upstreams.aws_role(arn).is_some()
    }

    /// Checks that the credential of `rule` is usable, without contacting the upstream.
    ///
    /// # Errors
    /// Returns the problem with the rule's credential.
    pub fn check_credential(&self, rule: &CacheRule) -> Result<(), CredentialError> {
        self.credentials.account(&self.view.load(), rule, &self.upstreams).map(|_| ())
    }
}
