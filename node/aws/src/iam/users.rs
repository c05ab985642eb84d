use serde::{Deserialize, Serialize};

use super::{
    common::{Done, check_boundary, check_page, check_path, check_tags},
    user::{Listing, check_owner},
};
use crate::{ecr::Tag, operation::operation, query::Time, validate::Checked};

operation!(Iam::CreateUser(CreateUserInput) -> UserOutput, check = check_create);
operation!(
    /// Returns the named user, or else the caller.
    Iam::GetUser(GetUserInput) -> UserOutput, check = |input| input.user_name.as_deref().map_or(Ok(()), check_owner)
);
operation!(Iam::ListUsers(ListUsersInput) -> ListUsersOutput, check = check_list);
operation!(Iam::UpdateUser(UpdateUserInput) -> Done, check = |input| check_owner(&input.user_name));
operation!(Iam::DeleteUser(DeleteUserInput) -> Done, check = |input| check_owner(&input.user_name));
operation!(
    /// Returns an empty list, because Flotilla has no groups.
    Iam::ListGroupsForUser(Listing) -> Groups, check = |input| check_owner(&input.owner)
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateUserInput {
    pub user_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permissions_boundary: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<Tag>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GetUserInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UserOutput {
    pub user: User,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct User {
    pub path: String,
    pub user_name: String,
    pub user_id: String,
    pub arn: String,
    pub create_date: Time,
    /// The user's tags; omitted in listings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<Tag>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListUsersInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub marker: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_items: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListUsersOutput {
    pub users: Vec<User>,
    pub is_truncated: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub marker: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateUserInput {
    pub user_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new_path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new_user_name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeleteUserInput {
    pub user_name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Groups {
    pub groups: Vec<Done>,
    pub is_truncated: bool,
}

fn check_create(input: &CreateUserInput) -> Checked {
    check_owner(&input.user_name)?;
    check_path(input.path.as_deref())?;
    check_boundary(input.permissions_boundary.as_deref())?;
    check_tags(&input.tags)
}

fn check_list(input: &ListUsersInput) -> Checked {
    check_page(input.marker.as_deref(), input.max_items)
}
