//! The repair job. It finds the blobs that this node should have but lacks, and copies them from other nodes.
//!
//! Each region has a hash ring that assigns each blob to a few nodes, called its *owners*. They must keep the blob if
//! their region needs it.
//!
//! The ring changes when a node joins, drains or is lost. This job handles all three cases alike: every owner fetches
//! what it lacks. Each version of the ring is called an *epoch*. An epoch is *settled* when all owners have their
//! blobs.
//!
//! This job does not delete blobs that the node no longer owns. The blob store evicts those first when it needs room.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_runtime::{Backoff, Host, Periodic, Published, Publisher, Throttle};
use flotilla_state::View;
use flotilla_transfer::{Refetch, Transfer};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;

use crate::{
    CrossRegionLimiter, Propose, RepairConfig, RepairProgress,
    metrics::Metrics,
    repair::{damage::DamageLog, drain_verification::Verified, takeover::SpareRoom},
};

/// The delay between a change of the hash ring and the repair run that it triggers, so that several changes in quick
/// succession share one run.
const RING_CHANGE_DEBOUNCE: Duration = Duration::from_millis(500);
/// The pause after a run that left work undone, to let unreachable nodes return. It doubles with each such run.
const INITIAL_RETRY: Duration = Duration::from_secs(15);

pub struct ReplicasParts {
    pub node: NodeId,
    pub host: Host,
    pub view: Published<View>,
    pub transfer: Arc<Transfer>,
    pub proposer: Arc<dyn Propose>,
    pub limiter: Arc<CrossRegionLimiter>,
    pub config: RepairConfig,
}

/// The repair job, with its published progress.
pub struct Replicas {
    pub(crate) node: NodeId,
    pub(crate) host: Host,
    pub(crate) view: Published<View>,
    pub(crate) transfer: Arc<Transfer>,
    pub(crate) proposer: Arc<dyn Propose>,
    pub(crate) limiter: Arc<CrossRegionLimiter>,
    pub(crate) config: RepairConfig,
    pub(crate) throttle: Arc<Throttle>,
    publisher: Publisher<RepairProgress>,
    progress: Published<RepairProgress>,
    wake: Notify,
    pub(crate) wake_immediate: Notify,
    /// Signals that a blob which this node must keep did not fit on its disk.
    pub(crate) found_no_room: Notify,
    pub(super) spare_room: Arc<Mutex<SpareRoom>>,
    pub(crate) wake_cross_region: Notify,
    /// Whether the last pass of the cross-region repair found no room for a durable blob.
    pub(super) lacks_room_for_throttled: AtomicBool,
    pub(crate) damage: DamageLog,
    pub(super) refetch: Refetch,
    pub(super) verified: Mutex<Verified>,
    /// The last ring epoch for which a run of this process has left no urgent copy undone. The state cannot tell that,
    /// because the disk may have lost blobs since.
    pub(super) filled_epoch: AtomicU64,
    pub(crate) metrics: Metrics,
}

impl Replicas {
    /// Starts the job, which runs until the node stops.
    pub fn start(parts: ReplicasParts, registry: &mut Registry) -> Arc<Self> {
        let ReplicasParts { node, host, view, transfer, proposer, limiter, config } = parts;
        let (publisher, progress) = Publisher::new(RepairProgress::default());
        let throttle = Arc::new(Throttle::new(config.bytes_per_second));
        let metrics = Metrics::register(registry);
        let job = Arc::new(Self {
            node,
            host,
            view,
            transfer,
            proposer,
            limiter,
            config,
            throttle,
            publisher,
            progress,
            wake: Notify::new(),
            wake_immediate: Notify::new(),
            found_no_room: Notify::new(),
            spare_room: Arc::default(),
            wake_cross_region: Notify::new(),
            lacks_room_for_throttled: AtomicBool::new(false),
            damage: DamageLog::new(metrics.clone()),
            refetch: Refetch::default(),
            verified: Mutex::default(),
            filled_epoch: AtomicU64::new(0),
            metrics,
        });
        job.host.tasks.spawn_job("immediate repair", job.clone(), |immediate| async move {
            let drain = immediate.host.tasks.drain();
            tokio::select! {
                () = drain.begun() => {}
                () = immediate.clone().run_immediate_repair() => {}
                () = immediate.clone().report_damage() => {}
                () = immediate.transfer.blobs().watch_quarantine() => {}
            }
        });
        job.host.tasks.spawn_job("replicas", job.clone(), |job| async move { job.run_loop().await });
        if job.limiter.is_limited() {
            job.host.tasks.spawn_job("cross-region repair", job.clone(), Self::run_cross_region_repair);
        }
        job
    }

    pub fn progress(&self) -> Published<RepairProgress> {
        self.progress.clone()
    }

    /// Triggers a run as soon as possible, regardless of the schedule.
    pub fn run_now(&self) {
        self.wake.notify_one();
    }

    /// Schedules an immediate repair for the damaged blobs that the blob store has found.
    pub(crate) fn collect_damage(&self) {
        if self.damage.collect(self.transfer.blobs()) {
            self.run_now();
        }
        self.wake_immediate.notify_one();
    }

    async fn run_loop(&self) {
        let drain = self.host.tasks.drain();
        let mut view = self.view.clone();
        let (mut seen, mut departures) = (0, BTreeMap::new());
        let mut wait = Duration::ZERO;
        // Counts the consecutive runs that left work undone since the hash ring last changed.
        let mut tries = 0;
        let mut job = Periodic::begin(&self.host, "repair", self.config.period());
        while !drain.is_begun() {
            // A lost or draining node leaves without a change of the ring, but that lifts the limit on second copies.
            let has_changed =
                |view: &View| view.cluster.map.epoch() != seen || tries > 0 && view.cluster.departures != departures;
            let due = tokio::select! {
                () = drain.begun() => return,
                () = tokio::time::sleep(wait) => true,
                () = self.wake.notified() => true,
                () = self.transfer.wait_for_node_recovery(), if tries > 0 => true,
                // Only a run reports a lack of room. With work left, the next one comes soon anyway.
                () = async {
                    tokio::time::sleep(INITIAL_RETRY).await;
                    tokio::select! {
                        () = self.transfer.wait_for_refused_recovery_copy() => {}
                        () = self.found_no_room.notified() => {}
                    }
                }, if tries == 0 => true,
                moved = view.wait_until(has_changed) => match moved {
                    Some(_) => false,
                    None => return,
                },
            };
            if !due {
                tokio::select! {
                    () = drain.begun() => return,
                    () = tokio::time::sleep(RING_CHANGE_DEBOUNCE) => {}
                }
            }
            let epoch = self.view.load().cluster.map.epoch();
            if epoch != seen {
                tries = 0;
            }
            (seen, departures) = (epoch, self.view.load().cluster.departures.clone());
            let outcome = tokio::select! {
                () = drain.begun() => return,
                outcome = self.run(epoch, tries) => outcome,
            };
            let has_work_left = outcome.unwrap_or_else(|error| {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "failed to fetch this node's required replicas");
                true
            });
            let progress = self.progress.load();
            if !has_work_left && progress.lost_blobs + progress.repair.blobs_left() == 0 {
                job.succeeded();
            }
            let interval = Duration::from_secs(self.config.every_seconds.max(1));
            wait = if has_work_left {
                Backoff { first: INITIAL_RETRY, max: interval }.delay(tries.min(10))
            } else {
                interval
            };
            tries = if has_work_left { tries + 1 } else { 0 };
        }
    }

    pub(crate) fn update_progress(&self, change: impl FnOnce(&mut RepairProgress)) {
        let mut progress = (*self.progress.load()).clone();
        change(&mut progress);
        let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        self.metrics.under_replicated.set(gauge(progress.repair.blobs_left()));
        self.metrics.misplaced.set(gauge(progress.rebalance.blobs_left()));
        self.metrics.lost.set(gauge(progress.lost_blobs));
        self.publisher.publish(progress);
    }
}
