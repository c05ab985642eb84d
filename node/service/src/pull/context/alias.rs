//! Decides whether a repository's alias may answer for it. Pulls and lists follow the same rules.

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{cache_rule::Target, image::Provenance};
use flotilla_state::Tables;

use super::PullContext;

impl PullContext {
    /// Returns the alias if it may stand in for the upstream. A caller who may not import gets no alias, because that
    /// caller would get nothing from a healthy upstream either.
    pub(in crate::pull) fn alias<'a>(&self, target: &'a Target) -> Option<&'a Name> {
        let is_offline = || target.filtered_by.as_ref().is_some_and(|rule| self.view.load().is_offline(rule));
        target.alias.as_ref().filter(|_| target.origin.is_some() || is_offline())
    }

    /// Returns the alias for a listing, unless one of the two repositories is blocked.
    pub(in crate::pull) fn usable_alias<'a>(&self, target: &'a Target) -> Option<&'a Name> {
        let is_open = |repository: &Name| self.blocks.check(&self.view.load(), repository, None, None).is_ok();
        self.alias(target).filter(|alias| is_open(alias) && is_open(&target.repository))
    }
}

/// Returns whether the alias has an image that `own` may serve: it came from the upstream, and neither repository has
/// archived it. Images that were pushed to the alias are not shared.
pub(in crate::pull) fn shares(
    tables: &Tables<'_>,
    own: &Name,
    alias: &Name,
    digest: &Digest,
) -> Result<bool, StoreError> {
    for repository in [own, alias] {
        if tables.archive(repository, digest)?.is_some_and(|record| record.archived) {
            return Ok(false);
        }
    }
    Ok(tables.image(alias, digest)?.is_some_and(|image| image.provenance == Provenance::Cached))
}
