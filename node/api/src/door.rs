use std::sync::{Arc, atomic::AtomicBool};

use flotilla_admin::Admin;
use flotilla_registry::{access::PrincipalArn, upstream};
use flotilla_runtime::{Host, Trail};
use flotilla_service::{Caller, Services};
use http::HeaderMap;
use prometheus_client::registry::Registry;

use crate::{
    http::{Arrival, DoorsConfig, observe::Observer, request_body::Room},
    metrics::{ApiMetrics, CertificateLabels},
};

/// The clusters that a request has come through, which the upstream client of each appends.
const HOP_HEADER: &str = "flotilla-hop";
/// More caches in a row than anybody builds; a request that came through as many goes round in a circle of caches that
/// do not know their own mark.
const MAX_HOPS: usize = 8;
/// Longest mark that is passed on; ours has 16 letters.
const MAX_HOP_BYTES: usize = 64;
/// What calls to the AWS door hold while they are received: those of a fleet's tools many times over.
const CALLS_BYTES: usize = 32 << 20;
/// The same for login forms, which come from anybody and must not get in the way of calls.
const FORMS_BYTES: usize = 8 << 20;

/// The same for manifests that are pushed: sixteen of the largest.
const MANIFESTS_BYTES: usize = 64 << 20;

/// The same for calls that carry a part of a layer or a manifest: a handful of the largest.
const PARTS_BYTES: usize = 128 << 20;

/// The parameter of a URL that lets whoever has it read one blob, as the AWS API gives it out.
pub(crate) const LAYER_TOKEN: &str = "flotilla-layer";

/// What a handler may reach.
pub struct Door {
    pub(crate) services: Arc<Services>,
    pub(crate) admin: Admin,
    pub(crate) host: Host,
    /// Everything that the node counts; complete when the door is made.
    pub(crate) registry: Registry,
    allow_plaintext: bool,
    /// The registry that the mirror stands for where a request names none, by its canonical host.
    pub(crate) mirror_upstream: String,
    /// The mirror has a listener of its own.
    pub(crate) mirror_listens: bool,
    /// Metrics and details have a listener of their own.
    pub(crate) admin_apart: bool,
    pub(crate) draining: AtomicBool,
    pub(crate) calls: Room,
    pub(crate) forms: Room,
    pub(crate) manifests: Room,
    pub(crate) parts: Room,
    pub(crate) observer: Arc<Observer>,
}

impl Door {
    /// `registry` holds what the floors below have registered; the doors add their own and show it at `/metrics`.
    pub fn new(services: Arc<Services>, admin: Admin, host: Host, config: DoorsConfig, mut registry: Registry) -> Self {
        let metrics = ApiMetrics::register(&mut registry);
        let node = admin.cluster.node();
        let observer = Observer { node: node.name.clone(), region: node.region.clone(), metrics };
        Self {
            services,
            admin,
            host,
            registry,
            allow_plaintext: config.http.allow_plaintext,
            mirror_upstream: upstream::parse_host(&config.mirror.upstream).unwrap_or(config.mirror.upstream),
            mirror_listens: !config.mirror.listen.is_empty(),
            admin_apart: !config.admin.listen.is_empty(),
            draining: AtomicBool::new(false),
            calls: Room::new(CALLS_BYTES),
            forms: Room::new(FORMS_BYTES),
            manifests: Room::new(MANIFESTS_BYTES),
            parts: Room::new(PARTS_BYTES),
            observer: Arc::new(observer),
        }
    }

    /// Whether what was sent with credentials could be read on its way. Asked before they are looked at: a password on an
    /// open wire is spent, even when it is right.
    pub(crate) fn refuses_credentials(&self, arrival: &Arrival) -> bool {
        let refused = !arrival.private && !self.allow_plaintext;
        if refused {
            self.observer.metrics.refuse("plaintext");
        }
        refused
    }

    /// The clusters that a request came through; `None` when we are one of them, through an upstream that is this cluster
    /// or leads to it, or when they are too many.
    pub(crate) fn trail(&self, headers: &HeaderMap) -> Option<Trail> {
        if !headers.contains_key(HOP_HEADER) {
            return Some(Trail::default());
        }
        let own = self.admin.cluster.node().cluster.to_string();
        let lines = headers.get_all(HOP_HEADER).iter();
        let hops: Vec<_> =
            lines.flat_map(|line| line.as_bytes().split(|c| *c == b',')).map(<[u8]>::trim_ascii).collect();
        if hops.len() > MAX_HOPS || hops.contains(&own.as_bytes()) {
            self.observer.metrics.refuse("loop");
            return None;
        }
        // What is no mark is counted, and not sent on to an upstream.
        let marks = hops.into_iter().filter(|hop| is_mark(hop));
        Some(Trail::new(marks.map(|hop| String::from_utf8_lossy(hop).into_owned()).collect()))
    }

    /// Brings the figures up to date that change without a request.
    pub(crate) fn measure(&self) {
        if let Some(ends_at) = self.admin.cluster.certificate_ends_at() {
            let ends_unix_seconds = i64::try_from(ends_at.0 / 1000).unwrap_or(i64::MAX);
            let of_peers = CertificateLabels { purpose: "peer" };
            self.observer.metrics.certificate_expiry.get_or_create(&of_peers).set(ends_unix_seconds);
        }
    }

    /// The 12 digits of the one account.
    pub(crate) fn account_id(&self) -> String {
        self.admin.cluster.account_id()
    }
}

fn is_mark(hop: &[u8]) -> bool {
    (1..=MAX_HOP_BYTES).contains(&hop.len()) && hop.iter().all(|c| c.is_ascii_alphanumeric() || b"-._".contains(c))
}

impl Arrival {
    /// Who sent it, if `principal` is all that is known of him.
    pub(crate) fn caller(&self, principal: PrincipalArn) -> Caller {
        Caller { source_ip: Some(self.client), private: self.private, ..Caller::within(principal, self.request) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_looks_like_a_mark_is_one() {
        assert!(is_mark(b"00000000000000a1") && is_mark(b"Other_cache-2.example"));
        for bad in [&b""[..], b"a b", b"a,b", b"a\"", "\u{e9}".as_bytes(), &[b'a'; MAX_HOP_BYTES + 1]] {
            assert!(!is_mark(bad), "{bad:?}");
        }
    }
}
