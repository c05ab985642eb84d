//! Marks a bucket that may not be the cluster's. A wrong endpoint on all nodes looks just like a bucket that was created
//! again, so only the operator can tell. See `docs/design/bucket.md#one-bucket`.

use bytes::Bytes;
use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use flotilla_runtime::{Bucket, BucketError};
use flotilla_state::{ObjectId, View};
use flotilla_transfer::{Landmarks, Sighting, keep_lists};

use super::BucketJob;
use crate::run_error::RunError;

const TEXT: &[u8] = b"This bucket lacked the objects of a Flotilla cluster. Delete this file if it is the right one.\n";
/// Maximum size of a node's bookmark.
const MAX_BOOKMARK_BYTES: u64 = 64;

/// The facts by which this process tells an outdated or different bucket from the cluster's.
#[derive(Clone, Copy, Default)]
pub(super) struct Evidence {
    /// The newest object, if it was missing when this process first saw the bucket.
    first_missed: Option<(Digest, ObjectId)>,
    /// The time that this process last wrote into its bookmark.
    bookmark: Option<Timestamp>,
}

impl BucketJob {
    /// Takes a sighting in a bucket to which this process has not written yet.
    pub(super) fn note_first_sighting(&self, landmarks: &Landmarks, sighting: Sighting) {
        if let (Some([_, newest]), [_, true]) = (landmarks.objects, sighting.is_missing) {
            self.state.lock().evidence.first_missed = Some(newest);
        }
    }

    /// Marks the bucket if it is older than this node knows it, and returns the mark's name if it has one.
    ///
    /// # Errors
    /// Fails if the mark is needed but cannot be written. No loss may be recorded then, because that would take the
    /// evidence from the next process.
    pub(super) async fn find_mark(&self, view: &View, landmarks: &Landmarks) -> Result<Option<String>, RunError> {
        let (bucket, evidence) = (self.replicas.transfer.bucket()?, self.state.lock().evidence);
        let cluster = view.meta.cluster.unwrap_or_default();
        let (mark, bookmark) = (format!("unconfirmed/{cluster}"), format!("seen/{cluster}-{}", self.replicas.node));
        let mut is_older = false;
        if let Some((digest, id)) = evidence.first_missed {
            is_older |= self.is_still_missed(digest, id, &landmarks.entry).await?;
        }
        if let Some(written) = evidence.bookmark {
            let found = read_if_present(&*bucket, &bookmark, MAX_BOOKMARK_BYTES).await?;
            is_older |= found.and_then(|text| text.trim().parse().ok()) < Some(written.0);
        }
        if is_older {
            bucket.put_bytes(&mark, Bytes::from_static(TEXT)).await?;
        }
        let (mut written, newest) =
            (evidence.bookmark.filter(|_| !is_older), landmarks.objects.map(|[_, (_, newest)]| newest.began_at));
        // A full bucket refuses this, and the earlier bookmark must do.
        if let Some(time) = newest.filter(|_| newest > written)
            && bucket.put_bytes(&bookmark, format!("{}\n", time.0).into()).await.is_ok()
        {
            written = Some(time);
        }
        self.state.lock().evidence = Evidence { first_missed: None, bookmark: written };
        Ok(read_if_present(&*bucket, &mark, 0).await?.map(|_| mark))
    }

    async fn is_still_missed(&self, digest: Digest, id: ObjectId, entry: &str) -> Result<bool, RunError> {
        // An outdated state may name an object that the sweep was right to delete.
        if !self.group.barrier().await {
            return Err(RunError::NotCaughtUp);
        }
        let record = self.replicas.view.load().tables().blob(&digest)?;
        let is_recorded = record.is_some_and(|record| record.intact_object().is_some_and(|object| object.id == id));
        let landmarks = Landmarks { objects: Some([(digest, id); 2]), entry: entry.to_owned() };
        Ok(is_recorded && self.replicas.transfer.find_landmarks(&landmarks).await?.is_missing[0])
    }
}

/// Returns `None` if the file does not exist, and no text if it has more than `max_bytes`.
async fn read_if_present(bucket: &dyn Bucket, name: &str, max_bytes: u64) -> Result<Option<String>, BucketError> {
    match keep_lists::read_text(bucket, name, max_bytes).await {
        Err(BucketError::NotFound(_)) => Ok(None),
        text => Ok(Some(text?.unwrap_or_default())),
    }
}
