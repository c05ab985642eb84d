//! The sessions of the web console. A session is an encrypted token, so it works on every node and starts without a
//! majority. It starts from an access key, from a one-time link or from single sign-on.
//!
//! A session ends after 12 hours, when its key or role is revoked, or at sign-out. The replicated state records the
//! sessions that were signed out and the links that were opened, until they expire.

mod attempts;

use std::{sync::Arc, time::Duration};

use flotilla_base::Timestamp;
use flotilla_registry::{Refusal, access::Action};
use flotilla_runtime::Entropy;
use flotilla_state::Op;

pub(crate) use self::attempts::AttemptLimiter;
use super::{Access, Credential, IssuedToken, LOGIN_USER, Scope, SignInFailure, SignedIn};
use crate::{
    AccessParts, Audit, AuditOutcome, Caller, Permit, ServiceError, SignedOn,
    iam::token::{self, Body, ConsoleClaims, Purpose},
};

const SESSION_TTL: Duration = Duration::from_secs(12 * 3600);
const LINK_TTL: Duration = Duration::from_secs(15 * 60);
/// Maximum number of wrong keys from one address in five minutes.
const MAX_FAILED_SIGN_INS: u32 = 10;
/// Maximum length of a link's token. The session's token is no longer, and browsers drop a cookie above 4,096 bytes.
const MAX_TOKEN_BYTES: usize = 4_000;
/// Number of access keys that are read at a time in the search for one of root.
const KEY_PAGE_SIZE: usize = 1_000;

pub(crate) const CONSOLE_SIGN_IN: Action = Action("flotilla:ConsoleSignIn");
const SIGN_OUT: Action = Action("flotilla:ConsoleSignOut");

#[derive(Debug, thiserror::Error)]
pub enum ConsoleSignInError {
    #[error("wrong access key or secret")]
    Wrong,
    /// The link was used, has expired, or is not one of this cluster.
    #[error("the link was already used, or has expired")]
    InvalidLink,
    #[error("too many failed attempts")]
    TooManyAttempts { retry_after: Duration },
    #[error(transparent)]
    Service(#[from] ServiceError),
}

/// Starts, resumes and ends console sessions. In all methods, `visitor` is the anonymous caller of the request.
pub struct ConsoleSessions {
    access: Arc<Access>,
    audit: Arc<Audit>,
    entropy: Entropy,
    attempts: AttemptLimiter,
}

/// A session's or link's token that is valid and not used up.
struct ValidToken {
    signed_in: SignedIn,
    claims: ConsoleClaims,
    expires_at: Timestamp,
}

impl ConsoleSessions {
    pub fn new(parts: &AccessParts, access: Arc<Access>, audit: Arc<Audit>) -> Self {
        Self { access, audit, entropy: parts.host.entropy.clone(), attempts: AttemptLimiter::new(MAX_FAILED_SIGN_INS) }
    }

    /// Starts a session with an access key, and returns its token.
    ///
    /// # Errors
    /// `Wrong` or `TooManyAttempts`. `Service` if the key is unknown here and the leader cannot be asked.
    pub async fn sign_in(
        &self,
        visitor: &Caller,
        access_key_id: &str,
        secret: &str,
    ) -> Result<IssuedToken, ConsoleSignInError> {
        self.limited(visitor, async {
            let Some(signed_in) = self.check_key(access_key_id, secret).await? else {
                if let Some(source) = visitor.source_ip {
                    self.audit.record_wrong_key(Some(access_key_id), source, visitor.request);
                }
                return Err(ConsoleSignInError::Wrong);
            };
            Ok(self.start(visitor, signed_in, Some(access_key_id.to_owned()))?)
        })
        .await
    }

    /// Uses up a link's token, and returns the token of a new session.
    ///
    /// # Errors
    /// `InvalidLink` or `TooManyAttempts`. `Service` if the use cannot be recorded, for example without a majority.
    pub async fn redeem_link(&self, visitor: &Caller, token: &str) -> Result<IssuedToken, ConsoleSignInError> {
        self.limited(visitor, async {
            let link = self.open(Purpose::ConsoleLink, token).await?.ok_or(ConsoleSignInError::InvalidLink)?;
            // A node with a wrong clock issues no session, so it must not use up the link.
            self.access.proposer.check_clock()?;
            if !self.use_up(&link).await? {
                return Err(ConsoleSignInError::InvalidLink);
            }
            Ok(self.start(visitor, link.signed_in, link.claims.access_key)?)
        })
        .await
    }

    /// Starts the session of a person whom an identity provider has identified, and returns its token.
    ///
    /// # Errors
    /// Fails if this node cannot issue tokens, for example because its clock is wrong.
    pub fn sign_on(&self, visitor: &Caller, person: SignedOn) -> Result<IssuedToken, ServiceError> {
        // The end also binds the links and keys that the session creates, so that a leaver cannot prolong it.
        let signed_in = SignedIn { ends_at: Some(self.access.clock.now().plus(person.lifetime)), ..person.signed_in };
        let caller = self.caller(visitor, &signed_in, None);
        let session = self.issue(Purpose::Console, signed_in, SESSION_TTL, None)?;
        self.audit.record_sign_on(&caller, CONSOLE_SIGN_IN, person.resource, AuditOutcome::Done);
        Ok(session)
    }

    /// Returns the caller of a session, or `None` if the token is foreign or the session has ended.
    ///
    /// # Errors
    /// Fails if this node does not know the session's key or role, and cannot ask the leader.
    pub async fn resume(&self, visitor: &Caller, token: &str) -> Result<Option<Caller>, ServiceError> {
        let session = self.open(Purpose::Console, token).await?;
        Ok(session.map(|session| self.caller(visitor, &session.signed_in, session.claims.access_key)))
    }

    /// Ends a session on all nodes. Returns false below level 10, where that cannot be recorded and the token stays
    /// valid.
    ///
    /// # Errors
    /// Fails if the end cannot be recorded, for example without a majority.
    pub async fn sign_out(&self, visitor: &Caller, token: &str) -> Result<bool, ServiceError> {
        let Some(session) = self.open(Purpose::Console, token).await? else { return Ok(true) };
        let can_record = self.access.view.load().meta.records_used_tokens();
        if !can_record || self.use_up(&session).await? {
            let caller = self.caller(visitor, &session.signed_in, session.claims.access_key);
            self.audit.record_console_session(&caller, SIGN_OUT);
        }
        Ok(can_record)
    }

    /// Returns the token of a link whose session acts as the caller. Root has no key on the node's Unix socket, so its
    /// link is bound to one of its enabled keys.
    ///
    /// # Errors
    /// `NotNow` with the reason if the link would not work.
    pub async fn create_link(&self, permit: Permit<'_>) -> Result<IssuedToken, ServiceError> {
        let not_now = |why: &str| Err(ServiceError::NotNow(why.to_owned()));
        if !self.access.view.load().meta.records_used_tokens() {
            return not_now("console links work once all nodes are upgraded and `flotilla upgrade finalize` has run");
        }
        if self.access.proposer.is_isolated() {
            return not_now("console links need a majority of the nodes; sign in at /console with an access key");
        }
        let mut caller = permit.caller().clone();
        if caller.access_key.is_none() && caller.principal.is_root(&self.access.view.load().settings.account_id) {
            caller.access_key = self.enabled_key_of(&caller)?;
        }
        let Some(signed_in) = self.access.signed_in(&caller).await? else {
            return not_now("a console link needs an enabled access key, and the caller has none");
        };
        let link = self.issue(Purpose::ConsoleLink, signed_in, LINK_TTL, caller.access_key)?;
        if link.token.len() > MAX_TOKEN_BYTES {
            return not_now("the session policy is too large for a browser's cookie");
        }
        Ok(link)
    }

    /// Runs `attempt` if the visitor has one left. A failure of the cluster does not count against the visitor.
    async fn limited(
        &self,
        visitor: &Caller,
        attempt: impl Future<Output = Result<IssuedToken, ConsoleSignInError>>,
    ) -> Result<IssuedToken, ConsoleSignInError> {
        let counted = self.attempts.begin(visitor.source_ip);
        let counted = counted.map_err(|retry_after| ConsoleSignInError::TooManyAttempts { retry_after })?;
        let outcome = attempt.await;
        if matches!(outcome, Ok(_) | Err(ConsoleSignInError::Service(_))) {
            self.attempts.give_back(counted);
        }
        outcome
    }

    async fn check_key(&self, id: &str, secret: &str) -> Result<Option<SignedIn>, ServiceError> {
        // A login token is handed to every tool that pulls, and must not open the console.
        if id == LOGIN_USER {
            return Ok(None);
        }
        // The key may be new, so do not call it wrong (invariant 13). Waiting for the leader would only time out.
        if self.access.proposer.is_isolated() && self.access.view.load().tables().access_key(id)?.is_none() {
            let why = "this node does not know the access key, and cannot reach a majority of the nodes to ask for it";
            return Err(ServiceError::NotNow(why.to_owned()));
        }
        match self.access.authenticate(Credential::Basic { user: id, password: secret }, None).await {
            // A key for another account only replicates.
            Ok(signed_in)
                if signed_in.principal.other_account(&self.access.view.load().settings.account_id).is_some() =>
            {
                Ok(None)
            }
            Ok(signed_in) => Ok(Some(signed_in)),
            Err(SignInFailure::Refused(_)) => Ok(None),
            Err(SignInFailure::Service(error)) => Err(error),
        }
    }

    /// Searches all access keys. The limits on users and robots bound their number.
    fn enabled_key_of(&self, caller: &Caller) -> Result<Option<String>, ServiceError> {
        let (view, mut after) = (self.access.view.load(), None::<String>);
        loop {
            let mut page = view.tables().access_keys(after.as_deref(), KEY_PAGE_SIZE)?;
            if let Some(key) = page.iter().find(|key| key.enabled && key.principal == caller.principal) {
                return Ok(Some(key.id.clone()));
            }
            let Some(last) = page.pop() else { return Ok(None) };
            after = Some(last.id);
        }
    }

    fn start(&self, visitor: &Caller, signed_in: SignedIn, key: Option<String>) -> Result<IssuedToken, ServiceError> {
        let caller = self.caller(visitor, &signed_in, key.clone());
        let session = self.issue(Purpose::Console, signed_in, SESSION_TTL, key)?;
        if let (Some(id), Some(region), None) = (&caller.access_key, &caller.region, &caller.session) {
            self.access.key_uses.note(id, "console", region, session.issued_at);
        }
        self.audit.record_console_session(&caller, CONSOLE_SIGN_IN);
        Ok(session)
    }

    fn issue(
        &self,
        purpose: Purpose,
        signed_in: SignedIn,
        ttl: Duration,
        access_key: Option<String>,
    ) -> Result<IssuedToken, ServiceError> {
        let claims = ConsoleClaims { id: self.entropy.u128(), access_key, ends_at: signed_in.ends_at };
        self.access.issue(purpose, signed_in, ttl, Body::Console(claims))
    }

    async fn open(&self, purpose: Purpose, token: &str) -> Result<Option<ValidToken>, ServiceError> {
        let opened = self.access.open_token(purpose, token);
        let Ok(token::Claims { principal, key, expires_at, body, .. }) = opened else { return Ok(None) };
        let (session, body) = body.split_session();
        let Body::Console(claims) = body else { return Ok(None) };
        if self.access.view.load().tables().is_token_used(claims.id, expires_at)? {
            return Ok(None);
        }
        let signed_in = SignedIn { principal, scope: Scope::Everything, key, session, ends_at: claims.ends_at };
        Ok(self.access.revalidate(signed_in).await?.map(|signed_in| ValidToken { signed_in, claims, expires_at }))
    }

    /// Records the token as used up. Returns `false` if another request did so first.
    async fn use_up(&self, token: &ValidToken) -> Result<bool, ServiceError> {
        // A proposal would time out, and might still use up a link later.
        if self.access.proposer.is_isolated() {
            return Err(ServiceError::Unavailable { retry_after: Duration::from_secs(5) });
        }
        // Callers choose the names of their role sessions freely, so all sessions of a role share one limit.
        let role = token.signed_in.session.as_ref().and_then(|session| session.role.as_ref());
        let owner = role.map_or(&token.signed_in.principal.0, |(name, _)| name).clone();
        let op = Op::UseToken { id: token.claims.id, expires_at: token.expires_at, owner };
        match self.access.proposer.propose_as_node(op).await {
            Err(ServiceError::Refused(Refusal::Moved)) => Ok(false),
            outcome => outcome.map(|_| true),
        }
    }

    /// Returns the caller that a signed call with the same credentials would have.
    fn caller(&self, visitor: &Caller, signed_in: &SignedIn, access_key: Option<String>) -> Caller {
        Caller {
            principal: signed_in.principal.clone(),
            access_key,
            session_policy: signed_in.session_policy(),
            region: Some(self.access.view.load().settings.home_region.clone()),
            session: signed_in.session.is_some().then(|| Arc::new(signed_in.clone())),
            ..visitor.clone()
        }
    }
}
