use flotilla_base::{ByteLen, Timestamp};
use flotilla_state::ReplicationOutcome;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::backlog::Backlog;

#[derive(Clone, Default)]
pub(super) struct Metrics {
    images: Family<ResultLabels, Counter>,
    bytes: Counter,
    waiting_images: Gauge,
    waiting_bytes: Gauge,
    lag: Gauge,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabels {
    result: &'static str,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for result in ["complete", "failed", "later", "unwanted"] {
            drop(metrics.images.get_or_create(&ResultLabels { result }));
        }
        registry.register(
            "flotilla_replication_images",
            "Attempts of this node to replicate an image to its region, by result",
            metrics.images.clone(),
        );
        registry.register(
            "flotilla_replication_bytes",
            "Bytes of blobs copied from other regions for the images that this node replicates",
            metrics.bytes.clone(),
        );
        registry.register(
            "flotilla_replication_waiting_images",
            "Images that this node still has to replicate to its region",
            metrics.waiting_images.clone(),
        );
        registry.register(
            "flotilla_replication_waiting_bytes",
            "Bytes of the images that this node still has to replicate to its region",
            metrics.waiting_bytes.clone(),
        );
        registry.register(
            "flotilla_replication_lag_seconds",
            "How long the oldest image that this node has to replicate has been waiting",
            metrics.lag.clone(),
        );
        metrics
    }

    pub(super) fn ended(&self, outcome: ReplicationOutcome) {
        let result = match outcome {
            ReplicationOutcome::Complete => "complete",
            ReplicationOutcome::Failed(_) => "failed",
            ReplicationOutcome::NotYet => "later",
            ReplicationOutcome::Unwanted => "unwanted",
        };
        self.images.get_or_create(&ResultLabels { result }).inc();
    }

    pub(super) fn copied(&self, bytes: ByteLen) {
        self.bytes.inc_by(bytes.0);
    }

    pub(super) fn set_backlog(&self, backlog: &Backlog, now: Timestamp) {
        let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        self.waiting_images.set(gauge(backlog.images));
        self.waiting_bytes.set(gauge(backlog.bytes));
        self.lag.set(gauge(backlog.oldest.map_or(0, |oldest| now.since(oldest).as_secs())));
    }
}
