//! The migration to cluster version 6, which removes blob links that may have been created wrongly. A link lets a
//! repository serve a blob.
//!
//! Below version 6, a node took an upstream's redirect as proof that the upstream has a blob. Some registries redirect
//! every request, so a client could link any blob of the cluster, even a private one, to a pull-through repository.
//!
//! A link does not record which proof created it. The migration keeps a link if an image of its repository refers to
//! the blob, so that cached images survive an upstream outage. It removes the other suspect links, and the next pull
//! asks the upstream again.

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
    /// Returns whether the repository may have been linked to the blob without real proof that its upstream has the
    /// blob. Below cluster version 6, a mere redirect from the upstream counts as proof.
    ///
    /// Only pull-through repositories can have such links. A blob that a client uploaded to the repository needs no
    /// proof, even if its manifest has not arrived yet.
    pub fn may_be_unproven(&self, name: &Name, digest: &Digest) -> Result<bool, StoreError> {
        let is_cached = self.repository(name)?.is_some_and(|repository| repository.cached_by.is_some());
        let Some(rule) = self.covering_rule(name)? else { return Ok(is_cached) };
        let content = self.document(&DocumentId::of::<CacheRuleContent>(rule.prefix.as_str()))?;
        let content = content.as_ref().and_then(|record| CacheRuleContent::of(&record.document));
        let takes_pushes = !is_cached || content.is_some_and(|content| content.allow_push);
        // If the blob was pushed and no other repository has it, it must have been uploaded to this repository.
        let is_upload = self.blob(digest)?.is_some_and(|blob| blob.links == 1 && !blob.homes.is_empty());
        Ok(!(takes_pushes && is_upload))
    }
}
