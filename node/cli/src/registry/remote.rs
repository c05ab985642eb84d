//! `flotilla remote`: manages the other registries to which replication rules send images.

use std::time::Duration;

use clap::{Args, Subcommand};
use flotilla_aws::{
    Operation,
    flotilla::{
        CheckRemote, CheckRemoteOutput, DeleteRemote, DescribeRemoteComparison, DescribeRemotes, DescribeRemotesInput,
        PutRemote, PutRemoteInput, RemoteComparison, RemoteDescription, RemoteNameInput, StartRemoteComparison,
    },
};
use flotilla_base::shell_quote;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    access::{login_options::LoginArgs, secret},
    error::CliError,
    options::ClientOptions,
    output::{plain, table},
    session::{Report, Session, WARNING},
    settings::Environment,
};

const MAX_COMPARISON_WAIT: Duration = Duration::from_hours(24);

#[derive(Subcommand, Clone, Debug)]
pub enum RemoteCommand {
    /// Add a registry that replication rules can name, or give it a new credential; then check the sign-in
    #[command(after_long_help = "Examples:\n  \
        flotilla remote create standby standby.example.com --account 222222222222 --username KEY_ID \
        --password-stdin\n  \
        flotilla remote create harbor harbor.example.com --account 333333333333 --prefix backup \
        --secret harbor-push\n  \
        flotilla remote create aws 444444444444.dkr.ecr.eu-west-1.amazonaws.com --secret aws-keys\n\n\
        Exits with 1 if the sign-in fails. The remote is stored all the same.")]
    #[command(visible_alias = "update")]
    Create(Box<AddRemote>),
    /// List the remotes
    List,
    /// Sign in to a remote; exits with 1 if that fails
    Check {
        /// Name of the remote
        name: String,
    },
    /// Compare a remote with what it should have, and repair what is safe to; exits with 1 if it differs
    Compare {
        /// Name of the remote
        name: String,
        /// Succeed although images from other registries were left out, as after a migration from this remote
        #[arg(long)]
        allow_left_out: bool,
    },
    /// Remove a remote and its queue; the images that it has received stay there
    Delete {
        /// Name of the remote
        name: String,
    },
}

#[derive(Args, Clone, Debug)]
pub struct AddRemote {
    /// Name of the remote
    name: String,
    /// Host of the registry, with an optional port; ECR's, or one in rules.allowed_upstreams
    host: String,
    /// Account by which rules name the registry: its own, or any 12 digits if it has none; an ECR host implies it
    #[arg(long, value_name = "ID")]
    account: Option<String>,
    /// Region by which rules name the registry [default: that of an ECR host, of a rule for the account, or of this
    /// cluster]
    #[arg(long)]
    region: Option<String>,
    /// Path below which the repositories are stored there, such as a Harbor project
    #[arg(long)]
    prefix: Option<String>,
    #[command(flatten)]
    login: LoginArgs,
}

pub(crate) async fn run(
    command: RemoteCommand,
    options: &ClientOptions,
    environment: &Environment,
) -> Result<Report, CliError> {
    // The `--region` of `create` is the remote's, although clap also passes it to the global option of that name.
    let region = options.region.clone().filter(|_| !matches!(command, RemoteCommand::Create(_)));
    let session = &Session::new(&ClientOptions { region, ..options.clone() }, environment)?;
    match command {
        RemoteCommand::Create(options) => add(*options, session).await,
        RemoteCommand::List => {
            let listed = session.call::<DescribeRemotes>(&DescribeRemotesInput {}).await?;
            Ok(session.report(&listed, || list(&listed.remotes)))
        }
        RemoteCommand::Check { name } => {
            let checked = session.call::<CheckRemote>(&RemoteNameInput { name }).await?;
            let text = || if checked.is_valid { signed_in(&checked.remote) } else { String::new() };
            Ok(Report { outcome: outcome(&checked), ..session.report(&checked, text) })
        }
        RemoteCommand::Compare { name, allow_left_out } => {
            compare(&RemoteNameInput { name }, allow_left_out, session).await
        }
        RemoteCommand::Delete { name } => {
            let removed = session.call::<DeleteRemote>(&RemoteNameInput { name }).await?;
            let mut report =
                session.report(&removed, || format!("remote {} is removed\n", plain(&removed.remote.name)));
            report.notes.extend(leftovers(&removed.remote));
            Ok(report)
        }
    }
}

async fn add(options: AddRemote, session: &Session) -> Result<Report, CliError> {
    let AddRemote { name, host, account, region, prefix, login } = options;
    let input = PutRemoteInput { name, host, registry_id: account, region, prefix, ..PutRemoteInput::default() };
    PutRemote::check(&input)?;
    // A caller may store remotes without being allowed to list them.
    let listed = session.call::<DescribeRemotes>(&DescribeRemotesInput {}).await.unwrap_or_default();
    let earlier = listed.remotes.iter().find(|remote| remote.name == input.name);
    let login = login.store(&format!("remote/{}", input.name), &input.host, session).await?;
    let (credential_arn, custom_role_arn) = (login.credential_arn.clone(), login.custom_role_arn.clone());
    let put = session.call::<PutRemote>(&PutRemoteInput { credential_arn, custom_role_arn, ..input }).await;
    let remote = login.undo_if_refused(put, session).await?.remote;
    let checked = match session.call::<CheckRemote>(&RemoteNameInput { name: remote.name.clone() }).await {
        Ok(checked) => checked,
        Err(error) => CheckRemoteOutput { remote, is_valid: false, failure: Some(format!("not checked: {error}")) },
    };
    let mut report = session.report(&checked, || {
        let RemoteDescription { name, registry_id, region, .. } = &checked.remote;
        let stored = plain(&format!("remote {name} is stored, and stands for account {registry_id} in {region}"));
        match checked.is_valid {
            true => format!("{stored}\n{}{}", signed_in(&checked.remote), next_step(&checked.remote)),
            false => format!("{stored}\n"),
        }
    });
    report.notes.extend(login.notes);
    report.notes.extend(earlier.map(|earlier| match (sign_in_of(earlier), sign_in_of(&checked.remote)) {
        (Some(lost), None) => format!("{WARNING}the remote no longer signs in with {lost}: give --secret or --role"),
        _ => "the remote already existed, and its sign-in is replaced".to_owned(),
    }));
    Ok(Report { outcome: outcome(&checked), ..report })
}

async fn compare(remote: &RemoteNameInput, allow_left_out: bool, session: &Session) -> Result<Report, CliError> {
    let (mut state, begun) = (session.call::<StartRemoteComparison>(remote).await?, Instant::now());
    while state.is_pending && begun.elapsed() < MAX_COMPARISON_WAIT {
        sleep((begun.elapsed() / 10).clamp(Duration::from_millis(100), Duration::from_secs(5))).await;
        state = session.call::<DescribeRemoteComparison>(remote).await?;
    }
    let Some(found) = state.comparison.filter(|_| !state.is_pending) else {
        return Err(CliError::Outcome(
            "the comparison has not ended: `flotilla status` will show its result".to_owned(),
        ));
    };
    let outcome = match &found.failure {
        Some(why) => Err(format!("the comparison ended early: {why}")),
        None if found.left_out_images > 0 && !allow_left_out && found.differences.is_empty() => Err(
            "the remote may lack the images that were left out. If it replicated them here, its --account is wrong: \
             see `flotilla remote list`. If they need not go there, add --allow-left-out"
                .to_owned(),
        ),
        None if found.images == 0 && found.differences.is_empty() => {
            Err("the rules select no image, so nothing was compared".to_owned())
        }
        None if found.differences.is_empty() => Ok(()),
        None => Err(format!("remote {} differs from this cluster", remote.name)),
    };
    Ok(Report {
        outcome: outcome.map_err(|why| CliError::Outcome(plain(&why))),
        ..session.report(&found, || comparison_text(&found))
    })
}

fn comparison_text(found: &RemoteComparison) -> String {
    let mut lines = vec![format!("images compared: {}", found.images)];
    if found.left_out_images > 0 {
        lines.push(format!("images left out, because they came from another registry: {}", found.left_out_images));
    }
    for kind in &found.differences {
        lines.push(format!("{}: {}", kind.description, kind.count));
        lines.extend(kind.examples.iter().map(|name| format!("  {name}")));
    }
    lines.extend(
        (found.differences.is_empty() && found.failure.is_none() && found.images > 0)
            .then(|| "no difference among the compared images".to_owned()),
    );
    lines.iter().map(|line| plain(line) + "\n").collect()
}

fn sign_in_of(remote: &RemoteDescription) -> Option<&str> {
    remote.credential_arn.as_deref().map(secret::name_in).or(remote.custom_role_arn.as_deref())
}

fn signed_in(remote: &RemoteDescription) -> String {
    let host = plain(&remote.host);
    match remote.credential_arn.is_some() || remote.custom_role_arn.is_some() {
        true => format!("the sign-in to {host} works; the first image will show whether it may write\n"),
        false => format!("{host} answers; the first image will show whether it accepts pushes without a sign-in\n"),
    }
}

fn outcome(checked: &CheckRemoteOutput) -> Result<(), CliError> {
    let (host, failure) = (&checked.remote.host, checked.failure.as_deref().unwrap_or("no reason was given"));
    match checked.is_valid {
        true => Ok(()),
        false => Err(CliError::Outcome(plain(&format!("cannot sign in to {host}: {failure}")))),
    }
}

fn next_step(remote: &RemoteDescription) -> String {
    let backfill = format!("flotilla replication backfill start {}", shell_quote(&plain(&remote.name)));
    if remote.rules > 0 {
        return format!("a rule sends new images there. To send the existing ones:\n  {backfill}\n");
    }
    let rules = json!({"rules": [{"destinations": [{"region": remote.region, "registryId": remote.registry_id}]}]});
    format!(
        "next, name it in a rule (this command replaces all rules), and send the existing images:\n  \
         aws ecr put-replication-configuration --replication-configuration {}\n  {backfill}\n",
        shell_quote(&rules.to_string())
    )
}

/// Returns notes on the things that outlive a removed remote.
fn leftovers(remote: &RemoteDescription) -> Vec<String> {
    let RemoteDescription { registry_id, region, .. } = remote;
    let rules = (remote.rules > 0).then(|| format!("a replication rule still names account {registry_id} in {region}"));
    let secret = remote.credential_arn.as_deref().map(|arn| {
        format!("its secret stays: `flotilla secret delete {} --now` deletes it", shell_quote(secret::name_in(arn)))
    });
    rules.into_iter().chain(secret).collect()
}

fn list(remotes: &[RemoteDescription]) -> String {
    table(
        ["NAME", "REGISTRY", "ACCOUNT", "REGION", "SIGN-IN", "RULES"],
        remotes.iter().map(|remote| {
            [
                remote.name.clone(),
                remote.prefix.iter().fold(remote.host.clone(), |host, prefix| format!("{host}/{prefix}")),
                remote.registry_id.clone(),
                remote.region.clone(),
                sign_in_of(remote).unwrap_or("-").to_owned(),
                remote.rules.to_string(),
            ]
        }),
    )
}

#[cfg(test)]
mod tests {
    use crate::{fake_node::FakeNode, run::tests::execute_line};

    #[tokio::test]
    async fn a_comparison_that_left_images_out_fails_unless_that_is_allowed() {
        let node = FakeNode::start(&[(200, r#"{"comparison": {"images": 1, "leftOutImages": 2}}"#); 2]).await;
        let line = ["remote", "compare", "main", "--allow-left-out"];
        assert_eq!(execute_line(&node, &line[..3]).await.unwrap().outcome.unwrap_err().code(), 1);
        assert!(execute_line(&node, &line).await.unwrap().outcome.is_ok());
    }

    #[tokio::test]
    async fn a_repeated_create_warns_that_it_drops_the_credential() {
        let listed = r#"{"remotes": [{"name": "main", "customRoleArn": "pusher"}]}"#;
        let stored = (200, r#"{"remote": {"name": "main"}}"#);
        let node = FakeNode::start(&[(200, listed), stored, stored]).await;
        let notes = execute_line(&node, &["remote", "create", "main", "main.example"]).await.unwrap().notes;
        assert!(notes.concat().contains("no longer signs in with pusher"), "{notes:?}");
    }
}
