use std::path::PathBuf;

use clap::Subcommand;
use flotilla_aws::{
    ecr::Tag,
    iam::{
        CreateRole, CreateRoleInput, DeleteRole, GetRole, ListRoles, ListRolesInput, Role, RoleInput,
        UpdateAssumeRolePolicy, UpdateAssumeRolePolicyInput,
    },
};
use serde::Serialize;

use crate::{
    access::{
        holder,
        holder::{HolderPolicyCommand, listed, policy_commands, read_document, tags_text},
    },
    error::CliError,
    output::{age, duration, facts, plain, plain_lines, table},
    session::{Paged, Report, Session},
};

#[derive(Subcommand, Clone, Debug)]
pub enum RoleCommand {
    /// Create a role, which principals can assume temporarily
    #[command(after_long_help = "A trust policy says who may take the role, for example:\n  \
        {\"Version\": \"2012-10-17\", \"Statement\": [{\"Effect\": \"Allow\", \"Action\": \"sts:AssumeRole\",\n   \
        \"Principal\": {\"AWS\": \"arn:aws:iam::000000000000:user/dev\"}}]}\n\n\
        Then: flotilla role policy attach NAME ARN; aws sts assume-role --role-arn … --role-session-name …")]
    Create {
        /// Name of the role
        name: String,
        /// File with the trust policy (JSON), `-` for standard input
        #[arg(long, value_name = "FILE")]
        trust: PathBuf,
        /// Path in the role's ARN, such as /teams/a/
        #[arg(long)]
        path: Option<String>,
        /// Description of the role
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        /// Maximum duration of a session in seconds, from 3600 to 43200
        #[arg(long, value_name = "SECONDS")]
        max_session: Option<i64>,
        /// Tag, as KEY=VALUE (repeatable)
        #[arg(long = "tag", value_name = "KEY=VALUE", value_parser = holder::tag)]
        tags: Vec<Tag>,
    },
    /// List the roles
    List,
    /// Show a role with its trust policy and its policies
    Show {
        /// Name of the role
        name: String,
    },
    /// Replace a role's trust policy; running sessions continue
    Trust {
        /// Name of the role
        name: String,
        /// File with the trust policy (JSON), `-` for standard input
        file: PathBuf,
    },
    /// Remove a role; its sessions end
    Delete {
        /// Name of the role
        name: String,
        /// Delete it together with its policies
        #[arg(long)]
        force: bool,
    },
    /// Manage the policies of a role
    #[command(subcommand)]
    Policy(HolderPolicyCommand),
}

/// The output of `role show --json`: the combined results of its API calls.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RoleDetails {
    role: Role,
    policy_names: Vec<String>,
    attached_policies: Vec<String>,
}

policy_commands! {
    role: PutRolePolicy GetRolePolicy DeleteRolePolicy ListRolePolicies
        AttachRolePolicy DetachRolePolicy ListAttachedRolePolicies
}

impl Paged for ListRoles {
    fn token(input: &mut Self::Input) -> &mut Option<String> {
        &mut input.marker
    }

    fn next_token(output: &mut Self::Output) -> &mut Option<String> {
        &mut output.marker
    }

    fn append(all: &mut Self::Output, page: Self::Output) {
        all.roles.extend(page.roles);
        all.is_truncated = page.is_truncated;
    }
}

pub(crate) async fn run(command: RoleCommand, session: &Session) -> Result<Report, CliError> {
    match command {
        RoleCommand::Create { name, trust, path, description, max_session, tags } => {
            let input = CreateRoleInput {
                role_name: name,
                path,
                assume_role_policy_document: read_document(&trust)?,
                description,
                max_session_duration: max_session,
                permissions_boundary: None,
                tags,
            };
            let made = session.call::<CreateRole>(&input).await?;
            Ok(session.report(&made, || {
                facts([("role", Some(made.role.role_name.clone())), ("arn", Some(made.role.arn.clone()))])
            }))
        }
        RoleCommand::List => {
            let all = session.call_all::<ListRoles>(ListRolesInput::default()).await?;
            let row = |role: &Role| {
                [role.role_name.clone(), role.arn.clone(), age(role.create_date.0.seconds(), session.now)]
            };
            Ok(session.report(&all, || table(["ROLE", "ARN", "AGE"], all.roles.iter().map(row))))
        }
        RoleCommand::Show { name } => {
            let role = session.call::<GetRole>(&RoleInput { role_name: name.clone() }).await?.role;
            let (policy_names, attached_policies) = policies(&name, session).await?;
            let details = RoleDetails { role, policy_names, attached_policies };
            Ok(session.report(&details, || show(&details, session)))
        }
        RoleCommand::Trust { name, file } => {
            let input = UpdateAssumeRolePolicyInput { role_name: name, policy_document: read_document(&file)? };
            let done = session.call::<UpdateAssumeRolePolicy>(&input).await?;
            Ok(session.report(&done, || format!("{} has a new trust policy\n", plain(&input.role_name))))
        }
        RoleCommand::Delete { name, force } => {
            if force {
                strip(&name, session).await?;
            }
            let input = RoleInput { role_name: name };
            let done = session.call::<DeleteRole>(&input).await?;
            Ok(session.report(&done, || format!("removed {}\n", plain(&input.role_name))))
        }
        RoleCommand::Policy(command) => run_policy(command, session).await,
    }
}

fn show(details: &RoleDetails, session: &Session) -> String {
    let role = &details.role;
    facts([
        ("role", Some(role.role_name.clone())),
        ("arn", Some(role.arn.clone())),
        ("description", role.description.clone()),
        ("created", Some(format!("{} ago", age(role.create_date.0.seconds(), session.now)))),
        ("sessions", Some(format!("up to {}", duration(role.max_session_duration.unsigned_abs())))),
        ("tags", tags_text(&role.tags)),
        ("policies", listed(&details.policy_names)),
        ("attached", listed(&details.attached_policies)),
    ]) + &format!("trust policy:\n{}\n", plain_lines(&role.assume_role_policy_document.0))
}

#[cfg(test)]
mod tests {
    use crate::{fake_node::FakeNode, run::tests::execute_line};

    #[tokio::test]
    async fn a_role_is_shown_with_its_trust_policy() {
        let role = r#"{"Role": {"RoleName": "ci", "Arn": "arn:aws:iam::0:role/ci", "MaxSessionDuration": 3600,
            "CreateDate": "2026-11-22T18:58:30Z", "AssumeRolePolicyDocument": "%7B%7D"}}"#;
        let node = FakeNode::start(&[(200, role), (200, "{}"), (200, "{}")]).await;
        let text = execute_line(&node, &["role", "show", "ci"]).await.unwrap().text;
        assert!(text.contains("sessions  up to 1h\n") && text.ends_with("trust policy:\n{}\n"), "{text}");
    }
}
