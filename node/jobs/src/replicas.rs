//! The repair job: fetches this node's required replicas. These are the blobs that its region must have, that the ring
//! assigns to this node, and that some other node has.
//!
//! The same job handles repair after a node is lost, rebalancing after a node joins, and draining. The ring determines
//! the owners, the owners fetch what they lack, and the ring epoch settles when all of them are done.
//!
//! This job does not mark or delete copies that the node no longer owns. The blob store consults the ring when it needs
//! room, and evicts those first.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_runtime::{Backoff, Host, Published, Publisher, Throttle};
use flotilla_state::View;
use flotilla_transfer::Transfer;
use prometheus_client::registry::Registry;
use tokio::sync::Notify;

use crate::{Link, Progress, Propose, RepairConfig, damage::DamageLog, metrics::Metrics};

/// The delay between a ring change and its run, so that several changes in quick succession share one run.
const SETTLE: Duration = Duration::from_millis(500);
/// The pause after a run that left work undone, to let unreachable nodes return. It doubles with each such run.
const RETRY: Duration = Duration::from_secs(15);

pub struct Parts {
    pub node: NodeId,
    pub host: Host,
    pub view: Published<View>,
    pub transfer: Arc<Transfer>,
    pub proposer: Arc<dyn Propose>,
    pub link: Arc<Link>,
    pub config: RepairConfig,
}

/// The repair job, with its published progress.
pub struct Replicas {
    pub(crate) node: NodeId,
    pub(crate) host: Host,
    pub(crate) view: Published<View>,
    pub(crate) transfer: Arc<Transfer>,
    pub(crate) proposer: Arc<dyn Propose>,
    pub(crate) link: Arc<Link>,
    pub(crate) config: RepairConfig,
    pub(crate) throttle: Arc<Throttle>,
    publisher: Publisher<Progress>,
    progress: Published<Progress>,
    wake: Notify,
    pub(crate) wake_prompt: Notify,
    pub(crate) wake_afar: Notify,
    pub(crate) damage: DamageLog,
    /// The last ring epoch for which this node verified its copies of the blobs that leaving nodes have.
    pub(crate) verified_epoch: AtomicU64,
    pub(crate) metrics: Metrics,
}

impl Replicas {
    /// Starts the job, which runs until the node stops.
    pub fn start(parts: Parts, registry: &mut Registry) -> Arc<Self> {
        let Parts { node, host, view, transfer, proposer, link, config } = parts;
        let (publisher, progress) = Publisher::new(Progress::default());
        let throttle = Arc::new(Throttle::new(config.bytes_per_second));
        let metrics = Metrics::register(registry);
        let job = Arc::new(Self {
            node,
            host,
            view,
            transfer,
            proposer,
            link,
            config,
            throttle,
            publisher,
            progress,
            wake: Notify::new(),
            wake_prompt: Notify::new(),
            wake_afar: Notify::new(),
            damage: DamageLog::new(metrics.clone()),
            verified_epoch: AtomicU64::new(0),
            metrics,
        });
        let (prompt, drain) = (job.clone(), job.host.tasks.drain());
        job.host.tasks.spawn("immediate repair", async move {
            tokio::select! {
                () = drain.begun() => {}
                () = prompt.clone().repair_promptly() => {}
                () = prompt.report_damage() => {}
            }
        });
        let running = job.clone();
        job.host.tasks.spawn("replicas", async move { running.live().await });
        if job.link.is_limited() {
            job.host.tasks.spawn("cross-region repair", job.clone().live_afar());
        }
        job
    }

    pub fn progress(&self) -> Published<Progress> {
        self.progress.clone()
    }

    /// Triggers a run as soon as possible, regardless of the schedule.
    pub fn run_now(&self) {
        self.wake.notify_one();
    }

    /// Passes the damage that the store has found to the immediate repair.
    pub(crate) fn collect_damage(&self) {
        if self.damage.collect(self.transfer.blobs()) {
            self.run_now();
        }
        self.wake_prompt.notify_one();
    }

    async fn live(&self) {
        let drain = self.host.tasks.drain();
        let mut view = self.view.clone();
        let mut seen = 0;
        let mut wait = Duration::ZERO;
        // Counts the consecutive runs for this epoch that left work undone.
        let mut tries = 0;
        while !drain.is_begun() {
            let due = tokio::select! {
                () = drain.begun() => return,
                () = tokio::time::sleep(wait) => true,
                () = self.wake.notified() => true,
                () = self.transfer.until_a_node_returns(), if tries > 0 => true,
                moved = view.wait_until(|view| view.cluster.map.epoch() != seen) => match moved {
                    Some(_) => false,
                    None => return,
                },
            };
            if !due {
                tokio::select! {
                    () = drain.begun() => return,
                    () = tokio::time::sleep(SETTLE) => {}
                }
            }
            let epoch = self.view.load().cluster.map.epoch();
            if epoch != seen {
                tries = 0;
            }
            seen = epoch;
            let outcome = tokio::select! {
                () = drain.begun() => return,
                outcome = self.run(epoch, tries) => outcome,
            };
            let left = outcome.unwrap_or_else(|error| {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "failed to fetch this node's required replicas");
                true
            });
            let every = Duration::from_secs(self.config.every_seconds.max(1));
            wait = if left { Backoff { first: RETRY, max: every }.delay(tries.min(10)) } else { every };
            tries = if left { tries + 1 } else { 0 };
        }
    }

    pub(crate) fn tell(&self, change: impl FnOnce(&mut Progress)) {
        let mut progress = (*self.progress.load()).clone();
        change(&mut progress);
        let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        self.metrics.under_replicated.set(gauge(progress.repair.blobs_left()));
        self.metrics.misplaced.set(gauge(progress.rebalance.blobs_left()));
        self.metrics.lost.set(gauge(progress.lost_blobs));
        self.publisher.publish(progress);
    }
}
