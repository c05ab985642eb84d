//! Metrics of prefetching.

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

type Label = [(&'static str, &'static str); 1];

#[derive(Default)]
pub(super) struct Metrics {
    pub running: Gauge,
    ended: Family<Label, Counter>,
    images: Family<Label, Gauge>,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for result in ["done", "failed"] {
            drop(metrics.ended.get_or_create(&[("result", result)]));
        }
        registry.register(
            "flotilla_prefetches_running",
            "Images that this node is prefetching or will try again",
            metrics.running.clone(),
        );
        registry.register(
            "flotilla_prefetches",
            "Prefetches of images that ended, by result: `done`, `failed`",
            metrics.ended.clone(),
        );
        registry.register(
            "flotilla_cached_images",
            "Cached images of the cluster, `complete` or `incomplete`; the leader counts them, at most every 10 s",
            metrics.images.clone(),
        );
        metrics
    }

    pub(super) fn ended(&self, is_done: bool) {
        self.ended.get_or_create(&[("result", if is_done { "done" } else { "failed" })]).inc();
        self.running.dec();
    }

    pub(super) fn counted(&self, complete: i64, incomplete: i64) {
        self.images.get_or_create(&[("state", "complete")]).set(complete);
        self.images.get_or_create(&[("state", "incomplete")]).set(incomplete);
    }

    /// Removes the image counts when this node is not the leader. Only the leader reports them, so that a sum over all
    /// nodes counts each image once.
    pub(super) fn stop_counting(&self) {
        self.images.clear();
    }
}
