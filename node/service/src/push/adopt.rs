//! Links blobs that are already on some node's disk, without an upload.
//!
//! This is used to restore pushes after a disaster recovery. The records of the most recent pushes may be lost then,
//! although their blobs survived. See `docs/protocols.md#losing-the-majority`.

use flotilla_oci::{Digest, Name};
use flotilla_transfer::Availability;

use super::Push;
use crate::{Permit, PushError, ServiceError};

impl Push {
    /// Returns the digests that neither a reachable node nor the bucket has. No blobs are copied.
    ///
    /// # Errors
    /// `Transfer` if this node's disk or the bucket cannot be read.
    pub async fn missing_blobs(&self, _: Permit<'_>, digests: &[Digest]) -> Result<Vec<Digest>, ServiceError> {
        let transfer = &self.owner.transfer;
        let surveyed = transfer.survey_all_nodes(digests).await;
        let mut missing = Vec::new();
        for (digest, surveyed) in digests.iter().zip(surveyed) {
            if surveyed.holders.is_empty()
                && !transfer.holds(digest).await.map_err(ServiceError::Transfer)?
                && !transfer.has_stray(digest).await.map_err(ServiceError::Transfer)?
            {
                missing.push(*digest);
            }
        }
        Ok(missing)
    }

    /// Adds a blob to `repository` without an upload, by reusing a copy that some node already stores. Returns `false`
    /// if no reachable node has the blob.
    ///
    /// Allow this only for callers who may read every repository. Anyone else could use it to get a private blob just
    /// by knowing its digest.
    ///
    /// # Errors
    /// As [`Push::finish`].
    pub async fn adopt_blob(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        digest: &Digest,
    ) -> Result<bool, ServiceError> {
        let incarnation = self.ensure_repository(permit, repository).await?;
        if self.servable.stored_len(repository, digest, Availability::Redundant).await?.is_some() {
            return Ok(true);
        }
        let stray = self.owner.transfer.copy_unrecorded(digest).await;
        let Some(len) = stray.map_err(|error| PushError::from(&error))? else { return Ok(false) };
        self.owner.link(repository, incarnation, digest, len, None).await?;
        Ok(true)
    }
}
