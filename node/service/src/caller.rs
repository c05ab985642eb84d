use std::{net::IpAddr, sync::Arc};

use flotilla_base::RequestId;
use flotilla_registry::access::{Action, PrincipalArn};
use flotilla_state::IdempotencyKey;
use flotilla_upstream::Class;

use crate::SignedIn;

/// Who asks, as the door has established it.
#[derive(Clone, Debug)]
pub struct Caller {
    pub principal: PrincipalArn,
    /// The access key that signed the call; `None` for tokens and anonymous callers.
    pub access_key: Option<String>,
    /// Of the session that he signed with: what it does not allow is not allowed.
    pub session_policy: Option<Arc<str>>,
    pub source_ip: Option<IpAddr>,
    /// Nobody on the way can read along.
    pub private: bool,
    pub request: RequestId,
    /// The region of the caller's signature scope; a label in replies (`requirements.md` A). `None` on `/v2`.
    pub region: Option<String>,
    /// The client's own mark of this call over its retries.
    pub idempotency: Option<IdempotencyKey>,
    /// The session itself, when the call was signed with its keys.
    pub session: Option<Arc<SignedIn>>,
}

impl Caller {
    /// Who asks from within this process: nobody signed it, and nobody can read along.
    pub fn within(principal: PrincipalArn, request: RequestId) -> Self {
        Self {
            principal,
            access_key: None,
            session_policy: None,
            source_ip: None,
            private: true,
            request,
            region: None,
            idempotency: None,
            session: None,
        }
    }

    /// As what upstreams are asked for him about something that is not held.
    pub(crate) fn class(&self) -> Class {
        if self.principal.is_anonymous() { Class::Anonymous } else { Class::Authenticated }
    }
}

/// Proof that `caller` may do `action` to what it was asked for. Only [`crate::Access::allow`] makes one.
#[derive(Clone, Copy, Debug)]
pub struct Permit<'a> {
    pub(crate) caller: &'a Caller,
    pub(crate) action: Action,
}

impl Permit<'_> {
    pub fn caller(&self) -> &Caller {
        self.caller
    }

    pub fn action(&self) -> Action {
        self.action
    }

    /// Copies the permit, for work that continues in a task of its own.
    pub fn into_owned(self) -> OwnedPermit {
        OwnedPermit { caller: self.caller.clone(), action: self.action }
    }
}

/// A [`Permit`] that owns its caller. Only a permit can be turned into one, so it proves the same access check.
#[derive(Debug)]
pub struct OwnedPermit {
    caller: Caller,
    action: Action,
}

impl OwnedPermit {
    pub fn as_permit(&self) -> Permit<'_> {
        Permit { caller: &self.caller, action: self.action }
    }
}
