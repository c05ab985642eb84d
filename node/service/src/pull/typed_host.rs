//! Decides whether the host in an image reference that an operator typed is another registry or this cluster.

use std::net::IpAddr;

use flotilla_oci::{Name, Reference};
use flotilla_registry::{
    Prefix,
    document::Block,
    mapping::{MappingError, Namespace},
    upstream,
};
use flotilla_state::View;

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
        for cache in caches_of(&view, upstream::DOCKER_HUB, name) {
            if view.tables().repository(&cache)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the repositories under which clients can pull an image of `host`, if rules cache it and none mirrors
    /// it. Those that store `reference` come first, and then those that exist.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn unmirrored_caches(&self, host: &str, name: &Name, reference: &Reference) -> Result<Vec<Name>, ServiceError> {
        let view = self.context.view.load();
        if !matches!(view.rules.map(Namespace::Other(host), name), Err(MappingError::NoRule { .. })) {
            return Ok(Vec::new());
        }
        let mut ranked = Vec::new();
        for cache in caches_of(&view, host, name) {
            let repository = view.tables().repository(&cache)?;
            if repository.as_ref().is_none_or(|it| it.cached_by.is_some()) {
                let is_stored = self.is_stored(&self.map(Namespace::Own, &cache)?, reference)?;
                ranked.push(((!is_stored, repository.is_none()), cache));
            }
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        Ok(ranked.into_iter().map(|(_, cache)| cache).collect())
    }

    /// Returns the name of a block that stops pulls of an image or a repository.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn block_of(&self, name: &Name, reference: Option<&Reference>) -> Result<Option<String>, ServiceError> {
        self.context.servable.block_of(name, reference)
    }

    /// Describes a way in which the image of a block can still be pulled.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn gap_of(&self, block: &Block) -> Result<Option<String>, ServiceError> {
        Ok(coverage::gap_of(&self.context.view.load(), block)?)
    }
}

fn caches_of(view: &View, host: &str, name: &Name) -> Vec<Name> {
    let host = if host == upstream::DOCKER_HUB { "docker.io" } else { host };
    format!("{host}/{name}").parse::<Name>().map(|name| view.rules.caches_of(&name)).unwrap_or_default()
}

fn is_loopback(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(address) => address.split(']').next(),
        None => host.split(':').next(),
    };
    name.is_some_and(|name| name == "localhost" || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()))
}
