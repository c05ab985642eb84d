//! The configured OIDC issuers and their public keys. Keys are loaded when a token needs them, and cached for an hour.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{ByteLen, Timestamp, causes, text};
use flotilla_runtime::{Disk, Flight, Host, SingleFlight, read_file};
use flotilla_upstream::Upstreams;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use tokio::time::Instant;

use super::{
    keys::KeySet,
    token::{Unverified, WebIdentityError},
};
use crate::Parts;

/// How long an issuer's keys are cached. A key that the issuer has withdrawn is still accepted for up to this long.
const KEYS_TTL: Duration = Duration::from_secs(3600);
/// Minimum time between two loads of an issuer's keys. Any client can trigger a load by naming an unknown key.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum size of a key set. An issuer has only a few keys.
const KEYS_LIMIT: ByteLen = ByteLen::kib(256);

/// An `[[access.oidc]]` entry: an issuer whose identity tokens can be used to assume roles.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcIssuer {
    /// The issuer's URL as in the `iss` claim, such as `https://token.actions.githubusercontent.com`.
    pub issuer: String,
    /// The value that a token's `aud` claim must contain.
    pub audience: String,
    /// The URL of the issuer's key set. Exactly one of this and `jwks_file` must be set.
    pub jwks_url: Option<String>,
    /// A file that contains the issuer's key set.
    pub jwks_file: Option<PathBuf>,
}

/// The identity asserted by a verified token.
#[derive(Clone, Debug)]
pub struct WebIdentity {
    pub issuer: String,
    pub audience: String,
    pub subject: String,
}

pub(super) struct Issuers {
    all: Vec<Issuer>,
    host: Host,
    upstreams: Upstreams,
    /// The running key loads, by index into `all`.
    loads: SingleFlight<usize, Option<Arc<KeySet>>>,
}

struct Issuer {
    config: OidcIssuer,
    cached: Mutex<CachedKeys>,
}

#[derive(Clone, Default)]
struct CachedKeys {
    keys: Option<Arc<KeySet>>,
    /// When the keys were last requested.
    requested_at: Option<Instant>,
}

impl OidcIssuer {
    /// Validates this configuration entry.
    ///
    /// # Errors
    /// A description of the problem.
    pub fn check(&self) -> Result<(), String> {
        let is_url = |text: &str| url::Url::parse(text).is_ok_and(|url| ["http", "https"].contains(&url.scheme()));
        if !is_url(&self.issuer) {
            return Err(format!("issuer: '{}' is not a URL", self.issuer));
        }
        if self.audience.is_empty() {
            return Err("audience: must not be empty".to_owned());
        }
        match (&self.jwks_url, &self.jwks_file) {
            (Some(url), None) if !is_url(url) => Err(format!("jwks_url: '{url}' is not a URL")),
            (Some(_), None) | (None, Some(_)) => Ok(()),
            _ => Err("exactly one of jwks_url and jwks_file must be set".to_owned()),
        }
    }

    /// Checks that `jwks_file`, if it is set, can be used. A running node reads the file only when the first token
    /// arrives, so a mistake would otherwise show up late.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is not a JSON Web Key Set.
    pub fn check_keys_file(&self, host: &Host) -> Result<(), String> {
        let Some(path) = &self.jwks_file else { return Ok(()) };
        match read_keys_file(&*host.disk, path) {
            Ok(Some(document)) if KeySet::parse(&document).is_some() => Ok(()),
            Ok(Some(_)) => Err(format!("{} is not a JSON Web Key Set", path.display())),
            Ok(None) => Err(format!("{} does not exist", path.display())),
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        }
    }
}

/// Returns the file's text as UTF-8, or `None` if the file does not exist.
fn read_keys_file(disk: &dyn Disk, path: &Path) -> io::Result<Option<Vec<u8>>> {
    read_file(disk, path, KEYS_LIMIT.0)?.map(|bytes| text::decode(&bytes).map(String::into_bytes)).transpose()
}

impl WebIdentity {
    /// Returns the issuer's URL without its scheme, which is how policies refer to the issuer.
    pub(super) fn name(&self) -> &str {
        self.issuer.split_once("://").map_or(&*self.issuer, |(_, rest)| rest).trim_end_matches('/')
    }
}

impl Issuers {
    pub(super) fn new(parts: &Parts, configured: Vec<OidcIssuer>) -> Self {
        let all = configured.into_iter().map(|config| Issuer { config, cached: Mutex::default() }).collect();
        Self { all, host: parts.host.clone(), upstreams: parts.upstreams.clone(), loads: SingleFlight::default() }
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
        let is_match =
            |issuer: &Issuer| issuer.config.issuer == claims.iss && claims.aud.includes(&issuer.config.audience);
        let at = self.all.iter().position(is_match);
        let at = at.ok_or_else(|| WebIdentityError::Issuer(claims.iss.chars().take(200).collect()))?;
        claims.check_time(now)?;
        self.keys(at, token.header.kid.as_deref()).await?.verify(&token)?;
        let OidcIssuer { issuer, audience, .. } = &self.all[at].config;
        Ok(WebIdentity { issuer: issuer.clone(), audience: audience.clone(), subject: claims.sub.clone() })
    }

    /// Returns the keys of the issuer at index `at`. Reloads them if they have expired or do not include the key `id`.
    ///
    /// Once a load has succeeded, reloads are at least [`MIN_RELOAD_INTERVAL`] apart. Until then, every call tries to
    /// load the keys.
    async fn keys(&self, at: usize, id: Option<&str>) -> Result<Arc<KeySet>, WebIdentityError> {
        let issuer = &self.all[at];
        let CachedKeys { keys, requested_at } = issuer.cached().clone();
        let age = requested_at.map(|at| at.elapsed());
        if let Some(keys) = &keys
            && (age.is_some_and(|age| age < MIN_RELOAD_INTERVAL)
                || (keys.has(id) && age.is_some_and(|age| age < KEYS_TTL)))
        {
            return Ok(keys.clone());
        }
        match self.loads.claim(at) {
            Flight::Lead(lead) => {
                let read = self.load_keys(&issuer.config).await;
                // If the load fails, keep the old keys: an unreachable issuer has not withdrawn them.
                let keys = read.or(keys);
                *issuer.cached() = CachedKeys { keys: keys.clone(), requested_at: Some(Instant::now()) };
                lead.publish(keys.clone());
                keys
            }
            Flight::Follow(mut reading) => {
                let read = reading.wait_for(Option::is_some).await;
                read.ok().and_then(|read| read.clone().flatten())
            }
        }
        .ok_or(WebIdentityError::Keys)
    }

    async fn load_keys(&self, config: &OidcIssuer) -> Option<Arc<KeySet>> {
        let document = match (&config.jwks_url, &config.jwks_file) {
            (Some(url), _) => {
                let read = self.upstreams.document(url, KEYS_LIMIT).await;
                read.map_err(|error| causes(&error)).map(Some)
            }
            (None, Some(path)) => {
                let (disk, path) = (self.host.disk.clone(), path.clone());
                let read = self.host.blocking.run(move || read_keys_file(&*disk, &path)).await;
                read.map(|found| found.map(Into::into)).map_err(|error| error.to_string())
            }
            (None, None) => Ok(None),
        };
        let keys = match document {
            Ok(Some(document)) => KeySet::parse(&document).ok_or_else(|| "not a JSON Web Key Set".to_owned()),
            Ok(None) => Err("the key set does not exist".to_owned()),
            Err(error) => Err(error),
        };
        keys.map(Arc::new)
            .inspect_err(|error| {
                tracing::warn!(issuer = config.issuer, error, "failed to load the keys of an OIDC issuer");
            })
            .ok()
    }
}

impl Issuer {
    fn cached(&self) -> MutexGuard<'_, CachedKeys> {
        self.cached.lock()
    }
}
