//! Gives roles to the holders of identity tokens, and audits that.

use std::time::Duration;

use flotilla_aws::flotilla::PERSON_MARK;
use flotilla_registry::{
    access::{Action, PrincipalArn},
    document::Role,
};

use super::{
    AssumeRoleOptions, AssumedRoleSession, OidcIssuer, Sessions, WebIdentity, WebIdentityError,
    trust::{self, RoleRequester},
};
use crate::{AuditOutcome, Caller, Permit, ServiceError};

/// Maximum time for which a sign-in waits for the leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

impl Sessions {
    /// Returns the issuers at which people sign in, each with its client id.
    pub fn providers(&self) -> impl Iterator<Item = (&OidcIssuer, &str)> {
        self.issuers.for_people().map(|(issuer, client_id)| (&*issuer.config, client_id))
    }

    /// Issues temporary credentials for a role in exchange for an OIDC identity token. A person's session has the
    /// person's name, whatever name was asked for.
    ///
    /// # Errors
    /// Fails if the token cannot be verified, the role does not exist, or the role's trust policy does not allow the
    /// token's holder.
    pub async fn assume_role_with_web_identity(
        &self,
        permit: Permit<'_>,
        mut options: AssumeRoleOptions,
        token: &str,
    ) -> Result<(AssumedRoleSession, WebIdentity), WebIdentityError> {
        let (caller, action) = (permit.caller(), permit.action());
        let identity = self.verify(permit, token).await?;
        let trusting = async {
            let role = self.role(&options.role_arn).await?;
            self.check_trust(&role, &RoleRequester::WebIdentity { caller, identity: &identity }).await.map(|()| role)
        };
        let role = trusting.await.inspect_err(|error| {
            if matches!(error, ServiceError::Denied { .. }) {
                self.audit_refusal(caller, action, Some(&identity));
            }
        })?;
        match &identity.person {
            Some(name) => options.session_name.clone_from(name),
            None if options.session_name.contains(PERSON_MARK) => {
                let why = format!("must not contain '{PERSON_MARK}', which marks the sessions of people");
                return Err(ServiceError::Invalid { member: "RoleSessionName", why }.into());
            }
            None => {}
        }
        let assumed = self.start_role_session(&role, options, role.max_session, None)?;
        let access_key = Some(assumed.keys.id.clone());
        let session = Caller { principal: assumed.principal.clone(), access_key, ..caller.clone() };
        self.audit.record_sign_on(&session, action, identity.resource(), AuditOutcome::Done);
        Ok((assumed, identity))
    }

    /// Returns the identity that a token asserts, and the roles that trust it.
    ///
    /// # Errors
    /// Fails if the token cannot be verified.
    pub async fn assumable_roles(
        &self,
        permit: Permit<'_>,
        token: &str,
    ) -> Result<(WebIdentity, Vec<Role>), WebIdentityError> {
        let identity = self.verify(permit, token).await?;
        let roles = self.trusting_roles(permit.caller(), permit.action(), &identity).await;
        Ok((identity, roles))
    }

    /// Returns the roles that trust `identity`. Audits a refusal of `action` if there is none.
    pub(super) async fn trusting_roles(&self, caller: &Caller, action: Action, identity: &WebIdentity) -> Vec<Role> {
        self.catch_up().await;
        let (view, now) = (self.view.load(), self.clock.now());
        let trusts = |role: &&Role| trust::allows_identity(&view.settings.account_id, role, caller, identity, now);
        let roles: Vec<_> = view.documents.all::<Role>().map(|(_, role)| role).filter(trusts).cloned().collect();
        if roles.is_empty() {
            self.audit_refusal(caller, action, Some(identity));
        }
        roles
    }

    /// Waits for the roles that were changed on other nodes. Without a majority, people sign in with the roles that
    /// this node knows, as they can with keys.
    pub(super) async fn catch_up(&self) {
        if !self.proposer.is_isolated() {
            let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.proposer.barrier()).await;
        }
    }

    /// Audits a refused sign-in. `identity` is `None` if the visitor has not proved one.
    pub(super) fn audit_refusal(&self, visitor: &Caller, action: Action, identity: Option<&WebIdentity>) {
        let mut caller = visitor.clone();
        if let Some(name) = identity.and_then(|identity| identity.person.as_ref()) {
            caller.principal = PrincipalArn(format!("arn:aws:sts::{}:federated-user/{name}", self.account_id()));
        }
        let outcome = if identity.is_some() { AuditOutcome::Denied } else { AuditOutcome::WrongKey };
        self.audit.record_sign_on(&caller, action, identity.map(WebIdentity::resource).unwrap_or_default(), outcome);
    }

    async fn verify(&self, permit: Permit<'_>, token: &str) -> Result<WebIdentity, WebIdentityError> {
        self.issuers.verify(token, self.clock.now()).await.inspect_err(|error| {
            if !matches!(error, WebIdentityError::Keys) {
                self.audit_refusal(permit.caller(), permit.action(), None);
            }
        })
    }
}
