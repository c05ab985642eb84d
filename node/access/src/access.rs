//! Authenticates callers and authorizes their requests, for all APIs. Also issues the tokens that clients sign in with.

mod authorizer;
mod config;
mod console;
mod decision;
mod demand;
mod engine;
mod facts;
mod forms;
mod handover;
mod import;
mod metrics;
mod other_account;
mod permit;
mod policy_cache;
mod push;
mod reach;
mod resolve;
mod resource_tokens;
mod scope;
mod session;
mod sign_in_cache;
mod simulate;
mod visibility;

use std::{net::IpAddr, sync::Arc, time::Duration};

use flotilla_base::{Secret, Timestamp};
use flotilla_registry::{
    access::{AccessKey, Action, PrincipalArn, Resource},
    policy::{CallKeys, NO_KEYS},
};
use flotilla_runtime::{Clock, Published};
use flotilla_state::View;
use flotilla_storage::Keyring;
use prometheus_client::registry::Registry;
use subtle::ConstantTimeEq;

pub use self::{
    authorizer::Authorizer,
    config::{AccessConfig, Anonymous},
    console::{ConsoleSessions, ConsoleSignInError},
    decision::{CREATE, Denial},
    demand::{Demand, Handover, Need},
    engine::PolicyEngine,
    forms::ConsoleForms,
    import::{MissingPermission, PULL, RequestedContent},
    permit::{OwnedPermit, Permit},
    reach::{Reach, Within},
    resolve::foreign_account,
    resource_tokens::UploadClaims,
    scope::{Grant, RequiredScope, Scope, TooManyScopes},
    session::SessionKeys,
    simulate::{SimulatedDecision, Simulation},
    visibility::Visibility,
};
pub(crate) use self::{
    console::{AttemptLimiter, CONSOLE_SIGN_IN},
    policy_cache::V1_SCOPE_ACTIONS,
};
use self::{decision::Cause, metrics::Metrics, sign_in_cache::SignInCache};
use crate::{
    AccessParts, Caller, KeyUses, ServiceError,
    iam::{
        principals::{ActivePrincipal, active_principal},
        token,
        token::{Body, Claims, InvalidToken, Purpose, Session, SessionId},
    },
    proposer::Proposer,
};

/// The label under which access keys are encrypted before they are stored. The keyring derives a separate encryption
/// key for each label.
pub const ACCESS_KEY_PURPOSE: &str = "access-key";

/// Lifetime of a `docker login` token, the same as for ECR's `GetAuthorizationToken`.
const LOGIN_TOKEN_TTL: Duration = Duration::from_secs(12 * 3600);

/// Lifetime of a token issued by the OCI Bearer flow.
const BEARER_TOKEN_TTL: Duration = Duration::from_secs(600);

/// Lifetime of a pagination token, the same as in AWS.
const PAGE_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);

/// Valid lengths of an access key id, as in IAM.
const KEY_ID_LENGTHS: std::ops::RangeInclusive<usize> = 12..=128;

/// The user name that docker sends with a login token.
const LOGIN_USER: &str = "AWS";

/// The credential that an API found in a request, not yet verified.
#[derive(Clone, Copy)]
pub enum Credential<'a> {
    None,
    /// docker's `AWS:<token>`, or `<access key id>:<secret>`.
    Basic {
        user: &'a str,
        password: &'a str,
    },
    Bearer(&'a str),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignInError {
    /// The request has no credentials, and anonymous access is not allowed.
    #[error("authentication required")]
    Required,
    #[error("wrong user name or password")]
    Wrong,
    #[error("token has expired")]
    Expired,
}

#[derive(Debug, thiserror::Error)]
pub enum SignInFailure {
    #[error(transparent)]
    Refused(#[from] SignInError),
    #[error(transparent)]
    Service(#[from] ServiceError),
}

/// A newly issued token and its validity period.
pub struct IssuedToken {
    pub token: String,
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
}

/// Authenticates callers, authorizes their actions, and issues tokens. Only this type creates a [`Permit`].
pub struct Access {
    clock: Clock,
    view: Published<View>,
    keyring: Arc<Keyring>,
    policy_engine: Arc<PolicyEngine>,
    proposer: Proposer,
    metrics: Metrics,
    sign_in_cache: SignInCache,
    key_uses: Arc<KeyUses>,
}

/// An authenticated caller: the principal, the key it used, and the scope of its credential.
#[derive(Clone, Debug)]
pub struct SignedIn {
    pub principal: PrincipalArn,
    pub scope: Scope,
    /// The caller's access key, as its id and generation. `None` for anonymous callers, and for sessions that were
    /// started without a key.
    ///
    /// Disabling a key changes its generation, which revokes all tokens that were obtained with it.
    key: Option<(String, u64)>,
    session: Option<Arc<Session>>,
    /// When the token or its principal expires, whichever comes first.
    ends_at: Option<Timestamp>,
}

/// An enabled access key and the expiry time of its principal.
struct ActiveKey {
    key: AccessKey,
    ends_at: Option<Timestamp>,
}

/// The result of looking up an access key id.
enum KeyLookup {
    Active(ActiveKey),
    /// The key is disabled, or its principal has expired or was deleted.
    Inactive,
    Absent,
}

impl SignedIn {
    fn anonymous(scope: Scope) -> Self {
        Self { principal: PrincipalArn::anonymous(), scope, key: None, session: None, ends_at: None }
    }

    fn from_key(ActiveKey { key, ends_at }: ActiveKey, scope: Scope) -> Self {
        Self { principal: key.principal, scope, key: Some((key.id, key.generation)), session: None, ends_at }
    }

    /// Creates the identity of an assumed-role session. The session stays valid only as long as the access key of
    /// `requester` does.
    pub(crate) fn for_assumed_role(requester: Option<Self>, principal: PrincipalArn, session: Session) -> Self {
        let (key, ends_at) = requester.map_or((None, None), |requester| (requester.key, requester.ends_at));
        Self { principal, scope: Scope::Everything, key, session: Some(Arc::new(session)), ends_at }
    }

    /// Returns this identity with a temporary session attached. The session stays valid only as long as the identity's
    /// access key does.
    pub(crate) fn in_session(self, session: Session) -> Self {
        Self { session: Some(Arc::new(session)), ..self }
    }

    /// Returns the session policy, which caps the session's permissions.
    pub fn session_policy(&self) -> Option<Arc<str>> {
        self.session.as_ref()?.policy.clone()
    }
}

impl Access {
    pub fn new(
        parts: &AccessParts,
        config: AccessConfig,
        proposer: Proposer,
        key_uses: Arc<KeyUses>,
        registry: &mut Registry,
    ) -> Self {
        let clock = parts.host.clock.clone();
        Self {
            policy_engine: Arc::new(PolicyEngine::new(
                clock.clone(),
                &parts.host.entropy,
                parts.view.clone(),
                config.anonymous,
            )),
            clock,
            view: parts.view.clone(),
            keyring: parts.keyring.clone(),
            proposer,
            metrics: Metrics::register(registry),
            sign_in_cache: SignInCache::new(&parts.host.entropy),
            key_uses,
        }
    }

    pub fn policy_engine(&self) -> Arc<PolicyEngine> {
        self.policy_engine.clone()
    }

    /// Returns whether callers from `source` may pull without credentials. This decides which authentication challenge
    /// clients get.
    pub fn serves_anonymous(&self, source: IpAddr) -> bool {
        self.policy_engine.anonymous().allows_source(Some(source))
    }

    /// Returns the principal and the secret for verifying a SigV4 signature, or `None` if the key is unknown or
    /// disabled. Before it reports a key as unknown, this node catches up with the leader.
    ///
    /// # Errors
    /// [`ServiceError::Unavailable`] if it cannot catch up, because the key may exist without this node having seen it
    /// yet.
    pub async fn signing_key(&self, access_key_id: &str) -> Result<Option<(PrincipalArn, Secret)>, ServiceError> {
        let KeyLookup::Active(ActiveKey { key, .. }) = self.find_key(access_key_id).await? else { return Ok(None) };
        let secret = self.decrypt_secret(&key)?;
        Ok(Some((key.principal, secret)))
    }

    /// Authenticates a registry client. Wrong credentials are an error even where anonymous access is allowed;
    /// otherwise `docker login` would accept any password.
    ///
    /// # Errors
    /// [`SignInFailure::Refused`] for bad credentials, and [`SignInFailure::Service`] if the state cannot be consulted.
    pub async fn sign_in(&self, credential: Credential<'_>, source: Option<IpAddr>) -> Result<SignedIn, SignInFailure> {
        let signed_in = self.authenticate_cached(credential, source).await;
        if let Ok(SignedIn { key: Some((id, _)), .. }) = &signed_in {
            self.key_uses.note(id, "ecr", &self.view.load().settings.home_region, self.clock.now());
        }
        match &signed_in {
            Ok(signed_in) if signed_in.principal.is_anonymous() => self.metrics.anonymous.inc(),
            Ok(SignedIn { scope: Scope::Only(_), .. }) => self.metrics.token.inc(),
            Ok(_) => self.metrics.key.inc(),
            Err(SignInFailure::Refused(SignInError::Required)) => self.metrics.required.inc(),
            Err(SignInFailure::Refused(SignInError::Wrong)) => self.metrics.wrong.inc(),
            Err(SignInFailure::Refused(SignInError::Expired)) => self.metrics.expired.inc(),
            Err(SignInFailure::Service(_)) => 0,
        };
        signed_in
    }

    /// Returns whether a login is meant for another registry, which is assumed if this cluster does not know the user
    /// name. The password is not checked.
    ///
    /// Such logins arrive when the cluster is used as a registry mirror, because dockerd sends its Docker Hub login to
    /// every mirror.
    ///
    /// # Errors
    /// As [`Access::signing_key`].
    pub async fn is_foreign(&self, user: &str) -> Result<bool, ServiceError> {
        let foreign = user != LOGIN_USER && matches!(self.find_key(user).await?, KeyLookup::Absent);
        if foreign {
            self.count_foreign();
        }
        Ok(foreign)
    }

    /// Updates the metric that counts logins meant for another registry. Such logins arrive because dockerd sends its
    /// Docker Hub login to every mirror.
    ///
    /// [`Access::is_foreign`] already calls this. Call it directly only if you recognize such a login without that
    /// method.
    pub fn count_foreign(&self) {
        self.metrics.foreign.inc();
    }

    /// Issues a token that the caller can use as the password for `docker login`. It contains no colon, so
    /// `user:password` can be split unambiguously.
    ///
    /// # Errors
    /// [`ServiceError::Invalid`] for a caller without an access key.
    pub async fn login_token(&self, permit: Permit<'_>) -> Result<IssuedToken, ServiceError> {
        let signer = self.signer(permit.caller()).await?;
        self.issue(Purpose::Login, signer, LOGIN_TOKEN_TTL, Body::Login)
    }

    /// Returns the caller's identity, together with the access key or session that signed the call. A token issued to
    /// the caller names that key or session. Revoking the key or session then revokes the token too.
    async fn signer(&self, caller: &Caller) -> Result<SignedIn, ServiceError> {
        if let Some(session) = &caller.session {
            return Ok(SignedIn::clone(session));
        }
        let no_key =
            || ServiceError::Invalid { member: "Authorization", why: "must be signed with an access key".into() };
        let id = caller.access_key.as_deref().ok_or_else(no_key)?;
        let KeyLookup::Active(active_key) = self.find_key(id).await? else { return Err(no_key()) };
        Ok(SignedIn::from_key(active_key, Scope::Everything))
    }

    /// Issues a short-lived Bearer token for the requested `grants`. The principal's permissions are checked when the
    /// token is used, not here.
    ///
    /// # Errors
    /// [`ServiceError::Unavailable`] if the cluster has not been created yet.
    pub fn bearer_token(&self, signed_in: SignedIn, grants: Vec<Grant>) -> Result<IssuedToken, ServiceError> {
        self.issue(Purpose::Bearer, signed_in, BEARER_TOKEN_TTL, Body::Bearer(grants))
    }

    /// Issues a pagination token that continues a listing after `after`. The token is valid on every node and across
    /// restarts, but only for this caller and operation. It is encrypted because `after` may name something that the
    /// caller may not see.
    ///
    /// # Errors
    /// [`ServiceError::Unavailable`] if the cluster has not been created yet.
    pub fn page_token(&self, caller: &Caller, operation: &str, after: &str) -> Result<String, ServiceError> {
        let body = Body::Page { operation: operation.to_owned(), after: after.to_owned() };
        let signed_in = SignedIn { principal: caller.principal.clone(), ..SignedIn::anonymous(Scope::Everything) };
        Ok(self.issue(Purpose::Page, signed_in, PAGE_TOKEN_TTL, body)?.token)
    }

    /// Returns the position stored by [`Access::page_token`], or `None` if the token is not valid for this caller and
    /// operation.
    pub fn open_page_token(&self, caller: &Caller, operation: &str, token: &str) -> Option<String> {
        let claims = self.open_token(Purpose::Page, token).ok()?;
        match claims.body {
            Body::Page { operation: of, after } if of == operation && claims.principal == caller.principal => {
                Some(after)
            }
            _ => None,
        }
    }

    /// Authorizes an action that the caller requested directly. Do not use this for actions that a pull triggers, such
    /// as an import.
    ///
    /// # Errors
    /// [`ServiceError::Denied`] if the caller lacks the permission.
    pub async fn allow<'a>(
        &self,
        caller: &'a Caller,
        action: Action,
        on: &Resource,
    ) -> Result<Permit<'a>, ServiceError> {
        self.allow_with(caller, action, on, &NO_KEYS)
    }

    /// Like [`Access::allow`], for a call whose input has values that conditions can test.
    ///
    /// # Errors
    /// [`ServiceError::Denied`] if the policies do not allow the action.
    pub fn allow_with<'a>(
        &self,
        caller: &'a Caller,
        action: Action,
        on: &Resource,
        keys: &CallKeys,
    ) -> Result<Permit<'a>, ServiceError> {
        match self.policy_engine.decide(caller, &[action], Cause::Call, on, keys)? {
            Ok(()) => Ok(Permit::new(caller, action)),
            Err((action, denial)) => Err(self.denied(caller, action, &denial, on)),
        }
    }

    /// Returns whether [`Access::allow`] would succeed, without recording a denial. Use it to decide what to offer a
    /// caller, not to authorize an action.
    pub fn would_allow(&self, caller: &Caller, action: Action, on: &Resource) -> bool {
        matches!(self.policy_engine.decide(caller, &[action], Cause::Call, on, &NO_KEYS), Ok(Ok(())))
    }

    async fn authenticate_cached(
        &self,
        credential: Credential<'_>,
        source: Option<IpAddr>,
    ) -> Result<SignedIn, SignInFailure> {
        let Some(cache_key) = self.sign_in_cache.cache_key(credential) else {
            return self.authenticate(credential, source).await;
        };
        // A cached sign-in is valid only for the version of the state in which it was checked. Read that version before
        // checking the credential. Otherwise a key that is revoked in between would be cached as valid for the new
        // version.
        let applied = self.view.load().applied;
        match self.sign_in_cache.get(&cache_key, applied, self.clock.now()) {
            // Anonymous access depends on the source address, which the cached result does not cover. So check the
            // address again.
            Some(signed_in) if signed_in.principal.is_anonymous() => self.anonymous(source, signed_in.scope),
            Some(signed_in) => Ok(signed_in),
            None => {
                let signed_in = self.authenticate(credential, source).await?;
                self.sign_in_cache.put(cache_key, applied, &signed_in);
                Ok(signed_in)
            }
        }
    }

    async fn authenticate(
        &self,
        credential: Credential<'_>,
        source: Option<IpAddr>,
    ) -> Result<SignedIn, SignInFailure> {
        match credential {
            Credential::None => self.anonymous(source, Scope::Everything),
            Credential::Bearer(token) => self.authenticate_token(Purpose::Bearer, token, source).await,
            Credential::Basic { user: LOGIN_USER, password } => {
                self.authenticate_token(Purpose::Login, password, source).await
            }
            Credential::Basic { user, password } => {
                let KeyLookup::Active(active_key) = self.find_key(user).await? else {
                    return Err(SignInError::Wrong.into());
                };
                let secret = self.decrypt_secret(&active_key.key)?;
                if !bool::from(secret.expose().ct_eq(password.as_bytes())) {
                    return Err(SignInError::Wrong.into());
                }
                Ok(SignedIn::from_key(active_key, Scope::Everything))
            }
        }
    }

    fn anonymous(&self, source: Option<IpAddr>, scope: Scope) -> Result<SignedIn, SignInFailure> {
        match self.policy_engine.anonymous().allows_source(source) {
            true => Ok(SignedIn::anonymous(scope)),
            false => Err(SignInError::Required.into()),
        }
    }

    fn open_token(&self, purpose: Purpose, token: &str) -> Result<Claims, SignInError> {
        let view = self.view.load();
        let (cluster, oldest_key) =
            (view.meta.cluster.ok_or(SignInError::Wrong)?, token::oldest_key(&view, &self.keyring));
        token::open(&self.keyring, oldest_key, purpose, cluster, token, self.clock.now()).map_err(|error| match error {
            InvalidToken::Expired => SignInError::Expired,
            InvalidToken::Foreign => SignInError::Wrong,
        })
    }

    async fn authenticate_token(
        &self,
        purpose: Purpose,
        token: &str,
        source: Option<IpAddr>,
    ) -> Result<SignedIn, SignInFailure> {
        let claims = self.open_token(purpose, token)?;
        let (session, body) = claims.body.split_session();
        let scope = match body {
            Body::Login => Scope::Everything,
            Body::Bearer(grants) => Scope::Only(grants),
            Body::Page { .. }
            | Body::Keys(_)
            | Body::OfSession(..)
            | Body::OfSessionWithId(..)
            | Body::OfChain(..)
            | Body::Upload { .. }
            | Body::BoundUpload { .. }
            | Body::Layer { .. }
            | Body::Console(_) => {
                return Err(SignInError::Wrong.into());
            }
        };
        // A token without an access key or session was issued to an anonymous caller. Treat its holder like any
        // anonymous caller, so that the token stops working when anonymous access is turned off.
        let ends_at = Some(claims.expires_at);
        if claims.key.is_none() && session.is_none() {
            return self.anonymous(source, scope).map(|signed_in| SignedIn { ends_at, ..signed_in });
        }
        let signed_in = SignedIn { principal: claims.principal, scope, key: claims.key, session, ends_at };
        Ok(self.revalidate(signed_in).await?.ok_or(SignInError::Wrong)?)
    }

    fn issue(
        &self,
        purpose: Purpose,
        signed_in: SignedIn,
        ttl: Duration,
        body: Body,
    ) -> Result<IssuedToken, ServiceError> {
        self.proposer.check_clock()?;
        let unfounded = ServiceError::Unavailable { retry_after: Duration::from_secs(1) };
        let cluster = self.view.load().meta.cluster.ok_or(unfounded)?;
        let issued_at = self.clock.now();
        let SignedIn { principal, key, session, ends_at, .. } = signed_in;
        let expires_at = ends_at.into_iter().fold(issued_at.plus(ttl), Timestamp::min);
        let body = match session.map(Arc::unwrap_or_clone) {
            Some(mut session) => {
                if let Body::Keys(key) = &body
                    && session.role.is_some()
                    && self.view.load().meta.reads_session_ids()
                {
                    session.id = Some(SessionId::of(&key.id, expires_at));
                }
                body.in_session(session)
            }
            None => body,
        };
        let claims = Claims { cluster, principal, key, issued_at, expires_at, body };
        let token =
            token::issue(&self.keyring, purpose, &claims).map_err(|_| ServiceError::Unexpected("issuing a token"))?;
        Ok(IssuedToken { token, issued_at, expires_at })
    }

    async fn find_key(&self, id: &str) -> Result<KeyLookup, ServiceError> {
        // A malformed id cannot exist, so there is no need to catch up with the leader before rejecting it.
        if !KEY_ID_LENGTHS.contains(&id.len()) || !id.bytes().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit()) {
            return Ok(KeyLookup::Absent);
        }
        let lookup = || self.view.load().tables().access_key(id);
        let mut key = lookup()?;
        if key.is_none() {
            self.proposer.barrier().await?;
            key = lookup()?;
        }
        let Some(key) = key else { return Ok(KeyLookup::Absent) };
        match active_principal(&self.view.load(), &key.principal, self.clock.now())? {
            Some(ActivePrincipal { ends_at }) if key.enabled => Ok(KeyLookup::Active(ActiveKey { key, ends_at })),
            _ => Ok(KeyLookup::Inactive),
        }
    }

    fn decrypt_secret(&self, key: &AccessKey) -> Result<Secret, ServiceError> {
        self.keyring.decrypt(ACCESS_KEY_PURPOSE, &key.secret).map_err(|error| {
            tracing::error!(access_key = key.id, %error, "failed to decrypt an access key with this node's keyring");
            ServiceError::Unexpected("decrypting an access key")
        })
    }

    /// Records a denial in the log and the audit log, and returns the error for the caller.
    fn denied(&self, caller: &Caller, action: Action, denial: &Denial, on: &Resource) -> ServiceError {
        let action = self.missing_action(caller, action, on);
        self.proposer.audit_denial(caller, action, on);
        let Caller { principal, request, .. } = caller;
        tracing::debug!(%principal, action = action.0, request_id = %request, %denial, "denied");
        ServiceError::Denied { action, resource: on.clone() }
    }
}
