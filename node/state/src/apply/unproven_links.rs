//! The migration to level 6: removes the blob links whose only proof may have been a redirect.
//!
//! Below level 6, a node took an upstream's redirect as proof that the upstream has a blob. Some registries redirect
//! every request, so a client could link any blob of the cluster, even a private one, to a pull-through repository. A
//! link does not record how it was proven. Links that an image of their repository refers to are kept, so that cached
//! images survive an outage; any other link is proven again by the next pull.

use flotilla_base::store::{PAGE_ROWS, StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Repository,
    document::{CacheRuleContent, DocumentId, DocumentType},
};

use super::Applier;
use crate::{
    Tables,
    format::{LINKS, read_digest},
};

impl Applier<'_, '_> {
    pub(super) fn drop_unproven_links(&mut self) -> Result<(), StoreError> {
        let mut after: Option<Name> = None;
        loop {
            let page = self.tables().repositories(after.as_ref(), PAGE_ROWS)?;
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.name.clone());
            for repository in &page {
                self.drop_unproven_links_of(repository)?;
            }
        }
    }

    fn drop_unproven_links_of(&mut self, repository: &Repository) -> Result<(), StoreError> {
        let name = &repository.name;
        if repository.cached_by.is_none() && self.tables().covering_rule(name)?.is_none() {
            return Ok(());
        }
        let named = self.tables().referenced_blobs(name)?;
        self.each_row(LINKS, name, |applier, key, rest| {
            let digest = read_digest(LINKS, rest)?;
            if named.contains(&digest) || !applier.tables().may_be_unproven(name, &digest)? {
                return Ok(());
            }
            applier.remove(LINKS, key)?;
            applier.change_blob(&digest, |blob| blob.links = blob.links.saturating_sub(1))
        })
    }
}

impl Tables<'_> {
    /// Returns whether a link created below level 6 may be based on a redirect: it is in a pull-through repository, and
    /// is not an upload waiting for its manifest.
    pub fn may_be_unproven(&self, name: &Name, digest: &Digest) -> Result<bool, StoreError> {
        let is_cached = self.repository(name)?.is_some_and(|repository| repository.cached_by.is_some());
        let Some(rule) = self.covering_rule(name)? else { return Ok(is_cached) };
        let content = self.document(&DocumentId::of::<CacheRuleContent>(rule.prefix.as_str()))?;
        let content = content.as_ref().and_then(|record| CacheRuleContent::of(&record.document));
        let takes_pushes = !is_cached || content.is_some_and(|content| content.allow_push);
        // A pushed blob that is linked to no other repository cannot have leaked from one.
        let is_upload = self.blob(digest)?.is_some_and(|blob| blob.links == 1 && !blob.homes.is_empty());
        Ok(!(takes_pushes && is_upload))
    }
}
