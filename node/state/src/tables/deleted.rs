use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name};

use super::Tables;
use crate::{
    DeletedImage, UNDELETE_WINDOW,
    format::{DELETED_BY_TIME, DELETED_IMAGES, DELETED_MANIFESTS, decode_row, digest_key, repository_prefix},
};

impl Tables<'_> {
    /// Returns a page of the repository's restorable deleted images, in digest order, after `after`.
    pub fn deleted_images(
        &self,
        repository: &Name,
        after: Option<&Digest>,
        limit: usize,
    ) -> Result<Vec<DeletedImage>, StoreError> {
        let after = after.map(Digest::key);
        let rows = self.scan_prefix(DELETED_IMAGES, &repository_prefix(repository), after.as_deref(), limit)?;
        rows.iter().map(|(_, row)| decode_row(DELETED_IMAGES, row)).collect()
    }

    /// Returns a deleted image if it can still be restored.
    pub fn deleted_image(&self, repository: &Name, digest: &Digest) -> Result<Option<DeletedImage>, StoreError> {
        self.row(DELETED_IMAGES, &digest_key(repository, digest))
    }

    /// Returns whether a tick at the state time `now` would remove a deleted image for good.
    pub fn has_expired_images(&self, now: Timestamp) -> Result<bool, StoreError> {
        let oldest = self.scan_prefix(DELETED_BY_TIME, &[], None, 1)?.pop();
        let deleted_at = oldest.and_then(|(key, _)| key.first_chunk().copied().map(u64::from_be_bytes));
        Ok(deleted_at.is_some_and(|at| now.since(Timestamp(at)) >= UNDELETE_WINDOW))
    }

    /// Returns how many deleted images use this manifest, in all repositories. The manifest is needed to restore them.
    pub(crate) fn deleted_image_count(&self, manifest: &Digest) -> Result<u64, StoreError> {
        Ok(self.row(DELETED_MANIFESTS, &manifest.key())?.unwrap_or_default())
    }
}
