use prometheus_client::{metrics::counter::Counter, registry::Registry};

#[derive(Clone, Default)]
pub(super) struct Metrics {
    pub written: Counter,
    pub dropped: Counter,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register("flotilla_pull_log_records", "Records written to the pull log", metrics.written.clone());
        registry.register(
            "flotilla_pull_log_dropped",
            "Records of pulls dropped because the disk was full or too slow; searches report the gap",
            metrics.dropped.clone(),
        );
        metrics
    }
}
