//! The proof of an authorization. Its constructor is visible only to [`Access`](super::Access).

use flotilla_registry::access::{Action, Resource};

use crate::{Caller, RetryKey};

/// Proof that a caller was authorized to perform an action.
#[derive(Clone, Copy, Debug)]
pub struct Permit<'a> {
    caller: &'a Caller,
    action: Action,
    resource: Option<&'a Resource>,
    retry_key: Option<&'a RetryKey>,
}

impl<'a> Permit<'a> {
    pub(super) fn new(caller: &'a Caller, action: Action) -> Self {
        Self { caller, action, resource: None, retry_key: caller.idempotency.as_ref() }
    }

    pub(super) fn on(self, resource: &'a Resource) -> Self {
        Self { resource: Some(resource), ..self }
    }

    #[cfg(any(test, feature = "test-support"))]
    pub fn for_test(caller: &'a Caller, action: Action) -> Self {
        Self::new(caller, action)
    }

    pub fn caller(&self) -> &'a Caller {
        self.caller
    }

    pub fn action(&self) -> Action {
        self.action
    }

    /// Returns the resource of an AWS call, as the check resolved it. A handler must not resolve a name again that has
    /// several readings.
    pub fn resource(&self) -> Option<&'a Resource> {
        self.resource
    }

    /// Returns the permit for changes that only prepare the call's own. A retry may skip them, so they must leave it
    /// the key.
    #[must_use]
    pub fn for_preparation(self) -> Self {
        Self { retry_key: None, ..self }
    }

    pub(crate) fn retry_key(&self) -> Option<&'a RetryKey> {
        self.retry_key
    }

    /// Copies the permit, for work that continues in a task of its own.
    pub fn into_owned(self) -> OwnedPermit {
        OwnedPermit { caller: self.caller.clone(), action: self.action }
    }
}

/// A [`Permit`] that can be moved into another task.
#[derive(Debug)]
pub struct OwnedPermit {
    caller: Caller,
    action: Action,
}

impl OwnedPermit {
    pub fn as_permit(&self) -> Permit<'_> {
        Permit::new(&self.caller, self.action)
    }
}
