//! Records the copies of blobs in the bucket.

use flotilla_base::store::StoreError;
use flotilla_registry::{
    Refusal,
    document::{BucketUse, DocumentId, DocumentType},
};

use super::{Applier, OpError};
use crate::{BlobRecord, ObjectChange, ObjectId, Outcome, Placement, format::BLOBS};

impl Applier<'_, '_> {
    pub(super) fn change_object(&mut self, change: &ObjectChange) -> Result<Outcome, OpError> {
        let ObjectChange { digest, expected, object } = change;
        let blob = self.tables().blob(digest)?.filter(|blob| blob.is_durable() && !blob.condemned);
        let blob = blob.filter(|blob| blob.object().map(|object| object.id) == *expected).ok_or(Refusal::Moved)?;
        let placement = match object {
            Some(object) if Some(object.id) == *expected || self.accepts(&object.id)? => Placement::Bucket(*object),
            None if expected.is_some() => Placement::Placed,
            _ => return Err(Refusal::Moved.into()),
        };
        self.put(BLOBS, digest.key(), &BlobRecord { placement, ..blob })?;
        self.overlay.note_blob(digest);
        Ok(Outcome::Done)
    }

    /// Returns whether a new object may be recorded. Any other may already count as an orphan.
    fn accepts(&self, id: &ObjectId) -> Result<bool, StoreError> {
        let is_own = Some(id.cluster) == self.meta.cluster && id.epoch == self.meta.cluster_epoch;
        Ok(is_own && self.wanted_bucket()?.is_some_and(|bucket| id.began_at >= bucket.cutoff))
    }

    /// Returns the bucket if a node of the cluster asks for it.
    pub(super) fn wanted_bucket(&self) -> Result<Option<BucketUse>, StoreError> {
        let record = self.tables().document(&DocumentId::of::<BucketUse>(""))?;
        let Some(bucket) = record.as_ref().and_then(|record| BucketUse::of(&record.document)) else { return Ok(None) };
        for node in &bucket.nodes {
            if self.tables().node(*node)?.is_some_and(|node| !node.state.is_gone()) {
                return Ok(Some(bucket.clone()));
            }
        }
        Ok(None)
    }
}
