use std::fmt;

use flotilla_runtime::{Clock, Published};
use flotilla_state::View;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric},
    metrics::{MetricType, counter::Counter, family::Family, gauge::ConstGauge},
    registry::Registry,
};

use super::{ScanningParts, newest_database};

#[derive(Clone, Default)]
pub(super) struct Metrics {
    scans: Family<ResultLabels, Counter>,
    pub(super) sboms: Counter,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabels {
    result: &'static str,
}

/// The gauges that are read from the replicated state at each scrape, so that every node reports them.
struct ClusterGauges {
    clock: Clock,
    view: Published<View>,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry, parts: &ScanningParts) -> Self {
        let metrics = Self::default();
        for result in ["complete", "failed"] {
            drop(metrics.scans.get_or_create(&ResultLabels { result }));
        }
        registry.register("flotilla_scans", "This node's scans: `complete`, `failed`", metrics.scans.clone());
        let help = "Images whose layers this node read to make an SBOM";
        registry.register("flotilla_scan_sboms", help, metrics.sboms.clone());
        let gauges = ClusterGauges { clock: parts.host.clock.clone(), view: parts.view.clone() };
        registry.register_collector(Box::new(gauges));
        metrics
    }

    pub(super) fn finished(&self, is_complete: bool) {
        self.scans.get_or_create(&ResultLabels { result: if is_complete { "complete" } else { "failed" } }).inc();
    }
}

impl Collector for ClusterGauges {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let view = self.view.load();
        let database = newest_database(&view.tables().scanners().unwrap_or_default());
        let age = database.map(|built_at| self.clock.now().since(built_at).as_secs());
        for (name, help, value) in [
            ("flotilla_scans_queued", "The cluster's unfinished scans", view.tables().queued_scans().ok()),
            ("flotilla_scan_database_age_seconds", "Age of the cluster's newest vulnerability database", age),
        ] {
            let gauge = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            if let Some(value) = value {
                ConstGauge::new(value).encode(gauge)?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for ClusterGauges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterGauges").finish_non_exhaustive()
    }
}
