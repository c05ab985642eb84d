//! The dependencies and helper methods that are shared by all code that serves pulls. There are no caches here; each
//! component keeps its own.

mod alias;
mod isolated;

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use flotilla_oci::{Name, Tag};
use flotilla_registry::{
    Prefix, Refusal,
    cache_rule::{Origin, Target},
};
use flotilla_runtime::{Host, Published};
use flotilla_state::View;
use flotilla_transfer::{Origins, Transfer, TransferError};
use flotilla_upstream::Upstreams;
use prometheus_client::registry::Registry;

pub(super) use self::alias::shares;
use super::{PullConfig, failure::Failure, metrics::Metrics};
use crate::{CREATE, Parts, Proposer, ServiceError, limits::Limits, servable::Servable};

/// The tolerated difference between the nodes' clocks. Timestamps in the replicated state come from other nodes, so
/// they can lie slightly in this node's future. A timestamp that is further ahead than this is not trusted (invariant
/// 19 in `docs/invariants.md`).
pub(super) const CLOCK_SKEW: Duration = Duration::from_secs(5);

pub(super) struct PullContext {
    pub config: PullConfig,
    pub host: Host,
    pub view: Published<View>,
    pub transfer: Arc<Transfer>,
    pub origins: Arc<Origins>,
    pub proposer: Proposer,
    pub servable: Arc<Servable>,
    pub limits: Limits,
    pub metrics: Metrics,
    upstreams: Upstreams,
    /// Whether this node has caught up with the leader. It is `false` at startup, and whenever the node is cut off from
    /// the cluster.
    ///
    /// It is used only with the setting `isolated_pulls = "refuse"`. Pulls are then refused while it is `false`.
    is_caught_up: AtomicBool,
}

impl PullContext {
    pub(super) fn new(
        parts: &Parts,
        config: PullConfig,
        limits: Limits,
        servable: Arc<Servable>,
        proposer: Proposer,
        registry: &mut Registry,
    ) -> Self {
        Self {
            metrics: Metrics::register(registry, config.repository_metrics),
            config,
            host: parts.host.clone(),
            view: parts.view.clone(),
            transfer: parts.transfer.clone(),
            origins: parts.origins.clone(),
            proposer,
            servable,
            limits,
            upstreams: parts.upstreams.clone(),
            is_caught_up: AtomicBool::new(false),
        }
    }

    pub(super) async fn barrier(&self) -> Result<(), Failure> {
        self.proposer.barrier().await.map(|_| ()).map_err(Failure::from)
    }

    pub(super) fn rule_version(&self, target: &Target) -> u64 {
        let view = self.view.load();
        let rule = target.origin.as_ref().and_then(|origin| view.rules.get(&origin.rule));
        rule.map_or(0, |rule| rule.version)
    }

    /// Returns how long a tag stays fresh. The TTL varies by ±10 % with the tag's name, so that tags pulled together do
    /// not expire together.
    pub(super) fn ttl(&self, view: &View, origin: &Origin, repository: &Name, tag: &Tag) -> Duration {
        let rule = view.rules.get(&origin.rule).and_then(|rule| rule.revalidate_after);
        let ttl = rule.unwrap_or(Duration::from_secs(self.config.revalidate_after_seconds));
        ttl.mul_f64(jitter_factor(repository, tag))
    }

    pub(super) fn refresh_metrics(&self) {
        let view = self.view.load();
        for rule in view.rules.iter() {
            self.upstreams.export_metrics(&rule.upstream_host);
        }
        self.metrics.export_repositories(&view);
    }

    pub(super) fn is_circuit_open(&self, origin: &Origin) -> bool {
        let view = self.view.load();
        view.rules.get(&origin.rule).is_some_and(|rule| self.upstreams.circuit_open(&rule.upstream_host))
    }

    /// Replaces a "not found" error with one that explains the cause, if the cause is one of these:
    /// - The upstream was not asked, because the cache rule is offline or filters out the name.
    /// - The upstream was not asked, because the caller may not import from it.
    /// - The repository does not exist.
    pub(super) fn refine_not_found(&self, target: &Target, absence: ServiceError) -> ServiceError {
        let is_absence = matches!(absence, ServiceError::NoManifest { .. } | ServiceError::NoBlob { .. });
        let is_evicted = matches!(&absence, ServiceError::Transfer(TransferError::Lost(digest))
            if self.servable.is_durable(digest).is_ok_and(|is_durable| !is_durable));
        match &target.filtered_by {
            Some(rule) if is_absence || is_evicted && self.view.load().is_offline(rule) => {
                return self.upstream_excluded_error(target, rule);
            }
            _ if !is_absence || target.origin.is_some() => return absence,
            _ => {}
        }
        // If the repository does not exist, report "no such repository". As in ECR, there is one exception: a caller
        // who may create the repository but may not import images gets "no such image".
        let withheld = target.import_denied.as_ref();
        let lacks_repository = withheld.is_none_or(|withheld| withheld.action.0 == CREATE);
        let absence = match self.view.load().tables().repository(&target.repository) {
            Ok(None) if lacks_repository => Refusal::NoRepository(target.repository.clone()).into(),
            Ok(_) => absence,
            Err(error) => return error.into(),
        };
        match withheld {
            Some(withheld) => ServiceError::ImportDenied { absence: Box::new(absence), action: withheld.action },
            None => absence,
        }
    }

    /// Returns the error that explains why the upstream of `rule` is not contacted: the rule is offline, or it filters
    /// the name.
    pub(super) fn upstream_excluded_error(&self, target: &Target, rule: &Prefix) -> ServiceError {
        let (repository, rule) = (target.repository.clone(), rule.clone());
        match self.view.load().is_offline(&rule) {
            true => ServiceError::Offline { repository, rule },
            false => ServiceError::Filtered { repository, rule },
        }
    }
}

/// Returns a factor between 0.9 and 1.1 for a tag's TTL, so that tags do not all expire together. A given tag has the
/// same factor on every node.
fn jitter_factor(repository: &Name, tag: &Tag) -> f64 {
    let mut hasher = blake3::Hasher::new();
    for part in [repository.as_str(), ":", tag.as_str()] {
        hasher.update(part.as_bytes());
    }
    let bytes = hasher.finalize();
    let [a, b, c, d, ..] = *bytes.as_bytes();
    0.9 + 0.2 * f64::from(u32::from_be_bytes([a, b, c, d])) / f64::from(u32::MAX)
}
