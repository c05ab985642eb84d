//! `flotilla apply`: configures the cluster from CloudFormation templates, including the output of `cdk synth`. The
//! command reads the templates, reads the cluster, builds a plan, and then shows or executes the plan.
//!
//! Invariants:
//! - Nothing is changed unless everything in the templates can be applied.
//! - `--prune` deletes only resources that an earlier apply of the same stack created.
//! - `--prune` never deletes a resource that a template marked as retained, nor the key of a repository that stays.
//! - Without `--prune`, the only deletion is of a policy that was removed from a user or role in the template.

mod error;
mod evaluate;
mod execute;
mod kind;
mod order;
mod parameter;
mod pattern;
mod plan;
mod property;
mod prune;
mod resource;
mod short_form;
mod show;
mod source;
mod stacks;
mod supplied;
mod template;
#[cfg(test)]
mod tests;
mod validate;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use clap::Args;
use flotilla_aws::{
    ecr::SIGNING_RULE_WARNING,
    flotilla::{DescribeRemotes, DescribeRemotesInput},
    other_accounts,
    sts::{GetCallerIdentity, GetCallerIdentityInput},
};

pub use self::error::TemplateError;
use self::{
    evaluate::DeployContext,
    execute::Executor,
    plan::{Plan, StackPlan},
    property::Shape,
    show::{PlanReport, stack},
};
use crate::{
    error::CliError,
    output::progress::Progress,
    session::{Report, Session, WARNING},
    settings::Environment,
};

/// Maximum number of concurrent API calls. This is enough for a node to batch many calls into one Raft log entry, and
/// far below the number of connections that a node allows per client.
const MAX_CONCURRENT_CALLS: usize = 32;

#[derive(Args, Clone, Debug, Default)]
pub struct ApplyOptions {
    /// Template in JSON or YAML, a cdk.out folder, or - for standard input. May be repeated
    #[arg(short, long, value_name = "FILE", required = true, num_args = 1..)]
    pub file: Vec<PathBuf>,
    /// Value of a parameter of the templates. May be repeated
    #[arg(short, long, value_name = "NAME=VALUE")]
    pub parameter: Vec<String>,
    /// For one template: the name to give its stack; default: the file's name. For several: which stack to apply
    #[arg(long, value_name = "NAME")]
    pub stack: Option<String>,
    /// Show what would be done, but do not do it
    #[arg(long)]
    pub dry_run: bool,
    /// Show which applied resources were changed or deleted outside of apply, but do not restore them
    #[arg(long, conflicts_with_all = ["dry_run", "prune"])]
    pub drift: bool,
    /// With --dry-run or --drift: exit with 2 if there is something to do, and with 1 for any error
    #[arg(long)]
    pub exit_code: bool,
    /// Also delete resources that this stack created earlier but that are no longer in the template
    #[arg(long)]
    pub prune: bool,
    /// Skip types of resources that are not supported
    #[arg(long)]
    pub ignore_unknown: bool,
}

pub(crate) async fn run(
    options: ApplyOptions,
    session: &Session,
    environment: &Environment,
) -> Result<Report, CliError> {
    if options.exit_code && !options.dry_run && !options.drift {
        return Err(CliError::Usage("--exit-code requires --dry-run or --drift".into()));
    }
    let applied = apply(&options, session, environment).await;
    // With `--exit-code`, code 2 means only "there are changes". Every error exits with 1, including an unreachable
    // node.
    applied.map_err(|error| if options.exit_code { CliError::Outcome(error.chain()) } else { error })
}

async fn apply(options: &ApplyOptions, session: &Session, environment: &Environment) -> Result<Report, CliError> {
    let stacks = source::read(&options.file, options.stack.as_deref(), environment)?;
    let context = DeployContext {
        parameters: parameters(&options.parameter)?,
        account: session.call::<GetCallerIdentity>(&GetCallerIdentityInput {}).await?.account,
        region: session.client.region().to_owned(),
    };
    let mut plan = plan::plan(stacks, &context, options, session).await?;
    let mut warnings = remote_warnings(&plan, &context.account, session).await;
    warnings.extend(stacks::overlap_warnings(&plan.stacks, session).await);
    for StackPlan { stack, .. } in &plan.stacks {
        let unknown = stack.template.unknown_sections();
        warnings.extend(unknown.map(|name| format!("{WARNING}stack '{}' has the unknown section {name}", stack.name)));
    }
    if options.dry_run {
        let obstacles = prune::obstacles(&plan.stacks, session).await?.into_iter();
        warnings.extend(obstacles.map(|why| format!("{WARNING}nothing will be pruned while {why}")));
    }
    let mut report = if options.drift {
        let mut report = preview(&plan, options, session, "the cluster differs from the templates");
        let unknown = plan.stacks.iter().filter(|it| it.version == 0).map(|it| &it.stack.name);
        report
            .notes
            .extend(unknown.map(|name| format!("{WARNING}stack '{name}' was never applied, so nothing was checked")));
        report
    } else if options.dry_run {
        preview(&plan, options, session, "there are changes to apply")
    } else {
        execute(&mut plan, &context, session).await
    };
    // The stacks' own users and roles exist only now.
    report.notes.extend(policy_warnings(&plan, &context.account, session).await);
    report.notes.extend(warnings);
    if !plan.ignored.is_empty() {
        let ignored: Vec<String> = plan.ignored.into_iter().collect();
        report.notes.push(format!("skipped unsupported resource types: {}", ignored.join(", ")));
    }
    Ok(report)
}

/// Returns the warnings about the templates' policies and signing rules. `own` is the cluster's account.
async fn policy_warnings(plan: &Plan, own: &str, session: &Session) -> Vec<String> {
    let mut warnings = Vec::new();
    for step in plan.stacks.iter().flat_map(|stack| stack.groups.iter().flatten()) {
        if step.kind.name == "AWS::ECR::SigningConfiguration" && !step.wanted.is_empty() {
            warnings.push(format!("{WARNING}{}: {SIGNING_RULE_WARNING}", step.resource.logical_id));
        }
        let documents = step.kind.properties.iter().filter(|property| matches!(property.shape, Shape::Document));
        let policies = documents.filter_map(|property| step.wanted.get(property.name));
        for policy in Vec::from_iter(policies.map(ToString::to_string)) {
            let found = crate::access::policy::review(&policy, session)
                .await
                .into_iter()
                .chain(other_accounts::warning(&policy, own));
            warnings.extend(found.map(|text| format!("{WARNING}{}: {text}", step.resource.logical_id)));
        }
    }
    warnings
}

/// Returns a warning for each replication destination in the templates that has another account than `own`, and no
/// remote.
async fn remote_warnings(plan: &Plan, own: &str, session: &Session) -> Vec<String> {
    let steps = plan.stacks.iter().flat_map(|stack| stack.groups.iter().flatten());
    let rules = steps.filter_map(|step| step.wanted.get("ReplicationConfiguration")?["Rules"].as_array()).flatten();
    let destinations = rules.filter_map(|rule| rule["Destinations"].as_array()).flatten();
    let named = destinations.filter_map(|to| Some((to["RegistryId"].as_str()?, to["Region"].as_str()?)));
    let others: BTreeSet<_> = named.filter(|(account, _)| *account != own).collect();
    if others.is_empty() {
        return Vec::new();
    }
    let Ok(found) = session.call::<DescribeRemotes>(&DescribeRemotesInput {}).await else {
        return vec!["the remotes for the replication rules' other accounts could not be checked".to_owned()];
    };
    let is_served = |to: &(&str, &str)| found.remotes.iter().any(|it| (&*it.registry_id, &*it.region) == *to);
    let warning = |(account, region)| {
        format!(
            "{WARNING}nothing is replicated to account {account} in {region} until a remote stands for it: \
             `flotilla remote create NAME HOST --account {account} --region {region}`"
        )
    };
    others.into_iter().filter(|to| !is_served(to)).map(warning).collect()
}

fn preview(plan: &Plan, options: &ApplyOptions, session: &Session, changes_message: &str) -> Report {
    let shown = PlanReport { stacks: plan.stacks.iter().map(|plan| stack(plan, None)).collect() };
    let mut report = session.report(&shown, || shown.text());
    if options.exit_code && shown.has_changes() {
        report.outcome = Err(CliError::Changes(changes_message.to_owned()));
    }
    report
}

async fn execute(plan: &mut Plan, context: &DeployContext, session: &Session) -> Report {
    let total = plan.changes();
    let mut executor =
        Executor { session, context, progress: Progress::new(), done: 0, total, imports: BTreeMap::new() };
    let mut outcomes = Vec::new();
    let outcome = executor.execute(&mut plan.stacks, &mut outcomes).await;
    executor.progress.end();
    let shown =
        PlanReport { stacks: plan.stacks.iter().zip(&outcomes).map(|(plan, done)| stack(plan, Some(done))).collect() };
    let mut report = session.report(&shown, || shown.text());
    report.outcome = outcome;
    report
}

fn parameters(given: &[String]) -> Result<BTreeMap<String, String>, CliError> {
    let parameter = |text: &String| {
        let (name, value) =
            text.split_once('=').ok_or_else(|| CliError::Usage("write --parameter NAME=VALUE".into()))?;
        Ok((name.to_owned(), value.to_owned()))
    };
    given.iter().map(parameter).collect()
}
