//! Decides whether the host in an image reference that an operator typed is another registry or this cluster.

use std::net::IpAddr;

use flotilla_oci::Name;
use flotilla_registry::{Prefix, document::Block, mapping::Namespace, upstream};

use super::Pull;
use crate::{ServiceError, blocks::coverage};

impl Pull {
    /// Returns whether `host/name` is an image of another registry, rather than of this cluster. `host` must be in
    /// canonical form.
    ///
    /// Returns `true` for well-known public registries and for the upstreams of cache rules.
    ///
    /// Any other host could be a load balancer in front of this cluster, so the answer is a guess. It is `true` if all
    /// of these hold:
    /// - `host` is not a loopback address.
    /// - This cluster has no repository called `name`.
    /// - `name` does not begin with a cache rule's prefix.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn is_other_registry(&self, host: &str, name: &Name) -> Result<bool, ServiceError> {
        let view = self.context.view.load();
        // Do not assume that an Amazon ECR host is another registry. An operator can point ECR host names at this
        // cluster (`http.ecr_hosts`).
        let is_public = upstream::is_built_in(host) && !upstream::HostPattern::Ecr.matches(host);
        if is_public || view.rules.iter().any(|rule| rule.upstream_host == host) {
            return Ok(true);
        }
        let has_prefix = view.rules.rule_of(name).is_some_and(|rule| rule.prefix != Prefix::Root);
        Ok(!is_loopback(host) && !has_prefix && view.tables().repository(name)?.is_none())
    }

    /// Returns whether a name without a host means an image of Docker Hub, as `postgres` does.
    ///
    /// The names of this cluster come first. A name such as `team/app` may be a mistyped one of those, so it means
    /// Docker Hub's only if that is cached.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn is_of_docker_hub(&self, name: &Name) -> Result<bool, ServiceError> {
        let view = self.context.view.load();
        if view.rules.rule_of(name).is_some() || view.tables().repository(name)?.is_some() {
            return Ok(false);
        }
        if upstream::full_name(upstream::DOCKER_HUB, name.as_str()).starts_with("library/") {
            return Ok(view.rules.iter().any(|rule| rule.upstream_host == upstream::DOCKER_HUB));
        }
        let Ok(cached) = view.rules.map(Namespace::Other(upstream::DOCKER_HUB), name) else { return Ok(false) };
        Ok(view.tables().repository(&cached.repository)?.is_some())
    }

    /// Describes a way in which the image of a block can still be pulled.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn gap_of(&self, block: &Block) -> Result<Option<String>, ServiceError> {
        Ok(coverage::gap_of(&self.context.view.load(), block)?)
    }
}

fn is_loopback(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(address) => address.split(']').next(),
        None => host.split(':').next(),
    };
    name.is_some_and(|name| name == "localhost" || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()))
}
