use flotilla_service::NodeIdentity;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct RequestLabels {
    pub(crate) api: &'static str,
    pub(crate) code: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct SourceLabels {
    pub(crate) source: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct RefusedLabels {
    pub(crate) reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct CertificateLabels {
    pub(crate) purpose: &'static str,
}

/// The labels that say which node this is. None is called `cluster`, `node` or `region`, because scrapers often add
/// those.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct NodeLabels {
    cluster_id: String,
    node_id: String,
    node_name: String,
    node_region: String,
    version: &'static str,
}

/// The metrics of the HTTP server.
#[derive(Clone)]
pub struct ApiMetrics {
    pub(crate) requests: Family<RequestLabels, Counter>,
    pub(crate) connections: Gauge,
    /// Connections and requests rejected by a limit or protocol check, by reason.
    pub(crate) refused: Family<RefusedLabels, Counter>,
    /// Certificate expiry times by purpose: `http` if TLS is served, and `peer` if the node has a certificate for other
    /// nodes.
    pub(crate) certificate_expiry: Family<CertificateLabels, Gauge>,
    pub(crate) pull_bytes: Family<SourceLabels, Counter>,
    pub(crate) pull_ttfb: Histogram,
}

/// Histogram buckets for the time to first byte, in seconds. They range from the time needed to serve a manifest from
/// memory up to the 5 s deadline for sending response headers.
const TTFB_BUCKETS: [f64; 12] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

/// The statuses that each API answers with. 499 stands for a client that disconnected first.
const STATUSES: [(&str, &[u16]); 5] = [
    (
        "oci",
        &[200, 201, 202, 204, 206, 304, 400, 401, 403, 404, 405, 408, 409, 413, 416, 429, 499, 500, 502, 503, 507, 508],
    ),
    ("aws", &[200, 400, 403, 404, 409, 499, 500, 503]),
    ("console", &[200, 302, 303, 400, 403, 404, 409, 429, 499, 500, 503]),
    ("operations", &[200, 404, 500, 503]),
    ("http", &[400, 405, 414, 421, 431]),
];

/// The reasons that are passed to [`ApiMetrics::count_refused`].
const REFUSAL_REASONS: [&str; 11] = [
    "head_too_large",
    "head_malformed",
    "uri_too_long",
    "host",
    "slow_head",
    "tls_handshake",
    "write_stall",
    "client_connections",
    "proxy_protocol",
    "plaintext",
    "loop",
];

/// Registers the series by which a dashboard tells the cluster and region of a scrape target.
pub(crate) fn register_node_info(registry: &mut Registry, node: &NodeIdentity) {
    let info = Family::<NodeLabels, Gauge>::default();
    let labels = NodeLabels {
        cluster_id: node.cluster.to_string(),
        node_id: node.node.to_string(),
        node_name: node.name.clone(),
        node_region: node.region.clone(),
        version: node.version,
    };
    info.get_or_create(&labels).set(1);
    registry.register("flotilla_node_info", "Always 1; the labels describe this node", info);
}

impl ApiMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            requests: Family::default(),
            connections: Gauge::default(),
            refused: Family::default(),
            certificate_expiry: Family::default(),
            pull_bytes: Family::default(),
            pull_ttfb: Histogram::new(TTFB_BUCKETS),
        };
        for (api, statuses) in STATUSES {
            for &code in statuses {
                drop(metrics.requests.get_or_create(&RequestLabels { api, code }));
            }
        }
        for reason in REFUSAL_REASONS {
            drop(metrics.refused.get_or_create(&RefusedLabels { reason }));
        }
        for source in ["local", "peer", "region", "bucket", "upstream", "passthrough"] {
            drop(metrics.pull_bytes.get_or_create(&SourceLabels { source }));
        }
        registry.register(
            "flotilla_http_requests",
            "Requests answered, by API: `oci`, `aws`, `console`, `operations`, `http` (refused earlier). Code \
             499 means that the client disconnected",
            metrics.requests.clone(),
        );
        registry.register("flotilla_http_connections", "Open client connections", metrics.connections.clone());
        registry.register(
            "flotilla_http_refused",
            "Connections and requests rejected by a limit or protocol check, by reason",
            metrics.refused.clone(),
        );
        registry.register(
            "flotilla_certificate_expiry_seconds",
            "Unix expiry time of the `http` or `peer` certificate",
            metrics.certificate_expiry.clone(),
        );
        registry.register(
            "flotilla_pull_bytes",
            "Bytes sent, from `local`, `peer` (this region), `region` (another), `bucket`, `upstream`, `passthrough`",
            metrics.pull_bytes.clone(),
        );
        registry.register(
            "flotilla_pull_ttfb_seconds",
            "Time from a pull request to the first byte of its response body",
            metrics.pull_ttfb.clone(),
        );
        metrics
    }

    pub(crate) fn count_refused(&self, reason: &'static str) {
        self.refused.get_or_create(&RefusedLabels { reason }).inc();
    }
}
