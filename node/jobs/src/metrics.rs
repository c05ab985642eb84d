use std::fmt;

use flotilla_runtime::{Clock, Host, JobStatus, Timetable, panics};
use flotilla_transfer::Surplus;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric},
    metrics::{
        MetricType,
        counter::{ConstCounter, Counter},
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};

#[derive(Clone, Default)]
pub(crate) struct Metrics {
    pub under_replicated: Gauge,
    pub misplaced: Gauge,
    pub lost: Gauge,
    pub copied_bytes: Counter,
    pub failures: Counter,
    pub damaged: Counter,
    pub repaired: Counter,
    pub unrecoverable: Gauge,
    pub scrubbed_bytes: Counter,
    pub verified_at: Gauge,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "flotilla_blobs_under_replicated",
            "Blobs that this node owns and lacks, and of which one copy is left, or none in its region",
            metrics.under_replicated.clone(),
        );
        registry.register(
            "flotilla_blobs_misplaced",
            "Blobs that this node owns and lacks, and of which others hold enough copies",
            metrics.misplaced.clone(),
        );
        registry.register(
            "flotilla_blobs_lost",
            "Durable blobs that this node owns and that no node has",
            metrics.lost.clone(),
        );
        registry.register(
            "flotilla_repair_bytes",
            "Bytes copied from other nodes for repair and rebalance",
            metrics.copied_bytes.clone(),
        );
        registry.register(
            "flotilla_repair_failures",
            "Copies for repair and rebalance that failed; the next run tries again",
            metrics.failures.clone(),
        );
        let help = "Copies of blobs on this node that were found damaged or missing";
        registry.register("flotilla_blobs_damaged", help, metrics.damaged.clone());
        let help = "Damaged or missing copies on this node that were replaced by good ones";
        registry.register("flotilla_blobs_repaired", help, metrics.repaired.clone());
        let help = "Durable blobs without a good copy; several nodes may count the same blob";
        registry.register("flotilla_blobs_unrecoverable", help, metrics.unrecoverable.clone());
        registry.register(
            "flotilla_scrub_bytes",
            "Bytes of blobs that the scrub has read",
            metrics.scrubbed_bytes.clone(),
        );
        let help = "When the last complete scrub began, in seconds since the Unix epoch; 0 if there was none";
        registry.register("flotilla_scrub_verified_timestamp_seconds", help, metrics.verified_at.clone());
        metrics
    }
}

/// Counts the blobs that garbage collection deleted from this node, by reason.
#[derive(Clone, Default)]
pub(crate) struct RemovedBlobs(Family<ReasonLabels, Counter>);

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

impl RemovedBlobs {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let removed = Self::default();
        for reason in ["unreferenced", "moved"] {
            drop(removed.0.get_or_create(&ReasonLabels { reason }));
        }
        registry.register(
            "flotilla_blobs_removed",
            "Blobs deleted from this node because it no longer has to keep them, by reason: `unreferenced`, `moved`",
            removed.0.clone(),
        );
        removed
    }

    pub(crate) fn inc(&self, why: Surplus) {
        let reason = match why {
            Surplus::Unreferenced => "unreferenced",
            Surplus::Moved => "moved",
        };
        self.0.get_or_create(&ReasonLabels { reason }).inc();
    }
}

/// Metrics of event delivery.
pub(crate) struct EventMetrics {
    deliveries: Family<ResultLabels, Counter>,
    missed: Counter,
    waiting: Family<RuleLabels, Gauge>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabels {
    result: &'static str,
}

/// The label for metrics about one event rule. There is one series per rule, so the number of series stays limited.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RuleLabels {
    rule: String,
}

/// The gauge that counts one event rule's undelivered events. Dropping it removes the rule's gauge from the metrics.
pub(crate) struct Lag {
    waiting: Family<RuleLabels, Gauge>,
    labels: RuleLabels,
}

impl EventMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self { deliveries: Family::default(), missed: Counter::default(), waiting: Family::default() };
        for result in ["delivered", "failed", "dead"] {
            drop(metrics.deliveries.get_or_create(&ResultLabels { result }));
        }
        registry.register(
            "flotilla_event_deliveries",
            "The leader's attempts to deliver an event: `delivered`, `failed` (will retry), `dead` (dead letter)",
            metrics.deliveries.clone(),
        );
        registry.register(
            "flotilla_events_missed",
            "Events that were discarded before they reached a receiver or this node's event file",
            metrics.missed.clone(),
        );
        registry.register(
            "flotilla_events_waiting",
            "Events not yet delivered to a rule's receiver, reported by the delivering node",
            metrics.waiting.clone(),
        );
        metrics
    }

    pub(crate) fn delivery(&self, result: &'static str) {
        self.deliveries.get_or_create(&ResultLabels { result }).inc();
    }

    pub(crate) fn missed(&self, events: u64) {
        self.missed.inc_by(events);
    }

    pub(crate) fn lag(&self, rule: &str) -> Lag {
        Lag { waiting: self.waiting.clone(), labels: RuleLabels { rule: rule.to_owned() } }
    }
}

impl Lag {
    pub(crate) fn set(&self, events: u64) {
        self.waiting.get_or_create(&self.labels).set(i64::try_from(events).unwrap_or(i64::MAX));
    }
}

impl Drop for Lag {
    fn drop(&mut self) {
        self.waiting.remove(&self.labels);
    }
}

/// The health of all background work: the timetable of the periodic jobs, and the number of panics.
#[derive(Debug)]
struct JobMetrics {
    clock: Clock,
    timetable: Timetable,
}

/// `has_crashed` says whether the node's previous process ended without a clean stop. A fatal panic takes its own count
/// along, and a supervisor restarts the node before Prometheus misses it.
pub fn register_job_metrics(host: &Host, has_crashed: bool, registry: &mut Registry) {
    registry.register(
        "flotilla_crash_noticed_timestamp_seconds",
        "Unix time of this node's start if it followed a crash, a kill or a power loss, or 0",
        ConstGauge::new(if has_crashed { host.clock.now().0 / 1000 } else { 0 }),
    );
    let metrics = JobMetrics { clock: host.clock.clone(), timetable: host.tasks.timetable().clone() };
    registry.register_collector(Box::new(metrics));
}

impl Collector for JobMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let jobs = self.timetable.statuses(self.clock.now());
        let mut family = |name, help, value: fn(&JobStatus) -> u64| {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            // Prometheus has its own label `job`.
            jobs.iter().try_for_each(|job| {
                ConstGauge::new(value(job)).encode(family.encode_family(&[("task", job.name.as_str())])?)
            })
        };
        family(
            "flotilla_job_last_success_timestamp_seconds",
            "Unix time of a job's last success here, or 0. For the leader's jobs, take the maximum over all \
             nodes. A run that leaves a copy, a blob or a repository undone is no success",
            |job| job.succeeded_at.map_or(0, |at| at.0 / 1000),
        )?;
        family(
            "flotilla_job_period_seconds",
            "A job's period, or 0 while this node does not run it. The leader runs `lifecycle`, `retention` \
             (of cached images), `expiry` (of deleted ones), `key_rotation` (of KMS keys), `record_collection`, \
             `scan_schedule`, `warming`, `prefetch_sweep`, `backfill`, `migration` (of the repeating ones) and \
             `remote_comparison`, which succeeds whenever no remote is due. One node runs `bucket_sweep`, and one \
             `backup`. Every node runs `disk_collection`, `repair`, `scrub`, `eviction` and `budgets` (of cache \
             rules), and if it needs them `cross_region_repair`, `blob_conversion`, `key_sync`, `seed_check`, \
             `peer_certificate` and `http_certificate`",
            |job| job.period.map_or(0, |period| period.as_secs()),
        )?;
        family(
            "flotilla_job_overdue_seconds",
            "Time by which a job's success is overdue, or 0. A job is overdue once it has been due on this \
             node for one period plus one hour, or plus six hours for repairs. A restart does not reset that \
             time",
            |job| job.overdue.as_secs(),
        )?;
        let tasks = tokio::runtime::Handle::try_current().map_or(0, |runtime| runtime.metrics().num_alive_tasks());
        let gauge = encoder.encode_descriptor(
            "flotilla_tasks",
            "Tasks in this process; growth under a steady load shows a leak",
            None,
            MetricType::Gauge,
        )?;
        ConstGauge::new(tasks as u64).encode(gauge)?;
        let counter =
            encoder.encode_descriptor("flotilla_panics", "Panics in this process", None, MetricType::Counter)?;
        ConstCounter::new(panics::count()).encode(counter)
    }
}
