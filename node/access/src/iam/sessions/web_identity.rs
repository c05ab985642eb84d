//! Gives roles to the holders of identity tokens, and audits that.

use std::sync::Arc;

use flotilla_aws::flotilla::PERSON_MARK;
use flotilla_registry::{
    access::{Action, PrincipalArn, Resource},
    document::Role,
};

use super::{
    AssumeRoleOptions, AssumedRoleSession, OidcIssuer, Sessions, WebIdentity, WebIdentityError, trust::Applicant,
};
use crate::{AuditOutcome, Caller, Permit, ServiceError};

impl Sessions {
    /// Returns the issuers at which people sign in, each with its client id.
    pub fn providers(&self) -> impl Iterator<Item = (Arc<OidcIssuer>, String)> {
        self.issuers.for_people().map(|(issuer, client_id)| (issuer.config.clone(), client_id))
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
        access_token: Option<&str>,
    ) -> Result<(AssumedRoleSession, WebIdentity), WebIdentityError> {
        let (caller, action) = (permit.caller(), permit.action());
        let identity = self.verify(permit, token, access_token).await?;
        let trusting = async {
            let role = self.role(&options.role_arn).await?;
            let session_name = identity.person.as_ref().unwrap_or(&options.session_name);
            let applicant = Applicant { caller, identity: &identity, session_name };
            let is_trusted = applicant.is_trusted_by(&role, &self.view.load(), self.clock.now());
            is_trusted.then_some(role).ok_or(ServiceError::Denied { action, resource: Resource::Cluster })
        };
        let role = trusting.await.map_err(|error| match error {
            ServiceError::Denied { .. } => {
                self.audit_refusal(caller, action, Some(&identity));
                WebIdentityError::Untrusted(self.hints(caller, &identity))
            }
            error => error.into(),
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
        access_token: Option<&str>,
    ) -> Result<(WebIdentity, Vec<Role>), WebIdentityError> {
        let identity = self.verify(permit, token, access_token).await?;
        let roles = self.trusting_roles(permit.caller(), permit.action(), &identity).await;
        Ok((identity, roles))
    }

    /// Returns the roles that trust `identity`. Audits a refusal of `action` if there is none.
    pub(super) async fn trusting_roles(&self, caller: &Caller, action: Action, identity: &WebIdentity) -> Vec<Role> {
        self.access.catch_up().await;
        let (view, now) = (self.view.load(), self.clock.now());
        let applicant = Applicant { caller, identity, session_name: &identity.session_name() };
        let trusts = |role: &&Role| applicant.is_trusted_by(role, &view, now);
        let roles: Vec<_> = view.documents.all::<Role>().map(|(_, role)| role).filter(trusts).cloned().collect();
        if roles.is_empty() {
            self.audit_refusal(caller, action, Some(identity));
        }
        roles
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

    /// Verifies a token. A person keeps their former name while a policy names it, so that their lock-out holds.
    pub(super) async fn identity_of(
        &self,
        token: &str,
        access_token: Option<&str>,
    ) -> Result<WebIdentity, WebIdentityError> {
        let mut identity = self.issuers.verify(token, access_token, self.clock.now()).await?;
        if let Some((_, fingerprint)) = identity.former_name.as_ref().and_then(|name| name.split_once(PERSON_MARK)) {
            let mut is_named = false;
            self.view.load().for_each_policy_document(&mut |_, _, text| is_named |= text.contains(fingerprint));
            if is_named {
                identity.person = identity.former_name.take();
            }
        }
        Ok(identity)
    }

    async fn verify(
        &self,
        permit: Permit<'_>,
        token: &str,
        access_token: Option<&str>,
    ) -> Result<WebIdentity, WebIdentityError> {
        self.identity_of(token, access_token).await.inspect_err(|error| {
            if !matches!(error, WebIdentityError::Keys) {
                self.audit_refusal(permit.caller(), permit.action(), None);
            }
        })
    }
}
