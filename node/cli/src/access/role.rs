use std::path::PathBuf;

use clap::Subcommand;
use flotilla_aws::{
    ErrorCode,
    ecr::Tag,
    flotilla::{DeleteRoleWithPolicies, DeleteRoleWithPoliciesInput},
    iam::{
        CreateRole, CreateRoleInput, DeleteRole, Done, GetRole, ListRoles, ListRolesInput, Role, RoleInput,
        UpdateAssumeRolePolicy, UpdateAssumeRolePolicyInput,
        role::{AttachRolePolicy, PolicyAt},
        trust::PERSON_SESSION_SECONDS,
    },
};
use serde::Serialize;

use crate::{
    access::{
        holder,
        holder::{HolderPolicyCommand, listed, policy_commands, tags_text},
        policy::with_warnings,
        policy_name,
        trust::{OPTIONS, TRUSTED, TrustOptions},
    },
    error::CliError,
    output::{age, duration, facts, plain, plain_lines, table},
    session::{Paged, Report, Session},
    time_arg,
};

#[derive(Subcommand, Clone, Debug)]
pub enum RoleCommand {
    /// Create a role, which principals can assume temporarily
    #[command(after_long_help = "Examples:\n  \
        flotilla role create admin --group platform --policy Administrator\n  \
        flotilla role create shop-pods --issuer https://kubernetes.default.svc --service-account 'shop/*' \
        --policy shop-read\n  \
        flotilla role create deploy --trust trust.json --policy PowerUser\n\n\
        A trust policy says who may take the role, for example:\n  \
        {\"Version\": \"2012-10-17\", \"Statement\": [{\"Effect\": \"Allow\", \"Action\": \"sts:AssumeRole\",\n   \
        \"Principal\": {\"AWS\": \"arn:aws:iam::000000000000:user/dev\"}}]}")]
    Create {
        /// Name of the role
        name: String,
        /// File with the trust policy (JSON), `-` for standard input
        #[arg(long, value_name = "FILE", required_unless_present_any = TRUSTED, conflicts_with_all = OPTIONS)]
        trust: Option<PathBuf>,
        #[command(flatten)]
        trusted: TrustOptions,
        /// Managed policy to attach, such as ReadOnly or Administrator (repeatable)
        #[arg(long = "policy", value_name = "POLICY")]
        policies: Vec<String>,
        /// Path in the role's ARN, such as /teams/a/
        #[arg(long)]
        path: Option<String>,
        /// Description of the role
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        /// Maximum duration of a session, from 1h to 12h; default: 8h for groups, otherwise 1h
        #[arg(long, value_name = "TIME", value_parser = time_arg::in_seconds)]
        max_session: Option<u64>,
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
    #[command(alias = "trust")]
    Update {
        /// Name of the role
        name: String,
        /// File with the trust policy (JSON), `-` for standard input
        #[arg(required_unless_present_any = TRUSTED, conflicts_with_all = OPTIONS)]
        file: Option<PathBuf>,
        #[command(flatten)]
        trusted: TrustOptions,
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
        RoleCommand::Create { name, trust, trusted, policies, path, description, max_session, tags } => {
            let input = CreateRoleInput {
                role_name: name,
                path,
                assume_role_policy_document: trusted.policy(trust.as_deref(), session).await?,
                description,
                max_session_duration: max_session
                    .map(u64::cast_signed)
                    .or(trusted.is_for_people().then_some(PERSON_SESSION_SECONDS)),
                permissions_boundary: None,
                tags,
            };
            create(&input, &policies, session).await
        }
        RoleCommand::List => {
            let all = session.call_all::<ListRoles>(ListRolesInput::default()).await?;
            let row = |role: &Role| {
                let used = last_use(role, session).unwrap_or_else(|| "-".into());
                [role.role_name.clone(), role.arn.clone(), age(role.create_date.0.seconds(), session.now), used]
            };
            Ok(session.report(&all, || table(["ROLE", "ARN", "AGE", "USED"], all.roles.iter().map(row))))
        }
        RoleCommand::Show { name } => {
            let role = session.call::<GetRole>(&RoleInput { role_name: name.clone() }).await?.role;
            let (policy_names, attached_policies) = policies(&name, session).await?;
            let details = RoleDetails { role, policy_names, attached_policies };
            Ok(session.report(&details, || show(&details, session)))
        }
        RoleCommand::Update { name, file, trusted } => {
            let policy_document = trusted.policy(file.as_deref(), session).await?;
            let input = UpdateAssumeRolePolicyInput { role_name: name, policy_document };
            let done = session.call::<UpdateAssumeRolePolicy>(&input).await?;
            let report = session.report(&done, || format!("{} has a new trust policy\n", plain(&input.role_name)));
            Ok(with_warnings(report, &input.policy_document, session).await)
        }
        RoleCommand::Delete { name, force } => {
            delete(&name, force, session).await?;
            Ok(session.report(&Done {}, || format!("removed {}\n", plain(&name))))
        }
        RoleCommand::Policy(command) => run_policy(command, session).await,
    }
}

async fn delete(name: &str, force: bool, session: &Session) -> Result<(), CliError> {
    if force {
        let input = DeleteRoleWithPoliciesInput { role_name: name.to_owned(), only_policies: None };
        match session.call::<DeleteRoleWithPolicies>(&input).await {
            // The node runs an earlier release.
            Err(error) if error.service_code() == Some(ErrorCode::UNKNOWN_OPERATION.0) => strip(name, session).await?,
            deleted => return deleted.map(drop),
        }
    }
    session.call::<DeleteRole>(&RoleInput { role_name: name.to_owned() }).await.map(drop)
}

async fn create(input: &CreateRoleInput, policies: &[String], session: &Session) -> Result<Report, CliError> {
    // A mistyped policy must not leave a role behind.
    let mut arns = Vec::new();
    for policy in policies {
        arns.push(policy_name::resolve(policy, session).await?);
    }
    let made = session.call::<CreateRole>(input).await?;
    let (mut attached, mut outcome) = (Vec::new(), Ok(()));
    for arn in arns {
        let attachment = PolicyAt { owner: input.role_name.clone(), policy_arn: arn };
        match session.call::<AttachRolePolicy>(&attachment).await {
            Ok(_) => attached.push(attachment.policy_arn),
            Err(error) => outcome = Err(error),
        }
    }
    let (name, arn) = (made.role.role_name.clone(), made.role.arn.clone());
    let mut report =
        session.report(&made, || facts([("role", Some(name)), ("arn", Some(arn)), ("attached", listed(&attached))]));
    if attached.is_empty() {
        let name = &input.role_name;
        report.notes.push(format!("the role may do nothing yet: `flotilla role policy attach {name} POLICY`"));
    }
    Ok(with_warnings(Report { outcome, ..report }, &input.assume_role_policy_document, session).await)
}

fn last_use(role: &Role, session: &Session) -> Option<String> {
    role.role_last_used.as_ref().map(|last| format!("{} ago", age(last.last_used_date.0.seconds(), session.now)))
}

fn show(details: &RoleDetails, session: &Session) -> String {
    let role = &details.role;
    facts([
        ("role", Some(role.role_name.clone())),
        ("arn", Some(role.arn.clone())),
        ("description", role.description.clone()),
        ("created", Some(format!("{} ago", age(role.create_date.0.seconds(), session.now)))),
        ("used", last_use(role, session)),
        ("sessions", Some(format!("up to {}", duration(role.max_session_duration.unsigned_abs())))),
        ("tags", tags_text(&role.tags)),
        ("policies", listed(&details.policy_names)),
        ("attached", listed(&details.attached_policies)),
    ]) + &format!("trust policy:\n{}\n", plain_lines(&role.assume_role_policy_document.0))
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    #[tokio::test]
    async fn a_role_for_pods_is_made_without_json() {
        let made = r#"{"Role": {"RoleName": "pods"}}"#;
        let node = FakeNode::start(&[(200, r#"{"Account": "012"}"#), (200, "{}"), (200, made), (200, "{}")]).await;
        let line = "role create pods --issuer https://k8s.example/ --service-account shop/* --policy pullonly";
        execute_line(&node, &line.split(' ').collect::<Vec<_>>()).await.unwrap();
        let calls = calls(&node);
        for part in ["arn:aws:iam::012:oidc-provider/k8s.example", "k8s.example:sub", "system:serviceaccount:shop:*"] {
            assert!(calls[2].1.contains(part), "{part} is not in {}", calls[2].1);
        }
        assert!(calls[3].1.contains("arn:aws:iam::aws:policy/AmazonEC2ContainerRegistryPullOnly"), "{calls:?}");
        for wrong in ["", " --service-account a/b", " --group a --trust f", " --group a --issuer b --subject c"] {
            let line = format!("role create pods{wrong}");
            assert_eq!(
                execute_line(&node, &line.split(' ').collect::<Vec<_>>()).await.unwrap_err().code(),
                2,
                "{line}"
            );
        }
    }

    #[tokio::test]
    async fn a_role_is_shown_with_its_trust_policy() {
        let role = r#"{"Role": {"RoleName": "ci", "Arn": "arn:aws:iam::0:role/ci", "MaxSessionDuration": 3600,
            "CreateDate": "2026-11-22T18:58:30Z", "AssumeRolePolicyDocument": "%7B%7D"}}"#;
        let node = FakeNode::start(&[(200, role), (200, "{}"), (200, "{}")]).await;
        let text = execute_line(&node, &["role", "show", "ci"]).await.unwrap().text;
        assert!(text.contains("sessions  up to 1h\n") && text.ends_with("trust policy:\n{}\n"), "{text}");
    }
}
