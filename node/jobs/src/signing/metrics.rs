use std::fmt;

use flotilla_runtime::Published;
use flotilla_state::View;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
    registry::Registry,
};

/// The cluster's totals of signing. They are read from the replicated state at each scrape, because a push can fail a
/// signing on any node.
struct Totals(Published<View>);

pub(super) fn register(registry: &mut Registry, view: Published<View>) {
    registry.register_collector(Box::new(Totals(view)));
}

impl Collector for Totals {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Ok(counts) = self.0.load().tables().signing_counts() else { return Ok(()) };
        let help = "Images of the cluster that wait for a managed signature";
        let gauge = encoder.encode_descriptor("flotilla_signing_waiting_images", help, None, MetricType::Gauge)?;
        ConstGauge::new(counts.waiting).encode(gauge)?;
        let help = "The cluster's signings of one image by one profile: `signed` or `failed`; a restart keeps the \
             count";
        let mut family = encoder.encode_descriptor("flotilla_signings", help, None, MetricType::Counter)?;
        for (result, count) in [("signed", counts.signed), ("failed", counts.failed)] {
            ConstCounter::new(count).encode(family.encode_family(&[("result", result)])?)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Totals").finish_non_exhaustive()
    }
}
