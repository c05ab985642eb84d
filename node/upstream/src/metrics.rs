use std::sync::Arc;

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

/// The metrics of all upstreams, labelled by canonical host. The cache rules bound the number of hosts.
#[derive(Clone)]
pub(crate) struct Metrics {
    requests: Family<Request, Counter>,
    bytes: Family<Host, Counter>,
    remaining: Family<Host, Gauge>,
    circuit_open: Family<Host, Gauge>,
    blocked: Family<Blocked, Counter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Blocked {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Request {
    upstream: String,
    code: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Host {
    upstream: String,
}

/// The metrics of one upstream.
#[derive(Clone)]
pub(crate) struct HostMetrics {
    upstream: Arc<str>,
    requests: Family<Request, Counter>,
    /// Body bytes received from the upstream, its token service and its redirect targets, before any decoding.
    pub(crate) bytes: Counter,
    pub(crate) circuit_open: Gauge,
    remaining: Family<Host, Gauge>,
    blocked: Family<Blocked, Counter>,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            requests: Family::default(),
            bytes: Family::default(),
            remaining: Family::default(),
            circuit_open: Family::default(),
            blocked: Family::default(),
        };
        registry.register(
            "flotilla_upstream_requests",
            "Requests sent for an upstream, by HTTP status, or by the kind of failure if there was no response",
            metrics.requests.clone(),
        );
        registry.register("flotilla_upstream_bytes", "Body bytes received for an upstream", metrics.bytes.clone());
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
            "Redirects, token services and addresses that were blocked, by reason",
            metrics.blocked.clone(),
        );
        metrics
    }

    pub(crate) fn host(&self, upstream: &Arc<str>) -> HostMetrics {
        let label = Host { upstream: upstream.to_string() };
        HostMetrics {
            upstream: upstream.clone(),
            requests: self.requests.clone(),
            bytes: self.bytes.get_or_create(&label).clone(),
            circuit_open: self.circuit_open.get_or_create(&label).clone(),
            remaining: self.remaining.clone(),
            blocked: self.blocked.clone(),
        }
    }
}

impl HostMetrics {
    /// Counts a request. `code` is an HTTP status below 600, or one of a few fixed failure labels.
    pub(crate) fn request(&self, code: &str) {
        self.requests.get_or_create(&Request { upstream: self.upstream.to_string(), code: code.to_owned() }).inc();
    }

    /// Counts a blocked destination. `reason` is one of a few fixed labels.
    pub(crate) fn blocked(&self, reason: &'static str) {
        self.blocked.get_or_create(&Blocked { reason }).inc();
    }

    pub(crate) fn remaining(&self, requests: i64) {
        // Create the gauge only when a header arrives: most upstreams send none, and a zero would look like an
        // exhausted limit.
        self.remaining.get_or_create(&Host { upstream: self.upstream.to_string() }).set(requests);
    }
}
