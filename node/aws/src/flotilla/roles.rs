//! Flotilla's own operation on IAM's roles.

use crate::{events::NoOutput, operation::operation, shape::shapes, validate};

operation!(
    /// Deletes a role together with its policies, so that its sessions never lack one of its Denies. The caller also
    /// needs the permissions to delete or detach each policy.
    Flotilla::DeleteRoleWithPolicies(DeleteRoleWithPoliciesInput) -> NoOutput,
    check = |input| validate::required("roleName", &input.role_name)
);

shapes! {
    DeleteRoleWithPoliciesInput {
        /// The role's name, without its path.
        role_name: String,
        + /// Fail if the role has a policy other than these, given by their names or ARNs.
        only_policies: Vec<String>,
    }
}
