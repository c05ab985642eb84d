use flotilla_aws::{
    ErrorCode,
    iam::{
        self, CreateUser, DeleteUser, Done, GetUser, Groups, ListGroupsForUser, ListUsers, ListUsersOutput, UpdateUser,
        UserOutput,
    },
    validate::InvalidParameter,
};
use flotilla_registry::document::User;
use flotilla_service::DocumentEntry;

use super::{AwsError, Call, Failure, page, serve, tag_map, tag_shapes, time};

serve!(CreateUser, |call, input| {
    let user = User {
        name: input.user_name,
        path: input.path.unwrap_or_else(|| "/".to_owned()),
        tags: tag_map(input.tags),
        ..User::default()
    };
    let entry = call.principals().create_user(call.permit, user).await?;
    UserOutput { user: shape(entry, &call.app.account_id()) }
});

serve!(GetUser, |call, input| {
    let name = input.user_name.map_or_else(|| caller_user_name(call), Ok)?;
    let entry = call.principals().find(call.permit, &name).await?;
    UserOutput { user: shape(entry, &call.app.account_id()) }
});

serve!(ListUsers, |call, input| {
    let prefix = input.path_prefix.unwrap_or_default();
    let mut all = call.principals().all::<User>(call.permit);
    all.retain(|user| user.value.path.starts_with(&prefix));
    let window = (input.marker.as_deref(), input.max_items);
    let (found, marker) = page::<Self, _>(call, all, window, |user| &user.name)?;
    let account_id = call.app.account_id();
    let users = found.into_iter().map(|user| iam::User { tags: Vec::new(), ..shape(user, &account_id) }).collect();
    ListUsersOutput { users, is_truncated: marker.is_some(), marker }
});

// A user's name and path cannot change. Both are part of the ARN by which keys, policies and logs refer to the user.
serve!(UpdateUser, |call, input| {
    let user = call.principals().find::<User>(call.permit, &input.user_name).await?.value;
    let is_unchanged = |new: Option<&String>, held: &String| new.is_none_or(|new| new == held);
    if !is_unchanged(input.new_path.as_ref(), &user.path) || !is_unchanged(input.new_user_name.as_ref(), &user.name) {
        let text = "A user's name and path cannot be changed here: create another user";
        return Err(AwsError::new(ErrorCode("UnmodifiableEntityException"), text).into());
    }
    Done {}
});

serve!(DeleteUser, |call, input| {
    call.principals().delete_user(call.permit, &input.user_name).await?;
    Done {}
});

serve!(ListGroupsForUser, |call, input| {
    call.principals().find::<User>(call.permit, &input.owner).await?;
    Groups::default()
});

/// Returns the caller's own user name.
///
/// # Errors
/// Fails if the caller is not an IAM user.
fn caller_user_name(call: Call<'_>) -> Result<String, Failure> {
    let caller = &call.permit.caller().principal;
    let own = caller.user_of(&call.app.account_id()).and_then(|name| name.rsplit('/').next());
    let not_a_user = || InvalidParameter::new("UserName", "is required if the caller is not a user");
    Ok(own.ok_or_else(not_a_user)?.to_owned())
}

fn shape(entry: DocumentEntry<User>, account_id: &str) -> iam::User {
    let DocumentEntry { value: user, created_at, .. } = entry;
    iam::User {
        arn: user.arn(account_id),
        path: user.path,
        user_name: user.name,
        user_id: user.id,
        create_date: time(created_at),
        tags: tag_shapes(&user.tags),
    }
}
