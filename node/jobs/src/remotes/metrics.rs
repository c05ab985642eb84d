use flotilla_base::ByteLen;
use flotilla_state::ReplicationOutcome;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

const RESULTS: [&str; 4] = ["complete", "failed", "later", "unwanted"];

#[derive(Default)]
pub(super) struct Metrics {
    images: Family<ResultLabels, Counter>,
    bytes: Family<RemoteLabels, Counter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RemoteLabels {
    remote: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabels {
    remote: String,
    result: &'static str,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "flotilla_remote_images",
            "The leader's attempts to send an image: `complete`, `failed`, `later` or `unwanted`",
            metrics.images.clone(),
        );
        registry.register(
            "flotilla_remote_sent_bytes",
            "Bytes of the blobs that this node has uploaded to a remote",
            metrics.bytes.clone(),
        );
        metrics
    }

    /// Exports a remote's counters at zero.
    pub(super) fn begin(&self, remote: &str) {
        self.uploaded(remote, ByteLen(0));
        for result in RESULTS {
            drop(self.images.get_or_create(&ResultLabels { remote: remote.to_owned(), result }));
        }
    }

    pub(super) fn forget(&self, remote: &str) {
        self.bytes.remove(&RemoteLabels { remote: remote.to_owned() });
        for result in RESULTS {
            self.images.remove(&ResultLabels { remote: remote.to_owned(), result });
        }
    }

    pub(super) fn ended(&self, remote: &str, outcome: ReplicationOutcome) {
        let result = match outcome {
            ReplicationOutcome::Complete => "complete",
            ReplicationOutcome::Failed(_) => "failed",
            ReplicationOutcome::NotYet => "later",
            ReplicationOutcome::Unwanted => "unwanted",
        };
        self.images.get_or_create(&ResultLabels { remote: remote.to_owned(), result }).inc();
    }

    pub(super) fn uploaded(&self, remote: &str, len: ByteLen) {
        self.bytes.get_or_create(&RemoteLabels { remote: remote.to_owned() }).inc_by(len.0);
    }
}
