use std::{collections::BTreeMap, fmt};

use flotilla_runtime::{Clock, Published};
use flotilla_service::Parts;
use flotilla_state::View;
use flotilla_storage::BlobStore;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, gauge::ConstGauge},
    registry::Registry,
};

use super::{BackupStatus, Reports, empty_regions};

/// The gauges about lost nodes, empty regions, the size and backups. They are read from the replicated state at each scrape, so that
/// every node reports them.
struct StateGauges {
    clock: Clock,
    view: Published<View>,
}

pub(crate) fn register_gauges(registry: &mut Registry, parts: &Parts, reports: &Reports) {
    registry.register(
        "flotilla_config_warnings",
        "Warnings of `flotilla status` about this node's configuration, such as a refused reload",
        reports.config_warning_count.clone(),
    );
    registry.register_collector(Box::new(DiskGauge(parts.blobs.clone())));
    registry.register_collector(Box::new(StateGauges { clock: parts.host.clock.clone(), view: parts.view.clone() }));
}

impl Collector for StateGauges {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let view = self.view.load();
        let mut lost = BTreeMap::from_iter(view.cluster.present().map(|node| (&node.record.region, 0u64)));
        view.cluster.unreplaced().for_each(|node| *lost.entry(&node.record.region).or_default() += 1);
        let help = "Lost nodes that an operator has neither removed nor replaced";
        let mut family = encoder.encode_descriptor("flotilla_nodes_lost", help, None, MetricType::Gauge)?;
        for (region, count) in lost {
            // A region's name may have quotes, and the encoder does not escape them.
            let region = region.replace('\\', "\\\\").replace('"', "\\\"");
            ConstGauge::new(count).encode(family.encode_family(&[("region", region)])?)?;
        }
        let (repositories, images) = view.repository_names.counts();
        for (name, help, value) in [
            ("flotilla_repositories", "The cluster's repositories; `flotilla status` warns above 40,000", repositories),
            (
                "flotilla_images",
                "The cluster's container images, without indexes and artifacts; `flotilla status` warns above \
                 1,000,000 including those, which are counted hourly",
                images,
            ),
            (
                "flotilla_replication_regions_without_nodes",
                "Recovery regions and destinations of replication rules that have neither an active nor a lost node",
                empty_regions::all(&view).len() as u64,
            ),
        ] {
            ConstGauge::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        let Some(status) = BackupStatus::of(&view, self.clock.now()) else { return Ok(()) };
        let last_good = status.history.last_good.map_or(0, |good| good.taken_at.0 / 1000);
        let interval = status.history.schedule.map_or(0, |schedule| schedule.interval.as_secs());
        for (name, help, value) in [
            (
                "flotilla_backup_last_good_timestamp_seconds",
                "Unix time of the state in the cluster's last good backup, scheduled or manual, or 0",
                last_good,
            ),
            ("flotilla_backup_interval_seconds", "Interval of the scheduled backups, or 0", interval),
            (
                "flotilla_backup_overdue",
                "1 while a scheduled backup is late by more than the interval, and by at least 15 minutes",
                status.is_overdue.into(),
            ),
        ] {
            ConstGauge::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        Ok(())
    }
}

impl fmt::Debug for StateGauges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateGauges").finish_non_exhaustive()
    }
}

/// Reports a failed disk even on a node that gets no pulls, as one does that is not ready.
struct DiskGauge(BlobStore);

impl Collector for DiskGauge {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "1 while the blob disk hangs, is read-only or returns errors";
        let gauge = encoder.encode_descriptor("flotilla_storage_disk_failed", help, None, MetricType::Gauge)?;
        ConstGauge::new(u64::from(self.0.disk_health().fault().is_some())).encode(gauge)
    }
}

impl fmt::Debug for DiskGauge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskGauge").finish_non_exhaustive()
    }
}
