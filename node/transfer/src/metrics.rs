//! The data plane's metrics.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

#[derive(Clone)]
pub(crate) struct Metrics {
    pub in_flight: Gauge,
    pub duplicates: Counter,
    pub ungoverned: Counter,
    pub orphans_paused: Counter,
    pub slow_clients: Counter,
    /// Number of times that another node sent bytes that did not match the piece hashes or the digest.
    pub wrong_peers: Counter,
    /// Number of times that another node did not answer or stopped sending.
    pub lost_peers: Counter,
    pub ahead_bytes: Counter,
    pub ahead_fallbacks: Counter,
    pub bucket_bytes: Counter,
    leases: Family<FillLabels, Counter>,
    fills: Family<FillLabels, Counter>,
    passthrough: Family<ReasonLabels, Counter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FillLabels {
    result: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

/// The outcome of claiming a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseResult {
    Granted,
    HeldByOther,
    Ungoverned,
    /// The lease was granted but could not be renewed.
    Lost,
}

/// The reason why a blob passes through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PassThroughReason {
    DiskFull,
    /// The disk failed for a reason other than being full.
    DiskFailed,
    /// The store failed after the client had already received part of the blob. The cause is a full disk, a disk error
    /// or corrupt data.
    StoreFailedMidRead,
    /// The bytes are needed as a proof, so they must come from the origin even if the blob is stored.
    Unproven,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            in_flight: Gauge::default(),
            duplicates: Counter::default(),
            ungoverned: Counter::default(),
            orphans_paused: Counter::default(),
            slow_clients: Counter::default(),
            wrong_peers: Counter::default(),
            lost_peers: Counter::default(),
            ahead_bytes: Counter::default(),
            ahead_fallbacks: Counter::default(),
            bucket_bytes: Counter::default(),
            leases: Family::default(),
            fills: Family::default(),
            passthrough: Family::default(),
        };
        registry.register(
            "flotilla_bucket_read_bytes",
            "Bytes that this node has read from the bucket for pulls and repairs, without those of checks",
            metrics.bucket_bytes.clone(),
        );
        for result in ["granted", "held", "ungoverned", "lost"] {
            drop(metrics.leases.get_or_create(&FillLabels { result }));
        }
        for result in ["sealed", "passed", "paused", "stopped", "failed"] {
            drop(metrics.fills.get_or_create(&FillLabels { result }));
        }
        for reason in ["disk_full", "disk_failed", "rescue", "unproven"] {
            drop(metrics.passthrough.get_or_create(&ReasonLabels { reason }));
        }
        registry.register("flotilla_fills_in_flight", "Blobs being fetched into the store", metrics.in_flight.clone());
        registry.register(
            "flotilla_fill_duplicates",
            "Blobs downloaded from an upstream although they were already stored or being fetched",
            metrics.duplicates.clone(),
        );
        registry.register(
            "flotilla_fills_ungoverned",
            "Fills that ran without a lease granted by a majority, and so may be duplicates",
            metrics.ungoverned.clone(),
        );
        registry.register(
            "flotilla_fills_paused",
            "Fills paused because too many were running without a client",
            metrics.orphans_paused.clone(),
        );
        registry.register(
            "flotilla_fills",
            "Fills that ended, by result: `sealed` (complete), `passed` (not stored), `paused` (no client), \
             `stopped` (shutdown), `failed`",
            metrics.fills.clone(),
        );
        registry.register(
            "flotilla_passthrough",
            "Blobs passed through without being stored, by reason: `disk_full`, `disk_failed`, `rescue` \
             (damage during a download), `unproven` (stored, but this upstream must still prove that it has \
             it)",
            metrics.passthrough.clone(),
        );
        registry.register(
            "flotilla_passthrough_slow_clients",
            "Clients disconnected for reading a pass-through blob too slowly while others were waiting",
            metrics.slow_clients.clone(),
        );
        registry.register(
            "flotilla_fill_wrong_peers",
            "Times that another node sent corrupt bytes and was avoided for that blob",
            metrics.wrong_peers.clone(),
        );
        registry.register(
            "flotilla_fill_lost_peers",
            "Times that another node fell silent, and was avoided for that blob; rises under overload",
            metrics.lost_peers.clone(),
        );
        registry.register(
            "flotilla_range_ahead_bytes",
            "Bytes of Range requests that were fetched for clients ahead of the blob's fill",
            metrics.ahead_bytes.clone(),
        );
        registry.register(
            "flotilla_range_ahead_fallbacks",
            "Ranges far ahead of a fill that had to wait for it, because of a limit or a failure",
            metrics.ahead_fallbacks.clone(),
        );
        registry.register(
            "flotilla_lease_claims",
            "Cluster lease claims, by result: `granted`, `held` (by another node), `ungoverned`, `lost` (not renewed)",
            metrics.leases.clone(),
        );
        metrics
    }

    pub(crate) fn record_lease(&self, result: LeaseResult) {
        let result = match result {
            LeaseResult::Granted => "granted",
            LeaseResult::HeldByOther => "held",
            LeaseResult::Ungoverned => "ungoverned",
            LeaseResult::Lost => "lost",
        };
        self.leases.get_or_create(&FillLabels { result }).inc();
    }

    pub(crate) fn record_fill_end(&self, result: &'static str) {
        self.fills.get_or_create(&FillLabels { result }).inc();
    }

    pub(crate) fn record_pass_through(&self, reason: PassThroughReason) {
        let label = match reason {
            PassThroughReason::DiskFull => "disk_full",
            PassThroughReason::DiskFailed => "disk_failed",
            PassThroughReason::StoreFailedMidRead => "rescue",
            PassThroughReason::Unproven => "unproven",
        };
        self.passthrough.get_or_create(&ReasonLabels { reason: label }).inc();
    }
}
