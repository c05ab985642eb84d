//! Reports the usage and the limits of prefixes.

use std::collections::BTreeMap;

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::Name;
use flotilla_registry::{ByteLimit, Prefix, Refusal, access::Action};
use flotilla_state::{Usage, View};

use super::Repositories;
use crate::{Authorizer, Permit, ServiceError};

const READ_USAGE: Action = Action("flotilla:DescribeUsage");

/// Maximum number of prefixes without a limit that are examined for one page.
const MAX_EXAMINED: usize = 1_000;
/// Maximum number of repositories that are read to find one below a prefix that the caller may see.
const MAX_TRIED_REPOSITORIES: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixUsage {
    pub prefix: Prefix,
    pub usage: Usage,
    pub limit: Option<ByteLen>,
}

impl Repositories {
    /// Returns a page of `prefix`, the prefixes directly below it, and the limited ones above and below it, as far as
    /// the caller may read their usage. Also returns the text after which the next page starts.
    ///
    /// # Errors
    /// `Refused(TooEarly)` below level 14.
    pub fn usage(
        &self,
        permit: Permit<'_>,
        prefix: &Prefix,
        after: Option<&str>,
        page_size: usize,
    ) -> Result<(Vec<PrefixUsage>, Option<String>), ServiceError> {
        let (view, authorizer) = (self.view.load(), self.policy.authorizer(permit.caller())?);
        if !view.meta.knows_teams() {
            return Err(Refusal::TooEarly.into());
        }
        let (beginning, below) = (prefix.beginning(), view.tables().used_prefixes(prefix, after, MAX_EXAMINED)?);
        let mut next = below.last().filter(|_| below.len() == MAX_EXAMINED).map(Prefix::beginning);
        // Each prefix has a flag that says whether it is known only from the names of its repositories.
        let mut all: BTreeMap<String, (Prefix, bool)> =
            below.into_iter().map(|it| (it.beginning(), (it, true))).collect();
        let limited = view.documents.all::<ByteLimit>().map(|(_, limit)| &limit.prefix);
        for other in limited.chain([prefix]) {
            let text = other.beginning();
            if text.starts_with(&beginning) || beginning.starts_with(&text) {
                all.insert(text, (other.clone(), false));
            }
        }
        all.retain(|text, _| {
            after.is_none_or(|after| text.as_str() > after) && next.as_ref().is_none_or(|it| text <= it)
        });

        let mut found: Vec<PrefixUsage> = Vec::new();
        for (prefix, is_from_names) in all.into_values() {
            if !authorizer.is_allowed_below(READ_USAGE, &prefix)?
                || is_from_names && !sees_one_below(&view, &authorizer, &prefix)?
            {
                continue;
            } else if found.len() == page_size {
                next = found.last().map(|last| last.prefix.beginning());
                break;
            }
            let limit = view.documents.get::<ByteLimit>(prefix.as_str()).map(|stored| stored.limit);
            found.push(PrefixUsage { usage: view.tables().prefix_usage(&prefix)?, limit, prefix });
        }
        Ok((found, next))
    }
}

/// Returns whether the caller may see one of the first repositories below a prefix.
fn sees_one_below(view: &View, authorizer: &Authorizer<'_>, prefix: &Prefix) -> Result<bool, StoreError> {
    let beginning = prefix.beginning();
    // No name below the prefix sorts before this one.
    let Ok(first) = format!("{beginning}0").parse::<Name>() else { return Ok(false) };
    let later = view.repository_names.page(Some(&first), MAX_TRIED_REPOSITORIES);
    for name in [first].iter().chain(&later).take_while(|name| name.as_str().starts_with(&beginning)) {
        if let Some(repository) = view.tables().repository(name)?
            && authorizer.can_see(&repository)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}
