//! The migration to level 6, which removes links that may be wrong.
//!
//! At level 5, a node created a link when the upstream answered a blob request with a redirect. But some registries
//! redirect every request, even for blobs that they lack. A client could exploit this to read any blob of the cluster,
//! even a private one, through a pull-through repository.
//!
//! Wrong links look the same as correct ones. So the migration removes every link that may have been created this way,
//! and the next pull asks the upstream again. One exception: a link stays if an image of its repository refers to the
//! blob. Cached images thus remain usable while the upstream is down.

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
        let mut named = self.tables().referenced_blobs(name)?;
        if self.meta.counts_foreign_layers() {
            named.extend(self.tables().foreign_layers(name)?);
        }
        self.each_row(LINKS, name, |applier, key, rest| {
            let digest = read_digest(LINKS, rest)?;
            if named.contains(&digest) || !applier.tables().may_be_unproven(name, &digest)? {
                return Ok(());
            }
            applier.remove(LINKS, key)?;
            applier.count_link(name, &digest, -1)
        })
    }
}

impl Tables<'_> {
    /// Returns whether the blob may have been linked to this repository without a proof.
    ///
    /// That is possible in a pull-through repository below level 6. Nodes there accept a redirect from the upstream as
    /// proof. But an upstream can redirect for a blob that it does not have.
    ///
    /// Returns `false` for other repositories. Also returns `false` if a client uploaded the blob to the repository,
    /// even if the image's manifest has not arrived yet.
    pub fn may_be_unproven(&self, name: &Name, digest: &Digest) -> Result<bool, StoreError> {
        let is_cached = self.repository(name)?.is_some_and(|repository| repository.cached_by.is_some());
        let Some(rule) = self.covering_rule(name)? else { return Ok(is_cached) };
        let content = self.document(&DocumentId::of::<CacheRuleContent>(rule.prefix.as_str()))?;
        let content = content.as_ref().and_then(|record| CacheRuleContent::of(&record.document));
        let takes_pushes = !is_cached || content.is_some_and(|content| content.allow_push);
        // Find out whether a client uploaded the blob to this repository. A non-empty `homes` shows that the blob was
        // pushed somewhere. `links == 1` shows that no other repository has a link to it, so it was pushed here.
        let is_upload = self.blob(digest)?.is_some_and(|blob| blob.links == 1 && !blob.homes.is_empty());
        Ok(!(takes_pushes && is_upload))
    }
}
