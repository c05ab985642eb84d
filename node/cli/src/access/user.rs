use clap::Subcommand;
use flotilla_aws::{
    ecr::Tag,
    iam::{
        AccessKeyMetadata, CreateUser, CreateUserInput, DeleteAccessKey, DeleteAccessKeyInput, DeleteUser,
        DeleteUserInput, GetUser, GetUserInput, ListAccessKeys, ListAccessKeysInput, ListUsers, ListUsersInput, User,
    },
};
use serde::Serialize;

use crate::{
    access::{
        holder,
        holder::{HolderPolicyCommand, listed, policy_commands, tags_text},
    },
    error::CliError,
    output::{age, facts, plain, table},
    session::{Paged, Report, Session},
};

#[derive(Subcommand, Clone, Debug)]
pub enum UserCommand {
    /// Create a user, who has no permissions until you add a policy
    #[command(after_long_help = "Example:\n  \
        flotilla user create dev\n  \
        flotilla user policy attach dev PowerUser\n  \
        flotilla key create --user dev")]
    Create {
        /// Name of the user
        name: String,
        /// Path in the user's ARN, such as /teams/a/
        #[arg(long)]
        path: Option<String>,
        /// Tag, as KEY=VALUE (repeatable)
        #[arg(long = "tag", value_name = "KEY=VALUE", value_parser = holder::tag)]
        tags: Vec<Tag>,
    },
    /// List the users
    List,
    /// Show a user with policies and keys
    Show {
        /// Name of the user
        name: String,
    },
    /// Remove a user
    Delete {
        /// Name of the user
        name: String,
        /// Delete the user together with all keys and policies
        #[arg(long)]
        force: bool,
    },
    /// Manage the policies of a user
    #[command(subcommand)]
    Policy(HolderPolicyCommand),
}

/// The output of `user show --json`: the combined results of its API calls.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct UserDetails {
    user: User,
    policy_names: Vec<String>,
    attached_policies: Vec<String>,
    access_keys: Vec<AccessKeyMetadata>,
}

policy_commands! {
    user: PutUserPolicy GetUserPolicy DeleteUserPolicy ListUserPolicies
        AttachUserPolicy DetachUserPolicy ListAttachedUserPolicies
}

impl Paged for ListUsers {
    fn token(input: &mut Self::Input) -> &mut Option<String> {
        &mut input.marker
    }

    fn next_token(output: &mut Self::Output) -> &mut Option<String> {
        &mut output.marker
    }

    fn append(all: &mut Self::Output, page: Self::Output) {
        all.users.extend(page.users);
        all.is_truncated = page.is_truncated;
    }
}

pub(crate) async fn run(command: UserCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        UserCommand::Create { name, path, tags } => {
            let input = CreateUserInput { user_name: name, path, permissions_boundary: None, tags };
            let made = session.call::<CreateUser>(&input).await?;
            Ok(session.report(&made, || {
                let next = "next: `flotilla user policy attach`, then `flotilla key create --user`\n";
                facts([("user", Some(made.user.user_name.clone())), ("arn", Some(made.user.arn.clone()))]) + next
            }))
        }
        UserCommand::List => {
            let all = session.call_all::<ListUsers>(ListUsersInput::default()).await?;
            let row = |user: &User| {
                [user.user_name.clone(), user.path.clone(), age(user.create_date.0.seconds(), session.now)]
            };
            Ok(session.report(&all, || table(["USER", "PATH", "AGE"], all.users.iter().map(row))))
        }
        UserCommand::Show { name } => {
            let user = session.call::<GetUser>(&GetUserInput { user_name: Some(name.clone()) }).await?.user;
            let (policy_names, attached_policies) = policies(&name, session).await?;
            let access_keys = keys(&name, session).await?;
            let details = UserDetails { user, policy_names, attached_policies, access_keys };
            Ok(session.report(&details, || show(&details, session)))
        }
        UserCommand::Delete { name, force } => {
            if force {
                for key in keys(&name, session).await? {
                    let input =
                        DeleteAccessKeyInput { user_name: Some(name.clone()), access_key_id: key.access_key_id };
                    session.call::<DeleteAccessKey>(&input).await?;
                }
                strip(&name, session).await?;
            }
            let input = DeleteUserInput { user_name: name };
            let done = session.call::<DeleteUser>(&input).await?;
            Ok(session.report(&done, || format!("removed {}\n", plain(&input.user_name))))
        }
        UserCommand::Policy(command) => run_policy(command, session).await,
    }
}

async fn keys(name: &str, session: &Session) -> Result<Vec<AccessKeyMetadata>, CliError> {
    let input = ListAccessKeysInput { user_name: Some(name.to_owned()), ..ListAccessKeysInput::default() };
    Ok(session.call::<ListAccessKeys>(&input).await?.access_key_metadata)
}

fn show(details: &UserDetails, session: &Session) -> String {
    let keys = details.access_keys.iter().map(|key| format!("{} ({})", key.access_key_id, key.status.to_lowercase()));
    facts([
        ("user", Some(details.user.user_name.clone())),
        ("arn", Some(details.user.arn.clone())),
        ("created", Some(format!("{} ago", age(details.user.create_date.0.seconds(), session.now)))),
        ("tags", tags_text(&details.user.tags)),
        ("policies", listed(&details.policy_names)),
        ("attached", listed(&details.attached_policies)),
        ("keys", listed(&keys.collect::<Vec<_>>())),
    ])
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    const USER: &str =
        r#"{"User": {"UserName": "dev", "Arn": "arn:aws:iam::0:user/dev", "CreateDate": "2026-11-22T18:58:30Z"}}"#;

    #[tokio::test]
    async fn a_user_is_created_and_shown_with_policies_and_keys() {
        let put = r#"{"PolicyNames": ["pull"]}"#;
        let attached = r#"{"AttachedPolicies": [{"PolicyName": "p", "PolicyArn": "arn:aws:iam::0:policy/p"}]}"#;
        let keys = r#"{"AccessKeyMetadata": [{"AccessKeyId": "AKIA1", "Status": "Inactive"}]}"#;
        let node = FakeNode::start(&[(200, USER), (200, USER), (200, put), (200, attached), (200, keys)]).await;
        let made = execute_line(&node, &["user", "create", "dev", "--tag", "team=a"]).await.unwrap();
        assert!(made.text.starts_with("user  dev\narn   arn:aws:iam::0:user/dev\n"), "{}", made.text);
        let body = r#"{"UserName":"dev","Tags":[{"Key":"team","Value":"a"}]}"#;
        assert_eq!(calls(&node)[0], ("CreateUser".to_owned(), body.to_owned()));
        let details = execute_line(&node, &["user", "show", "dev"]).await.unwrap();
        for line in ["policies  pull\n", "attached  arn:aws:iam::0:policy/p\n", "keys      AKIA1 (inactive)\n"] {
            assert!(details.text.contains(line), "{}", details.text);
        }
    }

    #[tokio::test]
    async fn a_forced_deletion_removes_keys_and_policies_first() {
        let keys = r#"{"AccessKeyMetadata": [{"AccessKeyId": "AKIA000000000001"}]}"#;
        let attached = r#"{"AttachedPolicies": [{"PolicyArn": "arn:aws:iam::0:policy/p"}]}"#;
        let put = r#"{"PolicyNames": ["pull"]}"#;
        let replies = [keys, "{}", put, attached, "{}", "{}", "{}"].map(|reply| (200, reply));
        let node = FakeNode::start(&replies).await;
        execute_line(&node, &["user", "delete", "dev", "--force"]).await.unwrap();
        let names: Vec<_> = calls(&node).into_iter().map(|(name, _)| name).collect();
        let order = [
            "ListAccessKeys",
            "DeleteAccessKey",
            "ListUserPolicies",
            "ListAttachedUserPolicies",
            "DeleteUserPolicy",
            "DetachUserPolicy",
            "DeleteUser",
        ];
        assert_eq!(names, order);
    }

    #[tokio::test]
    async fn a_policy_is_read_from_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("policy.json");
        std::fs::write(&path, "{}").unwrap();
        let node = FakeNode::start(&[(200, "{}"); 2]).await;
        let line = ["user", "policy", "put", "dev", "pull", path.to_str().unwrap()];
        assert_eq!(execute_line(&node, &line).await.unwrap().notes, ["the policy already existed, and is replaced"]);
        let body = r#"{"UserName":"dev","PolicyName":"pull","PolicyDocument":"{}"}"#;
        assert_eq!(calls(&node)[1..], [("PutUserPolicy".to_owned(), body.to_owned())]);
    }
}
