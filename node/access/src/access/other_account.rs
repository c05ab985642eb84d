//! The rights of a key that stands for another account. Such a caller only replicates images into this registry, as far
//! as the registry policy grants that to its account.

use flotilla_registry::access::{Action, Resource};

use super::{Access, decision::CREATE};
use crate::{Caller, ServiceError};

const REPLICATE: &str = "ecr:ReplicateImage";
const DELETE: &str = "ecr:BatchDeleteImage";

/// The steps of a push, with its lookups of blobs, manifests and referrers. None of them returns a layer.
const STEPS: [&str; 6] = [
    "ecr:BatchCheckLayerAvailability",
    "ecr:InitiateLayerUpload",
    "ecr:UploadLayerPart",
    "ecr:CompleteLayerUpload",
    "ecr:PutImage",
    "ecr:BatchGetImage",
];

/// The actions that another account needs no grant for, because they only sign it in.
pub(super) const SIGN_INS: [&str; 2] = ["ecr:GetAuthorizationToken", "sts:GetCallerIdentity"];

/// Returns the actions that the registry policy must grant another account for `action`. The list is empty if no policy
/// can allow it.
pub(super) fn grants_for(action: &str) -> &'static [&'static str] {
    match action {
        // Many registry policies let everybody create repositories, for first pulls. That alone must not be enough.
        CREATE => &[REPLICATE, CREATE],
        DELETE => &[REPLICATE, DELETE],
        _ if action == REPLICATE || STEPS.contains(&action) => &[REPLICATE],
        _ => &[],
    }
}

impl Access {
    /// Returns the caller's account if its key stands for another one than this registry's.
    pub fn other_account<'a>(&self, caller: &'a Caller) -> Option<&'a str> {
        caller.principal.other_account(&self.view.load().settings.account_id)
    }

    /// Refuses another account every AWS operation that replication does not use. `action` is the permission of the
    /// operation `name`. Other operations check their own permissions, or borrow those of a push.
    ///
    /// # Errors
    /// [`ServiceError::Denied`] for such a call.
    pub fn check_other_account(&self, caller: &Caller, name: &str, action: Action) -> Result<(), ServiceError> {
        if self.other_account(caller).is_none() {
            return Ok(());
        }
        let is_own_permission = action.0.split_once(':').is_some_and(|(_, of)| of == name);
        if is_own_permission && (SIGN_INS.contains(&action.0) || !grants_for(action.0).is_empty()) {
            return Ok(());
        }
        self.proposer.audit_denial(caller, action, &Resource::Registry);
        Err(ServiceError::Denied { action, resource: Resource::Registry })
    }

    /// Returns the action to name when `action` is denied. Another account is told the grant that it lacks.
    pub(super) fn missing_action(&self, caller: &Caller, action: Action, on: &Resource) -> Action {
        let needs_grant = self.other_account(caller).is_some() && !grants_for(action.0).is_empty();
        if needs_grant && !self.would_allow(caller, Action(REPLICATE), on) { Action(REPLICATE) } else { action }
    }
}
