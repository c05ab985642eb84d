//! Decides what happens to the resources that have left a template.
//!
//! A prune deletes gates and Denies before the things that they protect. It therefore begins only if it can finish.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::flotilla::StackResource;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde_json::Value;

use super::{
    MAX_CONCURRENT_CALLS, TemplateError,
    evaluate::Scope,
    kind::{ResourceKind, policy},
    plan::{PlanStep, StackPlan, id},
    supplied,
};
use crate::{error::CliError, session::Session};

/// A resource that is not in the template, but belongs to the stack or to one of its resources.
pub(super) struct Orphan {
    pub(super) resource: StackResource,
    pub(super) action: OrphanAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OrphanAction {
    /// Delete the resource, because of `--prune`.
    Delete,
    /// Delete a policy that the template has taken from its user or role. This needs no `--prune`.
    Revoke,
    /// Remove the resource from the stack without deleting it. This applies if the template retains it, if it existed
    /// before the stack took it over, or if another stack has it now.
    Release,
    /// Keep the resource in the stack until an apply with `--prune`.
    AwaitPrune,
    /// Only report the resource, under `--drift`. It is a policy that was added by hand to a user or role of the stack.
    ReportAdded,
}

impl OrphanAction {
    pub(super) fn deletes(self) -> bool {
        matches!(self, Self::Delete | Self::Revoke)
    }
}

/// The values of `DeletionPolicy` and `UpdateReplacePolicy`. `RetainExceptOnCreate` differs from `Retain` only in a
/// rollback, which an apply never makes.
#[derive(PartialEq, Deserialize)]
enum Policy {
    Delete,
    Retain,
    RetainExceptOnCreate,
    Snapshot,
}

/// The occasions on which the template forbids a prune to delete a resource.
#[derive(Default)]
pub(super) struct Retention {
    pub(super) when_removed: bool,
    /// Whether the former resource stays when the template gives this one another name.
    when_replaced: bool,
}

impl Retention {
    /// Evaluates the policies of the template's resource `name`.
    pub(super) fn of(scope: &Scope<'_>, name: &str) -> Result<Self, TemplateError> {
        let Some(resource) = scope.template.resources.get(name) else { return Ok(Self::default()) };
        let retains = |attribute: &str, given: &Option<Value>| {
            let Some(value) = given.as_ref().map(|given| scope.value(given)).transpose()?.flatten() else {
                return Ok(false);
            };
            let invalid = |error| TemplateError::Invalid(format!("{attribute}: {error}"));
            Ok::<_, TemplateError>(Policy::deserialize(&value).map_err(invalid)? != Policy::Delete)
        };
        Ok(Self {
            when_removed: retains("DeletionPolicy", &resource.deletion_policy)?,
            when_replaced: retains("UpdateReplacePolicy", &resource.update_replace_policy)?,
        })
    }
}

/// Returns those of the `known` resources that the steps no longer have.
pub(super) fn find_orphans(
    known: &[StackResource],
    groups: &[Vec<PlanStep>],
    (scope, enabled): (&Scope<'_>, &BTreeMap<String, &'static ResourceKind>),
    prune: bool,
) -> Vec<Orphan> {
    let wanted = BTreeSet::from_iter(groups.iter().flatten().map(|step| id(&step.resource)));
    let gone = Vec::from_iter(known.iter().filter(|it| !wanted.contains(&id(it)) && !supplied::is_entry(it)));
    let gone_ids = BTreeSet::from_iter(gone.iter().map(|it| id(it)));
    let fate = |resource: &StackResource| {
        let declared = enabled.get(&resource.logical_id);
        let is_revoked = policy::holder_of(resource).is_some_and(|holder| match declared {
            // A renamed user or role keeps its former self whole until the prune.
            Some(kind) if kind.name == holder.0 => !gone_ids.contains(&holder),
            Some(kind) if kind.has_child_kind(&resource.resource_type) => true,
            _ => wanted.contains(&holder) && !resource.retain && !resource.adopted,
        });
        let is_replaced_and_kept =
            declared.is_some() && Retention::of(scope, &resource.logical_id).map_or(true, |it| it.when_replaced);
        match prune {
            _ if is_revoked => OrphanAction::Revoke,
            false => OrphanAction::AwaitPrune,
            true if resource.retain || resource.adopted || is_replaced_and_kept => OrphanAction::Release,
            true => OrphanAction::Delete,
        }
    };
    gone.into_iter().map(|resource| Orphan { resource: resource.clone(), action: fate(resource) }).collect()
}

/// Takes back the revocations of policies that restrain a user or role which has left its template. Such a one keeps
/// its keys and its own policies until the prune, so it would otherwise gain access.
pub(super) async fn keep_restraints(plans: &mut [StackPlan], prune: bool, session: &Session) -> Result<(), CliError> {
    let orphans = plans.iter().flat_map(|plan| &plan.orphans).filter(|it| it.action != OrphanAction::Release);
    let leaving = BTreeSet::from_iter(orphans.map(|it| id(&it.resource)));
    let revoked = plans.iter().flat_map(|plan| with_action(&plan.orphans, |it| it == OrphanAction::Revoke));
    let revoked = Vec::from_iter(revoked.map(|it| it.physical_id.clone()));
    for orphan in plans.iter_mut().flat_map(|plan| &mut plan.orphans) {
        if orphan.action == OrphanAction::Revoke
            && policy::holder_of(&orphan.resource).is_some_and(|holder| leaving.contains(&holder))
            && policy::may_restrain(session, &orphan.resource.physical_id, &revoked).await?
        {
            orphan.action = if prune { OrphanAction::Delete } else { OrphanAction::AwaitPrune };
        }
    }
    Ok(())
}

pub(super) fn with_action(orphans: &[Orphan], is_chosen: impl Fn(OrphanAction) -> bool) -> Vec<&StackResource> {
    orphans.iter().filter(|orphan| is_chosen(orphan.action)).map(|orphan| &orphan.resource).collect()
}

/// Returns a sentence for each reason why the prune must not begin.
pub(super) async fn obstacles(plans: &[StackPlan], session: &Session) -> Result<Vec<String>, CliError> {
    let pruned = &Vec::from_iter(plans.iter().flat_map(|plan| with_action(&plan.orphans, OrphanAction::deletes)));
    let checks = pruned.iter().filter_map(|resource| {
        let StackResource { logical_id, resource_type, physical_id, .. } = resource;
        let check = ResourceKind::find(resource_type)?.handler.obstacles(session, resource, pruned);
        Some(async move {
            let found = match check.await {
                // A caller may have the permission to delete what it cannot list.
                Err(error) if error.is_not_found() || error.is_access_denied() => Vec::new(),
                found => found?,
            };
            Ok(Vec::from_iter(found.iter().map(|why| format!("{logical_id} ({resource_type} {physical_id}) {why}"))))
        })
    });
    stream::iter(Vec::from_iter(checks)).buffered(MAX_CONCURRENT_CALLS).try_concat().await
}
