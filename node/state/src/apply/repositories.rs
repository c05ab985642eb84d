//! Creates repositories (explicitly or on a first pull), changes them, and deletes them with all their content.

use std::collections::BTreeMap;

use flotilla_base::store::{StoreError, Table};
use flotilla_oci::Name;
use flotilla_registry::{
    Prefix, Quota, Refusal, Repository,
    cache_rule::{CacheRule, Supplier},
    document::{DocumentId, LifecyclePreview},
    repository::RepositorySettings,
    template::Scenario,
};

use super::{Applier, OpError};
use crate::{
    Outcome, Tables,
    format::{
        DELETED_IMAGES, IMAGES, LIFECYCLE_RUNS, LINKS, PRIVATE_REPOSITORIES, PULL_COUNTS, REPOSITORIES,
        REPOSITORY_USAGE, SUPPLIERS, TAG_ARRIVALS, TAG_SOURCES, TAGS, TAGS_BY_DIGEST, decode_row, digest_key,
        empty_row, read_digest, read_tag, repository_prefix,
    },
    policy_hash,
};

/// Maximum number of resource tags on one resource, the same as in AWS.
const MAX_RESOURCE_TAGS: usize = 50;

/// Rows read per page when deleting a repository.
const ROWS_PER_PAGE: usize = 256;

/// Maximum number of rows that one [`crate::Op::ShrinkRepository`] removes from each table. It is part of the format.
const SHRUNK_ROWS: usize = 256;

impl Tables<'_> {
    /// Returns whether a repository has too many restorable images or links to delete them in one log entry.
    pub fn needs_shrinking(&self, name: &Name) -> Result<bool, StoreError> {
        let count = |table| self.scan_prefix(table, &repository_prefix(name), None, SHRUNK_ROWS + 1).map(|it| it.len());
        Ok(count(DELETED_IMAGES)?.max(count(LINKS)?) > SHRUNK_ROWS)
    }
}

impl Applier<'_, '_> {
    pub(super) fn create_repository(&mut self, name: Name, settings: RepositorySettings) -> Result<Outcome, OpError> {
        check_resource_tags(&settings.resource_tags)?;
        if self.tables().repository(&name)?.is_some() {
            return Err(Refusal::RepositoryExists(name).into());
        }
        self.check_quota(Quota::Repositories, self.counters.repositories)?;
        let repository = self.put_new_repository(name, None, settings)?;
        Ok(Outcome::Repository(Box::new(repository)))
    }

    /// Returns the settings that the repository would get if a pull created it. Writes nothing.
    ///
    /// The settings come from the creation template that matches `name`. If none matches, the defaults are used, unless
    /// the registry requires a template. In that case the operation is refused.
    pub(super) fn settings_from_template(&self, name: &Name) -> Result<RepositorySettings, OpError> {
        let creation = self.tables().settings()?.repository_creation;
        Ok(self.tables().templates()?.settings_for(name, Scenario::PullThroughCache, creation)?)
    }

    pub(super) fn put_new_repository(
        &mut self,
        name: Name,
        cached_by: Option<Prefix>,
        settings: RepositorySettings,
    ) -> Result<Repository, StoreError> {
        self.meta.last_incarnation += 1;
        self.counters.repositories += 1;
        let (created_at, incarnation) = (self.meta.time, self.meta.last_incarnation);
        let repository = Repository { name, created_at, incarnation, cached_by, settings };
        self.put(REPOSITORIES, repository.name.as_str().as_bytes().to_vec(), &repository)?;
        Ok(repository)
    }

    /// Marks a repository as private if its cache rule signs in to the upstream with a secret or a role. The mark hides
    /// the repository's content from anonymous callers.
    ///
    /// The mark is stored because the content can outlive the rule. The rule may be deleted, replaced, or overridden by
    /// a rule with a longer prefix.
    pub(super) fn mark_private(&mut self, name: &Name, rule: Option<&CacheRule>) -> Result<(), StoreError> {
        let has_credential = rule
            .is_some_and(|rule| rule.credential_arn.is_some() || (self.meta.knows_buckets() && rule.role().is_some()));
        if has_credential && !self.tables().is_private(name)? {
            self.overlay.write(PRIVATE_REPOSITORIES, name.as_str().as_bytes().to_vec(), Some(empty_row()))?;
        }
        Ok(())
    }

    /// Records that `rule` has supplied an image or a blob to the repository.
    pub(super) fn record_supplier(&mut self, name: &Name, rule: Option<&CacheRule>) -> Result<(), StoreError> {
        match rule.filter(|_| self.meta.knows_suppliers()).and_then(|rule| Supplier::of(rule, name)) {
            Some(supplier) => self.put(SUPPLIERS, name.as_str().as_bytes().to_vec(), &supplier),
            None => Ok(()),
        }
    }

    /// Gives a supplier to each repository below `prefix` that lacks one, before a change of that prefix's rule takes
    /// its upstream's name away. Such a repository was filled by pushes, or before level 30.
    pub(super) fn record_missing_suppliers(&mut self, prefix: &Prefix) -> Result<(), StoreError> {
        if !self.meta.keeps_upstream_names() {
            return Ok(());
        }
        let (beginning, mut after) = (prefix.beginning(), None);
        loop {
            let page =
                self.tables().scan_prefix(REPOSITORIES, beginning.as_bytes(), after.as_deref(), ROWS_PER_PAGE)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(last.to_vec());
            for (key, row) in &page {
                if self.tables().raw_row(SUPPLIERS, key)?.is_none() {
                    let repository: Repository = decode_row(REPOSITORIES, row)?;
                    self.record_supplier(&repository.name, self.tables().rule_meant_for(&repository)?.as_ref())?;
                }
            }
        }
    }

    /// Returns `name` if this incarnation still has it. Otherwise the repository is gone, even if its name is in use.
    pub(super) fn name_of_incarnation(&self, name: Name, incarnation: u64) -> Result<Name, OpError> {
        match self.tables().repository(&name)? {
            Some(current) if current.incarnation == incarnation => Ok(name),
            _ => Err(Refusal::NoRepository(name).into()),
        }
    }

    pub(super) fn delete_repository(&mut self, name: Name, force: bool) -> Result<Outcome, OpError> {
        let Some(repository) = self.tables().repository(&name)? else { return Err(Refusal::NoRepository(name).into()) };
        if !force && !self.tables().images(&name, None, 1)?.is_empty() {
            return Err(Refusal::RepositoryNotEmpty(name).into());
        }
        if self.meta.reports_deleted_repositories() {
            self.each_row(IMAGES, &name, |applier, _, rest| {
                let digest = read_digest(IMAGES, rest)?;
                let tags = applier.tables().tags_of(&name, &digest)?;
                let mut tags = tags.iter().map(Some).chain(tags.is_empty().then_some(None));
                tags.try_for_each(|tag| applier.emit_deletion(&name, &digest, tag))
            })?;
        }
        self.each_row(TAGS, &name, |applier, key, rest| {
            applier.count_deletion(&name, &read_tag(TAGS, rest)?)?;
            applier.remove(TAGS, key)
        })?;
        self.each_row(TAG_ARRIVALS, &name, |applier, key, _| applier.remove(TAG_ARRIVALS, key))?;
        self.each_row(TAG_SOURCES, &name, |applier, key, _| applier.remove(TAG_SOURCES, key))?;
        self.each_row(TAGS_BY_DIGEST, &name, |applier, key, _| applier.remove(TAGS_BY_DIGEST, key))?;
        self.each_row(IMAGES, &name, |applier, _, rest| {
            let digest = read_digest(IMAGES, rest)?;
            applier.forget_image(&name, &digest)
        })?;
        self.each_row(DELETED_IMAGES, &name, |applier, _, rest| {
            let digest = read_digest(DELETED_IMAGES, rest)?;
            applier.forget_deleted(&name, &digest)
        })?;
        self.each_row(LINKS, &name, |applier, key, rest| {
            let digest = read_digest(LINKS, rest)?;
            applier.remove(LINKS, key)?;
            applier.count_link_with_key(repository.settings.encryption.key(), &digest, -1)
        })?;
        self.remove(REPOSITORIES, name.as_str().as_bytes().to_vec())?;
        self.remove(PRIVATE_REPOSITORIES, name.as_str().as_bytes().to_vec())?;
        self.remove(SUPPLIERS, name.as_str().as_bytes().to_vec())?;
        self.remove(LIFECYCLE_RUNS, name.as_str().as_bytes().to_vec())?;
        self.remove(PULL_COUNTS, name.as_str().as_bytes().to_vec())?;
        self.remove(REPOSITORY_USAGE, name.as_str().as_bytes().to_vec())?;
        self.forget_document(&DocumentId::of::<LifecyclePreview>(name.as_str()))?;
        self.forget_gate(&name)?;
        self.skip_in_migrations(&name)?;
        self.forget_migrated(&name)?;
        self.counters.repositories = self.counters.repositories.saturating_sub(1);
        Ok(Outcome::Repository(Box::new(repository)))
    }

    pub(super) fn shrink_repository(&mut self, name: Name, incarnation: u64) -> Result<Outcome, OpError> {
        let key = self.check_incarnation(&name, incarnation)?.settings.encryption.key();
        if !self.tables().images(&name, None, 1)?.is_empty() {
            return Err(Refusal::RepositoryNotEmpty(name).into());
        }
        for deleted in self.tables().deleted_images(&name, None, SHRUNK_ROWS)? {
            self.forget_deleted(&name, &deleted.image.digest)?;
        }
        for (rest, _) in self.tables().scan_prefix(LINKS, &repository_prefix(&name), None, SHRUNK_ROWS)? {
            let digest = read_digest(LINKS, &rest)?;
            self.remove(LINKS, digest_key(&name, &digest))?;
            self.count_link_with_key(key, &digest, -1)?;
        }
        Ok(Outcome::Done)
    }

    /// Calls `each` for every row of the repository in `table`, with the full key and with the part after the
    /// repository's prefix.
    pub(super) fn each_row(
        &mut self,
        table: Table,
        name: &Name,
        mut each: impl FnMut(&mut Self, Vec<u8>, &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let prefix = repository_prefix(name);
        let mut after = None;
        loop {
            let page = self.tables().scan_prefix(table, &prefix, after.as_deref(), ROWS_PER_PAGE)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(last.clone());
            for (rest, _) in &page {
                each(self, [prefix.as_slice(), rest].concat(), rest)?;
            }
        }
    }

    pub(super) fn change_repository(
        &mut self,
        name: Name,
        change: impl FnOnce(&mut RepositorySettings),
    ) -> Result<Outcome, OpError> {
        let Some(mut repository) = self.tables().repository(&name)? else {
            return Err(Refusal::NoRepository(name).into());
        };
        change(&mut repository.settings);
        check_resource_tags(&repository.settings.resource_tags)?;
        self.put(REPOSITORIES, name.as_str().as_bytes().to_vec(), &repository)?;
        Ok(Outcome::Repository(Box::new(repository)))
    }

    pub(super) fn put_policy(&mut self, name: Name, policy: Option<String>) -> Result<Outcome, OpError> {
        let missing = Refusal::NoRepositoryPolicy(name.clone());
        self.put_policy_text(name, policy, missing, |settings| &mut settings.policy)
    }

    pub(super) fn put_lifecycle(&mut self, name: Name, policy: Option<String>) -> Result<Outcome, OpError> {
        let (missing, run) = (Refusal::NoLifecyclePolicy(name.clone()), name.as_str().as_bytes().to_vec());
        let outcome = self.put_policy_text(name, policy, missing, |settings| &mut settings.lifecycle)?;
        // Clear the time of the last run, because the new policy has not run yet.
        self.remove(LIFECYCLE_RUNS, run)?;
        Ok(outcome)
    }

    pub(super) fn swap_lifecycle(
        &mut self,
        name: Name,
        is_template: bool,
        expected: Option<[u8; 32]>,
        policy: Option<String>,
    ) -> Result<Outcome, OpError> {
        let is_expected = |settings: &RepositorySettings| settings.lifecycle.as_deref().map(policy_hash) == expected;
        if is_template {
            let stored = self.template(&Prefix::Below(name))?;
            let mut template = stored.filter(|it| is_expected(&it.settings)).ok_or(Refusal::Moved)?;
            template.settings.lifecycle = policy;
            self.put_template(template)?;
        } else {
            self.tables().repository(&name)?.filter(|it| is_expected(&it.settings)).ok_or(Refusal::Moved)?;
            self.put_lifecycle(name, policy)?;
        }
        Ok(Outcome::Done)
    }

    /// Sets or removes one of a repository's policy texts. After setting a text, returns the updated repository. After
    /// removing one, returns the repository as it was before, with the removed text.
    fn put_policy_text(
        &mut self,
        name: Name,
        text: Option<String>,
        missing: Refusal,
        field: impl Fn(&mut RepositorySettings) -> &mut Option<String>,
    ) -> Result<Outcome, OpError> {
        if text.is_some() {
            return self.change_repository(name, |settings| *field(settings) = text);
        }
        let Some(mut before) = self.tables().repository(&name)? else { return Err(Refusal::NoRepository(name).into()) };
        if field(&mut before.settings).is_none() {
            return Err(missing.into());
        }
        self.change_repository(name, |settings| *field(settings) = None)?;
        Ok(Outcome::Repository(Box::new(before)))
    }

    pub(super) fn tag_repository(
        &mut self,
        name: Name,
        put: BTreeMap<String, String>,
        remove: &[String],
    ) -> Result<Outcome, OpError> {
        self.change_repository(name, |settings| {
            for key in remove {
                settings.resource_tags.remove(key);
            }
            settings.resource_tags.extend(put);
        })
    }
}

pub(super) fn check_resource_tags(tags: &BTreeMap<String, String>) -> Result<(), Refusal> {
    if tags.len() > MAX_RESOURCE_TAGS {
        return Err(Refusal::TooManyTags(MAX_RESOURCE_TAGS as u64));
    }
    Ok(())
}
