//! The sweep, which one node runs for the cluster. It deletes the objects that nothing needs, and notices those that
//! have disappeared.
//!
//! Invariant 8: an object is deleted only if every holder has released it, both before and after its grace period.

use std::{collections::BTreeSet, time::Duration};

use flotilla_oci::Digest;
use flotilla_runtime::{Period, Periodic};
use flotilla_state::{OBJECT_FOLDER, ObjectId, View};
use flotilla_transfer::{keep_lists, object_len};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::{sleep, timeout};

use super::{
    Activity, BucketJob, PROBE_INTERVAL, RETRY_INTERVAL, each_blob,
    holders::Holders,
    inherited_objects, keep_list, unneeded,
    verdict::{Premises, Verdict},
};
use crate::run_error::RunError;

/// Maximum number of missing objects that one listing records.
const MAX_MISSING: usize = 100_000;
const CONCURRENT_REQUESTS: usize = 8;
/// An unfinished upload is aborted after it has been idle for this long, or for the sweeps' interval if that is longer.
const MIN_UPLOAD_IDLE: Duration = Duration::from_secs(600);

impl BucketJob {
    pub(super) async fn run_sweeps(&self) {
        let (host, check_interval) = (&self.replicas.host, PROBE_INTERVAL.min(self.sweep_interval));
        let period =
            Period { first_run: check_interval, longest_retry: check_interval, ..Period::of(self.sweep_interval) };
        let mut job = None;
        loop {
            if !self.is_sweeper(&self.replicas.view.load()) {
                (job, self.state.lock().unsaved) = (None, None);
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
            if self.group.is_time_in_doubt() || !self.state.lock().may_write(&view) {
                drop(view);
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            let outcome = job.run(self.sweep(&view)).await;
            // A lost majority and a conflict with another change say nothing about the bucket.
            if !matches!(outcome, Err(RunError::Propose(_) | RunError::NotCaughtUp)) {
                self.record(Activity::Sweep, &outcome);
            }
        }
    }

    /// Two nodes may sweep at once, because each asks all holders itself.
    pub(super) fn is_sweeper(&self, view: &View) -> bool {
        let sweeper = self.replicas.transfer.uploader(view, &Digest::Sha256([0; 32]), &[]);
        view.is_bucket_on() && sweeper == Some(self.replicas.node)
    }

    async fn sweep(&self, view: &View) -> Result<(), RunError> {
        let (bucket, Some((_, own))) = (self.replicas.transfer.bucket()?, keep_list(view)) else { return Ok(()) };
        // A list that cannot be read prevents deletions, but must not hide missing objects.
        let (premises, mut verdict) = (self.read_premises(view, &own).await, Verdict::default());
        self.compare_with_listing(view, |digest, id, len| {
            let is_young = view.meta.time.since(id.began_at) < self.sweep_interval;
            let may_be_uploading = is_young && keep_lists::of_cluster(id.cluster, id.epoch) == own;
            if let (Ok(premises), false) = (&premises, may_be_uploading) {
                verdict.add(premises, digest, id, len);
            }
        })
        .await?;
        let (premises, nodes) = (premises?, self.ask_nodes(view, &verdict.candidates).await?);
        // State time can lag behind the clock.
        verdict.conclude(&premises, &nodes, self.replicas.view.load().meta.time.max(self.replicas.host.clock.now()));
        let Verdict { released, mut unneeded, doomed, held, .. } = verdict;
        self.update(|state| state.report.held = Some(held));
        // Deletions come first, because a full bucket refuses writes. If one fails, they all stay due.
        let deleted = self.delete(&doomed).await;
        if deleted.is_err() {
            let nonces = doomed.iter().filter_map(|name| ObjectId::parse(name)).map(|(_, id)| id.nonce);
            unneeded.extend(nonces.filter_map(|nonce| premises.unneeded.get_key_value(&nonce)));
        }
        if unneeded != premises.unneeded || self.state.lock().unsaved.is_some() {
            let written = unneeded::write(&*bucket, view, &unneeded).await;
            self.state.lock().unsaved = written.is_err().then_some(unneeded);
            written?;
        }
        let mut inherited = inherited_objects(view).await?;
        inherited.extend(premises.inherited.difference(&released));
        if inherited != premises.inherited {
            keep_lists::write(&*bucket, &own, inherited).await?;
        }
        deleted?;
        bucket.abort_uploads(self.sweep_interval.max(MIN_UPLOAD_IDLE)).await?;
        Ok(())
    }

    async fn read_premises(&self, view: &View, own: &str) -> Result<Premises, RunError> {
        let bucket = self.replicas.transfer.bucket()?;
        let unsaved = self.state.lock().unsaved.clone();
        Ok(Premises {
            lists: Holders::from_keep_lists(&*bucket, own).await?,
            inherited: keep_lists::read(&*bucket, own).await?.into_iter().collect(),
            unneeded: match unsaved {
                Some(unsaved) => unsaved,
                None => unneeded::read(&*bucket, view).await?,
            },
            time: view.meta.time,
            grace: self.object_grace,
        })
    }

    async fn delete(&self, names: &[String]) -> Result<(), RunError> {
        let bucket = self.replicas.transfer.bucket()?;
        let delete = |name: String| {
            let (bucket, deleted) = (bucket.clone(), self.metrics.deleted.clone());
            async move { bucket.delete(&name).await.map(|()| deleted.inc()) }
        };
        let mut deletions = stream::iter(names.to_vec()).map(delete).buffer_unordered(CONCURRENT_REQUESTS);
        while deletions.try_next().await?.is_some() {}
        if !names.is_empty() {
            tracing::info!(objects = names.len(), "deleted objects that nothing needs from the bucket");
        }
        Ok(())
    }

    /// Lists the objects, and passes those that the state does not name to `unnamed`, with their lengths. Then checks
    /// the recorded objects that were not listed, so that the disks keep their copies.
    pub(super) async fn compare_with_listing(
        &self,
        view: &View,
        mut unnamed: impl FnMut(Digest, ObjectId, u64),
    ) -> Result<(), RunError> {
        let (mut listing, mut present) = (self.replicas.transfer.bucket()?.list(OBJECT_FOLDER), BTreeSet::new());
        while let Some(listed) = listing.try_next().await? {
            let Some((digest, id)) = ObjectId::parse(&listed.name) else { continue };
            match view.tables().blob(&digest)?.and_then(|record| record.size.zip(record.object().copied())) {
                Some((len, object)) if object.id == id => {
                    present.extend((object_len(len, &object) == listed.len).then_some(id.nonce));
                }
                _ => unnamed(digest, id, listed.len),
            }
        }
        let mut absent = Vec::new();
        each_blob(view, |digest, record| {
            let id = record.intact_object().map(|object| object.id).filter(|id| !present.contains(&id.nonce));
            // A newer object may have been uploaded during the listing.
            if id.is_some_and(|id| id.began_at <= view.meta.time) && absent.len() < MAX_MISSING {
                absent.push(*digest);
            }
        })
        .await?;
        let check = |digest: Digest| async move { self.replicas.check_object(&digest, None).await.map(drop) };
        stream::iter(absent).map(check).buffer_unordered(CONCURRENT_REQUESTS).try_collect().await
    }
}
