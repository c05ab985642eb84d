//! Authorizes the creation of a repository by a push.

use flotilla_oci::Name;
use flotilla_registry::{
    access::{Action, Resource},
    policy::NO_KEYS,
};

use super::{
    Access,
    decision::{CREATE, Cause},
};
use crate::{Caller, Permit, ServiceError};

impl Access {
    /// Authorizes creating the repository `name` from a template. A robot that pushes may do that, although it may not
    /// call `CreateRepository` and choose the settings.
    ///
    /// # Errors
    /// [`ServiceError::Denied`] if the caller lacks the permission.
    pub fn allow_creation_on_push<'a>(&self, caller: &'a Caller, name: &Name) -> Result<Permit<'a>, ServiceError> {
        let (action, on) = (Action(CREATE), Resource::Repository(name.clone()));
        match self.policy_engine.decide(caller, &[action], Cause::Push, &on, &NO_KEYS)? {
            Ok(()) => Ok(Permit::new(caller, action)),
            Err((action, denial)) => Err(self.denied(caller, action, &denial, &on)),
        }
    }
}
