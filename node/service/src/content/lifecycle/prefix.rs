//! Sets the lifecycle policy of a whole prefix, as [`PrefixPolicy`] plans it.

use flotilla_base::store::StoreError;
use flotilla_oci::Name;
use flotilla_registry::{
    Prefix, Refusal, Repository,
    document::RegistryPolicy,
    template::{PrefixPolicy, Scenario, TemplateChange, TemplatePlan},
};
use flotilla_state::{Op, TemplateSettingsUpdate, TemplateUpdate, View, policy_hash};
use futures_util::future::join_all;

use super::Lifecycle;
use crate::{Permit, ServiceError};

/// Number of repositories that are read, and then changed, at a time.
const PAGE_SIZE: usize = 64;
/// Maximum number of passes over the copies. It takes more than two only while another change overlaps.
const MAX_PASSES: usize = 8;
/// Maximum number of repositories that a result names.
pub(super) const MAX_NAMED: usize = 100;

/// Tells whether the caller may act on a repository.
pub(super) type Check<'a> = &'a (dyn Fn(&Name) -> Result<(), ServiceError> + Sync);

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
        self.plan(prefix, text, replaces_own, check).await
    }

    pub(super) async fn plan(
        &self,
        prefix: Prefix,
        text: Option<String>,
        replaces_own: bool,
        check: Check<'_>,
    ) -> Result<PrefixPlan, ServiceError> {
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
    pub(super) async fn next_page(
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
