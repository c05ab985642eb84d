//! Compares a plan with the records of other stacks, because two stacks can name the same resource.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::flotilla::{GetStack, GetStackInput, ListStacks, ListStacksInput};

use super::{
    kind::policy,
    plan::{Action, PlanStep, ResourceId, StackPlan, id},
    prune::OrphanAction,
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

/// Returns a warning for each resource that the plans change, although another stack has applied it.
pub(super) async fn overlap_warnings(plans: &[StackPlan], session: &Session) -> Vec<String> {
    let is_changed = |step: &&PlanStep| matches!(step.action, Action::Update | Action::Replace);
    let changed = Vec::from_iter(steps(plans).map(|(_, step)| step).filter(is_changed));
    if changed.is_empty() {
        return Vec::new();
    }
    let others = resources_of_others(plans, session).await.unwrap_or_default();
    let warnings = changed.into_iter().filter_map(|PlanStep { resource, .. }| {
        let (name, stack) = (&resource.logical_id, others.get(&id(resource))?);
        Some(format!("{WARNING}{name} belongs to the stack {stack} too, whose next apply can undo this change"))
    });
    warnings.collect()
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
///
/// A user or role that the plans declare has moved to them with its policies. Otherwise the record that a renamed
/// file leaves behind would keep those policies forever.
pub(super) async fn resources_of_others(
    plans: &[StackPlan],
    session: &Session,
) -> Result<BTreeMap<ResourceId, String>, CliError> {
    let declared = BTreeSet::from_iter(steps(plans).map(|(_, step)| id(&step.resource)));
    let mut resources = BTreeMap::new();
    for other in session.call::<ListStacks>(&ListStacksInput {}).await?.stacks {
        if plans.iter().all(|plan| plan.stack.name != other.stack_name) {
            let input = GetStackInput { stack_name: other.stack_name };
            let record = session.call::<GetStack>(&input).await?.resources;
            let moved = BTreeSet::from_iter(record.iter().map(id).filter(|id| declared.contains(id)));
            let own = record.iter().filter(|it| policy::holder_of(it).is_none_or(|holder| !moved.contains(&holder)));
            resources.extend(own.map(|resource| (id(resource), input.stack_name.clone())));
        }
    }
    Ok(resources)
}
