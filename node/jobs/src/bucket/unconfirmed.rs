//! Marks a bucket that may not be the cluster's. A wrong endpoint on all nodes looks just like a bucket that was created
//! again, so only the operator can tell. See `docs/design/bucket.md#one-bucket`.

use bytes::Bytes;
use flotilla_oci::Digest;
use flotilla_runtime::BucketError;
use flotilla_state::{ObjectId, View};
use flotilla_transfer::{Landmarks, Sighting};

use super::BucketJob;
use crate::run_error::RunError;

const TEXT: &[u8] = b"This bucket lacked the objects of a Flotilla cluster. Delete this file if it is the right one.\n";

/// This process's doubt about the bucket, until the bucket's mark takes its place.
#[derive(Clone, Copy, Default)]
pub(super) enum Doubt {
    #[default]
    None,
    /// This object was missing at the first look.
    Missed(Digest, ObjectId),
    /// The bucket needs the mark, but has refused it so far, as a full one does.
    Unwritten,
}

impl BucketJob {
    /// Takes a sighting in a bucket to which this process has not written yet. A bucket with the cluster's keep list
    /// can only be an outdated copy, which the newest object shows.
    pub(super) fn note_first_sighting(&self, landmarks: &Landmarks, sighting: Sighting, has_keep_list: bool) {
        let (digest, id) = match (landmarks.objects, sighting.is_missing) {
            (Some([_, newest]), [_, true]) => newest,
            (Some([oldest, _]), [true, _]) if !has_keep_list => oldest,
            _ => return,
        };
        let doubt = &mut self.state.lock().doubt;
        if !matches!(doubt, Doubt::Unwritten) {
            *doubt = Doubt::Missed(digest, id);
        }
    }

    /// Returns the name of the bucket's mark, if it has or needs one. Call it before anything records a loss.
    pub(super) async fn find_mark(&self, view: &View, entry: &str) -> Result<Option<String>, RunError> {
        let (bucket, doubt) = (self.replicas.transfer.bucket()?, self.state.lock().doubt);
        let name = format!("unconfirmed/{}", view.meta.cluster.unwrap_or_default());
        let needs_mark = match doubt {
            Doubt::None => false,
            Doubt::Missed(digest, id) => self.is_still_missed(digest, id, entry).await?,
            Doubt::Unwritten => true,
        };
        let is_unwritten = needs_mark && bucket.put_bytes(&name, Bytes::from_static(TEXT)).await.is_err();
        self.state.lock().doubt = if is_unwritten { Doubt::Unwritten } else { Doubt::None };
        if needs_mark {
            return Ok(Some(name));
        }
        match bucket.get(&name, 0).await.map(drop) {
            Ok(()) => Ok(Some(name)),
            Err(BucketError::NotFound(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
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
