use std::sync::atomic::AtomicU64;

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::{Registry, Unit},
};

use crate::clocks::ClockStatus;

/// The consensus metrics. Clones update the same values.
#[derive(Clone, Default)]
pub(crate) struct Metrics {
    pub has_leader: Gauge,
    pub apply_lag: Gauge,
    pub log_bytes: Gauge,
    pub stopped: Gauge,
    pub snapshot_errors: Counter,
    pub proposals_refused: Counter,
    pub visibility_timeouts: Counter,
    pub clock_offset: Gauge<f64, AtomicU64>,
    pub clock_wrong: Gauge,
    pub lease_lapsed: Gauge,
    pub unacknowledged: Counter,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "flotilla_raft_has_leader",
            "1 while there is a leader with a majority",
            metrics.has_leader.clone(),
        );
        registry.register(
            "flotilla_raft_apply_lag_entries",
            "Log entries that have not been applied yet",
            metrics.apply_lag.clone(),
        );
        registry.register_with_unit(
            "flotilla_raft_log",
            "Size of the Raft log on disk",
            Unit::Bytes,
            metrics.log_bytes.clone(),
        );
        registry.register(
            "flotilla_raft_stopped",
            "1 when this node had to stop applying the log: an operator must act",
            metrics.stopped.clone(),
        );
        registry.register(
            "flotilla_raft_snapshot_errors",
            "Snapshots that could not be written",
            metrics.snapshot_errors.clone(),
        );
        registry.register(
            "flotilla_raft_proposals_refused_busy",
            "Proposals refused because too many were queued",
            metrics.proposals_refused.clone(),
        );
        registry.register(
            "flotilla_visibility_timeouts",
            "Changes acknowledged before every reachable node confirmed applying them",
            metrics.visibility_timeouts.clone(),
        );
        registry.register(
            "flotilla_clock_offset_seconds",
            "Offset of this node's clock from the median of the voters' clocks",
            metrics.clock_offset.clone(),
        );
        registry.register(
            "flotilla_clock_wrong",
            "1 while this node's clock is more than 5 s from the voters' median: an operator must act",
            metrics.clock_wrong.clone(),
        );
        registry.register(
            "flotilla_dr_lease_lapsed",
            "1 while this node acknowledges no changes because the disaster recovery regions are unreachable",
            metrics.lease_lapsed.clone(),
        );
        registry.register(
            "flotilla_dr_unacknowledged",
            "Changes not acknowledged because the disaster recovery regions were unreachable or did not have them",
            metrics.unacknowledged.clone(),
        );
        metrics
    }

    pub(crate) fn observe_clock(&self, status: ClockStatus) {
        if let ClockStatus::InSync(offset_ms) | ClockStatus::Skewed(offset_ms) = status {
            self.clock_offset.set(offset_ms as f64 / 1000.0);
        }
        self.clock_wrong.set(matches!(status, ClockStatus::Skewed(_)).into());
    }

    pub(crate) fn observe(&self, leader: bool, last: Option<u64>, applied: Option<u64>, log_bytes: u64, stopped: bool) {
        self.has_leader.set(leader.into());
        let lag = last.map_or(0, |last| last + 1).saturating_sub(applied.map_or(0, |applied| applied + 1));
        self.apply_lag.set(i64::try_from(lag).unwrap_or(i64::MAX));
        self.log_bytes.set(i64::try_from(log_bytes).unwrap_or(i64::MAX));
        self.stopped.set(stopped.into());
    }
}
