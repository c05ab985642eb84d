//! `flotilla lifecycle`: sets, shows, previews and runs the lifecycle policy of a repository.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, value_parser};
use flotilla_aws::{
    ecr::{
        DeleteLifecyclePolicy, GetLifecyclePolicy, GetLifecyclePolicyPreview, GetLifecyclePolicyPreviewInput,
        LifecyclePolicyPreviewResult, PutLifecyclePolicy, PutLifecyclePolicyInput, RepositoryInput,
        StartLifecyclePolicyPreview, StartLifecyclePolicyPreviewInput,
    },
    flotilla::{RunLifecycle, RunLifecycleInput},
};
use flotilla_base::Timestamp;
use serde_json::{Value, json};

use crate::{
    error::CliError,
    files::input,
    output::{age, plain_lines, short_digest, table},
    session::{Report, Session, paged},
    settings::Environment,
};

#[derive(Subcommand, Clone, Debug)]
pub enum LifecycleCommand {
    /// Give a repository a lifecycle policy, which replaces all its rules
    #[command(after_long_help = "Examples:\n  \
        flotilla lifecycle set team/app --expire-untagged 14 --keep 100\n  \
        flotilla lifecycle set team/app --policy policy.json\n  \
        flotilla lifecycle show team/app | flotilla lifecycle set team/web --policy -\n\n\
        `flotilla lifecycle preview` takes the same options, and shows what the policy would delete.")]
    #[command(mut_group("PolicyOptions", |group| group.required(true)))]
    Set {
        /// Name of the repository
        repository: String,
        #[command(flatten)]
        policy: PolicyOptions,
    },
    /// Print the lifecycle policy of a repository
    Show {
        /// Name of the repository
        repository: String,
    },
    /// Delete the lifecycle policy of a repository; its images stay
    Delete {
        /// Name of the repository
        repository: String,
    },
    /// Show which images the given policy, or else the repository's own, would expire or archive; changes nothing
    Preview {
        /// Name of the repository
        repository: String,
        #[command(flatten)]
        policy: PolicyOptions,
    },
    /// Apply the lifecycle policy of a repository now; the cluster does that every hour
    Run {
        /// Name of the repository
        repository: String,
    },
}

#[derive(Args, Clone, Debug)]
pub struct PolicyOptions {
    /// File with the policy (JSON), `-` for standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["expire_untagged", "keep"])]
    policy: Option<PathBuf>,
    /// Expire untagged images this many days after their push
    #[arg(long, value_name = "DAYS", value_parser = value_parser!(u32).range(1..))]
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
        let untagged = self.expire_untagged.map(|days| {
            json!({"tagStatus": "untagged", "countType": "sinceImagePushed", "countUnit": "days", "countNumber": days})
        });
        let surplus =
            self.keep.map(|count| json!({"tagStatus": "any", "countType": "imageCountMoreThan", "countNumber": count}));
        // The gaps between the priorities leave room for later rules.
        let rules = [(10, untagged), (20, surplus)].into_iter().filter_map(|(priority, selection)| {
            Some(json!({"rulePriority": priority, "selection": selection?, "action": {"type": "expire"}}))
        });
        let rules: Vec<Value> = rules.collect();
        Ok((!rules.is_empty()).then(|| json!({"rules": rules}).to_string()))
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
    let named = |repository_name| RepositoryInput { repository_name, registry_id: None };
    match command {
        LifecycleCommand::Set { repository: repository_name, policy } => {
            let lifecycle_policy_text = policy.text(environment)?.unwrap_or_default();
            let input = PutLifecyclePolicyInput { repository_name, lifecycle_policy_text, registry_id: None };
            let (output, name) = (session.call::<PutLifecyclePolicy>(&input).await?, &input.repository_name);
            Ok(session.report(&output, || {
                format!(
                    "{name} has a new lifecycle policy, which the cluster applies within an hour\n\
                     `flotilla lifecycle preview {name}` shows its effect\n"
                )
            }))
        }
        LifecycleCommand::Show { repository } => {
            let output = session.call::<GetLifecyclePolicy>(&named(repository)).await?;
            let stored = &output.lifecycle_policy_text;
            let indented =
                serde_json::from_str::<Value>(stored).map_or_else(|_| stored.clone(), |it| format!("{it:#}"));
            Ok(session.report(&output, || plain_lines(&indented) + "\n"))
        }
        LifecycleCommand::Delete { repository } => {
            let output = session.call::<DeleteLifecyclePolicy>(&named(repository.clone())).await?;
            Ok(session.report(&output, || format!("deleted the lifecycle policy of {repository}\n")))
        }
        LifecycleCommand::Preview { repository, policy } => {
            let lifecycle_policy_text = policy.text(environment)?;
            let start = StartLifecyclePolicyPreviewInput {
                repository_name: repository.clone(),
                lifecycle_policy_text,
                ..Default::default()
            };
            session.call::<StartLifecyclePolicyPreview>(&start).await?;
            let input = GetLifecyclePolicyPreviewInput { repository_name: repository, ..Default::default() };
            let output = session.call_all::<GetLifecyclePolicyPreview>(input).await?;
            Ok(session.report(&output, || list(&output.preview_results, session.now)))
        }
        LifecycleCommand::Run { repository } => {
            let output =
                session.call_patiently::<RunLifecycle>(&RunLifecycleInput { repository_name: repository }).await?;
            Ok(session.report(&output, || format!("expired {}, archived {}\n", output.expired, output.archived)))
        }
    }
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
            ("\r\n", &["--policy", &path], "policy.json is empty"),
            ("# old\n  // older\n{,}", &["--policy", &path], "at line 3"),
            (r#"{"lifecyclePolicyText": "{}"}"#, &["--policy", &path], "is a reply of the API"),
        ] {
            std::fs::write(&path, content).unwrap();
            let error = execute_line(&node, &[&["lifecycle", "set", "ab"], options].concat()).await.unwrap_err();
            assert!(error.chain().contains(cause), "{}", error.chain());
        }
        assert_eq!(node.calls().len(), 0);
    }

    #[tokio::test]
    async fn a_run_prints_its_counts() {
        let node = FakeNode::start(&[(200, r#"{"expired": 3, "archived": 1}"#)]).await;
        let report = execute_line(&node, &["lifecycle", "run", "ab"]).await.unwrap();
        assert_eq!(report.text, "expired 3, archived 1\n");
    }
}
