//! Decides who gets temporary credentials, like AWS STS. A caller can assume a role whose trust policy allows it, and a
//! user can start a session as itself. [`Access`] creates the credentials.

mod advice;
mod cached;
mod code_exchange;
mod config;
mod discovery;
mod identity;
mod issuers;
mod keys;
mod relay;
mod sign_on;
mod token;
mod trust;
mod web_identity;

use std::{sync::Arc, time::Duration};

use flotilla_aws::flotilla::PersonArn;
use flotilla_registry::{
    access::{Action, PrincipalArn, Resource},
    document::Role,
    policy::Tags,
};
use flotilla_runtime::{Clock, Entropy, Published};
use flotilla_state::{KeyUse, View};
use flotilla_storage::Keyring;

use self::issuers::Issuers;
pub use self::{
    config::OidcIssuer,
    identity::WebIdentity,
    sign_on::{RoleOffer, SignOnAnswer, SignOnError, SignOnStart, SignedOn},
    token::WebIdentityError,
};
use crate::{
    Access, AccessParts, Audit, Demand, KeyUses, Need, Permit, ServiceError, SessionKeys, SignedIn,
    access::AttemptLimiter,
    iam::{
        principals::{ID_LETTERS, SECRET_LETTERS, letters},
        token::{Session, SessionKey},
    },
    proposer::Proposer,
};

/// The default session durations, as in AWS.
const DEFAULT_ROLE_DURATION: Duration = Duration::from_secs(3600);
const DEFAULT_USER_DURATION: Duration = Duration::from_secs(12 * 3600);
/// Maximum duration of two kinds of sessions: those of the root user, and those in which one session assumes a role
/// (role chaining).
const RESTRICTED_MAX_DURATION: Duration = Duration::from_secs(3600);
/// Maximum number of codes and refresh tokens from one address that an issuer refuses in five minutes. They cannot be
/// guessed, and an office's logins share an address and may lapse together.
const MAX_FAILED_GRANTS: u32 = 200;

pub struct Sessions {
    access: Arc<Access>,
    view: Published<View>,
    clock: Clock,
    entropy: Entropy,
    proposer: Proposer,
    issuers: Issuers,
    keyring: Arc<Keyring>,
    audit: Arc<Audit>,
    uses: Arc<KeyUses>,
    /// Limits the codes that a client can make this node send to an issuer in vain. Sign-ins with keys have their own
    /// limit, so that a faulty issuer does not lock administrators out.
    attempts: AttemptLimiter,
}

/// The parameters of a request to assume a role.
#[derive(Clone, Debug, Default)]
pub struct AssumeRoleOptions {
    pub role_arn: String,
    /// The session's name, which becomes part of its principal ARN.
    pub session_name: String,
    /// An optional session policy, which caps the session's permissions.
    pub policy: Option<String>,
    pub duration: Option<Duration>,
    pub external_id: Option<String>,
    pub tags: Tags,
}

/// The credentials and identity of an assumed role.
pub struct AssumedRoleSession {
    pub keys: SessionKeys,
    pub principal: PrincipalArn,
    /// The role's id and the session's name, separated by a colon.
    pub id: String,
}

impl Sessions {
    pub fn new(
        parts: &AccessParts,
        access: Arc<Access>,
        issuers: Vec<OidcIssuer>,
        audit: Arc<Audit>,
        uses: Arc<KeyUses>,
        proposer: Proposer,
    ) -> Self {
        Self {
            access,
            view: parts.view.clone(),
            clock: parts.host.clock.clone(),
            entropy: parts.host.entropy.clone(),
            proposer,
            issuers: Issuers::new(parts, issuers),
            keyring: parts.keyring.clone(),
            audit,
            uses,
            attempts: AttemptLimiter::new(MAX_FAILED_GRANTS),
        }
    }

    /// Replaces the issuers, whose keys and endpoints are then read again. Sessions that have begun stay valid.
    pub fn set_issuers(&self, issuers: Vec<OidcIssuer>) {
        self.issuers.replace(issuers);
    }

    /// Issues temporary credentials of a role to the caller. A person keeps their name in the new session.
    ///
    /// # Errors
    /// `Denied` if the caller may not assume the role, or if the role does not exist. `Invalid` if the requested
    /// duration is too long.
    pub async fn assume_role(
        &self,
        permit: Permit<'_>,
        mut options: AssumeRoleOptions,
    ) -> Result<AssumedRoleSession, ServiceError> {
        let caller = permit.caller();
        if let Some(person) = PersonArn::parse(&caller.principal.0) {
            person.session_name.clone_into(&mut options.session_name);
        }
        let role = self.role(&options.role_arn).await?;
        let mut demand = Demand::new(Action::ASSUME_ROLE, Resource::Arn(options.role_arn.clone()));
        demand
            .first_tags(options.tags.clone(), Need::NotDenied, "sts:TagSession")
            .key("sts:ExternalId", &options.external_id)
            .key("sts:RoleSessionName", [&options.session_name]);
        self.access.authorize(caller, &demand)?;
        let max_duration = if caller.session.is_some() { RESTRICTED_MAX_DURATION } else { role.max_session };
        let signed_in = self.access.signed_in(caller).await?;
        self.start_role_session(&role, options, max_duration, signed_in)
    }

    /// Returns when a role was last assumed.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn last_use(&self, _: Permit<'_>, role: &str) -> Result<Option<KeyUse>, ServiceError> {
        Ok(self.view.load().tables().role_use(role)?)
    }

    /// Issues temporary credentials with the caller's own identity. They are meant for machines on which a long-term
    /// key should not be stored.
    ///
    /// # Errors
    /// `Denied` if the caller is already using a session.
    pub async fn session_token(
        &self,
        permit: Permit<'_>,
        duration: Option<Duration>,
    ) -> Result<SessionKeys, ServiceError> {
        let caller = permit.caller();
        let denied = || ServiceError::Denied { action: permit.action(), resource: Resource::Cluster };
        let signed_in = self.access.signed_in(caller).await?.filter(|_| caller.session.is_none());
        let signed_in = signed_in.ok_or_else(denied)?;
        let is_root = signed_in.principal.is_root(&self.account_id());
        let duration = duration.unwrap_or(DEFAULT_USER_DURATION).min(if is_root {
            RESTRICTED_MAX_DURATION
        } else {
            Duration::MAX
        });
        let own = signed_in.in_session(Session { role: None, policy: None, id: None, first: None });
        self.access.session_keys(self.make_key(), own, duration)
    }

    /// Finds a role by its full ARN. A missing role is reported as `Denied`, so that callers cannot learn which roles
    /// exist.
    async fn role(&self, arn: &str) -> Result<Role, ServiceError> {
        let name = arn.rsplit('/').next().unwrap_or_default();
        let account_id = self.account_id();
        let find = || self.view.load().documents.get::<Role>(name).filter(|role| role.arn(&account_id) == arn).cloned();
        let mut role = find();
        if role.is_none() {
            self.proposer.barrier().await?;
            role = find();
        }
        role.ok_or(ServiceError::Denied { action: Action::ASSUME_ROLE, resource: Resource::Cluster })
    }

    fn start_role_session(
        &self,
        role: &Role,
        options: AssumeRoleOptions,
        max_duration: Duration,
        requester: Option<SignedIn>,
    ) -> Result<AssumedRoleSession, ServiceError> {
        let duration = options.duration.unwrap_or(DEFAULT_ROLE_DURATION.min(max_duration));
        if duration > max_duration {
            let why = format!(
                "must be at most {} seconds, the maximum session duration of this role",
                max_duration.as_secs()
            );
            return Err(ServiceError::Invalid { member: "DurationSeconds", why });
        }
        let name = &options.session_name;
        let signed_in = self.enter_role(role, name, options.policy, requester);
        let principal = signed_in.principal.clone();
        let keys = self.access.session_keys(self.make_key(), signed_in, duration)?;
        Ok(AssumedRoleSession { keys, principal, id: format!("{}:{name}", role.id) })
    }

    /// Returns the identity of a new session of `role`, and notes the role's use.
    fn enter_role(&self, role: &Role, name: &str, policy: Option<String>, requester: Option<SignedIn>) -> SignedIn {
        let view = self.view.load();
        let (account_id, region) = (&view.settings.account_id, &view.settings.home_region);
        if view.meta.knows_teams() {
            self.uses.note(&KeyUse::id_of_role(&role.name), "sts", region, self.clock.now());
        }
        let principal = PrincipalArn(format!("arn:aws:sts::{account_id}:assumed-role/{}/{name}", role.name));
        let first = requester.as_ref().filter(|_| view.meta.reads_session_chains()).and_then(SignedIn::first_session);
        let role = Some((role.name.clone(), role.id.clone()));
        let session = Session { role, policy: policy.map(Arc::from), id: None, first };
        SignedIn::for_assumed_role(requester, principal, session)
    }

    fn make_key(&self) -> SessionKey {
        SessionKey {
            id: format!("ASIA{}", letters::<16>(&self.entropy, ID_LETTERS)),
            secret: letters::<40>(&self.entropy, SECRET_LETTERS),
        }
    }

    fn account_id(&self) -> String {
        self.view.load().settings.account_id.clone()
    }
}
