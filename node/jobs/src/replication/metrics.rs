use flotilla_base::{ByteLen, Timestamp};
use flotilla_state::ReplicationOutcome;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::backlog::{Backlog, RemoteBacklog};

#[derive(Clone, Default)]
pub(super) struct Metrics {
    images: Family<ResultLabels, Counter>,
    bytes: Counter,
    waiting_images: Gauge,
    waiting_bytes: Gauge,
    lag: Gauge,
    /// The gauges of [`REMOTE_GAUGES`].
    remotes: [Family<RemoteLabels, Gauge>; REMOTE_GAUGES.len()],
    max_remote_lag: Gauge,
    unserved: Gauge,
}

/// The name and the description of each gauge that a remote has.
const REMOTE_GAUGES: [(&str, &str); 6] = [
    (
        "flotilla_remote_differences",
        "MISSING, TAG and UNCHECKED differences in a remote's last comparison, plus 1 if it ended early",
    ),
    ("flotilla_remote_waiting_images", "Images that the cluster still has to send to a remote, counted every 30 s"),
    ("flotilla_remote_waiting_bytes", "Bytes of the images that the cluster still has to send to a remote"),
    ("flotilla_remote_waiting_deletions", "Deletions that a remote has not followed yet"),
    ("flotilla_remote_dropped_deletions", "Deletions that the remote has refused, or that found the queue full"),
    ("flotilla_remote_lag_seconds", "How long the oldest image or deletion has been waiting for a remote"),
];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RemoteLabels {
    remote: String,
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
            "Attempts of this node to replicate an image to its region, by result: `complete`, `failed`, \
             `later` (postponed), `unwanted` (rule deleted)",
            metrics.images.clone(),
        );
        registry.register(
            "flotilla_replication_bytes",
            "Bytes of blobs copied from other regions for the images that this node replicates",
            metrics.bytes.clone(),
        );
        registry.register(
            "flotilla_replication_waiting_images",
            "Images that this node still has to replicate to its region, counted every 30 s",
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
        for ((name, help), family) in REMOTE_GAUGES.into_iter().zip(&metrics.remotes) {
            registry.register(name, help, family.clone());
        }
        registry.register(
            "flotilla_remote_max_lag_seconds",
            "The greatest lag of any remote",
            metrics.max_remote_lag.clone(),
        );
        registry.register(
            "flotilla_replication_unserved_destinations",
            "Destinations of other accounts that replication rules name and that have no remote",
            metrics.unserved.clone(),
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
        self.waiting_images.set(gauge(backlog.images));
        self.waiting_bytes.set(gauge(backlog.bytes));
        self.lag.set(gauge(lag_seconds(backlog, now)));
    }

    /// Replaces the gauges of all remotes, so that a removed remote leaves none.
    pub(super) fn set_remotes(&self, remotes: &[RemoteBacklog], unserved: u64, now: Timestamp) {
        self.remotes.iter().for_each(Family::clear);
        for RemoteBacklog { name, backlog, waiting_deletions, dropped_deletions, differences } in remotes {
            let values = [
                *differences,
                backlog.images,
                backlog.bytes,
                *waiting_deletions,
                *dropped_deletions,
                lag_seconds(backlog, now),
            ];
            for (family, value) in self.remotes.iter().zip(values) {
                family.get_or_create(&RemoteLabels { remote: name.clone() }).set(gauge(value));
            }
        }
        let max_lag = remotes.iter().map(|remote| lag_seconds(&remote.backlog, now)).max();
        self.max_remote_lag.set(gauge(max_lag.unwrap_or_default()));
        self.unserved.set(gauge(unserved));
    }
}

fn gauge(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn lag_seconds(backlog: &Backlog, now: Timestamp) -> u64 {
    backlog.oldest.map_or(0, |oldest| now.since(oldest).as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_remote_has_its_gauges_until_it_is_removed() {
        let mut registry = Registry::default();
        let metrics = Metrics::register(&mut registry);
        let exposed = || {
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
            text
        };
        let backlog = Backlog { images: 1, bytes: 2, oldest: Some(Timestamp(1_000)) };
        let remote =
            RemoteBacklog { name: "dr".into(), backlog, waiting_deletions: 3, dropped_deletions: 4, differences: 5 };
        metrics.set_remotes(&[remote], 6, Timestamp(6_000));
        for line in [
            "remote_waiting_images{remote=\"dr\"} 1\n",
            "remote_waiting_bytes{remote=\"dr\"} 2\n",
            "remote_waiting_deletions{remote=\"dr\"} 3\n",
            "remote_dropped_deletions{remote=\"dr\"} 4\n",
            "remote_lag_seconds{remote=\"dr\"} 5\n",
            "remote_max_lag_seconds 5\n",
            "replication_unserved_destinations 6\n",
        ] {
            assert!(exposed().contains(line), "{line} is missing in {}", exposed());
        }
        metrics.set_remotes(&[], 0, Timestamp(6_000));
        assert!(!exposed().contains("\"dr\"") && exposed().contains("remote_max_lag_seconds 0\n"));
    }
}
