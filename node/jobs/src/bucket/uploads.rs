//! Uploads this node's share of the durable blobs, and checks objects that may be damaged.

use std::{
    collections::BTreeSet,
    ops::Bound::{Excluded, Unbounded},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{ByteLen, causes};
use flotilla_consensus::ProposeError;
use flotilla_oci::Digest;
use flotilla_runtime::{Backoff, BucketError, Throttle, panics};
use flotilla_state::{BlobRecord, BucketObject, ObjectChange, Op, Placement, View};
use flotilla_transfer::{OBJECT_PATIENCE, TransferError, verify_object};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use super::{Activity, BucketJob, MAX_QUEUED};
use crate::{Replicas, run_error::RunError};

/// Maximum number of blobs that are uploaded or checked at once.
const MAX_CONCURRENT: usize = 4;
/// Maximum number of those that are checked because a read has failed. Such a check can take minutes.
const MAX_DOUBTS_AT_ONCE: usize = 2;
/// How long an object must be unavailable alone before it counts as damaged rather than throttled.
const THROTTLE_PATIENCE: Duration = Duration::from_secs(120);
const REREAD: Backoff = Backoff { first: Duration::from_secs(4), max: Duration::from_secs(64) };
/// The pause of all uploads after the bucket has failed.
const BUCKET_RETRY: Backoff = Backoff { first: Duration::from_millis(250), max: Duration::from_secs(10) };
/// The pause of one blob's upload after any other failure.
const BLOB_RETRY: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(600) };

#[derive(Clone, Copy)]
enum Work {
    Upload,
    Check,
}

/// Returns whether the blob belongs in the bucket, and has no intact object under its present keys.
pub(super) fn lacks_object(view: &View, digest: &Digest, record: &BlobRecord) -> bool {
    let is_needed = record.is_durable() && record.is_referenced() && record.size.is_some();
    is_needed && !view.has_current_object(digest, record) && !view.is_erased(digest)
}

/// Returns whether the blob's uploader has something to do.
pub(super) fn has_work(view: &View, digest: &Digest, record: &BlobRecord) -> bool {
    let is_bad = |object: &BucketObject| !record.condemned && (object.is_damaged || view.is_erased(digest));
    record.object().is_some_and(is_bad) || view.is_bucket_on() && lacks_object(view, digest, record)
}

impl Replicas {
    /// Returns whether this node uploads and scrubs the blob's object. The nodes that received its push come first.
    pub(crate) fn is_uploader(&self, view: &View, digest: &Digest, record: &BlobRecord) -> bool {
        let copies = if let Placement::Copies(copies) = &record.placement { &copies[..] } else { &[] };
        self.transfer.uploader(view, digest, copies) == Some(self.node)
    }

    /// Reads the blob's object, if it has one, and records whether it is damaged. Returns `false` if this node cannot
    /// judge it, because it may not reach the cluster's bucket.
    pub(crate) async fn check_object(&self, digest: &Digest, throttle: Option<&Throttle>) -> Result<bool, RunError> {
        let record = self.view.load().tables().blob(digest)?.filter(|record| !record.condemned);
        let Some((len, object)) = record.and_then(|record| record.size.zip(record.object().copied())) else {
            return Ok(true);
        };
        if !self.view.load().talks_to_bucket(self.node) {
            self.transfer.forward_doubt(digest).await;
            return Ok(false);
        }
        let is_damaged = !self.is_object_intact(digest, len, &object, throttle).await?;
        if is_damaged == object.is_damaged {
            return Ok(true);
        }
        if !self.transfer.bucket_standing().has_access() {
            return Ok(false);
        }
        if self.change_object(digest, Some(&object), Some(BucketObject { is_damaged, ..object })).await? && is_damaged {
            self.metrics.damaged.inc();
            tracing::warn!(object = object.id.name(digest), "an object in the bucket is missing or damaged");
        }
        Ok(true)
    }

    /// Reads a whole object. One that keeps failing while the bucket works is no copy either, whether it is rotten,
    /// archived or refused.
    ///
    /// # Errors
    /// Fails if the fault may be the bucket's.
    async fn is_object_intact(
        &self,
        digest: &Digest,
        len: ByteLen,
        object: &BucketObject,
        throttle: Option<&Throttle>,
    ) -> Result<bool, BucketError> {
        let (transfer, bucket) = (&self.transfer, self.transfer.bucket()?);
        let (began, mut failures) = (Instant::now(), 0);
        loop {
            let error = match verify_object(&*bucket, digest, len, object, throttle).await {
                Err(error) if !object.is_damaged => error,
                verdict => return Ok(verdict == Ok(true)),
            };
            let has_end = transfer.are_objects_present(&[*digest], OBJECT_PATIENCE).await.contains(&true);
            if !has_end && !transfer.delivers_other_object(digest).await {
                return Err(error);
            }
            // The first read may have met the end of an outage.
            if failures > 0 && (matches!(error, BucketError::Denied(_)) || began.elapsed() >= THROTTLE_PATIENCE) {
                return Ok(false);
            }
            sleep(REREAD.delay(failures)).await;
            failures += 1;
        }
    }

    /// Replaces `old` in the blob's record. Returns `false` if the record has changed meanwhile.
    async fn change_object(
        &self,
        digest: &Digest,
        old: Option<&BucketObject>,
        object: Option<BucketObject>,
    ) -> Result<bool, RunError> {
        let change = ObjectChange { digest: *digest, expected: old.map(|old| old.id), object };
        match self.proposer.propose(Op::ChangeObject(Box::new(change))).await {
            Err(ProposeError::Refused(_)) => Ok(false),
            outcome => Ok(outcome.map(|()| true)?),
        }
    }
}

impl BucketJob {
    pub(super) fn enqueue(&self, digests: impl IntoIterator<Item = Digest>) {
        let queue = &mut self.state.lock().queue;
        queue.extend(digests.into_iter().take(MAX_QUEUED.saturating_sub(queue.len())));
        self.has_queued.notify_one();
    }

    pub(super) async fn run_uploads(self: &Arc<Self>) -> Option<()> {
        let (mut views, transfer) = (self.replicas.view.clone(), &self.replicas.transfer);
        let (mut running, mut uploading, mut checking) = (JoinSet::new(), BTreeSet::new(), BTreeSet::new());
        let (mut seen, mut resume_at, mut failures) = (views.load().applied, Instant::now(), 0);
        loop {
            let view = views.load();
            self.take_changes(&view, view.recent_blobs.after(std::mem::replace(&mut seen, view.applied)));
            let is_paused = resume_at > Instant::now();
            while running.len() < MAX_CONCURRENT
                && !is_paused
                && let Some(digest) = self.dequeue(&view)
            {
                if uploading.insert(digest) {
                    let job = self.clone();
                    running.spawn(async move { (digest, Work::Upload, Box::pin(job.handle(&digest)).await) });
                }
            }
            drop(view);
            let may_check = running.len() < MAX_CONCURRENT && checking.len() < MAX_DOUBTS_AT_ONCE && !is_paused;
            tokio::select! {
                biased;
                Some(ended) = running.join_next() => {
                    let Some((digest, work, outcome)) = panics::propagate(ended) else { continue };
                    match work {
                        Work::Upload => uploading.remove(&digest),
                        Work::Check => checking.remove(&digest),
                    };
                    if outcome.as_ref().is_err_and(is_bucket_failure) {
                        resume_at = Instant::now() + BUCKET_RETRY.delay(failures);
                        failures = (failures + 1).min(16);
                    } else if let (Err(error), Work::Upload) = (&outcome, work) {
                        self.postpone(digest, error);
                        continue;
                    } else {
                        failures = 0;
                    }
                    self.record(Activity::Upload, &outcome);
                }
                digest = transfer.next_doubted_object(), if may_check => {
                    if checking.insert(digest) {
                        let replicas = self.replicas.clone();
                        let check = async move { Box::pin(replicas.check_object(&digest, None)).await.map(drop) };
                        running.spawn(async move { (digest, Work::Check, check.await) });
                    }
                }
                changed = views.wait_until(|view| view.recent_blobs.has_any_after(seen)) => drop(changed?),
                () = self.has_queued.notified() => {}
                () = sleep_until(resume_at), if is_paused => {}
            }
        }
    }

    /// Queues the blobs whose records have changed, and lets eviction take those that now have an object.
    fn take_changes(&self, view: &View, changed: Option<impl IntoIterator<Item = Digest>>) {
        let blobs = self.replicas.transfer.blobs();
        let Some(changed) = changed else { return blobs.reconsider_unevictable() };
        for digest in changed.into_iter().filter(|_| view.bucket().is_some()) {
            let Ok(Some(record)) = view.tables().blob(&digest) else { continue };
            if view.has_current_object(&digest, &record) {
                blobs.reconsider(&digest);
            } else if has_work(view, &digest, &record) && self.replicas.is_uploader(view, &digest, &record) {
                self.enqueue([digest]);
            }
        }
    }

    fn dequeue(&self, view: &View) -> Option<Digest> {
        let mut state = self.state.lock();
        // Going round lets no blob that the bucket keeps refusing take the others' turn.
        let later = state.last_dequeued.and_then(|last| state.queue.range((Excluded(last), Unbounded)).next());
        let digest = *later.or(state.queue.first()).filter(|_| state.may_write(view))?;
        state.last_dequeued = Some(digest);
        state.queue.take(&digest)
    }

    fn postpone(&self, digest: Digest, error: &RunError) {
        let failures = self.retries.get(&digest).map_or(0, |(_, failures)| failures);
        if failures == 1 {
            tracing::warn!(%digest, error = causes(error), "failed to upload a blob to the bucket");
        }
        let retry = (Instant::now() + BLOB_RETRY.delay(failures), (failures + 1).min(16));
        self.retries.put(digest, retry, BLOB_RETRY.max * 2);
    }

    /// Gives the blob the object that it needs, or takes it from a blob whose keys were deleted.
    async fn handle(&self, digest: &Digest) -> Result<(), RunError> {
        let replicas = &self.replicas;
        let record_of = || replicas.view.load().tables().blob(digest);
        if record_of()?.is_some_and(|record| record.object().is_some_and(|object| object.is_damaged)) {
            // The fault may have passed.
            replicas.check_object(digest, None).await?;
        }
        let (Some(record), view) = (record_of()?, replicas.view.load()) else { return Ok(()) };
        if record.object().is_some() && view.is_erased(digest) {
            // An outdated state could take the last copy from a blob that another repository has since linked.
            if self.group.barrier().await && replicas.view.load().is_erased(digest) {
                replicas.change_object(digest, record.object(), None).await?;
            }
        } else if let Some(len) = record.size.filter(|_| view.is_bucket_on() && lacks_object(&view, digest, &record)) {
            drop(view);
            // Without a majority, every attempt would leave another object that no record names.
            if self.retries.get(digest).is_some() && !self.group.barrier().await {
                return Err(RunError::NotCaughtUp);
            }
            let object = replicas.transfer.upload_object(digest, len).await?;
            self.metrics.uploaded_bytes.inc_by(len.0);
            let is_recorded = replicas.change_object(digest, record.object(), Some(object)).await?;
            let was_damaged = record.object().is_some_and(|old| old.is_damaged);
            replicas.metrics.repaired.inc_by(u64::from(is_recorded && was_damaged));
        } else if record.object().is_some_and(|object| object.is_damaged) {
            return Err(TransferError::Lost(*digest).into());
        }
        Ok(())
    }
}

/// Returns whether other blobs would fail in the same way.
fn is_bucket_failure(error: &RunError) -> bool {
    let (RunError::Bucket(error) | RunError::Transfer(TransferError::Bucket(error))) = error else { return false };
    matches!(error, BucketError::Denied(_) | BucketError::Unavailable(_))
}
