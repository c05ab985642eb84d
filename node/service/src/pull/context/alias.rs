//! Decides whether content may be served from a repository's *alias*, for both pulls and listings. An alias is another
//! local repository that caches the same upstream repository, such as `hub/library/nginx` for `hub/nginx`.

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{cache_rule::Target, image::Provenance};
use flotilla_state::Tables;

use super::PullContext;

impl PullContext {
    /// Returns another local repository that caches the same upstream repository, such as `hub/library/nginx` for
    /// `hub/nginx`. Its content can be served while the upstream is unavailable.
    ///
    /// Returns `None` if the caller is not allowed to fetch new images from the upstream. An outage must not give the
    /// caller more than it would normally get.
    pub(in crate::pull) fn alias<'a>(&self, target: &'a Target) -> Option<&'a Name> {
        let is_offline = || target.filtered_by.as_ref().is_some_and(|rule| self.view.load().is_offline(rule));
        target.alias.as_ref().filter(|_| target.origin.is_some() || is_offline())
    }

    /// Returns the repository's alias, such as `hub/library/nginx` for `hub/nginx`, for use in listings. Unlike
    /// [`PullContext::alias`], it returns `None` if an operator has blocked either name.
    pub(in crate::pull) fn usable_alias<'a>(&self, target: &'a Target) -> Option<&'a Name> {
        let is_open = |repository: &Name| !self.servable.is_blocked(repository);
        self.alias(target).filter(|alias| is_open(alias) && is_open(&target.repository))
    }
}

/// Returns whether repository `own` may serve an image that is stored in `alias`. Both are names for the same upstream
/// repository.
///
/// The image must have come from the upstream, not from a push. It must also not be archived in either repository.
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
