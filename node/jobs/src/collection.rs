//! Garbage collection of blobs (see `docs/protocols.md#deleting-a-blob`). It has two parts:
//! - `records`: the leader removes unreferenced blobs from the replicated state.
//! - `disk`: each node deletes its copies of blobs that are not in the state, or that now belong on other nodes.
//!
//! The parts are independent, so a node that was down for weeks cleans up by itself.
//!
//! Invariants (numbered as in `docs/invariants.md`):
//! - A node deletes a blob only after confirming that its state is up to date.
//! - A blob is never collected while it is referenced, being read, or within the grace period (invariant 8).
//! - A leftover copy on some node never makes a deleted blob reappear (invariant 16).

mod disk;
mod moved_layers;
mod records;

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use flotilla_runtime::{Host, Period, Periodic, Published};
use flotilla_state::View;
use flotilla_transfer::Transfer;
use prometheus_client::registry::Registry;

use crate::{
    CollectionConfig, RaftGroup, leader::spawn_leader_job, metrics::RemovedBlobs, proposer::until_time_is_certain,
    run_error::RunError,
};

/// Number of blobs examined at a time.
const PAGE_SIZE: usize = 256;
/// The pause between two pages. A million blobs then take about a minute, without noticeable load.
const PAGE_PAUSE: Duration = Duration::from_millis(10);

pub struct CollectionParts {
    pub host: Host,
    pub view: Published<View>,
    pub transfer: Arc<Transfer>,
    pub group: Arc<dyn RaftGroup>,
    pub config: CollectionConfig,
}

/// The garbage collection job.
pub struct Collection {
    host: Host,
    view: Published<View>,
    transfer: Arc<Transfer>,
    group: Arc<dyn RaftGroup>,
    config: CollectionConfig,
    removed: RemovedBlobs,
    /// The time until which a blob without a record may be one that was cached without a majority, whatever its age.
    unrecorded_until: AtomicU64,
}

impl Collection {
    /// Starts the job, which runs until the node stops.
    pub fn start(parts: CollectionParts, registry: &mut Registry) -> Arc<Self> {
        let CollectionParts { host, view, transfer, group, config } = parts;
        let removed = RemovedBlobs::register(registry);
        let job = Arc::new(Self { host, view, transfer, group, config, removed, unrecorded_until: AtomicU64::new(0) });
        spawn_leader_job(&job.host, job.group.clone(), "record collection", job.clone(), |job| async move {
            job.repeat("record_collection", || job.collect_records()).await;
        });
        job.host.tasks.spawn_job("disk collection", job.clone(), |job| async move {
            job.host.tasks.drain().unless_begun(job.repeat(disk::JOB, || job.sweep_when_due())).await;
        });
        job
    }

    /// Runs one part of the collection whenever it is due. Cancel safe: the next run finds the remaining work.
    async fn repeat<F: Future<Output = Result<(), RunError>>>(&self, name: &'static str, part: impl Fn() -> F) {
        let (mut view, mut job) = (self.view.clone(), Periodic::begin(&self.host, name, Period::of(self.interval())));
        let mut seen = settled_epoch(&view.load());
        loop {
            let has_newly_settled = |view: &View| settled_epoch(view).is_some_and(|epoch| Some(epoch) != seen);
            tokio::select! {
                () = job.due() => {}
                // All blobs have been moved after a change of the hash ring, so this node can delete those that now
                // belong on other nodes.
                moved = view.wait_until(has_newly_settled) => if moved.is_none() { return },
            }
            until_time_is_certain(&*self.group).await;
            seen = settled_epoch(&view.load());
            if let Err(error) = job.run(part()).await {
                tracing::warn!(error = &error as &dyn std::error::Error, "garbage collection failed");
            }
        }
    }

    async fn collect_records(&self) -> Result<(), RunError> {
        self.unlink_orphaned_blobs().await?;
        self.unlink_moved_layers().await?;
        self.delete_unreferenced_records().await
    }

    /// Runs this node's parts once, without waiting for their turn.
    #[cfg(test)]
    pub(crate) async fn run(&self) -> Result<(), RunError> {
        if self.group.is_leader() {
            self.collect_records().await?;
        }
        self.sweep().await
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(self.config.every_seconds.max(1))
    }

    fn grace(&self) -> Duration {
        Duration::from_secs(self.config.grace_seconds)
    }
}

/// Returns the version (epoch) of the hash ring, or `None` while blobs are still being moved after a change of the
/// ring.
fn settled_epoch(view: &View) -> Option<u64> {
    let map = &view.cluster.map;
    (map.epochs().count() == 1).then(|| map.epoch())
}
