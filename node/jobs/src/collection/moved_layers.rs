//! Removes a layer from a repository whose images no longer have it, if a repository with another key does.
//!
//! A link normally stays while an image in any repository refers to the blob. That would keep a layer plain, or open to
//! the old key, after its image has moved.

use flotilla_oci::{Digest, Name};
use flotilla_state::{MAX_BLOBS, Op};

use super::{Collection, PAGE_PAUSE, PAGE_SIZE};
use crate::run_error::RunError;

impl Collection {
    pub(super) async fn unlink_moved_layers(&self) -> Result<(), RunError> {
        let (mut after, mut candidates) = (None, Vec::<(Name, Digest)>::new());
        loop {
            let view = self.view.load();
            if !view.meta.unlinks_moved_layers() || !view.documents.uses_encryption() {
                return Ok(());
            }
            let page = view.tables().links_page(after.as_ref(), PAGE_SIZE)?;
            for ((name, digest), link) in &page {
                // Links are sorted by repository, so its manifests are read once for many of them.
                if candidates.len() == MAX_BLOBS || candidates.first().is_some_and(|(first, _)| first != name) {
                    self.unlink_unnamed(std::mem::take(&mut candidates)).await?;
                }
                if view.meta.time.since(link.linked_at) >= self.grace() && view.tables().has_other_key(name, digest)? {
                    candidates.push((name.clone(), *digest));
                }
            }
            after = page.last().map(|(link, _)| link.clone()).filter(|_| page.len() == PAGE_SIZE);
            if after.is_none() {
                return self.unlink_unnamed(candidates).await;
            }
            tokio::time::sleep(PAGE_PAUSE).await;
        }
    }

    /// Removes those of one repository's `links` that none of its images needs.
    async fn unlink_unnamed(&self, mut links: Vec<(Name, Digest)>) -> Result<(), RunError> {
        let Some((name, _)) = links.first().cloned() else { return Ok(()) };
        let view = self.view.load();
        let named = self.host.blocking.run(move || view.tables().named_blobs(&name)).await?;
        links.retain(|(_, digest)| !named.contains(digest));
        // Half a page of links fits into one log entry, even with the longest names.
        for links in links.chunks(PAGE_SIZE / 2) {
            self.group.propose(Op::UnlinkBlobs { links: links.to_vec(), older_than: self.grace() }).await?;
        }
        Ok(())
    }
}
