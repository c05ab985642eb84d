//! The metrics of the bucket.

use flotilla_transfer::BucketReport;
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

const GAUGES: [(&str, &str); 6] = [
    ("flotilla_bucket_blobs", "Blobs of the cluster that have an intact object in the bucket"),
    ("flotilla_bucket_bytes", "Size of the blobs that have an intact object in the bucket"),
    ("flotilla_bucket_waiting_blobs", "Durable blobs of the cluster that wait for their upload to the bucket"),
    ("flotilla_bucket_waiting_bytes", "Size of the blobs that wait for their upload to the bucket"),
    ("flotilla_bucket_damaged_blobs", "Objects that were found missing or damaged, and are not replaced yet"),
    (
        "flotilla_bucket_up",
        "0 if this node's last use of the bucket failed, or found another or an emptied one; otherwise 1",
    ),
];

#[derive(Default)]
pub(super) struct BucketMetrics {
    gauges: [Gauge; GAUGES.len()],
    pub uploaded_bytes: Counter,
    pub deleted: Counter,
}

impl BucketMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for ((name, help), gauge) in GAUGES.into_iter().zip(&metrics.gauges) {
            registry.register(name, help, gauge.clone());
        }
        registry.register(
            "flotilla_bucket_uploaded_bytes",
            "Bytes of the blobs that this node has uploaded to the bucket",
            metrics.uploaded_bytes.clone(),
        );
        registry.register(
            "flotilla_bucket_deleted_objects",
            "Objects that this node has deleted from the bucket",
            metrics.deleted.clone(),
        );
        metrics
    }

    pub(super) fn show(&self, report: &BucketReport) {
        let BucketReport { stored, waiting, damaged, error, .. } = report;
        let values = [stored.blobs, stored.bytes, waiting.blobs, waiting.bytes, *damaged, error.is_none().into()];
        for (gauge, value) in self.gauges.iter().zip(values) {
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        }
    }
}
