//! Decides whether a backup waits for the bucket, or goes on without an object.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use flotilla_oci::Digest;
use flotilla_runtime::{BucketError, TtlCache};
use flotilla_service::ServiceError;
use flotilla_transfer::{TransferError, keep_lists};
use flotilla_upstream::{JOB_PATIENCE, is_bucket_busy};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Backups;

/// How long an object must fail alone before a backup goes on without it.
const PATIENCE: Duration = Duration::from_secs(15);
/// The same if the bucket asks for a later attempt.
const BUSY_PATIENCE: Duration = Duration::from_secs(120);
/// How long the whole bucket must fail before backups save what the disks have. A job waits as long.
const OUTAGE_PATIENCE: Duration = JOB_PATIENCE;
/// The longest gap between two failures that count as one fault.
const MEMORY: Duration = Duration::from_secs(45);
const MAX_FAILING: usize = 4_096;

pub(super) struct BucketFaults {
    failing_alone_since: TtlCache<Digest, Instant>,
    /// When a backup first found the whole bucket failing, unless one has read from it since.
    down_since: Mutex<Option<Instant>>,
    /// Whether the newest backup has got a blob of the bucket. Until then, an outage may as well be a wrong setting.
    has_delivered: AtomicBool,
    /// Whether the newest backup has left out an object. It cannot become good then, so it waits for no further one.
    has_excused: AtomicBool,
}

impl BucketFaults {
    pub(super) fn new() -> Self {
        Self {
            failing_alone_since: TtlCache::new(MAX_FAILING),
            down_since: Mutex::default(),
            has_delivered: false.into(),
            has_excused: false.into(),
        }
    }

    pub(super) fn note_new_backup(&self) {
        self.has_delivered.store(false, Ordering::Relaxed);
        self.has_excused.store(false, Ordering::Relaxed);
    }

    pub(super) fn note_delivery(&self) {
        self.has_delivered.store(true, Ordering::Relaxed);
        *self.down_since.lock() = None;
    }

    /// Returns whether the outage is so long that the bucket may be gone for good.
    fn note_outage(&self) -> bool {
        self.down_since.lock().get_or_insert_with(Instant::now).elapsed() >= OUTAGE_PATIENCE
    }
}

impl Backups {
    /// Succeeds if the backup should go on without the blob whose read has failed with `fault`.
    ///
    /// # Errors
    /// `NotNow` if the backup should wait for the bucket. `Transfer` if it should give up after a few attempts.
    pub(super) async fn excuse_object(&self, digest: &Digest, fault: &BucketError) -> Result<(), ServiceError> {
        let (faults, is_busy) = (&self.bucket_faults, is_bucket_busy(fault));
        // A node that reads through another one learns of a lost object only from the state.
        if matches!(fault, BucketError::NotFound(_)) || !self.transfer.is_in_bucket(digest) {
            return Ok(());
        }
        // S3 throttles by prefix, so the keep list says nothing about a busy bucket's blobs.
        let fails_alone =
            self.transfer.delivers_other_object(digest).await || !is_busy && self.can_read_keep_list().await;
        if fails_alone {
            let since = faults.failing_alone_since.get(digest);
            let patience = if is_busy { BUSY_PATIENCE } else { PATIENCE };
            if since.is_some_and(|since| since.elapsed() > patience || faults.has_excused.load(Ordering::Relaxed)) {
                faults.failing_alone_since.remove(digest);
                faults.has_excused.store(true, Ordering::Relaxed);
                return Ok(());
            }
            faults.failing_alone_since.put(*digest, since.unwrap_or_else(Instant::now), MEMORY);
        } else if faults.note_outage() {
            return Ok(());
        }
        if fails_alone || is_busy || faults.has_delivered.load(Ordering::Relaxed) {
            return Err(ServiceError::NotNow(fault.to_string()));
        }
        Err(ServiceError::Transfer(TransferError::Bucket(fault.clone())))
    }

    async fn can_read_keep_list(&self) -> bool {
        let view = self.view.load();
        let Some(bucket) = self.transfer.bucket().ok().filter(|_| view.talks_to_bucket(self.node)) else {
            return false;
        };
        let name = keep_lists::of_cluster(view.meta.cluster.unwrap_or_default(), view.meta.cluster_epoch);
        matches!(bucket.get(&name, 0).await, Ok(_) | Err(BucketError::NotFound(_)))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_outage_counts_across_backups_until_the_bucket_delivers() {
        let faults = BucketFaults::new();
        for _ in 0..2 {
            assert!(!faults.note_outage());
            sleep(OUTAGE_PATIENCE).await;
            faults.note_new_backup();
            assert!(faults.note_outage());
            faults.note_delivery();
        }
    }
}
