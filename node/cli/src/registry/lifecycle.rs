use std::path::PathBuf;

use clap::Subcommand;
use flotilla_aws::{
    ecr::{
        GetLifecyclePolicyPreview, GetLifecyclePolicyPreviewInput, LifecyclePolicyPreviewResult,
        StartLifecyclePolicyPreview, StartLifecyclePolicyPreviewInput,
    },
    flotilla::{RunLifecycle, RunLifecycleInput},
};
use flotilla_base::Timestamp;

use crate::{
    error::CliError,
    files::input,
    output::{age, short_digest, table},
    session::{Report, Session, paged},
    settings::Environment,
};

#[derive(Subcommand, Clone, Debug)]
pub enum LifecycleCommand {
    /// Show which images a lifecycle policy would expire or archive; changes nothing
    Preview {
        /// Name of the repository
        repository: String,
        /// A policy to try instead of the repository's own
        #[arg(long, value_name = "FILE")]
        policy: Option<PathBuf>,
    },
    /// Apply the lifecycle policy of a repository now; the cluster does that every hour
    Run {
        /// Name of the repository
        repository: String,
    },
}

paged!(GetLifecyclePolicyPreview, preview_results);

pub(crate) async fn run(
    command: LifecycleCommand,
    session: &Session,
    environment: &Environment,
) -> Result<Report, CliError> {
    match command {
        LifecycleCommand::Preview { repository, policy } => {
            let read = |path: PathBuf| {
                input::file(&environment.path(&path), input::DOCUMENT_LIMIT)
                    .map_err(|source| CliError::ReadFile { path, source })
            };
            let lifecycle_policy_text = policy.map(read).transpose()?;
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
            let output = session.call::<RunLifecycle>(&RunLifecycleInput { repository_name: repository }).await?;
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
    async fn a_run_prints_its_counts() {
        let node = FakeNode::start(&[(200, r#"{"expired": 3, "archived": 1}"#)]).await;
        let report = execute_line(&node, &["lifecycle", "run", "ab"]).await.unwrap();
        assert_eq!(report.text, "expired 3, archived 1\n");
    }
}
