//! Keeps the authentication state of one account at one upstream. From that state, it chooses the credential or token
//! to send with each request.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::{Bytes, BytesMut};
use flotilla_base::{ByteLen, Secret};
use flotilla_oci::Name;
use flotilla_runtime::{Clock, Entropy, Host, Tasks, TtlCache};
use http::{HeaderMap, HeaderValue};
use parking_lot::{Mutex, MutexGuard};
use rustls::ClientConfig;
use tokio::time::Instant;
use url::Url;

use crate::{
    AwsIdentity, BlockReason, Credential, HttpError, REPLICA_HEADER, UpstreamConfig, UpstreamConfigError,
    UpstreamError,
    auth::{
        challenge::Challenge,
        ecr::EcrEndpoint,
        tokens::{GrantedToken, TokenCache, TokenKey},
    },
    limits::{
        breaker::Breaker, concurrency::NodeShareLimiter, contact::Contact, pauses::Pauses, rate_limit::RateLimitTracker,
    },
    lru_map::LruMap,
    net::{
        http_client::{Body, ClientProfile, HttpClient, OutgoingRequest, UpstreamResponse},
        origin::UrlOrigin,
    },
    requests::{
        download::{RangeBudget, RangeHistory},
        gzip::Gunzip,
        headers,
    },
    writer::attempts::UploadHistory,
};

/// Maximum number of repositories per account whose authentication challenge is remembered. Challenges are kept per
/// repository because some registries, such as nvcr.io, do not use the same one for all repositories.
const MAX_CHALLENGES: usize = 1024;

/// Time limit for reading a response body into memory. It is enough for 4 MiB on a link as slow as 70 kB/s.
const READ_BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Minimum time between two warnings about the same forbidden destination, however many pulls try to reach it.
const BLOCK_LOG_INTERVAL: Duration = Duration::from_secs(60);
const MAX_LOGGED_BLOCKS: usize = 256;

/// The state shared by all upstreams.
pub(crate) struct SharedState {
    pub(crate) http: HttpClient,
    pub(crate) tokens: TokenCache,
    pub(crate) clock: Clock,
    pub(crate) entropy: Entropy,
    pub(crate) tasks: Tasks,
    pub(crate) range_budget: RangeBudget,
    pub(crate) head_timeout: Duration,
    /// Total time limit for getting a token. If another task is already fetching the token, the wait for that task
    /// counts too.
    pub(crate) token_timeout: Duration,
    pub(crate) realm_allow: Vec<String>,
    /// The upstream hosts that are named in the configuration, each with its scheme and port. The operator chose these
    /// hosts, so redirects to them are allowed even if they have private addresses.
    pub(crate) listed: Mutex<Vec<UrlOrigin>>,
    /// The blocked destinations that were logged recently, so that the warning is not repeated for every request.
    logged_blocks: TtlCache<(Arc<str>, Arc<str>, &'static str), ()>,
    numbers: AtomicU64,
}

impl SharedState {
    pub(crate) fn new(
        host: &Host,
        config: &UpstreamConfig,
        tls: Arc<ClientConfig>,
        listed: Vec<UrlOrigin>,
    ) -> Result<Self, UpstreamConfigError> {
        Ok(Self {
            http: HttpClient::new(host, config, tls)?,
            logged_blocks: TtlCache::new(MAX_LOGGED_BLOCKS),
            tokens: TokenCache::new(),
            clock: host.clock.clone(),
            entropy: host.entropy.clone(),
            tasks: host.tasks.clone(),
            range_budget: RangeBudget::default(),
            head_timeout: config.head_timeout,
            token_timeout: config.connect_timeout + config.head_timeout + config.progress_timeout,
            realm_allow: config.realm_allow.clone(),
            listed: Mutex::new(listed),
            numbers: AtomicU64::new(0),
        })
    }

    /// Returns a new id for an upstream or an account. It is unique within this process.
    pub(crate) fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }
}

/// The use of a client. Each has its own slots, circuit breaker, pauses and tokens at a host, so that copying cannot
/// hold up pulls.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Purpose {
    Cache,
    /// The source of a migration.
    Source,
    /// A registry that is written to, with the value of [`REPLICA_HEADER`].
    Remote(Arc<str>),
}

/// The state shared by all accounts of one upstream that have the same purpose.
pub(crate) struct HostState {
    /// The upstream's host name, in canonical form. It identifies the upstream, even if requests are sent to a
    /// different URL (`base`).
    pub(crate) name: Arc<str>,
    /// The upstream's base URL, to which `/v2/...` paths are appended. The origin holds that URL's scheme, host and
    /// port. `None` if `name` is not a valid host.
    pub(crate) base: Option<(Url, UrlOrigin)>,
    pub(crate) purpose: Purpose,
    pub(crate) profile: ClientProfile,
    /// The endpoint that issues passwords, if the upstream is an Amazon ECR registry.
    pub(crate) ecr: Option<EcrEndpoint>,
    pub(crate) limiter: NodeShareLimiter,
    pub(crate) breaker: Arc<Breaker>,
    pub(crate) contact: Contact,
    pub(crate) ranges: RangeHistory,
}

pub(crate) struct UpstreamSession {
    pub(crate) shared: Arc<SharedState>,
    pub(crate) site: Arc<HostState>,
    /// A number that identifies this session in the shared token cache, so that one account never gets another's
    /// tokens.
    number: u64,
    credential: Option<Credential>,
    challenges: Mutex<Challenges>,
    pub(crate) pauses: Arc<Pauses>,
    /// Whether the upstream has rejected this account's credential. Cleared when the upstream accepts it again.
    refused: AtomicBool,
    pub(crate) rate_limit: RateLimitTracker,
    /// Whether the upstream rejected a HEAD of a blob but served its GET, as ECR Public does. HEAD is then not tried
    /// again.
    pub(crate) refuses_blob_head: AtomicBool,
    /// The scopes that this registry needs in place of the first choice.
    pub(crate) replaced_scopes: TtlCache<String, String>,
    /// The readable repositories at which a request for referrers has got a 401 without a challenge.
    pub(crate) without_referrers: TtlCache<Name, ()>,
    pub(crate) uploads: UploadHistory,
}

pub(crate) struct Challenges {
    by_name: LruMap<Name, CachedChallenge>,
    /// The most recent challenge for any repository. It serves as a guess for a repository that is not in `by_name`.
    latest: Option<CachedChallenge>,
    /// The earliest time at which to ask the upstream's `/v2/` endpoint again how to sign in. Set when the last such
    /// request found no way to sign in.
    pub(crate) no_ping_before: Option<Instant>,
}

/// A remembered `WWW-Authenticate` challenge, which says how to sign in to an upstream.
///
/// `from_loopback` is set if the sender of the challenge runs on this machine. The challenge is then allowed to name a
/// token service on this machine.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct CachedChallenge {
    pub(crate) challenge: Challenge,
    pub(crate) from_loopback: bool,
    /// The scope to ask the token service for. `None` means the usual `repository:<name>:pull`.
    pub(crate) scope: Option<String>,
}

/// The credential or token for an `Authorization` header.
pub(crate) enum Authorization {
    Basic(HeaderValue),
    Token(TokenKey, GrantedToken),
}

impl Authorization {
    pub(crate) fn header(&self) -> &HeaderValue {
        match self {
            Self::Basic(header) => header,
            Self::Token(_, granted) => &granted.token.header,
        }
    }
}

impl UpstreamSession {
    pub(crate) fn new(
        shared: Arc<SharedState>,
        site: Arc<HostState>,
        number: u64,
        credential: Option<Credential>,
        pauses: Arc<Pauses>,
    ) -> Self {
        let challenges = Challenges { by_name: LruMap::new(MAX_CHALLENGES), latest: None, no_ping_before: None };
        Self {
            shared,
            site,
            number,
            credential,
            challenges: Mutex::new(challenges),
            pauses,
            refused: AtomicBool::new(false),
            rate_limit: RateLimitTracker::default(),
            refuses_blob_head: AtomicBool::new(false),
            replaced_scopes: TtlCache::new(MAX_CHALLENGES),
            without_referrers: TtlCache::new(MAX_CHALLENGES),
            uploads: UploadHistory::new(),
        }
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.refused.load(Ordering::Relaxed)
    }

    /// Records whether the upstream accepted the credential, and logs when that changes.
    ///
    /// Call this only if the upstream accepted or rejected the credential itself. Do not call it for an outage, or for
    /// an error about one repository.
    pub(crate) fn set_credential_accepted(&self, accepted: bool) {
        if self.credential.is_some() && self.refused.swap(!accepted, Ordering::Relaxed) == accepted {
            let host = &self.site.name;
            if accepted {
                tracing::info!(upstream = %host, "the upstream accepts our credential again");
            } else {
                tracing::warn!(upstream = %host, "the upstream refuses our credential; stored images are still served");
            }
        }
    }

    pub(crate) fn has_credential(&self) -> bool {
        self.credential.is_some()
    }

    pub(crate) fn credential(&self) -> Option<Credential> {
        self.credential.clone()
    }

    /// Predicts the `WWW-Authenticate` challenge that the upstream will send for the repository `name`. Returns the
    /// challenge remembered for that repository. If there is none, returns the latest one for any repository.
    pub(crate) fn learned(&self, name: Option<&Name>) -> Option<CachedChallenge> {
        let mut challenges = self.challenges();
        let own = name.and_then(|name| challenges.by_name.get(name)).cloned();
        own.or_else(|| challenges.latest.clone())
    }

    pub(crate) fn learn(&self, name: Option<&Name>, learned: CachedChallenge) {
        let mut challenges = self.challenges();
        if let Some(name) = name {
            challenges.by_name.insert(name.clone(), learned.clone());
        }
        challenges.latest = Some(CachedChallenge { scope: None, ..learned });
    }

    pub(crate) fn forget(&self, name: Option<&Name>) {
        let mut challenges = self.challenges();
        if let Some(name) = name {
            challenges.by_name.remove(name);
        }
        challenges.latest = None;
    }

    /// Waits for a token, for at most `token_timeout`.
    pub(crate) async fn with_token_timeout(
        &self,
        origin: &UrlOrigin,
        granted: impl Future<Output = Result<GrantedToken, UpstreamError>>,
    ) -> Result<GrantedToken, UpstreamError> {
        let late = |_| {
            let source = HttpError::HeadTimeout { target: origin.to_string().into() };
            Err(self.failed(source))
        };
        tokio::time::timeout(self.shared.token_timeout, granted).await.unwrap_or_else(late)
    }

    /// Sends one request on behalf of this upstream.
    pub(crate) async fn send(&self, outgoing: OutgoingRequest<'_>) -> Result<UpstreamResponse, UpstreamError> {
        self.send_body(outgoing, Bytes::new()).await
    }

    pub(crate) async fn send_body(
        &self,
        outgoing: OutgoingRequest<'_>,
        body: Bytes,
    ) -> Result<UpstreamResponse, UpstreamError> {
        self.shared.http.send(&self.site.profile, self.marked(outgoing), body).await.map_err(|error| self.failed(error))
    }

    /// Adds [`REPLICA_HEADER`] to a writer's request for the registry itself.
    pub(crate) fn marked<'a>(&self, mut outgoing: OutgoingRequest<'a>) -> OutgoingRequest<'a> {
        if let (Purpose::Remote(sender), Some((_, base))) = (&self.site.purpose, &self.site.base)
            && (outgoing.origin == base || outgoing.origin.matches_authority(&self.site.name))
            && let Ok(sender) = HeaderValue::from_str(sender)
        {
            outgoing.headers.insert(REPLICA_HEADER, sender);
        }
        outgoing
    }

    pub(crate) fn failed(&self, error: HttpError) -> UpstreamError {
        match error {
            HttpError::Blocked { target, reason } => self.blocked(target, reason),
            source => UpstreamError::Unavailable { host: self.site.name.clone(), source, retry_after: None },
        }
    }

    /// Returns the error for a destination that this node is not allowed to connect to. Also updates a metric and logs
    /// a warning, because only the operator can allow the destination.
    pub(crate) fn blocked(&self, target: Arc<str>, reason: BlockReason) -> UpstreamError {
        let host = &self.site.name;
        self.site.profile.metrics.blocked(reason.label());
        let log_key = (host.clone(), target.clone(), reason.label());
        if self.shared.logged_blocks.get(&log_key).is_none() {
            self.shared.logged_blocks.put(log_key, (), BLOCK_LOG_INTERVAL);
            tracing::warn!(upstream = %host, %target, %reason, "an upstream leads to an address that is not allowed");
        }
        UpstreamError::Blocked { host: host.clone(), target, reason }
    }

    pub(crate) fn base(&self) -> Result<&(Url, UrlOrigin), UpstreamError> {
        self.site.base.as_ref().ok_or_else(|| UpstreamError::Malformed {
            host: self.site.name.clone(),
            reason: "the upstream's name is not a host with an optional port",
        })
    }

    /// Returns the upstream's URL for `path`, which begins with `/v2/`.
    pub(crate) fn url(&self, path: &str) -> Result<Url, UpstreamError> {
        // Join as text, because the base URL may have its own path.
        Url::parse(&format!("{}{path}", self.base()?.0.as_str().trim_end_matches('/'))).map_err(|_| {
            UpstreamError::Malformed {
                host: self.site.name.clone(),
                reason: "its base URL and the request path do not form a valid URL",
            }
        })
    }

    /// Reads a JSON body like [`UpstreamSession::read_body`], and decompresses it if necessary.
    ///
    /// A body counts as compressed if the headers say gzip and it also starts with gzip's magic bytes.
    pub(crate) async fn read_decoded_body(
        &self,
        headers: &HeaderMap,
        body: &mut Body,
        limit: ByteLen,
    ) -> Result<Bytes, UpstreamError> {
        let mut bytes = self.read_body(body, limit).await?;
        if !headers::is_gzip(headers) || !bytes.starts_with(&[0x1f, 0x8b]) {
            return Ok(bytes);
        }
        let host = || self.site.name.clone();
        let damaged = |_| UpstreamError::Malformed { host: host(), reason: "a damaged gzip encoding" };
        let (mut gunzip, mut decoded) = (Gunzip::new(), BytesMut::new());
        while !bytes.is_empty() {
            decoded.extend_from_slice(&gunzip.step(&mut bytes).await.map_err(damaged)?);
            if decoded.len() as u64 > limit.0 {
                return Err(UpstreamError::TooLarge { host: host(), limit });
            }
        }
        Ok(decoded.freeze())
    }

    /// Reads the rest of a body into memory, up to `limit` and within `READ_BODY_TIMEOUT`.
    pub(crate) async fn read_body(&self, body: &mut Body, limit: ByteLen) -> Result<Bytes, UpstreamError> {
        let stalled = HttpError::Stalled { target: body.target().clone() };
        let read = tokio::time::timeout(READ_BODY_TIMEOUT, self.collect_chunks(body, limit)).await;
        read.unwrap_or_else(|_| Err(self.failed(stalled)))
    }

    async fn collect_chunks(&self, body: &mut Body, limit: ByteLen) -> Result<Bytes, UpstreamError> {
        let mut first = Bytes::new();
        let mut all = BytesMut::new();
        let limit_bytes = usize::try_from(limit.0).unwrap_or(usize::MAX);
        while let Some(chunk) = body.chunk().await {
            let chunk = chunk.map_err(|error| self.failed(error))?;
            if (first.len() + all.len()).saturating_add(chunk.len()) > limit_bytes {
                return Err(UpstreamError::TooLarge { host: self.site.name.clone(), limit });
            }
            // Most bodies arrive in one chunk, which is then not copied.
            if first.is_empty() && all.is_empty() {
                first = chunk;
            } else {
                all.extend_from_slice(&std::mem::take(&mut first));
                all.extend_from_slice(&chunk);
            }
        }
        Ok(if all.is_empty() { first } else { all.freeze() })
    }

    /// Returns the account's credential as Basic authorization. For AWS keys or a role, this fetches an ECR password.
    pub(crate) async fn basic(&self) -> Result<Option<Authorization>, UpstreamError> {
        if let Some(Credential::Password { username, secret }) = &self.credential {
            return Ok(basic_header(username, secret).map(Authorization::Basic));
        }
        let Some(identity) = self.aws_identity() else { return Ok(None) };
        let (key, granted) = Box::pin(self.ecr_password(&identity)).await?;
        Ok(Some(Authorization::Token(key, granted)))
    }

    pub(crate) fn aws_identity(&self) -> Option<AwsIdentity> {
        match self.credential.as_ref()? {
            Credential::Password { .. } => None,
            Credential::Aws(keys) => Some(AwsIdentity::fixed(keys.clone())),
            Credential::Role(role) => Some(role.identity.clone()),
        }
    }

    pub(crate) fn challenges(&self) -> MutexGuard<'_, Challenges> {
        self.challenges.lock()
    }
}

fn basic_header(username: &str, secret: &Secret) -> Option<HeaderValue> {
    let pair = Secret::new([username.as_bytes(), b":", secret.expose()].concat());
    // Base64 is always a legal header value.
    let mut header = HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(pair.expose()))).ok()?;
    header.set_sensitive(true);
    Some(header)
}
