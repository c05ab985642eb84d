//! Decides whether a repository's cached content could be fetched again. Eviction, retention, drains, backups and
//! drills all ask here, so that none gives up what another counts on.

use flotilla_base::store::StoreError;
use flotilla_oci::Name;
use flotilla_registry::{
    Settings,
    cache_rule::CacheRules,
    document::{CacheRuleContent, Documents},
};

use crate::{Tables, View};

/// The parts of a node's state, or of a backup's, that decide.
pub struct RefetchInputs<'a> {
    pub rules: &'a CacheRules,
    pub documents: &'a Documents,
    pub settings: &'a Settings,
    /// Supplies the repositories and the secrets.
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
        // Once a rule is deleted, a broader one matches its repositories, but leads to other content.
        let creator = self.tables.repository(repository)?.and_then(|repository| repository.cached_by);
        Ok(creator.is_none_or(|creator| creator.precedence() <= rule.prefix.precedence()))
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
