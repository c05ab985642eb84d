//! `flotilla lifecycle` for a whole prefix.

use flotilla_aws::{
    ErrorCode,
    ecr::{DescribeRepositoryCreationTemplates, DescribeRepositoryCreationTemplatesInput},
    flotilla::{
        DeletePrefixLifecycleInput, DeletePrefixLifecyclePolicy, ListRepositorySummaries, ListRepositorySummariesInput,
        OWN_POLICIES_EXIST, OwnPolicies, PrefixLifecycleInput, PrefixLifecycleOutput, PrefixLifecyclePreview,
        PreviewPrefixLifecycleInput, PreviewPrefixLifecyclePolicy, PutPrefixLifecyclePolicy, RunLifecycle,
        RunLifecycleInput, RunLifecycleOutput,
    },
};
use flotilla_base::{ByteLen, count};
use serde_json::json;

use super::{LifecycleCommand, indented};
use crate::{
    Progress, ProgressUpdate,
    error::CliError,
    output::{facts, table},
    session::{Report, Session, WARNING},
    settings::Environment,
};

/// The time between two reports of a preview's progress.
const PROGRESS_MILLIS: u64 = 2_000;

pub(super) async fn run(
    command: LifecycleCommand,
    prefix: String,
    session: &Session,
    environment: &Environment,
) -> Result<Report, CliError> {
    let label = if prefix == "ROOT" { prefix.clone() } else { format!("{prefix}/") };
    match command {
        LifecycleCommand::Update { policy, own, .. } => {
            let (lifecycle_policy_text, own_policies) = (policy.text(environment)?, own.choice());
            let input = PrefixLifecycleInput { prefix, lifecycle_policy_text, own_policies };
            let output = session.call_patiently::<PutPrefixLifecyclePolicy>(&input).await.map_err(explain)?;
            let text = format!(
                "{label} has a new lifecycle policy, which the cluster applies within an hour\n{}",
                changes(&output, own_policies)
            );
            Ok(with_notes(session.report(&output, || text), &output))
        }
        LifecycleCommand::Preview { policy, own, .. } => {
            let (lifecycle_policy_text, own_policies) = (policy.text(environment)?, own.choice());
            let input = PrefixLifecycleInput { prefix, lifecycle_policy_text, own_policies };
            follow_preview(input.into(), session).await
        }
        LifecycleCommand::Show { .. } => {
            let input = DescribeRepositoryCreationTemplatesInput { prefixes: Some(vec![prefix]), ..Default::default() };
            let mut found = session.call::<DescribeRepositoryCreationTemplates>(&input).await?;
            let text = found.repository_creation_templates.pop().and_then(|template| template.lifecycle_policy);
            let none = format!(
                "the prefix {label} has no lifecycle policy for new repositories; `flotilla lifecycle preview --prefix \
                 {label}` shows what expires in the existing ones"
            );
            let text = text.ok_or(CliError::Outcome(none))?;
            Ok(session.report(&json!({"prefix": label, "lifecyclePolicyText": text}), || indented(&text)))
        }
        LifecycleCommand::Delete { .. } => {
            let input = DeletePrefixLifecycleInput { prefix };
            let output = session.call_patiently::<DeletePrefixLifecyclePolicy>(&input).await.map_err(explain)?;
            let text = format!("deleted the lifecycle policy of {label}\n{}", changes(&output, None));
            Ok(with_notes(session.report(&output, || text), &output))
        }
        LifecycleCommand::Run { .. } => run_each(prefix, session).await,
    }
}

async fn follow_preview(mut input: PreviewPrefixLifecycleInput, session: &Session) -> Result<Report, CliError> {
    let mut progress = Progress::new();
    input.max_wait_millis = Some(PROGRESS_MILLIS);
    loop {
        let found = session.call::<PreviewPrefixLifecyclePolicy>(&input).await.map_err(explain)?;
        if found.preview_id.is_none() {
            return Ok(with_notes(session.report(&found, || preview(&found, input.own_policies)), &found.change));
        }
        let fraction = Some((found.examined_repositories, found.change.repositories)).filter(|(_, all)| *all > 0);
        progress.show(&ProgressUpdate { text: "examining the repositories".to_owned(), fraction, seconds_left: None });
        input.preview_id = found.preview_id;
    }
}

/// Runs the policy of each repository that the caller sees. After a failure, it still reports what has been done.
async fn run_each(prefix: String, session: &Session) -> Result<Report, CliError> {
    let input = ListRepositorySummariesInput { prefix: Some(prefix), ..Default::default() };
    let (mut all, mut ran, mut outcome) = (RunLifecycleOutput::default(), 0, Ok(()));
    for summary in session.call_all::<ListRepositorySummaries>(input).await?.repositories {
        let input = RunLifecycleInput { repository_name: summary.repository.repository_name };
        match session.call_patiently::<RunLifecycle>(&input).await {
            Ok(output) => {
                all.expired += output.expired;
                all.archived += output.archived;
                ran += 1;
            }
            Err(error) if error.is_not_found() => {}
            Err(error) => {
                outcome = Err(error);
                break;
            }
        }
    }
    let text = format!("expired {}, archived {} in {}\n", all.expired, all.archived, count(ran, "repository"));
    Ok(Report { outcome, ..session.report(&all, || text) })
}

fn explain(error: CliError) -> CliError {
    match error.service_code() {
        Some(OWN_POLICIES_EXIST) => CliError::Outcome(format!("{}\nadd --keep-own or --replace-own", error.chain())),
        Some(code) if code == ErrorCode::UNKNOWN_OPERATION.0 => {
            CliError::Outcome("this node runs an older release, which has no lifecycle policies for prefixes".into())
        }
        _ => error,
    }
}

fn with_notes(mut report: Report, change: &PrefixLifecycleOutput) -> Report {
    report.notes.extend(change.notes.iter().cloned());
    report.notes.extend(change.warnings.iter().map(|warning| format!("{WARNING}{warning}")));
    report
}

fn changes(change: &PrefixLifecycleOutput, own: Option<OwnPolicies>) -> String {
    facts(change_facts(change, own))
}

fn change_facts(change: &PrefixLifecycleOutput, own: Option<OwnPolicies>) -> [(&'static str, Option<String>); 2] {
    let own = if own == Some(OwnPolicies::Replace) { "own policy replaced" } else { "own policy kept" };
    let changed = format!("{} of {}", change.changed_repositories, count(change.repositories, "repository"));
    [("policy changes in", Some(changed)), (own, (change.own_policy_count > 0).then(|| change.own_policy_list()))]
}

fn preview(found: &PrefixLifecyclePreview, own: Option<OwnPolicies>) -> String {
    let size = |bytes: u64, about: &str| (bytes > 0).then(|| format!("{}, {about}", ByteLen(bytes)));
    let is_cut = found.affected_count > found.affected.len() as u64;
    let totals = facts(change_facts(&found.change, own).into_iter().chain([
        ("would expire", Some(count(found.expired, "image"))),
        ("would archive", (found.archived > 0).then(|| count(found.archived, "image"))),
        (
            if found.may_free_more { "would free at least" } else { "would free" },
            Some(ByteLen(found.freed_bytes).to_string()),
        ),
        ("of which cached", size(found.cached_bytes, "which may have been evicted already")),
        ("would not free", size(found.shared_bytes, "which other images need").filter(|_| !found.may_free_more)),
        ("listed", is_cut.then(|| format!("{} of {} repositories", found.affected.len(), found.affected_count))),
    ]));
    let rows =
        found.affected.iter().map(|it| [it.repository_name.clone(), it.expired.to_string(), it.archived.to_string()]);
    if found.affected.is_empty() { totals } else { table(["REPOSITORY", "EXPIRE", "ARCHIVE"], rows) + "\n" + &totals }
}
