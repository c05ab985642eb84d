//! Decides whether a repository's cached content could be fetched again. Eviction, retention, drains, backups and
//! drills all ask here, so that none gives up what another counts on.

use flotilla_base::store::StoreError;
use flotilla_oci::Name;
use flotilla_registry::{
    Prefix, Settings,
    cache_rule::{CacheRule, CacheRules},
    document::{CacheRuleContent, Documents},
};
use serde::{Deserialize, Serialize};

use crate::{Tables, View, format::SUPPLIERS};

/// The rule and the upstream repository that have last supplied content to a repository.
///
/// A new supplier stands for the earlier content too. Otherwise a cache that was moved to a mirror would stay full.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Supplier {
    rule: Prefix,
    host: String,
    name: Name,
}

impl Supplier {
    pub(crate) fn of(rule: &CacheRule, repository: &Name) -> Option<Self> {
        let name = rule.upstream_name(repository)?;
        Some(Self { rule: rule.prefix.clone(), host: rule.upstream_host.clone(), name })
    }

    /// Returns whether `other` is meant to supply the same content. A rule that merely matches the name is not.
    fn is_continued_by(&self, other: &Self) -> bool {
        self.rule == other.rule || (&self.host, &self.name) == (&other.host, &other.name)
    }
}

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
