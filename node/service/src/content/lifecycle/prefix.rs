//! Sets and previews the lifecycle policy of a whole prefix, as [`PrefixPolicy`] plans it.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Prefix, Refusal, Repository,
    document::RegistryPolicy,
    lifecycle::{LifecycleAction, LifecyclePolicy},
    template::{PrefixPolicy, Scenario, TemplateChange, TemplatePlan},
};
use flotilla_state::{Op, TemplateSettingsUpdate, TemplateUpdate, View, policy_hash};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::{AffectedImage, Lifecycle, LifecycleCounts, evaluate};
use crate::{Permit, ServiceError};

/// Number of repositories that are read, and then changed, at a time.
const PAGE_SIZE: usize = 64;
/// The time after which a preview begins no further repository. Load balancers commonly wait for a minute.
const PREVIEW_TIME_LIMIT: Duration = Duration::from_secs(45);
/// Number of blobs that a preview may hold in memory before it begins no further repository.
const MAX_SHARED_BLOBS: usize = 500_000;
/// Maximum number of passes over the copies. It takes more than two only while another change overlaps.
const MAX_PASSES: usize = 8;
/// How long a preview keeps its turn and its view of the state, unless one repository takes longer.
const PREVIEW_SLICE: Duration = Duration::from_millis(200);
/// Maximum number of repositories that a result names.
const MAX_NAMED: usize = 100;

/// Tells whether the caller may act on a repository.
type Check<'a> = &'a (dyn Fn(&Name) -> Result<(), ServiceError> + Sync);

type Unevaluated = Vec<(Name, Arc<LifecyclePolicy>)>;

/// The plan for a change of a prefix's lifecycle policy.
pub struct PrefixPlan {
    pub policy: PrefixPolicy,
    pub templates: TemplatePlan,
    pub repositories: u64,
    pub changed: u64,
    /// The number of repositories and longer prefixes that have their own policy, and the first of them.
    pub own_count: u64,
    pub own_names: Vec<String>,
    /// The first repositories that get the policy although they lacked the prefix's former one.
    pub rejoining: Vec<String>,
    /// A shorter prefix whose template has a policy.
    pub outer: Option<Prefix>,
    /// Whether the cluster's level allows the change. A preview works at any level.
    pub is_possible: bool,
}

/// The effect that the lifecycle policies below a prefix would have now.
#[derive(Default)]
pub struct PrefixEffect {
    pub counts: LifecycleCounts,
    pub affected_count: u64,
    /// The repositories with the most affected images.
    pub affected: Vec<(Name, LifecycleCounts)>,
    pub unexamined: u64,
    /// The last examined repository. Another preview can continue after it.
    pub last: Option<Name>,
    pub freed_bytes: u64,
    /// The part of `freed_bytes` that is not durable.
    pub cached_bytes: u64,
    /// The blobs of expiring images that other images name too, each with its size and its number of expiring images.
    shared: BTreeMap<Digest, (u64, u64)>,
}

impl Lifecycle {
    /// Plans to give `text` to everything below `prefix`, or without it to remove the prefix's policy.
    ///
    /// # Errors
    /// `Invalid` if `text` is not a valid policy, and the first error of `check`.
    pub async fn plan_prefix(
        &self,
        _: Permit<'_>,
        prefix: Prefix,
        text: Option<String>,
        replaces_own: bool,
        check: Check<'_>,
    ) -> Result<PrefixPlan, ServiceError> {
        text.as_deref().map(|text| self.check(text)).transpose()?;
        self.proposer.barrier().await?;
        let view = self.view.load();
        let expected = expected_scenarios(&view, &prefix);
        let policy = PrefixPolicy::new(&view.templates, prefix, text, replaces_own);
        let has_policy = |prefix: &Prefix| view.templates.get(prefix).is_some_and(|it| it.settings.lifecycle.is_some());
        let had_policy = has_policy(&policy.prefix);
        let shorter = if let Prefix::Below(name) = &policy.prefix { Prefix::above(name) } else { Vec::new() };
        let mut plan = PrefixPlan {
            is_possible: view.meta.swaps_lifecycle_policies(),
            rejoining: Vec::new(),
            outer: shorter.into_iter().rfind(has_policy),
            templates: policy.plan(&view.templates, view.settings.repository_creation, &expected),
            repositories: 0,
            changed: 0,
            own_count: policy.own_prefixes.len() as u64,
            own_names: policy.own_prefixes.iter().take(MAX_NAMED).map(Prefix::label).collect(),
            policy,
        };
        let mut after = None;
        while let Some(page) = self.next_page(&plan.policy.prefix, &mut after).await? {
            for Repository { name, settings, .. } in page {
                check(&name)?;
                plan.repositories += 1;
                let changes = plan.policy.changes(&name, &settings);
                plan.changed += u64::from(changes);
                if changes && had_policy && settings.lifecycle.is_none() && plan.rejoining.len() < MAX_NAMED {
                    plan.rejoining.push(name.to_string());
                }
                if plan.policy.is_foreign(&settings) {
                    plan.own_count += 1;
                    plan.own_names.extend((plan.own_names.len() < MAX_NAMED).then(|| name.to_string()));
                }
            }
        }
        Ok(plan)
    }

    /// Carries out a plan. Returns `false` if another change has overtaken it, whose policy the copies then have.
    ///
    /// # Errors
    /// Returns the first failure. The changes before it stay, and a repetition completes them.
    pub async fn change_prefix(
        &self,
        permit: Permit<'_>,
        plan: &PrefixPlan,
        check: Check<'_>,
    ) -> Result<bool, ServiceError> {
        let policy = &plan.policy;
        let is_inner = |it: &TemplateChange| matches!(it, TemplateChange::Update(it) if it.prefix != policy.prefix);
        let own = plan.templates.changes.iter().find(|change| !is_inner(change)).cloned();
        if let Some(change) = own {
            self.proposer.propose_without_key(permit, template_op(change)).await?;
        }
        // A policy that has changed since it was read stays, and the next pass looks at it again.
        for _ in 0..MAX_PASSES {
            self.proposer.barrier().await?;
            if self.copy_to_templates(permit, policy).await? + self.copy_to_repositories(permit, policy, check).await?
                == 0
            {
                let held = self.view.load().templates.get(&policy.prefix).and_then(|it| it.settings.lifecycle.clone());
                return Ok(held == policy.text);
            }
        }
        Err(ServiceError::NotNow("others keep changing its policies".into()))
    }

    /// Evaluates the policy that each repository would have after `plan`, or its present one if the plan has none.
    /// It begins `after` a repository, and ends early at its limits of time and memory.
    ///
    /// # Errors
    /// `NotNow` if the node is busy with other previews, and the first error of `check`.
    pub async fn preview_prefix(
        &self,
        _: Permit<'_>,
        plan: &PrefixPlan,
        mut after: Option<Name>,
        check: Check<'_>,
    ) -> Result<PrefixEffect, ServiceError> {
        let busy = |_| ServiceError::NotNow("this node is busy with other previews; try again in a minute".into());
        let _turn = self.prefix_turns.try_acquire().map_err(busy)?;
        let (began, mut effect) = (Instant::now(), PrefixEffect::default());
        while let Some(page) = self.next_page(&plan.policy.prefix, &mut after).await? {
            let mut waiting = self.policies_after(&plan.policy, &page)?;
            while !waiting.is_empty() && began.elapsed() < PREVIEW_TIME_LIMIT && effect.shared.len() < MAX_SHARED_BLOBS
            {
                // A change of threads costs more than a small repository, so one turn evaluates many.
                let (turn, view) = (self.turns.clone().acquire_owned().await, self.view.load());
                let now = self.proposer.certain_time(view.meta.time);
                let work = move || {
                    let _turn = turn;
                    effect.add_some(&view, &mut waiting, now).map(|affected| (effect, waiting, affected))
                };
                let affected;
                (effect, waiting, affected) = self.host.blocking.run(work).await?;
                affected.iter().try_for_each(check)?;
            }
            effect.unexamined += waiting.len() as u64;
        }
        Ok(effect)
    }

    /// Returns the repositories that have a policy after the change, last first. Each text is parsed once.
    fn policies_after(&self, change: &PrefixPolicy, page: &[Repository]) -> Result<Unevaluated, ServiceError> {
        let (mut parsed, mut found) = (BTreeMap::new(), Vec::new());
        for Repository { name, settings, .. } in page.iter().rev() {
            let new = change.text.as_ref().filter(|_| change.applies_to(name, settings));
            let Some(text) = new.or(settings.lifecycle.as_ref()) else { continue };
            let policy = match parsed.entry(text) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(Arc::new(self.check(text)?)),
            };
            found.push((name.clone(), Arc::clone(policy)));
        }
        Ok(found)
    }

    /// Updates the templates of longer prefixes, and returns the number of writes.
    async fn copy_to_templates(&self, permit: Permit<'_>, policy: &PrefixPolicy) -> Result<usize, ServiceError> {
        let (templates, mut writes) = (self.view.load().templates.clone(), 0);
        for stored in templates.iter() {
            let Some(name) = policy.inner_name(stored) else { continue };
            let wanted = policy.wanted(&self.view.load().templates, name, &stored.settings);
            if wanted != stored.settings.lifecycle {
                let expected = stored.settings.lifecycle.as_deref().map(policy_hash);
                let op = Op::SwapLifecyclePolicy { name: name.clone(), is_template: true, expected, policy: wanted };
                self.swap(permit, op).await?;
                writes += 1;
            }
        }
        Ok(writes)
    }

    /// Updates the repositories, and returns the number of writes.
    async fn copy_to_repositories(
        &self,
        permit: Permit<'_>,
        policy: &PrefixPolicy,
        check: Check<'_>,
    ) -> Result<usize, ServiceError> {
        let (mut after, mut writes) = (None, 0);
        while let Some(page) = self.next_page(&policy.prefix, &mut after).await? {
            let mut proposals = Vec::new();
            for Repository { name, settings, .. } in page {
                let wanted = policy.wanted(&self.view.load().templates, &name, &settings);
                if wanted != settings.lifecycle {
                    check(&name)?;
                    let expected = settings.lifecycle.as_deref().map(policy_hash);
                    let op = Op::SwapLifecyclePolicy { name, is_template: false, expected, policy: wanted };
                    proposals.push(self.swap(permit, op));
                }
            }
            writes += proposals.len();
            join_all(proposals).await.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(writes)
    }

    async fn swap(&self, permit: Permit<'_>, op: Op) -> Result<(), ServiceError> {
        match self.proposer.propose_without_key(permit, op).await {
            Ok(_) | Err(ServiceError::Refused(Refusal::Moved)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the next repositories below `prefix` and advances `after`, or returns `None` at the end.
    async fn next_page(
        &self,
        prefix: &Prefix,
        after: &mut Option<Name>,
    ) -> Result<Option<Vec<Repository>>, StoreError> {
        tokio::task::yield_now().await;
        let page = self.view.load().tables().repositories_below(prefix, after.as_ref(), PAGE_SIZE)?;
        *after = page.last().map(|last| last.name.clone());
        Ok(after.is_some().then_some(page))
    }
}

impl PrefixEffect {
    pub fn shared_bytes(&self) -> u64 {
        self.shared.values().map(|(size, _)| size).sum()
    }

    /// Evaluates repositories from the end of `waiting`, at least one. Returns those with an affected image.
    fn add_some(&mut self, view: &View, waiting: &mut Unevaluated, now: Timestamp) -> Result<Vec<Name>, StoreError> {
        let (began, mut affected) = (Instant::now(), Vec::new());
        while let Some((name, policy)) = waiting.pop() {
            let images = evaluate(view, &name, &policy, now)?;
            if !images.is_empty() {
                self.add(view, name.clone(), &images)?;
                affected.push(name.clone());
            }
            self.last = Some(name);
            if began.elapsed() > PREVIEW_SLICE {
                break;
            }
        }
        Ok(affected)
    }

    /// Adds the affected images of one repository.
    fn add(&mut self, view: &View, name: Name, images: &[AffectedImage]) -> Result<(), StoreError> {
        let mut expired = 0;
        for image in images.iter().filter(|image| image.decision.action == LifecycleAction::Expire) {
            expired += 1;
            self.release_blobs(view, &name, &image.digest)?;
        }
        let all = images.len() as u64;
        self.counts.expired += expired;
        self.counts.archived += all - expired;
        self.affected_count += 1;
        let at = self.affected.partition_point(|(_, other)| other.expired + other.archived >= all);
        self.affected.insert(at, (name, LifecycleCounts { expired, archived: all - expired }));
        self.affected.truncate(MAX_NAMED);
        Ok(())
    }

    /// Counts each of an image's blobs as freed once all images that name it, in any repository, have expired.
    fn release_blobs(&mut self, view: &View, name: &Name, image: &Digest) -> Result<(), StoreError> {
        let tables = view.tables();
        let Some(record) = tables.image(name, image)? else { return Ok(()) };
        let Some(manifest) = tables.parsed_manifest(&record)? else { return Ok(()) };
        for digest in BTreeSet::from_iter(tables.blobs_of(name, &manifest)?.iter().map(|blob| blob.digest)) {
            let Some(blob) = tables.blob(&digest)? else { continue };
            // A blob without a size was never fetched.
            let Some(size) = blob.size else { continue };
            let released = self.shared.remove(&digest).map_or(0, |(_, released)| released) + 1;
            if released < blob.cached_references + blob.pushed_references {
                self.shared.insert(digest, (size.0, released));
            } else {
                self.freed_bytes += size.0;
                self.cached_bytes += if blob.is_durable() { 0 } else { size.0 };
            }
        }
        Ok(())
    }
}

/// Returns the ways in which repositories can come about below `prefix`, the most likely one first.
fn expected_scenarios(view: &View, prefix: &Prefix) -> Vec<Scenario> {
    let (own, rules) = (prefix.beginning(), Vec::from_iter(view.rules.iter().map(|rule| rule.prefix.beginning())));
    let scenarios = [
        (Scenario::PullThroughCache, rules.iter().any(|rule| own.starts_with(rule))),
        (Scenario::CreateOnPush, true),
        (Scenario::CreateRepository, true),
        (Scenario::PullThroughCache, rules.iter().any(|rule| rule.starts_with(&own))),
        // Only the registry's policy can let another account replicate.
        (Scenario::Replication, view.documents.only::<RegistryPolicy>().is_some()),
    ];
    scenarios.into_iter().filter_map(|(scenario, can_occur)| can_occur.then_some(scenario)).collect()
}

fn template_op(change: TemplateChange) -> Op {
    match change {
        TemplateChange::Create(template) => Op::CreateTemplate(Box::new(template)),
        TemplateChange::Update(template) => Op::UpdateTemplate(Box::new(TemplateUpdate {
            prefix: template.prefix,
            description: None,
            settings: TemplateSettingsUpdate { lifecycle: Some(template.settings.lifecycle), ..Default::default() },
            applied_for: Some(template.applied_for),
            custom_role_arn: None,
        })),
        TemplateChange::Delete(prefix) => Op::DeleteTemplate { prefix },
    }
}
