//! Decides whether the host in an image reference that an operator typed is another registry or this cluster.

use std::net::IpAddr;

use flotilla_oci::Name;
use flotilla_registry::{Prefix, upstream};

use super::Pull;
use crate::ServiceError;

impl Pull {
    /// Returns whether `host/name` is an image of another registry, rather than of this cluster. `host` must be in
    /// canonical form.
    ///
    /// Well-known public registries and the upstreams of cache rules are other registries. Any other host could be a
    /// load balancer or DNS name in front of this cluster. It counts as this cluster if it is a loopback address, or if
    /// `name` exists here or begins with a cache rule's prefix.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn is_other_registry(&self, host: &str, name: &Name) -> Result<bool, ServiceError> {
        let view = self.context.view.load();
        // Amazon ECR is a well-known registry, but it is left out here. An operator can point ECR host names at this
        // cluster (`http.ecr_hosts`).
        let is_public = upstream::is_built_in(host) && !upstream::HostPattern::Ecr.matches(host);
        if is_public || view.rules.iter().any(|rule| rule.upstream_host == host) {
            return Ok(true);
        }
        let has_prefix = view.rules.rule_of(name).is_some_and(|rule| rule.prefix != Prefix::Root);
        Ok(!is_loopback(host) && !has_prefix && view.tables().repository(name)?.is_none())
    }
}

fn is_loopback(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(address) => address.split(']').next(),
        None => host.split(':').next(),
    };
    name.is_some_and(|name| name == "localhost" || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()))
}
