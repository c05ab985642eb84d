//! Applies the quotas to the repositories, templates and cache rules that a dry run would create.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_registry::{Quota, Refusal};
use flotilla_state::View;
use parking_lot::Mutex;

use crate::ServiceError;

/// The names that a dry run would have created so far, by the name of their quota.
#[derive(Default)]
pub struct Planned(Mutex<BTreeMap<&'static str, BTreeSet<String>>>);

impl Planned {
    /// Counts `name` against a quota. A repeated step counts once.
    ///
    /// # Errors
    /// `Refused(Limit)` if the stored and the planned names fill the quota.
    pub fn add(&self, view: &View, quota: Quota, name: &str) -> Result<(), ServiceError> {
        let stored = match quota {
            Quota::Repositories => view.tables().repository_count()?,
            Quota::Templates => view.templates.iter().count() as u64,
            Quota::CacheRules => view.rules.iter().count() as u64,
            _ => return Err(ServiceError::Unexpected("a quota of the registry")),
        };
        let (limit, mut planned) = (view.documents.limit(quota), self.0.lock());
        let names = planned.entry(quota.name()).or_default();
        if !names.contains(name) && stored + names.len() as u64 >= limit {
            return Err(Refusal::Limit { what: quota.description().into(), limit }.into());
        }
        names.insert(name.to_owned());
        Ok(())
    }
}
