use super::{
    common::{Done, check_boundary, check_page, check_path, check_tags},
    user::{Listing, check_owner},
};
use crate::{ecr::Tag, operation::operation, query::Time, shape::shapes, validate::Checked};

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

shapes! {
    case = "PascalCase";

    CreateUserInput {
        user_name: String,
        + path: String,
        + permissions_boundary: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<Tag>,
    }

    GetUserInput {
        + user_name: String,
    }

    UserOutput {
        user: User,
    }

    User {
        path: String,
        user_name: String,
        user_id: String,
        arn: String,
        create_date: Time,
        /// The user's tags; omitted in listings.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<Tag>,
    }

    ListUsersInput {
        + path_prefix: String,
        + marker: String,
        + max_items: i64,
    }

    ListUsersOutput {
        users: Vec<User>,
        is_truncated: bool,
        + marker: String,
    }

    UpdateUserInput {
        user_name: String,
        + new_path: String,
        + new_user_name: String,
    }

    DeleteUserInput {
        user_name: String,
    }

    Groups {
        groups: Vec<Done>,
        is_truncated: bool,
    }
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
