use std::sync::Arc;

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

/// The values of `code` whose series start at zero: the statuses that registries usually send, and the failures without
/// a response. An upstream may send any of 500 statuses, so the others appear with their first response.
const USUAL_CODES: [&str; 21] = [
    "200", "206", "302", "307", "400", "401", "403", "404", "429", "500", "502", "503", "504", "resolve", "connect",
    "tls", "proxy", "refused", "timeout", "cut", "invalid",
];

/// The values of `BlockReason::label`.
const BLOCK_REASONS: [&str; 15] = [
    "own",
    "drill",
    "downgrade",
    "userinfo",
    "fragment",
    "redirects",
    "realm",
    "unspecified",
    "loopback",
    "link-local",
    "metadata",
    "private",
    "shared",
    "multicast",
    "reserved",
];

/// The metrics of all upstreams, labelled by host. The number of label values is bounded, because only hosts that a
/// cache rule, a migration or a remote names can appear.
#[derive(Clone)]
pub(crate) struct Metrics {
    requests: Family<RequestLabels, Counter>,
    bytes: Family<HostLabels, Counter>,
    pub(crate) total_bytes: Counter,
    remaining: Family<HostLabels, Gauge>,
    circuit_open: Family<HostLabels, Gauge>,
    blocked: Family<BlockedLabels, Counter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BlockedLabels {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    upstream: String,
    code: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HostLabels {
    upstream: String,
}

/// The metrics of one upstream.
#[derive(Clone)]
pub(crate) struct HostMetrics {
    upstream: Arc<str>,
    requests: Family<RequestLabels, Counter>,
    /// Body bytes received from the upstream, its token service and its redirect targets, before any decoding.
    pub(crate) bytes: Counter,
    /// The same bytes, in a counter that all registries share. It is not exported.
    pub(crate) total_bytes: Counter,
    pub(crate) circuit_open: Gauge,
    remaining: Family<HostLabels, Gauge>,
    blocked: Family<BlockedLabels, Counter>,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            requests: Family::default(),
            bytes: Family::default(),
            total_bytes: Counter::default(),
            remaining: Family::default(),
            circuit_open: Family::default(),
            blocked: Family::default(),
        };
        for reason in BLOCK_REASONS {
            drop(metrics.blocked.get_or_create(&BlockedLabels { reason }));
        }
        registry.register(
            "flotilla_upstream_requests",
            "Requests to a registry's host, to (webhooks) or to (kms), by HTTP status or failure: `resolve`, \
             `connect`, `tls`, `proxy`, `refused` (blocked address), `timeout`, `cut`, `invalid`. Migrations \
             and remotes count; buckets and AWS credentials do not",
            metrics.requests.clone(),
        );
        registry.register(
            "flotilla_upstream_bytes",
            "Body bytes received for an upstream, including tokens and redirects",
            metrics.bytes.clone(),
        );
        registry.register(
            "flotilla_upstream_ratelimit_remaining",
            "Requests remaining in the upstream's rate limit, as last reported",
            metrics.remaining.clone(),
        );
        registry.register(
            "flotilla_upstream_circuit_open",
            "1 while requests to an upstream are paused because it failed repeatedly",
            metrics.circuit_open.clone(),
        );
        registry.register(
            "flotilla_upstream_blocked",
            "Redirects, token services and addresses that were blocked, by reason: `own` (this node), `drill`, \
             `downgrade`, `userinfo`, `fragment`, `redirects`, `realm`, `unspecified`, `loopback`, \
             `link-local`, `metadata`, `private`, `shared`, `multicast`, `reserved`",
            metrics.blocked.clone(),
        );
        metrics
    }

    /// Returns the metrics of `upstream`. Its series start at zero, unless they exist.
    pub(crate) fn host(&self, upstream: &Arc<str>) -> HostMetrics {
        for code in USUAL_CODES {
            drop(self.requests.get_or_create(&RequestLabels { upstream: upstream.to_string(), code: code.to_owned() }));
        }
        let label = HostLabels { upstream: upstream.to_string() };
        HostMetrics {
            upstream: upstream.clone(),
            requests: self.requests.clone(),
            bytes: self.bytes.get_or_create(&label).clone(),
            total_bytes: self.total_bytes.clone(),
            circuit_open: self.circuit_open.get_or_create(&label).clone(),
            remaining: self.remaining.clone(),
            blocked: self.blocked.clone(),
        }
    }
}

impl HostMetrics {
    /// Counts a request. `code` is an HTTP status below 600, or one of a few fixed failure labels.
    pub(crate) fn request(&self, code: &str) {
        self.requests
            .get_or_create(&RequestLabels { upstream: self.upstream.to_string(), code: code.to_owned() })
            .inc();
    }

    /// Counts a blocked destination. `reason` is one of a few fixed labels.
    pub(crate) fn blocked(&self, reason: &'static str) {
        self.blocked.get_or_create(&BlockedLabels { reason }).inc();
    }

    pub(crate) fn remaining(&self, requests: i64) {
        // Create the gauge only now that the upstream has reported a rate limit. Most upstreams never report one. A
        // gauge created in advance would show zero for them, as if their limit were used up.
        self.remaining.get_or_create(&HostLabels { upstream: self.upstream.to_string() }).set(requests);
    }
}
