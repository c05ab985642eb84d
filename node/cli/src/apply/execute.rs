//! Executes a plan one group of resources at a time, with concurrent calls within a group.
//!
//! Execution stops at the first error. Calls that have already started are awaited, so that the report shows exactly
//! what was changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use flotilla_aws::flotilla::{DeleteStack, DeleteStackInput, PutStack, PutStackInput, StackResource};
use futures_util::{StreamExt, stream};
use serde_json::Value;

use super::{
    MAX_CONCURRENT_CALLS, TemplateError,
    evaluate::{Attributes, DeployContext, EvaluationState, Scope, is_known},
    kind::{DesiredResource, Pending, ResourceKind, Update, policy},
    plan::{Action, DELETION_POLICY, PlanStep, ResourceId, StackPlan, id},
    property::Properties,
    prune::{self, OrphanAction},
    resource::{evaluate_resource, stand_in},
    source::Stack,
    supplied,
};
use crate::{
    error::CliError,
    output::{progress, progress::Progress},
    session::Session,
};

/// The result of applying one stack.
#[derive(Default)]
pub(super) struct StackOutcome {
    /// The resources that were created, updated or replaced.
    pub(super) changed: BTreeSet<ResourceId>,
    /// The resources whose call failed and that may be partly changed.
    maybe_changed: BTreeSet<ResourceId>,
    deleted: Vec<StackResource>,
    pub(super) outputs: BTreeMap<String, String>,
}

impl StackOutcome {
    pub(super) fn is_deleted(&self, resource: &StackResource) -> bool {
        self.deleted.contains(resource)
    }
}

pub(super) struct Executor<'a> {
    pub(super) session: &'a Session,
    pub(super) context: &'a DeployContext,
    pub(super) progress: Progress,
    pub(super) done: u64,
    pub(super) total: u64,
    /// The values that earlier stacks export, by export name.
    pub(super) imports: BTreeMap<String, Value>,
}

impl Executor<'_> {
    /// Applies the stacks in order, and then prunes them together, because one may use or protect another one's
    /// resources. Adds an outcome for each stack that it has begun.
    pub(super) async fn execute(
        &mut self,
        plans: &mut [StackPlan],
        outcomes: &mut Vec<StackOutcome>,
    ) -> Result<(), CliError> {
        for plan in plans.iter_mut() {
            let mut done = StackOutcome::default();
            let applied = self.apply_stack(plan, &mut done).await;
            outcomes.push(done);
            applied?;
        }
        let obstacles = prune::obstacles(plans, self.session).await?;
        if !obstacles.is_empty() {
            return Err(CliError::Outcome(format!("nothing was pruned, because {}", obstacles.join("; "))));
        }
        let pruned = plans.iter().flat_map(|plan| prune::with_action(&plan.orphans, |it| it == OrphanAction::Delete));
        let mut deleted = Vec::new();
        let failure = self.delete(&Vec::from_iter(pruned), &mut deleted).await;
        let mut recorded = Ok(());
        for (plan, done) in plans.iter_mut().zip(outcomes) {
            let own = plan.orphans.iter().map(|orphan| &orphan.resource);
            done.deleted.extend(own.filter(|it| deleted.contains(it)).cloned());
            recorded = recorded.and(self.record_outcome(plan, done, failure.is_none()).await);
        }
        failure.map_or(recorded, Err)
    }

    /// Applies one stack, but prunes nothing. Even if a step fails, the cluster records the resources created so far as
    /// belonging to the stack.
    async fn apply_stack(&mut self, plan: &mut StackPlan, done: &mut StackOutcome) -> Result<(), CliError> {
        // Record the resources before creating them, so that after a crash they are still known to belong to this
        // stack.
        self.record_resources(plan, &intended(plan)).await?;
        let mut failure = None;
        for at in 0..plan.groups.len() {
            if failure.is_none() {
                failure = self.apply_group(plan, at, done).await;
                // Record the ids that the node has assigned before anything else uses them.
                failure = failure.or(self.record_resources(plan, &intended(plan)).await.err());
            }
        }
        failure = failure.or(supplied::learn(plan, done, self.session).await.err());
        if failure.is_none() {
            let revoked = prune::with_action(&plan.orphans, |it| it == OrphanAction::Revoke);
            failure = self.delete(&revoked, &mut done.deleted).await;
        }
        let recorded = self.record_outcome(plan, done, false).await;
        failure.map_or(recorded, Err)?;
        let scope = scope(plan, self.context, &self.imports);
        done.outputs = scope.outputs()?;
        let exports = scope.exports()?;
        self.imports.extend(exports);
        Ok(())
    }

    /// Records the resources that the stack has now. Those that the plan releases stay unless `releases`.
    async fn record_outcome(&self, plan: &mut StackPlan, done: &StackOutcome, releases: bool) -> Result<(), CliError> {
        let released = prune::with_action(&plan.orphans, |it| releases && it == OrphanAction::Release);
        let mut kept = intended(plan);
        kept.retain(|it| !done.is_deleted(it) && !was_not_created(plan, done, it) && !released.contains(&it));
        self.record_resources(plan, &kept).await
    }

    async fn record_resources(&self, plan: &mut StackPlan, resources: &[StackResource]) -> Result<(), CliError> {
        let resources = [resources, &supplied::entries(&plan.supplied, resources)].concat();
        if plan.known == resources {
            return Ok(());
        }
        let (stack_name, version) = (plan.stack.name.clone(), plan.version);
        if resources.is_empty() {
            self.session.call::<DeleteStack>(&DeleteStackInput { stack_name, version }).await?;
            plan.version = 0;
        } else {
            let input = PutStackInput { stack_name, version, resources: resources.clone() };
            plan.version = self.session.call::<PutStack>(&input).await?.version;
        }
        plan.known = resources;
        Ok(())
    }

    async fn apply_group(&mut self, plan: &mut StackPlan, at: usize, done: &mut StackOutcome) -> Option<CliError> {
        let session = self.session;
        match resolved_steps(plan, at, &scope(plan, self.context, &self.imports)) {
            Ok(resolved_steps) => {
                resolved_steps.into_iter().for_each(|(step, wanted)| plan.groups[at][step].wanted = wanted);
            }
            Err(error) => return Some(error.into()),
        }
        let steps: Vec<&PlanStep> = plan.groups[at].iter().filter(|step| step.action != Action::Keep).collect();
        let changed = steps.iter().map(|step| step.differences.iter().map(|one| one.property).collect());
        let changed: Vec<Vec<&str>> = changed.collect();
        let jobs = steps.iter().zip(&changed);
        let jobs = jobs.map(|(step, changed)| Job::of(step.kind, &step.resource, change(session, step, changed)));
        let results = self.run(jobs.collect()).await;
        let mut failure = None;
        let steps = plan.groups[at].iter_mut().filter(|step| step.action != Action::Keep);
        for (step, result) in steps.zip(results) {
            match result {
                Some(Ok(attributes)) => {
                    if let Some(id) = attributes.get("Ref").filter(|_| step.kind.has_assigned_ids()) {
                        step.resource.physical_id.clone_from(id);
                    }
                    if let Some(resource_attributes) = plan.resource_attributes.get_mut(&step.resource.logical_id) {
                        resource_attributes.known.extend(attributes);
                    }
                    done.changed.insert(id(&step.resource));
                }
                Some(Err(error)) => {
                    // After any error other than "already exists", the resource may have been partly created.
                    if !error.is_already_exists() {
                        done.maybe_changed.insert(id(&step.resource));
                    }
                    let _ = failure.get_or_insert_with(|| stopped(&step.resource, &error));
                }
                None => {}
            }
        }
        failure
    }

    /// Deletes resources in the reverse order of their kinds, but a role together with its policies.
    async fn delete(&mut self, pruned: &[&StackResource], deleted: &mut Vec<StackResource>) -> Option<CliError> {
        let session = self.session;
        let mut by_kind: BTreeMap<usize, Vec<(&'static ResourceKind, &StackResource)>> = BTreeMap::new();
        for resource in pruned {
            if let Some(kind) = ResourceKind::find(&resource.resource_type) {
                by_kind.entry(kind.order()).or_default().push((kind, resource));
            }
        }
        for resources in by_kind.values().rev() {
            let jobs = resources.iter().map(|(kind, resource)| {
                Job::of(kind, resource, Box::pin(delete_resource(session, kind, resource, pruned)))
            });
            let results = self.run(jobs.collect()).await;
            let mut failure = None;
            for ((_, resource), result) in resources.iter().zip(results) {
                match result {
                    Some(Err(error)) => {
                        let _ = failure.get_or_insert_with(|| stopped(resource, &error));
                    }
                    Some(Ok(role)) => deleted.extend([*resource].into_iter().chain(role).cloned()),
                    None => {}
                }
            }
            if failure.is_some() {
                return failure;
            }
        }
        None
    }

    /// Runs the jobs concurrently and returns their results in the order of `jobs`. A job that was skipped because
    /// another had failed yields `None`.
    async fn run<T>(&mut self, jobs: Vec<Job<'_, T>>) -> Vec<Option<Result<T, CliError>>> {
        let has_failed = AtomicBool::new(false);
        let mut results: Vec<Option<Result<T, CliError>>> = jobs.iter().map(|_| None).collect();
        let mut queues: BTreeMap<String, Vec<(usize, Job<'_, T>)>> = BTreeMap::new();
        for (at, job) in jobs.into_iter().enumerate() {
            queues.entry(job.record.clone()).or_default().push((at, job));
        }
        let queues = queues.into_values().map(|queue| {
            let has_failed = &has_failed;
            async move {
                let mut results = Vec::new();
                for (at, job) in queue {
                    let mut result = None;
                    if !has_failed.load(Relaxed) {
                        let done = job.work.await;
                        has_failed.fetch_or(done.is_err(), Relaxed);
                        result = Some(done);
                    }
                    results.push((at, job.name, result));
                }
                results
            }
        });
        let mut queues = std::pin::pin!(stream::iter(queues).buffer_unordered(MAX_CONCURRENT_CALLS));
        while let Some(done) = queues.next().await {
            for (at, text, result) in done {
                self.done += 1;
                self.progress.show(&progress::ProgressUpdate {
                    text,
                    fraction: Some((self.done, self.total)),
                    seconds_left: None,
                });
                results[at] = result;
            }
        }
        results
    }
}

/// Deletes one of the `pruned` resources, unless it is already gone. Returns the role that went with it, if any.
async fn delete_resource<'a>(
    session: &Session,
    kind: &ResourceKind,
    resource: &StackResource,
    pruned: &[&'a StackResource],
) -> Result<Option<&'a StackResource>, CliError> {
    let deletion = async {
        if kind.name == policy::KIND.name
            && let Some(role) = policy::pruned_role(&resource.physical_id, pruned)
            && policy::prune_role(session, &role.physical_id, pruned).await?
        {
            return Ok(Some(role));
        }
        kind.handler.delete(session, &resource.physical_id, resource.force).await.map(|()| None)
    };
    deletion.await.or_else(|error| if error.is_not_found() { Ok(None) } else { Err(error) })
}

/// A pending change to one resource.
struct Job<'a, T> {
    /// The physical id of the resource, for the progress display.
    name: String,
    /// The key of the stored record that the job changes on the node. Jobs with the same key run one after the other,
    /// because concurrent changes would conflict.
    record: String,
    work: Pending<'a, T>,
}

impl<'a, T> Job<'a, T> {
    fn of(kind: &ResourceKind, resource: &StackResource, work: Pending<'a, T>) -> Self {
        let name = resource.physical_id.clone();
        Self { record: kind.handler.record_key(&name).to_owned(), name, work }
    }
}

fn scope<'a>(plan: &'a StackPlan, context: &'a DeployContext, imports: &'a BTreeMap<String, Value>) -> Scope<'a> {
    let Stack { name, template } = &plan.stack;
    Scope {
        context,
        stack: name,
        template,
        resources: plan.resource_attributes.clone(),
        imports,
        state: EvaluationState::default(),
    }
}

/// Evaluates the steps of group `at` that still have unknown properties. Those properties refer to resources that did
/// not exist yet during planning. Returns each such step's index in the group and its new properties.
fn resolved_steps(plan: &StackPlan, at: usize, scope: &Scope<'_>) -> Result<Vec<(usize, Properties)>, TemplateError> {
    let steps = plan.groups[at].iter().enumerate();
    let waiting = steps.filter(|(_, step)| step.action != Action::Keep && !step.wanted.values().all(is_known));
    waiting.map(|(at, step)| Ok((at, evaluate(plan, step, scope)?))).collect()
}

/// Evaluates the properties of a step's resource again. They may refer to attributes of other resources, which become
/// known only as those resources are created.
fn evaluate(plan: &StackPlan, step: &PlanStep, scope: &Scope<'_>) -> Result<Properties, TemplateError> {
    let stack = &plan.stack;
    let within = |error: TemplateError| error.within(format!("{} of stack {}", step.resource.logical_id, stack.name));
    let name = &step.resource.logical_id;
    let kind = stack.template.resources.get(name).and_then(|resource| ResourceKind::find(&resource.kind));
    let kind = kind.ok_or(TemplateError::StillUnknown).map_err(within)?;
    let resource = evaluate_resource(scope, name, kind).map_err(within)?;
    let things = kind.handler.expand(scope.context, resource).map_err(within)?;
    let is_step_resource = |thing: &DesiredResource| {
        thing.kind.name == step.kind.name && (thing.id == step.resource.physical_id || kind.has_assigned_ids())
    };
    match things.into_iter().find(is_step_resource) {
        Some(thing) if thing.wanted.values().all(is_known) => Ok(thing.wanted),
        _ => Err(within(TemplateError::StillUnknown)),
    }
}

/// Creates, updates or replaces the step's resource. Returns its new attributes for `Ref` and `Fn::GetAtt`, if any.
fn change<'a>(session: &'a Session, step: &'a PlanStep, changed: &'a [&'static str]) -> Pending<'a, Attributes> {
    let (api, id) = (step.kind.handler, step.resource.physical_id.as_str());
    Box::pin(async move {
        match (step.action, &step.live) {
            (Action::Update, _) if changed == [DELETION_POLICY] => Ok(Attributes::new()),
            (Action::Update, Some(live)) => {
                api.update(session, Update { id, wanted: &step.wanted, live, changed }).await?;
                Ok(Attributes::new())
            }
            (Action::Replace, _) => api.replace(session, id, &step.wanted).await,
            (Action::Create | Action::Update, _) => api.create(session, id, &step.wanted).await,
            (Action::Keep, _) => Ok(Attributes::new()),
        }
    })
}

fn stopped(resource: &StackResource, error: &CliError) -> CliError {
    let StackResource { logical_id, resource_type, physical_id, .. } = resource;
    CliError::Outcome(format!("stopped at {logical_id} ({resource_type} {physical_id}): {}", error.chain()))
}

/// Returns whether the resource is new to the stack, and was certainly not created by this run.
fn was_not_created(plan: &StackPlan, done: &StackOutcome, resource: &StackResource) -> bool {
    let mut created =
        plan.groups.iter().flatten().filter(|step| step.action == Action::Create && step.recorded.is_none());
    let id = id(resource);
    created.any(|step| step.resource == *resource) && !done.changed.contains(&id) && !done.maybe_changed.contains(&id)
}

/// Merges the planned resources into the recorded ones. A planned resource replaces a recorded one with the same id,
/// and is left out while the node has not assigned its id.
fn intended(plan: &StackPlan) -> Vec<StackResource> {
    let known = plan.known.iter().filter(|known| !supplied::is_entry(known));
    let mut all: BTreeMap<ResourceId, StackResource> = known.map(|known| (id(known), known.clone())).collect();
    for PlanStep { kind, resource, .. } in plan.groups.iter().flatten() {
        // A resource that had to be created again has a new id.
        if kind.has_assigned_ids() {
            all.retain(|_, known| known.resource_type != kind.name || known.logical_id != resource.logical_id);
        }
        if resource.physical_id != stand_in(&resource.logical_id) {
            all.insert(id(resource), resource.clone());
        }
    }
    all.into_values().collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;
    use crate::{fake_node::FakeNode, run::tests::session};

    #[tokio::test]
    async fn jobs_for_the_same_record_run_one_at_a_time() {
        let (session, context) = (session(&FakeNode::start(&[]).await), DeployContext::default());
        let progress = Progress::new();
        let mut executor =
            Executor { session: &session, context: &context, progress, done: 0, total: 64, imports: BTreeMap::new() };
        let (of_one, of_all, most) = ([(); 2].map(|()| AtomicUsize::new(0)), AtomicUsize::new(0), AtomicUsize::new(0));
        let job = |at: usize| {
            let (of_one, of_all, most) = (&of_one[at % 2], &of_all, &most);
            let work: Pending<'_, usize> = Box::pin(async move {
                assert_eq!(of_one.fetch_add(1, Relaxed), 0);
                most.fetch_max(of_all.fetch_add(1, Relaxed) + 1, Relaxed);
                tokio::task::yield_now().await;
                of_all.fetch_sub(1, Relaxed);
                of_one.fetch_sub(1, Relaxed);
                Ok(at)
            });
            Job { name: at.to_string(), record: (at % 2).to_string(), work }
        };
        let done = executor.run((0..64).map(job).collect()).await;
        assert_eq!(done.into_iter().map(|done| done.unwrap().unwrap()).collect::<Vec<_>>(), Vec::from_iter(0..64));
        assert_eq!((most.into_inner(), executor.done), (2, 64), "jobs of different records must run concurrently");
    }
}
