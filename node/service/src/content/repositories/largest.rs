//! Finds the largest repositories and cache rules, for an operator who needs to free disk space.

use std::{cmp::Reverse, collections::BTreeMap};

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::Name;
use flotilla_registry::Prefix;
use flotilla_state::View;

use super::{MAX_SCANNED, Repositories};
use crate::{Permit, ServiceError};

/// Number of links read from the state at a time.
const PAGE_SIZE: usize = 1_000;
/// Maximum length of each of the two lists in [`Largest`].
const TOP_COUNT: usize = 3;

/// The largest repositories and cache rules by total layer size, largest first. A shared layer counts for each
/// repository that has it, and a cached layer counts even after it was evicted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Largest {
    pub repositories: Vec<(Name, ByteLen)>,
    /// The cache rules, each with the total size of its repositories.
    pub rules: Vec<(Prefix, ByteLen)>,
}

impl Repositories {
    /// Returns the largest cache rules, and the largest repositories that the caller may see. Only the few thousand
    /// largest repositories are considered.
    ///
    /// This reads the record of every blob of every repository, which takes a second or two per million records.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn largest(&self, permit: Permit<'_>) -> Result<Largest, ServiceError> {
        let view = self.view.load();
        let mut sizes = self.blocking.run(move || sizes(&view)).await?;
        let (view, authorizer) = (self.view.load(), self.policy.authorizer(permit.caller())?);
        let mut rules = BTreeMap::<&Prefix, ByteLen>::new();
        for (name, size) in &sizes {
            if let Some(rule) = view.rules.rule_of(name) {
                let of_rule = rules.entry(&rule.prefix).or_default();
                of_rule.0 = of_rule.0.saturating_add(size.0);
            }
        }
        let mut rules: Vec<_> = rules.into_iter().map(|(prefix, size)| (prefix.clone(), size)).collect();
        rules.sort_by_key(|(_, size)| Reverse(*size));
        rules.truncate(TOP_COUNT);

        sizes.sort_by_key(|(_, size)| Reverse(*size));
        let mut repositories = Vec::new();
        for (name, size) in sizes.into_iter().take(MAX_SCANNED) {
            if repositories.len() == TOP_COUNT {
                break;
            }
            if let Some(repository) = view.tables().repository(&name)?
                && authorizer.can_see(&repository)?
            {
                repositories.push((name, size));
            }
        }
        Ok(Largest { repositories, rules })
    }
}

/// Returns the total layer size of each repository, ordered by name.
fn sizes(view: &View) -> Result<Vec<(Name, ByteLen)>, StoreError> {
    let (tables, mut after) = (view.tables(), None);
    let mut sizes: Vec<(Name, ByteLen)> = Vec::new();
    loop {
        let page = tables.links_page(after.as_ref(), PAGE_SIZE)?;
        for ((name, _), link) in &page {
            // Each row is one blob of one repository, and rows are sorted by repository. So if this repository already
            // has a total, it is the last one in `sizes`.
            match sizes.last_mut() {
                Some((known, size)) if known == name => size.0 = size.0.saturating_add(link.size.0),
                _ => sizes.push((name.clone(), link.size)),
            }
        }
        let is_last = page.len() < PAGE_SIZE;
        match page.into_iter().next_back() {
            Some((last, _)) if !is_last => after = Some(last),
            _ => return Ok(sizes),
        }
    }
}
