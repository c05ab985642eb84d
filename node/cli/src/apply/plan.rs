//! Compares the templates with the cluster and plans the changes. Nothing in this module modifies the cluster.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::flotilla::{GetStack, GetStackInput, StackResource};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::Value;

use super::{
    ApplyOptions, MAX_CONCURRENT_CALLS, TemplateError,
    evaluate::{Attributes, DeployContext, EvaluationState, ResourceAttributes, Scope, is_known, plain},
    kind::{CDK_INTERNAL_TYPES, DesiredResource, KINDS, LiveResource, ResourceKind, registry},
    order, parameter,
    property::{Change, Difference, Properties, differences},
    prune::{Orphan, OrphanAction, Retention, find_orphans, keep_restraints},
    resource::evaluate_resource,
    source::Stack,
    stacks::{contradictions, release_moved_resources, resources_of_others},
    supplied::{self, Supplied},
    validate::validate,
};
use crate::{error::CliError, session::Session};

pub(super) const DELETION_POLICY: &str = "DeletionPolicy";

pub(super) struct Plan {
    pub(super) stacks: Vec<StackPlan>,
    /// The unsupported resource types that `--ignore-unknown` skipped.
    pub(super) ignored: BTreeSet<String>,
}

pub(super) struct StackPlan {
    pub(super) stack: Stack,
    /// The version of the stack's resource list, as stored in the cluster. Updates send it along, so that a concurrent
    /// apply is detected.
    pub(super) version: u64,
    pub(super) known: Vec<StackResource>,
    pub(super) supplied: Supplied,
    /// The steps in dependency order. Steps in the same group do not depend on each other.
    pub(super) groups: Vec<Vec<PlanStep>>,
    pub(super) orphans: Vec<Orphan>,
    pub(super) resource_attributes: BTreeMap<String, ResourceAttributes>,
}

/// The planned action for one resource of the template.
pub(super) struct PlanStep {
    pub(super) kind: &'static ResourceKind,
    /// The record that the cluster stores to remember that this resource belongs to the stack.
    pub(super) resource: StackResource,
    /// The record that an earlier apply has stored, if any.
    pub(super) recorded: Option<StackResource>,
    pub(super) wanted: Properties,
    pub(super) live: Option<LiveResource>,
    /// Whether the stack adopts the resource: it already exists, but does not belong to this stack yet.
    pub(super) adopts: bool,
    pub(super) action: Action,
    pub(super) differences: Vec<Difference>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Keep,
    Create,
    Update,
    Replace,
}

/// The resources that exist in the cluster, by type name and then by id. Only types that appear in the templates are
/// included.
type LiveResources = BTreeMap<&'static str, BTreeMap<String, LiveResource>>;

impl Plan {
    /// Returns the number of resources to create, update, replace or delete.
    pub(super) fn changes(&self) -> u64 {
        let steps = self.stacks.iter().flat_map(|plan| plan.groups.iter().flatten());
        let gone = self.stacks.iter().flat_map(|plan| &plan.orphans);
        let steps = steps.filter(|step| step.action != Action::Keep).count();
        (steps + gone.filter(|gone| gone.action.deletes()).count()) as u64
    }
}

/// Builds the plan for all stacks.
///
/// # Errors
/// Fails with a list of everything in the templates that cannot be applied, or if a call to the node fails.
pub(super) async fn plan(
    stacks: Vec<Stack>,
    context: &DeployContext,
    options: &ApplyOptions,
    session: &Session,
) -> Result<Plan, CliError> {
    if let Some(name) =
        context.parameters.keys().find(|name| stacks.iter().all(|stack| !stack.template.parameters.contains_key(*name)))
    {
        return Err(TemplateError::NoParameter(name.clone()).into());
    }
    let mut planner =
        Planner { context, options, imports: BTreeMap::new(), problems: Vec::new(), ignored: BTreeSet::new() };
    let enabled = stacks.iter().map(|stack| planner.enabled_resources(stack)).collect::<Result<Vec<_>, _>>()?;
    planner.check()?;
    let cluster = read_cluster(&enabled, session).await?;
    let mut plans = Vec::new();
    for (stack, enabled) in stacks.into_iter().zip(enabled) {
        let record = session.call::<GetStack>(&GetStackInput { stack_name: stack.name.clone() }).await?;
        plans.push(planner.plan_stack(stack, &enabled, &cluster, record.version, record.resources)?);
    }
    planner.problems.extend(contradictions(&plans));
    planner.check()?;
    for plan in &mut plans {
        let steps = plan.groups.iter_mut().flatten();
        let complete = steps.filter_map(|step| {
            let live = step.live.as_mut()?;
            Some(step.kind.handler.fetch_details(session, &step.wanted, live))
        });
        stream::iter(complete.collect::<Vec<_>>()).buffer_unordered(MAX_CONCURRENT_CALLS).try_collect::<()>().await?;
        supplied::hide(plan, &context.account, session).await?;
        plan.groups.iter_mut().flatten().for_each(|step| planner.compare(step));
        hide_no_echo_values(plan, context);
    }
    planner.check()?;
    match options.drift {
        true => reduce_to_drift(&mut plans, &cluster, session).await?,
        false => {
            release_moved_resources(&mut plans, session).await?;
            keep_restraints(&mut plans, options.prune, session).await?;
        }
    }
    Ok(Plan { stacks: plans, ignored: planner.ignored })
}

/// Keeps secret (`NoEcho`) parameters out of the printed plan. If a property's new value contains one, both its new and
/// its old value are masked.
fn hide_no_echo_values(plan: &mut StackPlan, context: &DeployContext) {
    let mut hidden = Vec::new();
    for (name, declared) in &plan.stack.template.parameters {
        if declared.no_echo.as_ref().is_some_and(|flag| plain(flag).eq_ignore_ascii_case("true"))
            && let Ok(value) = parameter::value(name, declared, context.parameters.get(name).map(String::as_str))
        {
            hidden.extend(
                value.as_array().map_or_else(|| vec![plain(&value)], |items| items.iter().map(plain).collect()),
            );
        }
    }
    hidden.retain(|text| !text.is_empty());
    for difference in plan.groups.iter_mut().flatten().flat_map(|step| &mut step.differences) {
        difference.hide(&hidden);
    }
}

async fn read_cluster(
    enabled: &[BTreeMap<String, &'static ResourceKind>],
    session: &Session,
) -> Result<LiveResources, CliError> {
    let mut cluster = LiveResources::new();
    for kind in KINDS {
        let is_requested = |enabled: &&ResourceKind| enabled.name == kind.name || enabled.has_child_kind(kind.name);
        if enabled.iter().flat_map(BTreeMap::values).any(is_requested) {
            cluster.insert(kind.name, kind.handler.list(session).await?);
        }
    }
    Ok(cluster)
}

/// Keeps the steps of the resources that an earlier apply recorded, and finds the children that no stack has recorded.
async fn reduce_to_drift(plans: &mut [StackPlan], cluster: &LiveResources, session: &Session) -> Result<(), CliError> {
    let mut recorded = BTreeSet::from_iter(plans.iter().flat_map(|plan| &plan.known).map(id));
    for StackPlan { groups, known, orphans, .. } in plans.iter_mut() {
        for group in groups.iter_mut() {
            group.retain(|step| known.iter().any(|known| is_same(&step.resource, known)));
        }
        let found = groups.iter().flatten().flat_map(|step| children(step, cluster));
        *orphans = found.filter(|it| !recorded.contains(&id(&it.resource))).collect();
    }
    if plans.iter().any(|plan| !plan.orphans.is_empty()) {
        recorded.extend(resources_of_others(plans, session).await?.into_keys());
        plans.iter_mut().for_each(|plan| plan.orphans.retain(|it| !recorded.contains(&id(&it.resource))));
    }
    Ok(())
}

/// Returns the children that the resource of `step` has in the cluster.
fn children(step: &PlanStep, cluster: &LiveResources) -> Vec<Orphan> {
    let handler = step.kind.handler;
    let Some((kind, start)) = handler.child_kind().zip(handler.child_id_start(&step.resource.physical_id)) else {
        return Vec::new();
    };
    let ids = cluster.get(kind.name).into_iter().flat_map(BTreeMap::keys).filter(|id| id.starts_with(&start));
    let child = |id: &String| StackResource {
        resource_type: kind.name.to_owned(),
        physical_id: id.clone(),
        ..step.resource.clone()
    };
    ids.map(|id| Orphan { resource: child(id), action: OrphanAction::ReportAdded }).collect()
}

struct Planner<'a> {
    context: &'a DeployContext,
    options: &'a ApplyOptions,
    /// The values that earlier stacks export, by export name.
    imports: BTreeMap<String, Value>,
    problems: Vec<String>,
    ignored: BTreeSet<String>,
}

impl Planner<'_> {
    fn check(&mut self) -> Result<(), TemplateError> {
        let problems = std::mem::take(&mut self.problems);
        if problems.is_empty() { Ok(()) } else { Err(TemplateError::Unsupported(problems)) }
    }

    /// Validates the template, and returns a map from each resource's logical id to its kind. A resource is left out if
    /// its `Condition` is false.
    fn enabled_resources(&mut self, stack: &Stack) -> Result<BTreeMap<String, &'static ResourceKind>, TemplateError> {
        let scope = Scope {
            context: self.context,
            stack: &stack.name,
            template: &stack.template,
            resources: BTreeMap::new(),
            imports: &self.imports,
            state: EvaluationState::default(),
        };
        validate(&scope).map_err(|error| error.within(format!("stack {}", stack.name)))?;
        let mut enabled = BTreeMap::new();
        for (name, resource) in &stack.template.resources {
            let kind = resource.kind.as_str();
            if CDK_INTERNAL_TYPES.contains(&kind) || !scope.is_enabled(resource.condition.as_deref())? {
                continue;
            }
            match ResourceKind::find(kind) {
                Some(kind) => {
                    enabled.insert(name.clone(), kind);
                }
                None if self.options.ignore_unknown => {
                    self.ignored.insert(kind.to_owned());
                }
                None => self.problems.push(format!(
                    "{name} of stack {}: the type {kind} is not supported; --ignore-unknown skips it",
                    stack.name
                )),
            }
        }
        Ok(enabled)
    }

    fn plan_stack(
        &mut self,
        stack: Stack,
        enabled: &BTreeMap<String, &'static ResourceKind>,
        cluster: &LiveResources,
        version: u64,
        known: Vec<StackResource>,
    ) -> Result<StackPlan, TemplateError> {
        let names = enabled.keys().map(String::as_str).collect();
        let mut scope = Scope {
            context: self.context,
            stack: &stack.name,
            template: &stack.template,
            resources: BTreeMap::new(),
            imports: &self.imports,
            state: EvaluationState::default(),
        };
        let mut groups = Vec::new();
        let mut taken: BTreeMap<ResourceId, &str> = BTreeMap::new();
        let registry_policy = cluster.get(registry::POLICY.name).and_then(|live| live.values().next());
        for group in order::groups(&stack.template, &names, &order::Circumstances::find(&scope, registry_policy))? {
            let (mut parents, mut children) = (Vec::new(), Vec::new());
            for name in group {
                let Some(kind) = enabled.get(name).copied() else { continue };
                let place = format!("{name} of stack {}", stack.name);
                let known = match steps(&scope, name, kind, cluster, &known) {
                    Ok((steps, attributes)) => {
                        for step in steps {
                            let is_child = kind.has_child_kind(step.kind.name);
                            match taken.insert(id(&step.resource), name) {
                                // A template may attach the same managed policy twice: once in the policy's definition,
                                // and once in the user's or role's. That is not a conflict.
                                Some(_) if is_child && step.wanted.is_empty() => {}
                                Some(other) => {
                                    return Err(TemplateError::DuplicateResource(other.to_owned(), name.to_owned())
                                        .within(place));
                                }
                                None if is_child => children.push(step),
                                None => parents.push(step),
                            }
                        }
                        attributes
                    }
                    // Record the problems and continue, so that resources that refer to this one are checked too.
                    Err(TemplateError::Unsupported(problems)) => {
                        let problem = |problem| format!("{place} ({}): {problem}", kind.name);
                        self.problems.extend(problems.into_iter().map(problem));
                        Attributes::new()
                    }
                    Err(error) => return Err(error.within(place)),
                };
                scope.resources.insert(name.to_owned(), ResourceAttributes { known, names: kind.attributes });
            }
            groups.push(parents);
            groups.push(children);
        }
        // Skip the exports if there were problems, because the outputs may refer to resources that could not be
        // evaluated.
        let exports = if self.problems.is_empty() { scope.exports()? } else { BTreeMap::new() };
        let orphans = find_orphans(&known, &groups, (&scope, enabled), self.options.prune);
        let resource_attributes = scope.resources;
        self.imports.extend(exports);
        Ok(StackPlan { stack, version, supplied: supplied::read(&known), known, groups, orphans, resource_attributes })
    }

    fn compare(&mut self, step: &mut PlanStep) {
        let mut problem = |what: &dyn std::fmt::Display| {
            let StackResource { logical_id, resource_type, .. } = &step.resource;
            self.problems.push(format!("{logical_id} ({resource_type}): {what}"));
        };
        if step.wanted.values().all(is_known)
            && let Err(error) = step.kind.handler.check(&step.resource.physical_id, &step.wanted)
        {
            problem(&error);
        }
        let live = step.live.as_ref().map(|live| &live.properties);
        step.differences = differences(step.kind.properties, &step.wanted, live.unwrap_or(&Properties::new()));
        // Ignore the property that identifies the resource, such as its name. The resource was found by that property,
        // so any difference in it is only one of spelling.
        step.differences.retain(|difference| Some(difference.property) != step.kind.identity.property());
        if live.is_none() {
            step.action = Action::Create;
            // For a new resource, show only the properties that the template sets.
            step.differences.retain(|difference| step.wanted.contains_key(difference.property));
            return;
        }
        step.differences.extend(step.recorded.iter().flat_map(|recorded| changed_marks(recorded, &step.resource)));
        if step.differences.is_empty() {
            return;
        }
        step.action = Action::Update;
        for difference in &step.differences {
            let property = step.kind.properties.iter().find(|property| property.name == difference.property);
            match property.map(|property| property.change) {
                Some(Change::Replaces) => step.action = Action::Replace,
                Some(Change::OnlySet) if difference.to.is_null() => step.action = Action::Replace,
                Some(Change::Never) => problem(&format!(
                    "{} of '{}' is {} and can only be changed by replacing the resource, which would lose \
                     its contents",
                    difference.property, step.resource.physical_id, difference.from
                )),
                _ => {}
            }
        }
    }
}

/// Returns the changes of what a prune may do with a resource. Only the stack's record holds them.
fn changed_marks(recorded: &StackResource, planned: &StackResource) -> impl Iterator<Item = Difference> {
    let policy = |resource: &StackResource| Value::from(if resource.retain { "Retain" } else { "Delete" });
    let marks = [
        Difference { property: DELETION_POLICY, from: policy(recorded), to: policy(planned) },
        Difference { property: "EmptyOnDelete", from: recorded.force.into(), to: planned.force.into() },
    ];
    marks.into_iter().filter(|mark| mark.from != mark.to)
}

/// Plans the steps that apply the template's resource `name`. A step for a resource that already exists includes that
/// resource's current state, taken from `cluster`.
///
/// Also returns the resource's attributes, such as its ARN, as far as they are known before the plan runs.
///
/// # Errors
/// `Unsupported` if the template sets a property that this kind of resource does not have.
fn steps(
    scope: &Scope<'_>,
    name: &str,
    kind: &'static ResourceKind,
    cluster: &LiveResources,
    known: &[StackResource],
) -> Result<(Vec<PlanStep>, Attributes), TemplateError> {
    let retain = Retention::of(scope, name)?.when_removed;
    let desired = evaluate_resource(scope, name, kind)?;
    let mut attributes = kind.handler.predict_attributes(scope.context, &desired);
    let step = |DesiredResource { kind, id, wanted }: DesiredResource| {
        let is_assigned = |known: &&StackResource| {
            kind.has_assigned_ids() && known.resource_type == kind.name && known.logical_id == name
        };
        let id = known.iter().find(is_assigned).map_or(id, |known| known.physical_id.clone());
        let live = cluster.get(kind.name).and_then(|live| live.get(&id)).cloned();
        let before = known.iter().find(|known| known.resource_type == kind.name && known.physical_id == id);
        let adopts = live.as_ref().is_some_and(|live| !kind.handler.is_unset(live)) && before.is_none();
        let resource = StackResource {
            logical_id: name.to_owned(),
            resource_type: kind.name.to_owned(),
            physical_id: id,
            retain,
            adopted: before.map_or(adopts, |before| before.adopted),
            force: wanted.get("EmptyOnDelete").and_then(Value::as_bool).unwrap_or_default(),
        };
        let recorded = before.cloned();
        PlanStep { kind, resource, recorded, wanted, live, adopts, action: Action::Keep, differences: Vec::new() }
    };
    let steps: Vec<PlanStep> = kind.handler.expand(scope.context, desired)?.into_iter().map(step).collect();
    let parents = steps.iter().filter(|step| !kind.has_child_kind(step.kind.name));
    attributes.extend(parents.filter_map(|step| step.live.as_ref()).flat_map(|live| live.attributes.clone()));
    Ok((steps, attributes))
}

/// Returns whether two entries are the same cluster resource, regardless of their logical ids.
fn is_same(one: &StackResource, other: &StackResource) -> bool {
    (&one.resource_type, &one.physical_id) == (&other.resource_type, &other.physical_id)
}

/// The unique key of a resource: its type and its physical id.
pub(super) type ResourceId = (String, String);

pub(super) fn id(resource: &StackResource) -> ResourceId {
    (resource.resource_type.clone(), resource.physical_id.clone())
}
