//! Operations on blob records. They store a blob's BLAKE3 hash, track its copies, and delete blobs that are no longer
//! used (`docs/protocols.md#deleting-a-blob`).
//!
//! Unused blobs are recognized by their reference counts. These are exact, so garbage collection needs no
//! mark-and-sweep pass.

use std::time::Duration;

use flotilla_base::store::{PAGE_ROWS, StoreError};
use flotilla_oci::{Digest, Name};
use flotilla_registry::Refusal;

use super::{Applier, OpError};
use crate::{
    BlobRecord, MAX_BLOBS, MAX_ROOTS, MIN_BLOB_GRACE, Outcome, Placement,
    format::{BLOB_HOSTS, BLOB_ROOTS, BLOBS, LINKS, digest_key},
};

impl Applier<'_, '_> {
    pub(super) fn record_roots(&mut self, roots: &[(Digest, [u8; 32])]) -> Result<Outcome, OpError> {
        check_batch_size("roots", roots.len(), MAX_ROOTS)?;
        let mut new = std::collections::BTreeMap::new();
        for (digest, root) in roots {
            let stored = match new.get(digest) {
                Some(root) => Some(*root),
                None => self.tables().blob_root(digest)?,
            };
            match stored {
                Some(stored) if stored != *root => return Err(Refusal::RootDiffers(*digest).into()),
                Some(_) => {}
                None => {
                    new.insert(*digest, *root);
                }
            }
        }
        for (digest, root) in new {
            // Create an empty record for the blob if it has none yet. Garbage collection deletes a hash only when it
            // deletes the blob's record. A hash without a record would therefore never be deleted.
            if self.tables().blob(&digest)?.is_none() {
                self.change_blob(&digest, |_| {})?;
            }
            self.put(BLOB_ROOTS, digest.key(), &root)?;
        }
        Ok(Outcome::Done)
    }

    pub(super) fn place_blobs(&mut self, digests: &[Digest]) -> Result<Outcome, OpError> {
        check_batch_size("blobs", digests.len(), MAX_BLOBS)?;
        let is_bucket_off = self.wanted_bucket()?.is_none();
        for digest in digests {
            if let Some(blob) = self.tables().blob(digest)?
                && (matches!(blob.placement, Placement::Copies(_)) || is_bucket_off && blob.object().is_some())
            {
                self.put(BLOBS, digest.key(), &BlobRecord { placement: Placement::Placed, ..blob })?;
            }
        }
        Ok(Outcome::Done)
    }

    pub(super) fn condemn(&mut self, digests: Vec<Digest>) -> Result<Outcome, OpError> {
        check_batch_size("blobs", digests.len(), MAX_BLOBS)?;
        let mut condemned = Vec::new();
        for digest in digests {
            if let Some(blob) = self.tables().blob(&digest)?
                && self.is_collectable(&blob)
            {
                self.put(BLOBS, digest.key(), &BlobRecord { condemned: true, ..blob })?;
                condemned.push(digest);
            }
        }
        Ok(Outcome::Blobs(condemned))
    }

    /// Deletes the records of the given blobs. A blob is skipped unless it meets both conditions:
    /// - Nothing has referenced it for the whole grace period.
    /// - It is only cached, or it is already marked for deletion from every disk (`condemned`).
    pub(super) fn forget_cached(&mut self, digests: Vec<Digest>) -> Result<Outcome, OpError> {
        check_batch_size("blobs", digests.len(), MAX_BLOBS)?;
        let mut forgotten = Vec::new();
        for digest in digests {
            if let Some(blob) = self.tables().blob(&digest)?
                && self.is_collectable(&blob)
                && (blob.condemned || blob.placement == Placement::Cached)
            {
                self.forget_blob(&digest)?;
                forgotten.push(digest);
            }
        }
        Ok(Outcome::Blobs(forgotten))
    }

    /// Removes blobs from the given repositories. Keeps a blob if an image refers to it, or if it was added less than
    /// `older_than` ago. Below level 19, other repositories' images count too, unless one of those has another key.
    ///
    /// This is used to clean up after unfinished pushes, and when a client deletes a blob.
    pub(super) fn unlink_blobs(
        &mut self,
        links: Vec<(Name, Digest)>,
        older_than: Duration,
    ) -> Result<Outcome, OpError> {
        check_batch_size("blobs", links.len(), MAX_BLOBS)?;
        let (mut unlinked, mut named) = (Vec::new(), std::collections::BTreeMap::new());
        for (name, digest) in links {
            let Some(link) = self.tables().link(&name, &digest)? else { continue };
            let is_referenced = |blob: &BlobRecord| blob.cached_references > 0 || blob.pushed_references > 0;
            let is_young = self.meta.time.since(link.linked_at) < older_than;
            let is_in_use = self.tables().blob(&digest)?.as_ref().is_some_and(is_referenced);
            if is_young || is_in_use && !self.is_left_behind(&name, &digest, &mut named)? {
                continue;
            }
            self.remove(LINKS, digest_key(&name, &digest))?;
            self.count_link(&name, &digest, -1)?;
            unlinked.push(digest);
        }
        Ok(Outcome::Blobs(unlinked))
    }

    fn forget_blob(&mut self, digest: &Digest) -> Result<(), StoreError> {
        for (host, _) in self.tables().scan_prefix(BLOB_HOSTS, &digest.key(), None, PAGE_ROWS)? {
            self.remove(BLOB_HOSTS, [digest.key().as_slice(), &host].concat())?;
        }
        self.remove(BLOBS, digest.key())?;
        self.remove(BLOB_ROOTS, digest.key())
    }

    fn is_collectable(&self, blob: &BlobRecord) -> bool {
        let since = blob.unreferenced_since.filter(|_| !blob.is_referenced());
        since.is_some_and(|since| self.meta.time.since(since) >= MIN_BLOB_GRACE)
    }
}

pub(super) fn check_batch_size(what: &str, count: usize, limit: usize) -> Result<(), Refusal> {
    if count > limit {
        return Err(Refusal::Limit { what: format!("{what} at once"), limit: limit as u64 });
    }
    Ok(())
}
