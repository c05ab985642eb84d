//! Decides whether a repository's cached content could be fetched again. Eviction, retention, drains, backups and
//! drills all ask here, so that none gives up what another counts on.

use std::sync::Arc;

use flotilla_base::store::{PAGE_ROWS, StoreError};
use flotilla_oci::Name;
use flotilla_registry::{
    Prefix, Repository, Settings,
    cache_rule::{CacheRule, CacheRules, Supplier},
    document::{CacheRuleContent, Documents},
    image::{ImageRecord, Provenance},
};

use crate::{
    Tables, View,
    format::{CACHE_RULES, SUPPLIERS, decode_row},
};

/// The parts of a node's or a backup's state on which a refetch depends.
pub struct RefetchInputs<'a> {
    pub rules: &'a CacheRules,
    pub documents: &'a Documents,
    pub settings: &'a Settings,
    /// The rows of the repositories, their suppliers and the secrets.
    pub tables: Tables<'a>,
}

impl RefetchInputs<'_> {
    /// Returns whether the repository's rule admits it, is online, has its secret, and is meant for its content.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn can_refetch(&self, repository: &Name) -> Result<bool, StoreError> {
        let Some(rule) = self.rules.resolve(repository).origin.and_then(|origin| self.rules.get(&origin.rule)) else {
            return Ok(false);
        };
        let content = self.documents.get::<CacheRuleContent>(rule.prefix.as_str());
        if self.settings.is_offline() || content.is_some_and(|content| content.offline) {
            return Ok(false);
        }
        if let Some(id) = &rule.credential_arn
            && self.tables.secret_by_id(id)?.is_none_or(|secret| secret.is_deleted())
        {
            return Ok(false);
        }
        let supplier = match self.tables.row::<Supplier>(SUPPLIERS, repository.as_str().as_bytes())? {
            // No rule has supplied the repository since level 30, so the one that created it stands in.
            None => match self.tables.repository(repository)?.and_then(|repository| repository.cached_by) {
                Some(creator) => self.rules.get(&creator).and_then(|creator| Supplier::of(creator, repository)),
                None => return Ok(true),
            },
            recorded => recorded,
        };
        Ok(supplier.zip(Supplier::of(rule, repository)).is_some_and(|(last, present)| last.is_continued_by(&present)))
    }
}

impl Tables<'_> {
    /// Returns the rule whose upstream's images a repository holds. A rule merely covers the own repositories that are
    /// older than itself, and a rule for `ROOT` covers all.
    pub fn rule_meant_for(&self, repository: &Repository) -> Result<Option<CacheRule>, StoreError> {
        if let Some(creator) = &repository.cached_by {
            return self.row(CACHE_RULES, creator.as_str().as_bytes());
        }
        let Some(rule) = self.covering_rule(&repository.name)? else { return Ok(None) };
        let is_cached = |image: &ImageRecord| image.provenance == Provenance::Cached;
        let is_meant = rule.prefix != Prefix::Root && repository.created_at >= rule.created_at
            || self.images(&repository.name, None, PAGE_ROWS)?.iter().any(is_cached);
        Ok(is_meant.then_some(rule))
    }

    /// Returns the rules, together with the names that repositories keep from earlier ones.
    pub(crate) fn rules_with_suppliers(&self) -> Result<Arc<CacheRules>, StoreError> {
        let (mut rules, mut page) = (Arc::new(self.rules()?), self.scan_prefix(SUPPLIERS, &[], None, PAGE_ROWS)?);
        while let Some((last, _)) = page.last() {
            for (key, row) in &page {
                note_supplier(&mut rules, key, Some(decode_row(SUPPLIERS, row)?));
            }
            page = self.scan_prefix(SUPPLIERS, &[], Some(last), PAGE_ROWS)?;
        }
        Ok(rules)
    }
}

/// Lets `rules` follow one row of [`SUPPLIERS`].
pub(crate) fn note_supplier(rules: &mut Arc<CacheRules>, key: &[u8], supplier: Option<Supplier>) {
    if let Some(repository) = str::from_utf8(key).ok().and_then(|name| name.parse().ok()) {
        CacheRules::note_supplier(rules, &repository, supplier);
    }
}

impl View {
    /// See [`RefetchInputs::can_refetch`].
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn can_refetch(&self, repository: &Name) -> Result<bool, StoreError> {
        let Self { rules, documents, settings, .. } = self;
        RefetchInputs { rules, documents, settings, tables: self.tables() }.can_refetch(repository)
    }
}
