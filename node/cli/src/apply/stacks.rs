//! Compares a plan with the records of other stacks, because two stacks can name the same resource.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::flotilla::{GetStack, GetStackInput, ListStacks, ListStacksInput};

use super::{
    kind::policy,
    plan::{Action, PlanStep, ResourceId, StackPlan, id},
    prune::{OrphanAction, with_action},
};
use crate::{
    error::CliError,
    session::{Session, WARNING},
};

fn steps(plans: &[StackPlan]) -> impl Iterator<Item = (&str, &PlanStep)> {
    plans.iter().flat_map(|plan| plan.groups.iter().flatten().map(|step| (plan.stack.name.as_str(), step)))
}

/// Returns a problem for each resource that two of the plans would set to different values.
pub(super) fn contradictions(plans: &[StackPlan]) -> Vec<String> {
    let (mut first, mut problems) = (BTreeMap::new(), Vec::new());
    for (stack, step) in steps(plans).filter(|(_, step)| !step.kind.has_assigned_ids()) {
        let (other_stack, other) = *first.entry(id(&step.resource)).or_insert((stack, step));
        if other.wanted != step.wanted {
            let (name, other) = (&step.resource.logical_id, &other.resource.logical_id);
            problems.push(format!(
                "{name} of stack {stack} and {other} of stack {other_stack} give one resource different properties"
            ));
        }
    }
    problems
}

/// Returns a warning for each other stack that has a resource which the plans adopt or change, or a policy that they
/// would otherwise remove. The records cannot tell a live stack from one that a renamed file has left behind.
pub(super) async fn overlap_warnings(plans: &[StackPlan], session: &Session) -> Vec<String> {
    let is_taken = |step: &&PlanStep| step.adopts || matches!(step.action, Action::Update | Action::Replace);
    let released = plans.iter().flat_map(|plan| with_action(&plan.orphans, |it| it == OrphanAction::Release));
    let mut concerned = Vec::from_iter(released.filter(|it| policy::holder_of(it).is_some()));
    concerned.extend(steps(plans).map(|(_, step)| step).filter(is_taken).map(|step| &step.resource));
    if concerned.is_empty() {
        return Vec::new();
    }
    let (others, mut examples) = (resources_of_others(plans, session).await.unwrap_or_default(), BTreeMap::new());
    for resource in concerned {
        if let Some(stack) = others.get(&id(resource)) {
            examples.entry(stack).or_insert(&resource.physical_id);
        }
    }
    let warning = |(stack, example)| {
        format!(
            "{WARNING}the stack {stack} has {example} too. Its resources and policies stay, and its next apply can \
             undo changes. If it is obsolete, first complete this apply, and only then apply an empty template to it \
             with --prune"
        )
    };
    examples.into_iter().map(warning).collect()
}

/// Prevents the deletion of resources that have moved from one stack to another. The old stack only stops listing such
/// a resource.
pub(super) async fn release_moved_resources(plans: &mut [StackPlan], session: &Session) -> Result<(), CliError> {
    if !plans.iter().flat_map(|plan| &plan.orphans).any(|gone| gone.action.deletes()) {
        return Ok(());
    }
    let mut wanted = BTreeSet::from_iter(resources_of_others(plans, session).await?.into_keys());
    wanted.extend(steps(plans).map(|(_, step)| id(&step.resource)));
    for gone in plans.iter_mut().flat_map(|plan| &mut plan.orphans) {
        if wanted.contains(&id(&gone.resource)) {
            gone.action = OrphanAction::Release;
        }
    }
    Ok(())
}

/// Returns the resources of the stacks that are not among `plans`, each with its stack.
pub(super) async fn resources_of_others(
    plans: &[StackPlan],
    session: &Session,
) -> Result<BTreeMap<ResourceId, String>, CliError> {
    let mut resources = BTreeMap::new();
    for other in session.call::<ListStacks>(&ListStacksInput {}).await?.stacks {
        if plans.iter().all(|plan| plan.stack.name != other.stack_name) {
            let input = GetStackInput { stack_name: other.stack_name };
            let record = session.call::<GetStack>(&input).await?.resources;
            resources.extend(record.iter().map(|resource| (id(resource), input.stack_name.clone())));
        }
    }
    Ok(resources)
}
