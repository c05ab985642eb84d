use std::fmt;

use flotilla_runtime::Published;
use flotilla_state::View;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, gauge::ConstGauge},
    registry::Registry,
};

/// The gauge about reporters. It is read from the replicated state at each scrape, so that every node reports it.
struct ReporterGauge(Published<View>);

pub(super) fn register(registry: &mut Registry, view: Published<View>) {
    registry.register_collector(Box::new(ReporterGauge(view)));
}

impl Collector for ReporterGauge {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Ok(reporters) = self.0.load().tables().reporters() else { return Ok(()) };
        let outdated = reporters.iter().filter_map(super::problem).count() as u64;
        let help = "Kubernetes clusters without a complete report of their images for an hour";
        let name = "flotilla_image_reporters_outdated";
        ConstGauge::new(outdated).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)
    }
}

impl fmt::Debug for ReporterGauge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReporterGauge").finish_non_exhaustive()
    }
}
