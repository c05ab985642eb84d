//! Checks whether the principal of an access key still exists and has not expired.

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_registry::{access::PrincipalArn, document::User};
use flotilla_state::View;

/// A principal that may sign in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ActivePrincipal {
    pub(crate) ends_at: Option<Timestamp>,
}

/// Checks that the owner of an access key is still active. Returns `None` if the owner was deleted or has expired.
///
/// There is no need to catch up with the leader first. Any state that contains a key also contains its owner:
/// - A robot account is created and deleted together with its keys.
/// - A user can only be deleted after its keys.
///
/// So a missing owner was really deleted, and is not just too new for this node to know.
///
/// # Errors
/// Fails if the state cannot be read.
pub(crate) fn active_principal(
    view: &View,
    principal: &PrincipalArn,
    now: Timestamp,
) -> Result<Option<ActivePrincipal>, StoreError> {
    let account_id = &view.settings.account_id;
    let Some(path_and_name) = principal.user_of(account_id) else {
        let is_account = principal.is_root(account_id) || principal.other_account(account_id).is_some();
        return Ok(is_account.then_some(ActivePrincipal { ends_at: None }));
    };
    let name = path_and_name.rsplit('/').next().unwrap_or_default();
    if view.documents.get::<User>(name).is_some_and(|user| user.arn(account_id) == principal.0) {
        return Ok(Some(ActivePrincipal { ends_at: None }));
    }
    let robot = view.tables().robot(path_and_name)?.filter(|robot| robot.expires_at.is_none_or(|at| now < at));
    Ok(robot.map(|robot| ActivePrincipal { ends_at: robot.expires_at }))
}
