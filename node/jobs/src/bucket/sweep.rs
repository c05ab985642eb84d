//! The sweep, which one node runs for the cluster. It deletes the objects that nothing needs, and notices those that
//! have disappeared.
//!
//! Invariant 8: an object is deleted only if two sweeps in a row find all of this:
//! - The state does not name it, and never will, because its upload began before the bucket's `cutoff`.
//! - No keep list covers it.
//! - It cannot be the last copy of a blob that a repository has.
//!
//! The time between the two sweeps lets a backup of an earlier state, or a promoted node, write its keep list.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use flotilla_registry::document::BucketUse;
use flotilla_runtime::{Period, Periodic};
use flotilla_state::{OBJECT_FOLDER, ObjectId, View};
use flotilla_transfer::{keep_lists, object_len};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::{sleep, timeout};

use super::{
    Activity, BucketJob, PROBE_INTERVAL, RETRY_INTERVAL, each_blob,
    findings::{Findings, Objects},
    keep_list,
};
use crate::run_error::RunError;

/// Maximum number of objects that one sweep deletes, and of missing ones that it records.
const MAX_OBJECTS: usize = 100_000;
const CONCURRENT_REQUESTS: usize = 8;
/// An unfinished upload is aborted after it has been idle for this long, or for the sweeps' interval if that is longer.
const MIN_UPLOAD_IDLE: Duration = Duration::from_secs(600);

/// The objects that other clusters and backups need.
#[derive(Default)]
struct Kept {
    lists: BTreeSet<String>,
    nonces: BTreeSet<u64>,
}

impl BucketJob {
    pub(super) async fn run_sweeps(&self) {
        let (host, check_interval) = (&self.replicas.host, PROBE_INTERVAL.min(self.sweep_interval));
        let period =
            Period { first_run: check_interval, longest_retry: check_interval, ..Period::of(self.sweep_interval) };
        let (mut findings, mut job) = (Findings::load(host).await, None);
        loop {
            if !self.is_sweeper(&self.replicas.view.load()) {
                job = None;
                self.record(Activity::Sweep, &Ok(()));
                sleep(check_interval).await;
                continue;
            }
            let job = job.get_or_insert_with(|| Periodic::begin(host, "bucket_sweep", period));
            let is_due = timeout(check_interval, job.due()).await.is_ok();
            let view = self.replicas.view.load();
            if !is_due || !self.is_sweeper(&view) {
                continue;
            }
            // A retry after an interrupted sweep comes early, and must not count as a second sweep.
            if self.group.is_time_in_doubt() || !findings.are_older_than(self.sweep_interval, &view) {
                drop(view);
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            let (earlier, mut unneeded) = (findings.objects_for(&view), Objects::new());
            let outcome = job.run(self.sweep(&view, &earlier, &mut unneeded)).await;
            findings.replace(host, &view, if outcome.is_ok() { unneeded } else { Objects::new() }).await;
            // A lost majority and a conflict with another change say nothing about the bucket.
            if !matches!(outcome, Err(RunError::Propose(_))) {
                self.record(Activity::Sweep, &outcome);
            }
        }
    }

    /// Two nodes may sweep at once, because each confirms its findings with the leader.
    fn is_sweeper(&self, view: &View) -> bool {
        let sweeper = self.replicas.transfer.uploader(view, &Digest::Sha256([0; 32]), &[]);
        view.is_bucket_on() && sweeper == Some(self.replicas.node)
    }

    /// Finds the `unneeded` objects, and deletes those that the sweep before has found too.
    async fn sweep(&self, view: &View, earlier: &Objects, unneeded: &mut Objects) -> Result<(), RunError> {
        let (bucket, Some((_, own))) = (self.replicas.transfer.bucket()?, keep_list(view)) else { return Ok(()) };
        self.write_keep_list(view).await?;
        let (mut found, mut present) = (Objects::new(), BTreeSet::new());
        // A list that cannot be read prevents deletions, but must not hide missing objects.
        let kept = self.read_kept(&own).await;
        let mut listing = bucket.list(OBJECT_FOLDER);
        while let Some(listed) = listing.try_next().await? {
            let Some((digest, id)) = ObjectId::parse(&listed.name) else { continue };
            let record = view.tables().blob(&digest)?;
            if let Some((len, object)) = record.and_then(|record| record.size.zip(record.object().copied()))
                && object.id == id
            {
                present.extend((object_len(len, &object) == listed.len).then_some(id.nonce));
                continue;
            }
            let maker = keep_lists::of_cluster(id.cluster, id.epoch);
            let is_young = maker == own && view.meta.time.since(id.began_at) < self.sweep_interval;
            let is_free =
                kept.as_ref().is_ok_and(|kept| !kept.lists.contains(&maker) && !kept.nonces.contains(&id.nonce));
            if is_free && !is_young && found.len() < MAX_OBJECTS {
                found.insert((digest, id));
            }
        }
        self.check_absent(view, &present).await?;
        kept?;
        *unneeded = self.confirm(view, found).await?;
        let doomed: Vec<String> = unneeded.intersection(earlier).map(|(digest, id)| id.name(digest)).collect();
        let count = doomed.len();
        let delete = |name: String| {
            let (bucket, deleted) = (bucket.clone(), self.metrics.deleted.clone());
            async move { bucket.delete(&name).await.map(|()| deleted.inc()) }
        };
        let mut deletions = stream::iter(doomed).map(delete).buffer_unordered(CONCURRENT_REQUESTS);
        while deletions.try_next().await?.is_some() {}
        if count > 0 {
            tracing::info!(objects = count, "deleted objects that nothing needs from the bucket");
        }
        // This comes last, so that a missing permission to abort prevents no deletion.
        bucket.abort_uploads(self.sweep_interval.max(MIN_UPLOAD_IDLE)).await?;
        Ok(())
    }

    /// Reads all keep lists but this cluster's. One that has just been deleted is an error too, because another that
    /// the listing has missed may have taken its place.
    async fn read_kept(&self, own: &str) -> Result<Kept, RunError> {
        let (bucket, mut kept) = (self.replicas.transfer.bucket()?, Kept::default());
        for name in self.keep_lists().await?.into_iter().filter(|name| name != own) {
            kept.nonces.extend(keep_lists::read(&*bucket, &name).await?);
            kept.lists.insert(name);
        }
        Ok(kept)
    }

    /// Checks the recorded objects that are not `present` in the listing, so that the disks keep their copies.
    async fn check_absent(&self, view: &View, present: &BTreeSet<u64>) -> Result<(), RunError> {
        let mut absent = Vec::new();
        each_blob(view, |digest, record| {
            let id = record.intact_object().map(|object| object.id).filter(|id| !present.contains(&id.nonce));
            // A newer object may have been uploaded during the listing.
            if id.is_some_and(|id| id.began_at < view.meta.time) && absent.len() < MAX_OBJECTS {
                absent.push(*digest);
            }
        })
        .await?;
        let check = |digest: Digest| async move { self.replicas.check_object(&digest, None).await };
        stream::iter(absent).map(check).buffer_unordered(CONCURRENT_REQUESTS).try_collect().await
    }

    /// Makes sure that none of `found` can be recorded any more, and returns those that the current state does not
    /// need.
    async fn confirm(&self, began: &View, found: Objects) -> Result<Objects, RunError> {
        let (view, Some((first, _))) = (self.replicas.view.load(), found.first()) else { return Ok(found) };
        // A node that is out of reach may have been promoted, and may not have reached the bucket yet.
        let surveyed = self.replicas.transfer.survey_all_nodes(&[*first]).await;
        let Some(bucket) = view.bucket().filter(|_| surveyed.iter().all(|surveyed| surveyed.is_complete)) else {
            return Ok(Objects::new());
        };
        let is_own = |id: &&ObjectId| Some(id.cluster) == view.meta.cluster && id.epoch == view.meta.cluster_epoch;
        let latest = found.iter().map(|(_, id)| id).filter(is_own).map(|id| id.began_at).max();
        if let Some(latest) = latest.filter(|latest| *latest >= bucket.cutoff) {
            self.put_document(&view, BucketUse { cutoff: Timestamp(latest.0 + 1), ..bucket.clone() }).await?;
        }
        let is_current = self.group.barrier().await;
        let (view, mut unneeded) = (self.replicas.view.load(), Objects::new());
        for (digest, id) in found.into_iter().filter(|_| is_current && keep_list(&view) == keep_list(began)) {
            let is_needed = view.tables().blob(&digest)?.is_some_and(|record| {
                let has_no_other = record.is_durable() && record.is_referenced() && record.intact_object().is_none();
                record.object().is_some_and(|object| object.id == id) || has_no_other && !view.is_erased(&digest)
            });
            unneeded.extend((!is_needed).then_some((digest, id)));
        }
        Ok(unneeded)
    }
}
