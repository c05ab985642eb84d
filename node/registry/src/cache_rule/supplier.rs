//! Remembers where stored content came from. A block, a gate or a Deny names an image, and must keep covering it when
//! its rule is deleted or replaced.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_oci::Name;
use serde::{Deserialize, Serialize};

use super::CacheRule;
use crate::{Prefix, upstream};

/// The rule and the upstream repository that have last supplied content to a repository.
///
/// A new supplier stands for the earlier content too. Otherwise a cache that was moved to a mirror would stay full.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Supplier {
    rule: Prefix,
    pub(super) host: String,
    pub(super) name: Name,
}

impl Supplier {
    pub fn of(rule: &CacheRule, repository: &Name) -> Option<Self> {
        let name = rule.upstream_name(repository)?;
        Some(Self { rule: rule.prefix.clone(), host: rule.upstream_host.clone(), name })
    }

    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns whether `other` is meant to supply the same content. A rule that merely matches the name is not.
    pub fn is_continued_by(&self, other: &Self) -> bool {
        self.rule == other.rule || (&self.host, &self.name) == (&other.host, &other.name)
    }

    /// Returns whether the rule would have fetched the same content into `repository`.
    fn also_supplies(&self, repository: &Name) -> bool {
        self.rule.rest(repository).is_some_and(|rest| upstream::full_name(&self.host, rest) == self.name.as_str())
    }

    fn key(&self) -> String {
        format!("{}/{}", self.host, self.name)
    }
}

/// The repositories that the present rules no longer map to their supplier.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FormerSuppliers {
    by_repository: BTreeMap<Name, Supplier>,
    /// The same repositories, by the supplier's host and name.
    by_upstream: BTreeMap<String, BTreeSet<Name>>,
}

impl FormerSuppliers {
    pub(super) fn of(&self, repository: &Name) -> Option<&Supplier> {
        self.by_repository.get(repository)
    }

    pub(super) fn set(&mut self, repository: &Name, supplier: Option<Supplier>) {
        if let Some(earlier) = self.by_repository.remove(repository) {
            self.by_upstream.entry(earlier.key()).or_default().remove(repository);
        }
        if let Some(supplier) = supplier {
            self.by_upstream.entry(supplier.key()).or_default().insert(repository.clone());
            self.by_repository.insert(repository.clone(), supplier);
        }
    }

    /// Returns the repositories that hold content of the upstream `host`'s repository `name`.
    pub(super) fn caches_of(&self, host: &str, name: &str) -> impl Iterator<Item = Name> {
        self.by_upstream.get(&format!("{host}/{name}")).into_iter().flatten().cloned()
    }

    /// Returns the other spelling that a repository had at Docker Hub, whichever of the two is stored.
    pub(super) fn other_spelling(&self, repository: &Name) -> Option<Name> {
        if self.by_repository.is_empty() {
            return None;
        }
        let last = repository.as_str().rsplit('/').next()?;
        let folder = repository.as_str().strip_suffix(last)?;
        let shorter = folder.strip_suffix("library/").map(|start| format!("{start}{last}"));
        let mut others =
            shorter.into_iter().chain([format!("{folder}library/{last}")]).filter_map(|it| it.parse().ok());
        let is_pair = |stored: &Name, other: &Name| self.of(stored).is_some_and(|it| it.also_supplies(other));
        others.find(|other| is_pair(repository, other) || is_pair(other, repository))
    }
}
