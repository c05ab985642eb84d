//! Temporary session credentials. They are not stored anywhere: the encrypted session token contains everything, so
//! every node can verify them.
//!
//! Invariant: a session ends when the access key that started it is revoked, or when the role it assumed is deleted.

use std::{sync::Arc, time::Duration};

use flotilla_base::{Secret, Timestamp};
use flotilla_registry::{Refusal, access::Action, document::Role};
use flotilla_state::Op;

use super::{Access, KeyLookup, SignInError, SignInFailure, SignedIn};
use crate::{
    Caller, Permit, ServiceError,
    iam::token::{Body, FirstSession, Purpose, SessionId, SessionKey},
};

/// The temporary credentials of a session. They are returned once and not stored.
pub struct SessionKeys {
    pub id: String,
    pub secret: Secret,
    /// The session token, which the client sends with every call.
    pub token: String,
    pub expires_at: Timestamp,
}

impl SignedIn {
    /// Returns the id of a role session. One from before level 28 is known by its ARN and its end, which its passwords
    /// and console sessions inherit.
    fn session_id(&self) -> Option<SessionId> {
        let session = self.session.as_ref().filter(|session| session.role.is_some())?;
        session.id.or_else(|| Some(SessionId::of(&self.principal.0, self.ends_at?)))
    }

    /// Returns the role session with which this one's chain began, which may be this one itself.
    pub(crate) fn first_session(&self) -> Option<FirstSession> {
        let session = self.session.as_ref()?;
        session.first.clone().or_else(|| Some(FirstSession { role: session.role.clone()?, id: self.session_id()? }))
    }
}

impl Access {
    /// Returns a permit without any check, for operations that need no permission or do their own authorization.
    pub fn allow_unchecked<'a>(&self, caller: &'a Caller, action: Action) -> Permit<'a> {
        Permit::new(caller, action)
    }

    /// Looks up a temporary session by its access key id and session token. Returns the session's identity, and the
    /// secret that signs its calls. `id` and `token` must belong to the same session.
    ///
    /// # Errors
    /// [`SignInFailure::Refused`] if the token is invalid or expired, or if its access key or role no longer exists.
    pub async fn session_key(&self, id: &str, token: &str) -> Result<(Arc<SignedIn>, Secret), SignInFailure> {
        let claims = self.open_token(Purpose::Session, token)?;
        let (session @ Some(_), Body::Keys(SessionKey { id: token_key_id, secret })) = claims.body.split_session()
        else {
            return Err(SignInError::Wrong.into());
        };
        let secret = Secret::from(secret);
        if token_key_id != id {
            return Err(SignInError::Wrong.into());
        }
        let signed_in = SignedIn {
            principal: claims.principal,
            scope: super::Scope::Everything,
            key: claims.key,
            session,
            ends_at: Some(claims.expires_at),
        };
        let signed_in = self.revalidate(signed_in).await?.ok_or(SignInError::Wrong)?;
        Ok((Arc::new(signed_in), secret))
    }

    /// Issues credentials for `session`, which expire after `ttl`. They stop working earlier in two cases:
    /// - The access key that started the session is no longer valid.
    /// - The assumed role is no longer valid.
    pub(crate) fn session_keys(
        &self,
        key: SessionKey,
        session: SignedIn,
        ttl: Duration,
    ) -> Result<SessionKeys, ServiceError> {
        let (id, secret) = (key.id.clone(), Secret::from(key.secret.clone()));
        let issued = self.issue(Purpose::Session, session, ttl, Body::Keys(key))?;
        Ok(SessionKeys { id, secret, token: issued.token, expires_at: issued.expires_at })
    }

    /// Returns the caller's identity, which is needed to create a temporary session. The caller must have signed in
    /// with an active access key or with an existing session. Otherwise returns `None`.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub(crate) async fn signed_in(&self, caller: &Caller) -> Result<Option<SignedIn>, ServiceError> {
        if let Some(session) = &caller.session {
            return Ok(Some(SignedIn::clone(session)));
        }
        let Some(id) = &caller.access_key else { return Ok(None) };
        Ok(match self.find_key(id).await? {
            KeyLookup::Active(active_key) => Some(SignedIn::from_key(active_key, super::Scope::Everything)),
            KeyLookup::Inactive | KeyLookup::Absent => None,
        })
    }

    /// Returns `signed_in` if its access key and role still exist and are unchanged.
    pub(super) async fn revalidate(&self, signed_in: SignedIn) -> Result<Option<SignedIn>, ServiceError> {
        let role = signed_in.session.as_ref().and_then(|session| session.role.as_ref());
        let mut ends_at = signed_in.ends_at;
        if let Some((id, generation)) = &signed_in.key {
            let KeyLookup::Active(active_key) = self.find_key(id).await? else { return Ok(None) };
            // The key must belong to the signed-in principal. A role session is exempt, because it acts as the role and
            // not as the key's owner.
            let principal_matches = role.is_some() || active_key.key.principal == signed_in.principal;
            if active_key.key.generation != *generation || !principal_matches {
                return Ok(None);
            }
            ends_at = active_key.ends_at.into_iter().chain(ends_at).min();
        }
        let first = signed_in.session.as_ref().and_then(|session| session.first.as_ref());
        for (name, id) in role.into_iter().chain(first.map(|first| &first.role)) {
            if !self.has_role(name, id).await? {
                return Ok(None);
            }
        }
        for id in signed_in.session_id().into_iter().chain(first.map(|first| first.id)) {
            if self.view.load().tables().is_token_used(id.number, id.expires_at)? {
                return Ok(None);
            }
        }
        Ok(Some(SignedIn { ends_at, ..signed_in }))
    }

    /// Ends the caller's role session on all nodes.
    ///
    /// # Errors
    /// Fails if the caller has no such session, or if its end cannot be recorded.
    pub async fn end_session(&self, permit: Permit<'_>) -> Result<(), ServiceError> {
        let session = permit.caller().session.as_ref();
        let role = session.and_then(|it| it.session.as_ref()?.role.clone());
        let Some((SessionId { number: id, expires_at }, (owner, _))) = session.and_then(|it| it.session_id()).zip(role)
        else {
            return Err(ServiceError::NotNow("only the session of a role can be ended".into()));
        };
        match self.proposer.propose_as_node(Op::UseToken { id, expires_at, owner }).await {
            Err(ServiceError::Refused(Refusal::Moved)) => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    async fn has_role(&self, name: &str, id: &str) -> Result<bool, ServiceError> {
        let exists = || self.view.load().documents.get::<Role>(name).is_some_and(|role| role.id == id);
        if !exists() {
            self.proposer.barrier().await?;
        }
        Ok(exists())
    }
}
