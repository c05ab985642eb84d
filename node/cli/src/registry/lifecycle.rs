//! `flotilla lifecycle`: sets, shows, previews and runs the lifecycle policy of a repository or a prefix.

mod prefix;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, value_parser};
use flotilla_aws::{
    ErrorCode,
    ecr::{
        DeleteLifecyclePolicy, GetLifecyclePolicy, GetLifecyclePolicyPreview, GetLifecyclePolicyPreviewInput,
        LifecyclePolicyPreviewResult, PutLifecyclePolicy, PutLifecyclePolicyInput, RepositoryInput,
        StartLifecyclePolicyPreview, StartLifecyclePolicyPreviewInput,
    },
    flotilla::{
        ListImageUses, ListImageUsesInput, OwnPolicies, RunLifecycle, RunLifecycleInput, outdated_uses_warning,
        simple_lifecycle_policy,
    },
};
use flotilla_base::Timestamp;
use serde_json::Value;

use crate::{
    error::CliError,
    files::input,
    names,
    output::{age, plain_lines, short_digest, table},
    session::{Report, Session, WARNING, paged},
    settings::Environment,
    time_arg,
};

#[derive(Subcommand, Clone, Debug)]
pub enum LifecycleCommand {
    /// Give a repository or a prefix a lifecycle policy, which replaces all its rules
    #[command(after_long_help = "Examples:\n  \
        flotilla lifecycle update team/app --expire-untagged 14d --keep 100\n  \
        flotilla lifecycle update --prefix team --keep 100    # all its repositories, also later ones\n  \
        flotilla lifecycle update team/app --policy policy.json\n  \
        flotilla lifecycle show team/app | flotilla lifecycle update team/web --policy -\n\n\
        `flotilla lifecycle preview` takes the same options, and shows what the policy would delete.")]
    #[command(mut_group("PolicyOptions", |group| group.required(true)))]
    Update {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        policy: PolicyOptions,
        #[command(flatten)]
        own: OwnOptions,
    },
    /// Print the lifecycle policy of a repository or a prefix
    Show {
        #[command(flatten)]
        target: Target,
    },
    /// Delete the lifecycle policy of a repository or a prefix; its images stay
    Delete {
        #[command(flatten)]
        target: Target,
    },
    /// Show what the given policy, or else the present one, would expire or archive, and for a prefix the bytes that it
    /// would free; changes nothing
    Preview {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        policy: PolicyOptions,
        #[command(flatten)]
        own: OwnOptions,
    },
    /// Apply the lifecycle policy of a repository, or of each below a prefix, now; the cluster does that every hour
    Run {
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub struct Target {
    /// Name of the repository, or a prefix such as 'team/*'
    repository: Option<String>,
    /// All repositories below this prefix; ROOT stands for the whole registry
    #[arg(long, value_name = "PREFIX", value_parser = names::prefix)]
    prefix: Option<String>,
}

#[derive(Args, Clone, Debug)]
pub struct OwnOptions {
    /// For a prefix: leave alone the repositories that have their own policy
    #[arg(long, conflicts_with = "replace_own")]
    keep_own: bool,
    /// For a prefix: also replace the policies that repositories have of their own
    #[arg(long, requires = "PolicyOptions")]
    replace_own: bool,
}

impl OwnOptions {
    fn choice(&self) -> Option<OwnPolicies> {
        self.keep_own.then_some(OwnPolicies::Keep).or(self.replace_own.then_some(OwnPolicies::Replace))
    }
}

#[derive(Args, Clone, Debug)]
pub struct PolicyOptions {
    /// File with the policy (JSON), `-` for standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["expire_untagged", "keep"])]
    policy: Option<PathBuf>,
    /// Expire untagged images this long after their push, such as 14d
    #[arg(long, value_name = "TIME", value_parser = time_arg::in_days)]
    expire_untagged: Option<u32>,
    /// Expire all images, tagged or not, except this many of the newest
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u32).range(1..))]
    keep: Option<u32>,
}

impl PolicyOptions {
    /// Returns the policy that the options give, if they give one.
    fn text(self, environment: &Environment) -> Result<Option<String>, CliError> {
        if let Some(path) = self.policy {
            return read_policy(&path, environment).map(Some);
        }
        Ok(simple_lifecycle_policy(self.expire_untagged, self.keep).map(|policy| policy.to_string()))
    }
}

/// Reads a policy without its comment lines, and checks that it is JSON. The API's error would not name the file.
fn read_policy(path: &Path, environment: &Environment) -> Result<String, CliError> {
    let path = if path == Path::new(input::STDIN) { path.to_owned() } else { environment.path(path) };
    let (text, name) = (input::read(&path, input::DOCUMENT_LIMIT)?, input::name(&path).display());
    // No line of JSON can begin like this. The line stays empty, so that errors name the right one.
    let is_comment = |line: &str| ["//", "#"].iter().any(|mark| line.trim_start().starts_with(mark));
    let text = text.lines().map(|line| if is_comment(line) { "" } else { line }).collect::<Vec<_>>().join("\n");
    match serde_json::from_str::<Value>(&text) {
        Ok(policy) if policy.get("lifecyclePolicyText").is_some() => Err(CliError::Usage(format!(
            "{name} is a reply of the API: give only its member lifecyclePolicyText, as `flotilla lifecycle show` \
             prints it"
        ))),
        Ok(_) => Ok(text),
        Err(_) if text.trim().is_empty() => Err(CliError::Usage(format!("{name} is empty"))),
        Err(error) => Err(CliError::Usage(format!("{name} is not valid JSON: {error}"))),
    }
}

paged!(GetLifecyclePolicyPreview, preview_results);

pub(crate) async fn run(
    command: LifecycleCommand,
    session: &Session,
    environment: &Environment,
) -> Result<Report, CliError> {
    use LifecycleCommand::{Delete, Preview, Run, Show, Update};
    let (Update { target, .. } | Show { target } | Delete { target } | Preview { target, .. } | Run { target }) =
        &command;
    let name = target.repository.clone().unwrap_or_default();
    // A script's `team/$APP` becomes `team/` if the variable is empty.
    if name.ends_with('/') && !matches!(command, Show { .. } | Preview { .. }) {
        let advice = format!("to change all repositories below it, write '{name}*' or --prefix {name}");
        return Err(CliError::Usage(format!("'{name}' is not a repository: {advice}")));
    }
    // A bare name stays a repository, so that a mistyped one never expires the images of many.
    let written = (name.ends_with(['/', '*']) || name == "ROOT").then(|| names::prefix(&name));
    let written = written.transpose().map_err(|why| CliError::Usage(format!("'{name}' is not a prefix: {why}")))?;
    if let Some(prefix) = written.or_else(|| target.prefix.clone()) {
        return prefix::run(command, prefix, session, environment).await;
    }
    if matches!(&command, Update { own, .. } | Preview { own, .. } if own.choice().is_some()) {
        return Err(CliError::Usage(format!("--keep-own and --replace-own need a prefix, such as --prefix {name}")));
    }
    match run_on_repository(command, names::repository(&name, session).await?, session, environment).await {
        Err(error) if error.service_code() == Some(ErrorCode::REPOSITORY_NOT_FOUND.0) => {
            let notes = vec![format!("for all repositories below a prefix, write --prefix {name}")];
            Ok(Report { text: String::new(), notes, outcome: Err(error) })
        }
        report => report,
    }
}

async fn run_on_repository(
    command: LifecycleCommand,
    repository: String,
    session: &Session,
    environment: &Environment,
) -> Result<Report, CliError> {
    let named = |repository_name| RepositoryInput { repository_name, registry_id: None };
    match command {
        LifecycleCommand::Update { policy, .. } => {
            let lifecycle_policy_text = policy.text(environment)?.unwrap_or_default();
            let input =
                PutLifecyclePolicyInput { repository_name: repository, lifecycle_policy_text, registry_id: None };
            let (output, name) = (session.call::<PutLifecyclePolicy>(&input).await?, &input.repository_name);
            Ok(session.report(&output, || {
                format!(
                    "{name} has a new lifecycle policy, which the cluster applies within an hour\n\
                     `flotilla lifecycle preview {name}` shows its effect\n"
                )
            }))
        }
        LifecycleCommand::Show { .. } => {
            let output = session.call::<GetLifecyclePolicy>(&named(repository)).await?;
            Ok(session.report(&output, || indented(&output.lifecycle_policy_text)))
        }
        LifecycleCommand::Delete { .. } => {
            let output = session.call::<DeleteLifecyclePolicy>(&named(repository.clone())).await?;
            Ok(session.report(&output, || format!("deleted the lifecycle policy of {repository}\n")))
        }
        LifecycleCommand::Preview { policy, .. } => {
            let lifecycle_policy_text = policy.text(environment)?;
            let start = StartLifecyclePolicyPreviewInput {
                repository_name: repository.clone(),
                lifecycle_policy_text,
                ..Default::default()
            };
            let started = session.call::<StartLifecyclePolicyPreview>(&start).await?;
            let input = GetLifecyclePolicyPreviewInput { repository_name: repository.clone(), ..Default::default() };
            let output = session.call_all::<GetLifecyclePolicyPreview>(input).await?;
            if output.lifecycle_policy_text != started.lifecycle_policy_text {
                return Err(CliError::Outcome(
                    "another preview of the repository has replaced this one: try again".into(),
                ));
            }
            let mut report = session.report(&output, || list(&output.preview_results, session.now));
            report.notes.extend(outdated_uses(repository, session).await);
            Ok(report)
        }
        LifecycleCommand::Run { .. } => {
            let output =
                session.call_patiently::<RunLifecycle>(&RunLifecycleInput { repository_name: repository }).await?;
            Ok(session.report(&output, || format!("expired {}, archived {}\n", output.expired, output.archived)))
        }
    }
}

/// Warns if the preview may list images that run. A caller that may not list uses, or an older node, gives no warning.
async fn outdated_uses(repository_name: String, session: &Session) -> Option<String> {
    let input = ListImageUsesInput { repository_name, current_only: true, ..Default::default() };
    let outdated = session.call::<ListImageUses>(&input).await.ok()?.outdated_clusters;
    outdated_uses_warning(outdated).map(|text| format!("{WARNING}{text}"))
}

fn indented(policy: &str) -> String {
    plain_lines(&serde_json::from_str::<Value>(policy).map_or_else(|_| policy.to_owned(), |it| format!("{it:#}")))
        + "\n"
}

fn list(images: &[LifecyclePolicyPreviewResult], now: Timestamp) -> String {
    table(
        ["TAGS", "DIGEST", "AGE", "ACTION", "RULE"],
        images.iter().map(|image| {
            [
                if image.image_tags.is_empty() { "-".into() } else { image.image_tags.join(",") },
                short_digest(&image.image_digest),
                age(image.image_pushed_at, now),
                if image.action.r#type == "EXPIRE" { "expire" } else { "archive" }.into(),
                image.applied_rule_priority.to_string(),
            ]
        }),
    )
}

#[cfg(test)]
mod tests {
    use crate::{
        fake_node::FakeNode,
        run::tests::{calls, execute_line},
    };

    #[tokio::test]
    async fn a_preview_lists_the_affected_images() {
        let result = r#"{"imageTags": ["v1"], "imageDigest": "sha256:ab", "imagePushedAt": 9e12,
            "action": {"type": "TRANSITION", "targetStorageClass": "ARCHIVE"}, "appliedRulePriority": 2}"#;
        let node = FakeNode::start(&[(200, "{}"), (200, &format!(r#"{{"previewResults": [{result}]}}"#))]).await;
        let report = execute_line(&node, &["lifecycle", "preview", "ab"]).await.unwrap();
        assert_eq!(report.text, "TAGS  DIGEST     AGE  ACTION   RULE\nv1    sha256:ab  0s   archive  2\n");
        let calls = calls(&node);
        assert_eq!(calls[0], ("StartLifecyclePolicyPreview".into(), r#"{"repositoryName":"ab"}"#.into()));
        assert_eq!(calls[1].0, "GetLifecyclePolicyPreview");
    }

    #[tokio::test]
    async fn a_missing_or_unreadable_policy_is_not_sent() {
        let (node, folder) = (FakeNode::start(&[]).await, tempfile::tempdir().unwrap());
        let path = folder.path().join("policy.json").display().to_string();
        for (content, options, cause) in [
            ("", &[][..], "required"),
            ("", &["--keep", "0"], "0 is not in"),
            ("", &["--keep", "1", "--policy", &path], "cannot be used with"),
            ("", &["--keep", "1", "--replace-own"], "need a prefix"),
            ("\r\n", &["--policy", &path], "policy.json is empty"),
            ("# old\n  // older\n{,}", &["--policy", &path], "at line 3"),
            (r#"{"lifecyclePolicyText": "{}"}"#, &["--policy", &path], "is a reply of the API"),
        ] {
            std::fs::write(&path, content).unwrap();
            let error = execute_line(&node, &[&["lifecycle", "update", "ab"], options].concat()).await.unwrap_err();
            assert!(error.chain().contains(cause), "{}", error.chain());
        }
        for line in [&["update", "ab/", "--keep", "1"][..], &["delete", "ab/"], &["run", "ab/"]] {
            let error = execute_line(&node, &[&["lifecycle"], line].concat()).await.unwrap_err();
            assert!(error.code() == 2 && error.chain().contains("--prefix ab/"), "{}", error.chain());
        }
        assert_eq!(node.calls().len(), 0);
    }

    #[tokio::test]
    async fn a_run_prints_its_counts() {
        let node = FakeNode::start(&[(200, r#"{"expired": 3, "archived": 1}"#)]).await;
        let report = execute_line(&node, &["lifecycle", "run", "ab"]).await.unwrap();
        assert_eq!(report.text, "expired 3, archived 1\n");
    }

    #[tokio::test]
    async fn a_prefixs_preview_is_followed_to_its_end() {
        let first = r#"{"expired": 2, "previewId": "p"}"#;
        let node = FakeNode::start(&[(200, first), (200, r#"{"expired": 5}"#)]).await;
        let report = execute_line(&node, &["lifecycle", "preview", "ab/"]).await.unwrap();
        assert!(report.text.contains("5 images") && report.outcome.is_ok(), "{}", report.text);
        assert_eq!(calls(&node)[1].1, r#"{"prefix":"ab","previewId":"p","maxWaitMillis":2000}"#);
    }
}
