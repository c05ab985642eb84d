//! Cache rules. Deleting a rule keeps the images that were pulled through it.

use std::time::Duration;

use flotilla_base::store::StoreError;
use flotilla_registry::{
    Prefix, Quota, Refusal,
    cache_rule::{CacheRule, CacheRuleOptions},
    document::{CacheRuleContent, CacheRulePrefetch, DocumentId},
};

use crate::{
    CacheRuleUpdate, Outcome,
    apply::{Applier, OpError},
    format::{CACHE_RULES, RULE_OPTIONS},
};

impl Applier<'_, '_> {
    /// Creates a cache rule. Refused if the prefix already has a rule, except that a user's rule may replace a default
    /// rule.
    ///
    /// Default rules are created by `flotilla dev`, possibly again at every start. A default rule therefore never
    /// replaces another rule, or a restart could undo the user's changes.
    pub(in crate::apply) fn create_rule(
        &mut self,
        rule: CacheRule,
        options: Option<CacheRuleOptions>,
    ) -> Result<Outcome, OpError> {
        let existing = self.rule(&rule.prefix)?;
        match &existing {
            Some(existing) if rule.is_default || !existing.is_default => {
                return Err(Refusal::RuleExists(rule.prefix).into());
            }
            Some(_) => {}
            None => self.check_quota(Quota::CacheRules, self.counters.rules)?,
        }
        if let Some(secret) = &rule.credential_arn {
            self.pin_secret(secret, &rule.upstream_host)?;
        }
        self.record_missing_suppliers(&rule.prefix)?;
        match existing {
            Some(_) => self.forget_options(&rule.prefix)?,
            None => self.counters.rules += 1,
        }
        if let Some(options) = options {
            self.put(RULE_OPTIONS, key(&rule.prefix), &(rule.prefix.clone(), options))?;
        }
        let created_at = self.meta.time;
        self.put_rule(CacheRule { created_at, ..rule })
    }

    pub(in crate::apply) fn update_rule(&mut self, update: CacheRuleUpdate) -> Result<Outcome, OpError> {
        let CacheRuleUpdate { prefix, credential_arn, custom_role_arn, revalidate_after } = update;
        let Some(mut rule) = self.rule(&prefix)? else { return Err(Refusal::NoRule(prefix).into()) };
        if let Some(secret) = &credential_arn {
            self.pin_secret(secret, &rule.upstream_host)?;
        }
        rule.credential_arn = credential_arn.or(rule.credential_arn);
        rule.custom_role_arn = custom_role_arn.or(rule.custom_role_arn);
        rule.revalidate_after = revalidate_after.or(rule.revalidate_after);
        self.put_rule(rule)
    }

    pub(in crate::apply) fn delete_rule(&mut self, prefix: Prefix) -> Result<Outcome, OpError> {
        let Some(rule) = self.rule(&prefix)? else { return Err(Refusal::NoRule(prefix).into()) };
        self.record_missing_suppliers(&prefix)?;
        self.remove(CACHE_RULES, key(&prefix))?;
        self.forget_options(&prefix)?;
        self.counters.rules = self.counters.rules.saturating_sub(1);
        Ok(Outcome::Rule(Box::new(rule)))
    }

    /// Replaces a rule's options. Refused if the rule has changed since the proposer read it, so that no concurrent
    /// change is overwritten.
    pub(in crate::apply) fn put_rule_options(
        &mut self,
        prefix: Prefix,
        expect_version: u64,
        options: CacheRuleOptions,
        revalidate_after: Option<Duration>,
    ) -> Result<Outcome, OpError> {
        let Some(mut rule) = self.rule(&prefix)? else { return Err(Refusal::NoRule(prefix).into()) };
        if rule.version != expect_version {
            return Err(Refusal::Moved.into());
        }
        rule.revalidate_after = revalidate_after.or(rule.revalidate_after);
        self.put(RULE_OPTIONS, key(&prefix), &(prefix, options))?;
        self.put_rule(rule)
    }

    fn put_rule(&mut self, rule: CacheRule) -> Result<Outcome, OpError> {
        self.bump_rule_version(CacheRule { updated_at: self.meta.time, ..rule })
    }

    /// Stores a rule under a new version, without changing its `updated_at`.
    pub(in crate::apply) fn bump_rule_version(&mut self, rule: CacheRule) -> Result<Outcome, OpError> {
        self.meta.last_rule_version += 1;
        let rule = CacheRule { version: self.meta.last_rule_version, ..rule };
        self.put(CACHE_RULES, key(&rule.prefix), &rule)?;
        Ok(Outcome::Rule(Box::new(rule)))
    }

    fn forget_options(&mut self, prefix: &Prefix) -> Result<(), StoreError> {
        self.remove(RULE_OPTIONS, key(prefix))?;
        self.forget_document(&DocumentId::of::<CacheRulePrefetch>(prefix.as_str()))?;
        self.forget_document(&DocumentId::of::<CacheRuleContent>(prefix.as_str()))
    }

    pub(in crate::apply) fn rule(&self, prefix: &Prefix) -> Result<Option<CacheRule>, StoreError> {
        self.tables().row(CACHE_RULES, &key(prefix))
    }
}

/// Returns the row key for a prefix. The special prefix `ROOT` cannot collide with another, because it is not a valid
/// repository name.
fn key(prefix: &Prefix) -> Vec<u8> {
    prefix.as_str().as_bytes().to_vec()
}
