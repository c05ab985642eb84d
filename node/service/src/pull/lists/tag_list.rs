//! Lists the tags of a repository, by merging the upstream's tags with the stored ones.
//!
//! If the upstream is unavailable, only the stored tags are listed. An outdated copy of the upstream's list is
//! deliberately not used. A client such as Helm could pick a tag from it that is not stored, and the pull would then
//! fail.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::store::StoreError;
use flotilla_oci::{Name, Tag};
use flotilla_registry::{
    cache_rule::{Origin, Target},
    image::Provenance,
};
use flotilla_state::{Tables, TagRecord};
use flotilla_upstream::{Upstream, UpstreamError};

use super::{List, ListFetcher, ListKey, ListOptions};
use crate::{
    Caller, Freshness, Permit, ServiceError,
    pull::{context::shares, failure::Failure},
};

/// The longest time for which an upstream's tag list is served from memory. If the cache rule has a shorter interval
/// for checking tags against the upstream, that interval applies instead.
const LIST_TTL: Duration = Duration::from_secs(10);
/// How much longer a cached list is served for requests after the first page. This lets a paginating client finish with
/// the list that it started with.
const PAGING_GRACE: Duration = Duration::from_secs(50);

/// One page of a tag list, in lexical order.
#[derive(Clone, Debug)]
pub struct ListedTags {
    pub tags: Vec<Tag>,
    pub freshness: Freshness,
}

impl ListFetcher {
    /// Implements [`crate::Pull::tag_list`].
    pub(in crate::pull) async fn tag_list(
        self: &Arc<Self>,
        permit: Permit<'_>,
        target: &Target,
        after: Option<&Tag>,
        limit: usize,
    ) -> Result<ListedTags, ServiceError> {
        let repository = &target.repository;
        let is_blocked = self.context.servable.is_blocked(repository);
        let failure = match target.origin.as_ref().filter(|_| !is_blocked) {
            Some(origin) => match self.upstream_tags(permit.caller(), target, origin, after.is_some()).await {
                Ok((list, freshness)) => {
                    return Ok(ListedTags {
                        tags: self.merged_tags(repository, origin, &list, after, limit)?,
                        freshness,
                    });
                }
                Err(failure) => Some(failure),
            },
            None => None,
        };
        let alias = self.context.usable_alias(target).filter(|_| !matches!(failure, Some(Failure::Absent)));
        let freshness = if failure.is_some() { Freshness::Stale } else { Freshness::Hit };
        if alias.is_none()
            && let Err(no_repository) = self.context.proposer.find_repository(&self.context.view, repository).await
        {
            let failure = failure.filter(|failure| !matches!(failure, Failure::Absent | Failure::Filtered(_)));
            return Err(failure.map_or(no_repository, Failure::into_error));
        }
        let view = self.context.view.load();
        let tables = view.tables();
        let mut tags = stored_tags(&tables, repository, after, limit, |tag, record| {
            Ok(!self.manifests.is_hidden(target, repository, tag, record))
        })?;
        if let Some(alias) = alias {
            tags.extend(stored_tags(&tables, alias, after, limit, |tag, record| {
                let is_own = tables.tag(repository, tag)?.is_some();
                let is_hidden = self.manifests.is_hidden(target, alias, tag, record);
                Ok(!is_own && !is_hidden && shares(&tables, repository, alias, &record.digest)?)
            })?);
        }
        Ok(ListedTags { tags: tags.into_iter().take(limit).collect(), freshness })
    }

    async fn upstream_tags(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        origin: &Origin,
        is_later_page: bool,
    ) -> Result<(List, Freshness), Failure> {
        let key = ListKey::Tags(target.repository.clone());
        let fresh_for = self.validation_period(origin).min(LIST_TTL) + PAGING_GRACE * u32::from(is_later_page);
        let cached =
            self.lists.get(&key, self.context.rule_version(target)).filter(|_| !self.context.is_circuit_open(origin));
        if let Some(list) = cached.filter(|list| self.is_within(list.listed_at, fresh_for)) {
            return Ok((list, Freshness::Hit));
        }
        let mut holds_tags = false;
        for repository in [&target.repository].into_iter().chain(self.context.usable_alias(target)) {
            holds_tags |= !self.context.view.load().tables().tags(repository, None, 1)?.is_empty();
        }
        // A page of tags takes longer than the HEAD request that checks a single tag, so wait twice as long.
        let page_wait = Duration::from_secs(self.context.config.revalidate_wait_seconds).saturating_mul(2);
        let options = ListOptions { is_revalidation: holds_tags, page_wait: holds_tags.then_some(page_wait) };
        Ok((self.fetch_list(caller, target, &key, options).await?, Freshness::Miss))
    }

    /// Merges the stored tags into the upstream's list. This adds tags that were pushed here, and tags that are still
    /// served after the upstream deleted them.
    fn merged_tags(
        &self,
        repository: &Name,
        origin: &Origin,
        list: &List,
        after: Option<&Tag>,
        limit: usize,
    ) -> Result<Vec<Tag>, StoreError> {
        let (view, hides_missing) = (self.context.view.load(), self.manifests.hides_missing(origin));
        let tables = view.tables();
        let mut tags = stored_tags(&tables, repository, after, limit, |_, record| {
            let image = tables.image(repository, &record.digest)?;
            Ok(!hides_missing || image.is_some_and(|image| image.provenance == Provenance::Pushed))
        })?;
        let lines = str::from_utf8(&list.bytes).unwrap_or_default().lines();
        let lines = lines.skip_while(|line| after.is_some_and(|after| *line <= after.as_str()));
        let mut taken = 0;
        for tag in lines.filter_map(|line| line.parse::<Tag>().ok()) {
            if taken == limit {
                break;
            }
            let stored = tables.tag(repository, &tag)?;
            if stored.map(|record| is_archived(&tables, repository, &record)).transpose()? != Some(true) {
                tags.insert(tag);
                taken += 1;
            }
        }
        Ok(tags.into_iter().take(limit).collect())
    }
}

/// Fetches all tags of `name` in the form of [`List::bytes`].
pub(super) async fn fetch(upstream: &Upstream, name: &Name, on_page: impl Fn()) -> Result<Bytes, UpstreamError> {
    let tags = upstream.tags(name, on_page).await?;
    Ok(tags.iter().map(Tag::as_str).collect::<Vec<_>>().join("\n").into())
}

/// Returns up to `limit` stored tags, starting after the tag `after`. Skips the tags of archived images, and tags for
/// which `include` returns `false`.
fn stored_tags(
    tables: &Tables<'_>,
    repository: &Name,
    after: Option<&Tag>,
    limit: usize,
    include: impl Fn(&Tag, &TagRecord) -> Result<bool, StoreError>,
) -> Result<BTreeSet<Tag>, StoreError> {
    let (mut found, mut after) = (BTreeSet::new(), after.cloned());
    while found.len() < limit {
        let page = tables.tags(repository, after.as_ref(), limit - found.len())?;
        let Some((last, _)) = page.last() else { break };
        after = Some(last.clone());
        for (tag, record) in page {
            if !is_archived(tables, repository, &record)? && include(&tag, &record)? {
                found.insert(tag);
            }
        }
    }
    Ok(found)
}

fn is_archived(tables: &Tables<'_>, repository: &Name, tag: &TagRecord) -> Result<bool, StoreError> {
    Ok(tables.archive(repository, &tag.digest)?.is_some_and(|record| record.archived))
}
