use std::fmt;

use flotilla_runtime::{Clock, Published};
use flotilla_state::View;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, gauge::ConstGauge},
    registry::Registry,
};

use super::StoredMigration;

/// The gauge about scheduled migrations. It is read from the replicated state at each scrape, so that every node
/// reports it.
struct AgeGauge(Published<View>, Clock);

pub(super) fn register(registry: &mut Registry, view: Published<View>, clock: Clock) {
    registry.register_collector(Box::new(AgeGauge(view, clock)));
}

impl Collector for AgeGauge {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Ok(all) = StoredMigration::all(&self.0.load()) else { return Ok(()) };
        let help = "Seconds since a migration with an interval last completed a run, or else since its creation";
        let mut family = encoder.encode_descriptor("flotilla_migration_age_seconds", help, None, MetricType::Gauge)?;
        for stored in all.iter().filter(|stored| stored.migration.settings.interval.is_some()) {
            let age = self.1.now().since(stored.migration.run.completed_at.unwrap_or(stored.created_at));
            let labels = [("migration", stored.migration.id.as_str())];
            ConstGauge::new(age.as_secs()).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

impl fmt::Debug for AgeGauge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgeGauge").finish_non_exhaustive()
    }
}
