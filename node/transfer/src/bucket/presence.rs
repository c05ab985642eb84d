//! Finds out whether recorded objects can be read now. A record only says that an object was there once, so an
//! eviction, a drain or a push that is about to rely on one asks here first.
//!
//! Reading each whole object would double the traffic of a cache that turns over.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{NodeId, causes};
use flotilla_oci::Digest;
use flotilla_state::{OBJECT_FOLDER, ObjectId};
use futures_util::{StreamExt, TryStreamExt, future::join_all, stream};
use tokio::time::timeout;

use super::{forward::ReadObject, object_len, objects::cut, standing::BucketStanding};
use crate::{Transfer, TransferError, core::Core};

/// Maximum number of objects that one caller looks for at once.
const CONCURRENT_READS: usize = 16;
/// Number of other objects that tell one object's fault from an outage, and of the blobs among which they are chosen.
const CONTROLS: usize = 3;
const SEARCHED_BLOBS: usize = 1_000;
/// Number of objects that one request lists.
const LISTED_PER_REQUEST: u64 = 1_000;
/// How long work in the background waits for one object.
pub const OBJECT_PATIENCE: Duration = Duration::from_secs(10);

impl Transfer {
    /// Returns, for each blob in order, whether the bucket delivers the end of its recorded object within `patience`.
    /// A silent bucket costs that time only once. An object that is missing gets marked as damaged soon. Cancel safe.
    pub async fn are_objects_present(&self, digests: &[Digest], patience: Duration) -> Vec<bool> {
        let mut present = Vec::with_capacity(digests.len());
        for batch in digests.chunks(CONCURRENT_READS) {
            let reads = batch.iter().map(|digest| timeout(patience, Box::pin(self.core.is_object_present(digest))));
            let answers = join_all(reads).await;
            present.extend(answers.iter().map(|answer| *answer == Ok(true)));
            if answers.iter().any(Result::is_err) {
                let is_silent = !answers.contains(&Ok(true));
                if is_silent && self.bucket_standing() == BucketStanding::Trusted {
                    self.set_bucket_standing(BucketStanding::Unknown);
                }
                self.core.bucket.last_probe.note_failure();
                if is_silent {
                    break;
                }
            }
        }
        present.resize(digests.len(), false);
        present
    }

    /// Like [`Transfer::are_objects_present`], for a caller that is about to give up the blobs' disk copies.
    pub async fn can_objects_replace_copies(&self, digests: &[Digest], patience: Duration) -> Vec<bool> {
        match self.bucket_standing() {
            BucketStanding::Trusted | BucketStanding::Incomplete => self.are_objects_present(digests, patience).await,
            _ => vec![false; digests.len()],
        }
    }

    /// Returns whether the bucket delivers the object of another blob than `failed`. Error codes cannot tell whether a
    /// fault concerns one object or all: MinIO reports rot with `SlowDownRead`, and S3 a disabled key with status 400.
    pub async fn delivers_other_object(&self, failed: &Digest) -> bool {
        let page = self.core.cluster.view.load().tables().blobs_page(None, SEARCHED_BLOBS).unwrap_or_default();
        let first = page.iter().filter(|(_, record)| record.intact_object().is_some()).map(|(digest, _)| *digest);
        let landmarks = self.bucket_report().and_then(|report| report.landmarks).into_iter().flatten().map(|it| it.0);
        let others = Vec::from_iter(landmarks.chain(first).filter(|digest| digest != failed).take(CONTROLS));
        self.are_objects_present(&others, OBJECT_PATIENCE).await.contains(&true)
    }

    /// Estimates the requests that list the objects of so many `blobs`, one by one or with the whole bucket.
    pub fn requests_to_list(&self, blobs: usize) -> usize {
        let stored = self.bucket_report().map_or(0, |report| report.stored.blobs);
        blobs.min((stored / LISTED_PER_REQUEST) as usize + 1)
    }

    /// Returns those of `blobs` of which the bucket lists no object at all, or `None` if this node cannot tell.
    pub async fn blobs_without_objects(&self, mut blobs: BTreeSet<Digest>) -> Option<BTreeSet<Digest>> {
        if !self.core.talks_to_bucket() || self.bucket_standing() == BucketStanding::Unknown {
            return None;
        }
        let bucket = self.bucket().ok()?;
        let folders = match self.requests_to_list(blobs.len()) == blobs.len() {
            true => Vec::from_iter(blobs.iter().map(ObjectId::folder)),
            false => vec![OBJECT_FOLDER.to_owned()],
        };
        let listings = Vec::from_iter(folders.iter().map(|folder| bucket.list(folder)));
        let mut listing = stream::iter(listings).flatten_unordered(CONCURRENT_READS);
        while !blobs.is_empty()
            && let Some(listed) = listing.try_next().await.ok()?
        {
            if let Some((digest, _)) = ObjectId::parse(&listed.name) {
                blobs.remove(&digest);
            }
        }
        Some(blobs)
    }

    /// Like [`Transfer::are_objects_present`], with the access and the keys that `node` has. After the first batch with
    /// a failure, the other blobs get no answer.
    pub async fn are_objects_present_for(&self, node: NodeId, digests: &[Digest], patience: Duration) -> Vec<bool> {
        if node == self.core.cluster.node {
            return self.are_objects_present(digests, patience).await;
        }
        let read = async |digest: &Digest| {
            let request = (*digest, self.core.object_of(digest).map_or(0, |(len, _)| len.0.saturating_sub(1)));
            matches!(timeout(patience, self.core.cluster.peers.call::<ReadObject>(node, &request)).await, Ok(Ok(_)))
        };
        let mut present = Vec::new();
        for batch in digests.chunks(CONCURRENT_READS) {
            present.extend(join_all(batch.iter().map(read)).await);
            if present.contains(&false) {
                break;
            }
        }
        present
    }
}

impl Core {
    async fn is_object_present(&self, digest: &Digest) -> bool {
        let recorded = self.object_of(digest).filter(|_| self.cluster.view.load().is_in_bucket(digest));
        let Some((len, object)) = recorded else { return false };
        if !self.talks_to_bucket() && !self.has_no_node_to_read_through(digest) {
            let forwarded = self.forward_read(digest, len.0.saturating_sub(1)).await;
            if let Err(error) = &forwarded {
                tracing::debug!(%digest, error = causes(error), "no other node has found the object of a blob");
                self.bucket.last_probe.note_failure();
            }
            return forwarded.is_ok();
        }
        // Unlike a listing, a read also fails for an archived object, or for lack of the bucket's own key.
        let read = async {
            let (bucket, stored_len) = (self.bucket()?, object_len(len, &object));
            let mut content = bucket.get(&object.id.name(digest), stored_len.saturating_sub(1)).await?;
            if content.len != stored_len {
                return Err(TransferError::Mismatch(*digest));
            }
            // Reading to the end keeps the connection open.
            while content.body.chunk().await.transpose().map_err(cut)?.is_some() {}
            Ok(())
        };
        read.await.inspect_err(|error| self.note_failed_read(digest, &object, error)).is_ok()
    }
}
