use std::sync::{Arc, atomic::AtomicBool};

use flotilla_admin::Admin;
use flotilla_registry::{access::PrincipalArn, upstream};
use flotilla_runtime::{Host, Trail};
use flotilla_service::{Caller, Services};
use http::HeaderMap;
use prometheus_client::registry::Registry;

use crate::{
    http::{ListenersConfig, PublicUrl, RequestContext, observe::Observer, request_body::MemoryBudget},
    metrics::{ApiMetrics, CertificateLabels, register_node_info},
    oci::RefusedPushes,
};

/// Header that lists the clusters that a request has passed through. Each cluster's upstream client appends its own id.
const HOP_HEADER: &str = "flotilla-hop";
/// Maximum number of caches that a request may have passed through. A longer chain is treated as a loop, in case the
/// caches in it fail to detect the loop themselves.
const MAX_HOPS: usize = 8;
/// Maximum length of a hop id that is forwarded. Flotilla's own ids have 16 characters.
const MAX_HOP_BYTES: usize = 64;
/// Memory limit for the bodies of all AWS calls that are being received at one time. Normal use needs only a small
/// fraction of it.
const CALL_BUDGET_BYTES: usize = 32 << 20;
/// Memory limit for all login forms that are being received at one time. Anyone can send such forms, so they have their
/// own limit and cannot use up the memory for AWS calls.
const FORM_BUDGET_BYTES: usize = 8 << 20;

/// Memory limit for all pushed manifests that are being received at one time. It fits sixteen manifests of the maximum
/// size.
const MANIFEST_BUDGET_BYTES: usize = 64 << 20;

/// Memory limit shared by all AWS requests that carry a layer part or a manifest. It is enough for a few concurrent
/// requests of the maximum size.
const PART_BUDGET_BYTES: usize = 128 << 20;

/// The query parameter that carries the token in URLs returned by `GetDownloadUrlForLayer`. Anyone who has the token
/// can read that one blob.
pub const LAYER_TOKEN: &str = "flotilla-layer";

/// The state shared by all request handlers.
pub struct AppState {
    pub services: Arc<Services>,
    pub admin: Admin,
    pub host: Host,
    /// All of the node's metrics. None are registered after construction.
    pub(crate) registry: Registry,
    allow_plaintext: bool,
    /// Whether the web console is served (`http.console`).
    pub has_console: bool,
    /// The address that replies on the Unix socket name, as in console links. It is set once the listeners are bound.
    pub browser_url: Option<PublicUrl>,
    /// The address of console links for a browser behind a forwarded port. It is set together with `browser_url`.
    pub forwarded_url: Option<PublicUrl>,
    /// The default upstream registry for mirror requests, such as `docker.io`. It is used if the request does not name
    /// a registry.
    pub mirror_upstream: String,
    /// Whether `mirror.listen` is set, so that the node acts as a registry mirror on separate addresses.
    pub has_mirror_listener: bool,
    /// Whether metrics and readiness details have their own listener.
    pub(crate) has_admin_listener: bool,
    pub(crate) draining: AtomicBool,
    pub call_budget: MemoryBudget,
    pub form_budget: MemoryBudget,
    pub(crate) manifest_budget: MemoryBudget,
    pub part_budget: MemoryBudget,
    pub(crate) refused_pushes: RefusedPushes,
    pub(crate) observer: Arc<Observer>,
}

impl AppState {
    /// Creates the state. `registry` holds the metrics of the lower layers; the API adds its own and serves all of them
    /// at `/metrics`.
    pub fn new(
        services: Arc<Services>,
        admin: Admin,
        host: Host,
        config: ListenersConfig,
        mut registry: Registry,
    ) -> Self {
        let metrics = ApiMetrics::register(&mut registry);
        let node = admin.local.node();
        register_node_info(&mut registry, node);
        let observer = Observer { node: node.name.clone(), region: node.region.clone(), metrics };
        Self {
            services,
            admin,
            host,

            registry,
            allow_plaintext: config.http.allow_plaintext,
            has_console: config.http.console,
            browser_url: None,
            forwarded_url: None,
            mirror_upstream: upstream::parse_host(&config.mirror.upstream).unwrap_or(config.mirror.upstream),
            has_mirror_listener: !config.mirror.listen.is_empty(),
            has_admin_listener: !config.admin.listen.is_empty(),
            draining: AtomicBool::new(false),
            call_budget: MemoryBudget::new(CALL_BUDGET_BYTES),
            form_budget: MemoryBudget::new(FORM_BUDGET_BYTES),
            refused_pushes: RefusedPushes::default(),
            manifest_budget: MemoryBudget::for_uploads(MANIFEST_BUDGET_BYTES),
            part_budget: MemoryBudget::for_uploads(PART_BUDGET_BYTES),
            observer: Arc::new(observer),
        }
    }

    /// Returns whether credentials must be rejected because someone could eavesdrop on the connection. Each rejection
    /// is counted in a metric.
    ///
    /// Call this before checking the credentials, so that even a correct password is rejected.
    pub fn refuses_credentials(&self, context: &RequestContext) -> bool {
        let refused = !context.private && !self.allow_plaintext;
        if refused {
            self.observer.metrics.count_refused("plaintext");
        }
        refused
    }

    /// Returns the clusters that a request has passed through. Returns `None` if it is looping: this cluster is among
    /// them, or there are too many.
    pub(crate) fn trail(&self, headers: &HeaderMap) -> Option<Trail> {
        if !headers.contains_key(HOP_HEADER) {
            return Some(Trail::default());
        }
        let own = self.admin.local.node().cluster.to_string();
        let lines = headers.get_all(HOP_HEADER).iter();
        let hops: Vec<_> =
            lines.flat_map(|line| line.as_bytes().split(|c| *c == b',')).map(<[u8]>::trim_ascii).collect();
        if hops.len() > MAX_HOPS || hops.contains(&own.as_bytes()) {
            self.observer.metrics.count_refused("loop");
            return None;
        }
        // Drop malformed cluster ids, so that they are not forwarded to upstreams. They still counted towards
        // `MAX_HOPS` above.
        let valid_hops = hops.into_iter().filter(|hop| is_valid_hop(hop));
        Some(Trail::new(valid_hops.map(|hop| String::from_utf8_lossy(hop).into_owned()).collect()))
    }

    /// Updates the metrics that change independently of requests.
    pub(crate) fn refresh_metrics(&self) {
        self.services.pull.refresh_metrics();
        self.services.agents.refresh_metrics();
        if let Some(ends_at) = self.admin.local.certificate_ends_at() {
            let ends_unix_seconds = i64::try_from(ends_at.0 / 1000).unwrap_or(i64::MAX);
            let labels = CertificateLabels { purpose: "peer" };
            self.observer.metrics.certificate_expiry.get_or_create(&labels).set(ends_unix_seconds);
        }
    }

    /// Returns the cluster's 12-digit AWS account id.
    pub fn account_id(&self) -> String {
        self.admin.account.account_id()
    }
}

fn is_valid_hop(hop: &[u8]) -> bool {
    (1..=MAX_HOP_BYTES).contains(&hop.len()) && hop.iter().all(|c| c.is_ascii_alphanumeric() || b"-._".contains(c))
}

impl RequestContext {
    /// Returns a `Caller` for this request that has only a principal, without key or session details.
    pub fn caller(&self, principal: PrincipalArn) -> Caller {
        Caller { source_ip: Some(self.client), private: self.private, ..Caller::internal(principal, self.request_id) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_hop_ids_are_rejected() {
        assert!(is_valid_hop(b"00000000000000a1") && is_valid_hop(b"Other_cache-2.example"));
        for bad in [&b""[..], b"a b", b"a,b", b"a\"", "\u{e9}".as_bytes(), &[b'a'; MAX_HOP_BYTES + 1]] {
            assert!(!is_valid_hop(bad), "{bad:?}");
        }
    }
}
