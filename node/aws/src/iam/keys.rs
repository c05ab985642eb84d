use super::{
    common::{Done, check_page},
    user::check_owner,
};
use crate::{
    operation::operation,
    query::Time,
    secretsmanager::Sensitive,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    /// Creates an access key for the named user, or else for the caller. This is the only time that the secret is
    /// returned.
    Iam::CreateAccessKey(CreateAccessKeyInput) -> CreateAccessKeyOutput, check = |input| check_user(&input.user_name)
);
operation!(Iam::ListAccessKeys(ListAccessKeysInput) -> ListAccessKeysOutput, check = check_list);
operation!(Iam::UpdateAccessKey(UpdateAccessKeyInput) -> Done, check = check_update);
operation!(Iam::DeleteAccessKey(DeleteAccessKeyInput) -> Done, check = check_delete);
operation!(
    Iam::GetAccessKeyLastUsed(GetAccessKeyLastUsedInput) -> GetAccessKeyLastUsedOutput,
    check = |input| check_id(&input.access_key_id)
);

pub const ACTIVE: &str = "Active";
pub const INACTIVE: &str = "Inactive";

shapes! {
    case = "PascalCase";

    CreateAccessKeyInput {
        + user_name: String,
    }

    CreateAccessKeyOutput {
        access_key: AccessKey,
    }

    AccessKey {
        user_name: String,
        access_key_id: String,
        /// `Active` or `Inactive`.
        status: String,
        secret_access_key: Sensitive,
        create_date: Time,
    }

    ListAccessKeysInput {
        + user_name: String,
        + marker: String,
        + max_items: i64,
    }

    ListAccessKeysOutput {
        access_key_metadata: Vec<AccessKeyMetadata>,
        is_truncated: bool,
        + marker: String,
    }

    AccessKeyMetadata {
        user_name: String,
        access_key_id: String,
        status: String,
        create_date: Time,
    }

    UpdateAccessKeyInput {
        + user_name: String,
        access_key_id: String,
        status: String,
    }

    DeleteAccessKeyInput {
        + user_name: String,
        access_key_id: String,
    }

    GetAccessKeyLastUsedInput {
        access_key_id: String,
    }

    GetAccessKeyLastUsedOutput {
        user_name: String,
        access_key_last_used: AccessKeyLastUsed,
    }

    AccessKeyLastUsed {
        + /// When the key was last used; absent if no use was recorded.
        last_used_date: Time,
        /// The service that the key was last used with. This and `region` are `N/A` for an unused key.
        service_name: String,
        region: String,
    }
}

fn check_user(name: &Option<String>) -> Checked {
    name.as_deref().map_or(Ok(()), check_owner)
}

fn check_id(id: &str) -> Checked {
    validate::required("AccessKeyId", id)?;
    validate::length("AccessKeyId", id, 16, 128)
}

fn check_list(input: &ListAccessKeysInput) -> Checked {
    check_user(&input.user_name)?;
    check_page(input.marker.as_deref(), input.max_items)
}

fn check_update(input: &UpdateAccessKeyInput) -> Checked {
    check_user(&input.user_name)?;
    check_id(&input.access_key_id)?;
    if input.status.is_empty() {
        return Err(InvalidParameter::new("Status", "must not be null"));
    }
    validate::one_of("Status", &input.status, &[ACTIVE, INACTIVE])
}

fn check_delete(input: &DeleteAccessKeyInput) -> Checked {
    check_user(&input.user_name)?;
    check_id(&input.access_key_id)
}
