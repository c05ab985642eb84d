use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use crate::blob::StorageClass;

type Label = [(&'static str, &'static str); 1];

#[derive(Clone, Default)]
pub(crate) struct Metrics {
    bytes: Family<Label, Gauge>,
    free_bytes: Gauge,
    capacity_bytes: Gauge,
    protected_bytes: Gauge,
    evicted_early: Family<Label, Counter>,
    pub(crate) quarantined: Counter,
    pub(crate) evicted_bytes: Counter,
    pub(crate) evicted_blobs: Counter,
    pub(crate) admission_refused: Counter,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for copy in ["edge", "replica"] {
            metrics.evicted_early(copy, 0);
        }
        registry.register(
            "flotilla_storage_bytes",
            "Bytes of blobs on this node's disk: `sealed` (complete), `partial`, `quarantine`",
            metrics.bytes.clone(),
        );
        registry.register(
            "flotilla_storage_free_bytes",
            "Bytes free on the file system of the blobs",
            metrics.free_bytes.clone(),
        );
        registry.register(
            "flotilla_storage_capacity_bytes",
            "Bytes available to blobs: the configured limit, or less if the file system cannot provide that much",
            metrics.capacity_bytes.clone(),
        );
        registry.register(
            "flotilla_storage_evicted_early_bytes",
            "Bytes of cached blobs evicted before a fill needed the space, by kind of copy: `edge`, `replica`",
            metrics.evicted_early.clone(),
        );
        registry.register(
            "flotilla_storage_protected_bytes",
            "Bytes of blobs that were used twice, which a blob requested for the first time cannot displace",
            metrics.protected_bytes.clone(),
        );
        registry.register(
            "flotilla_storage_evicted_bytes",
            "Bytes of cached blobs removed to make room for others",
            metrics.evicted_bytes.clone(),
        );
        registry.register(
            "flotilla_storage_evicted_blobs",
            "Cached blobs removed to make room for others",
            metrics.evicted_blobs.clone(),
        );
        registry.register(
            "flotilla_storage_admission_refused",
            "Blobs requested for the first time that were not stored, because that would have evicted blobs \
             used twice",
            metrics.admission_refused.clone(),
        );
        registry.register(
            "flotilla_blobs_quarantined",
            "Blobs quarantined because they were damaged",
            metrics.quarantined.clone(),
        );
        metrics
    }

    pub(crate) fn set_bytes(&self, class: StorageClass, bytes: u64) {
        let class = match class {
            StorageClass::Complete => "sealed",
            StorageClass::Partial => "partial",
            StorageClass::Quarantine => "quarantine",
        };
        self.bytes.get_or_create(&[("class", class)]).set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    pub(crate) fn set_capacity(&self, bytes: u64) {
        self.capacity_bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    /// Counts bytes that were evicted in advance, before any fill needed the room. `copy` is a metric label:
    /// `"replica"` if this node owned the blob, and `"edge"` otherwise.
    pub(crate) fn evicted_early(&self, copy: &'static str, bytes: u64) {
        self.evicted_early.get_or_create(&[("copy", copy)]).inc_by(bytes);
    }

    pub(crate) fn set_protected(&self, bytes: u64) {
        self.protected_bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    pub(crate) fn set_free(&self, bytes: u64) {
        self.free_bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
}
