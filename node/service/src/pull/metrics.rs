//! Pull counters. Bytes and durations are measured in the API layer, which sends the responses.

use flotilla_oci::Name;
use flotilla_registry::Refusal;
use flotilla_state::View;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::Freshness;
use crate::ServiceError;

/// The number of repository names that are read at a time. New views wait during each read.
const NAMES_PER_PAGE: usize = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    Manifest,
    Blob,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PullLabels {
    kind: &'static str,
    result: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RepositoryLabels {
    repository: String,
}

pub(super) struct Metrics {
    pulls: Family<PullLabels, Counter>,
    /// Pulls per repository. Only present if configured, because one series per repository is expensive.
    repositories: Option<Family<RepositoryLabels, Counter>>,
    pub links_failed: Counter,
    signature_fetches: Family<[(&'static str, &'static str); 1], Counter>,
    /// Number of pulled images and blobs that are not yet recorded in the replicated state. This includes those that
    /// are kept in memory because no majority of the nodes is reachable.
    pub unrecorded: Gauge,
}

impl Metrics {
    pub(super) fn register(registry: &mut Registry, per_repository: bool) -> Self {
        let repositories = per_repository.then(Family::default);
        if let Some(repositories) = &repositories {
            registry.register(
                "flotilla_repository_pulls",
                "Image pulls; needs `pull.repository_metrics`, and adds a series for every repository on every node",
                Clone::clone(repositories),
            );
        }
        let metrics = Self {
            pulls: Family::default(),
            repositories,
            links_failed: Counter::default(),
            signature_fetches: Family::default(),
            unrecorded: Gauge::default(),
        };
        for kind in ["manifest", "blob"] {
            for result in ["hit", "miss", "stale", "passthrough", "denied", "notfound", "error"] {
                drop(metrics.pulls.get_or_create(&PullLabels { kind, result }));
            }
        }
        for result in ["done", "failed"] {
            drop(metrics.signature_fetches.get_or_create(&[("result", result)]));
        }
        registry.register(
            "flotilla_signature_fetches",
            "Times that this node asked an upstream for the signatures of a cached image, by result: `done`, `failed`",
            metrics.signature_fetches.clone(),
        );
        registry.register(
            "flotilla_pulls",
            "Pulls of a `manifest` or a `blob`, by result: `hit`, `miss` (fetched or revalidated), `stale` \
             (stored, and the upstream could not be asked), `passthrough` (not stored), `denied`, `notfound`, \
             `error` (also a response that broke off, or for which the client waited 5 s and left)",
            metrics.pulls.clone(),
        );
        registry.register(
            "flotilla_blob_links_failed",
            "Links of pulled blobs that could not be recorded; the next pull proves them again",
            metrics.links_failed.clone(),
        );
        registry.register(
            "flotilla_pulls_unrecorded",
            "Pulled images and links of pulled blobs that are not in the replicated state yet",
            metrics.unrecorded.clone(),
        );
        metrics
    }

    /// Starts the series of every repository at zero, unless it exists or repositories are not counted.
    pub(super) fn export_repositories(&self, view: &View) {
        let Some(repositories) = &self.repositories else { return };
        let mut page = view.repository_names.page(None, NAMES_PER_PAGE);
        while let Some(last) = page.last() {
            for name in &page {
                drop(repositories.get_or_create(&RepositoryLabels { repository: name.as_str().to_owned() }));
            }
            page = view.repository_names.page(Some(last), NAMES_PER_PAGE);
        }
    }

    /// Counts one manifest pull for the repository. Blob pulls are not counted per repository.
    pub(super) fn pulled_from(&self, repository: &Name) {
        if let Some(repositories) = &self.repositories {
            repositories.get_or_create(&RepositoryLabels { repository: repository.as_str().to_owned() }).inc();
        }
    }

    pub(super) fn fetched_signatures(&self, is_done: bool) {
        self.signature_fetches.get_or_create(&[("result", if is_done { "done" } else { "failed" })]).inc();
    }

    pub(super) fn denied(&self, kind: &'static str) {
        self.count(kind, "denied");
    }

    pub(super) fn unfinished(&self, kind: &'static str) {
        self.count(kind, "error");
    }

    pub(super) fn unmapped(&self, kind: &'static str) {
        self.count(kind, "notfound");
    }

    pub(super) fn pulled(&self, kind: Kind, end: Result<Freshness, &ServiceError>) {
        let result = match end {
            Ok(Freshness::Hit) => "hit",
            Ok(Freshness::Miss) => "miss",
            Ok(Freshness::Stale) => "stale",
            Ok(Freshness::Passthrough) => "passthrough",
            Err(
                ServiceError::NoManifest { .. }
                | ServiceError::NoBlob { .. }
                | ServiceError::Offline { .. }
                | ServiceError::Refused(Refusal::NoRepository(_) | Refusal::NoTemplate(_)),
            ) => "notfound",
            Err(
                ServiceError::Denied { .. }
                | ServiceError::Filtered { .. }
                | ServiceError::Blocked { .. }
                | ServiceError::Gated(_)
                | ServiceError::KeyUnusable(_),
            ) => "denied",
            Err(_) => "error",
        };
        let kind = match kind {
            Kind::Manifest => "manifest",
            Kind::Blob => "blob",
        };
        self.count(kind, result);
    }

    fn count(&self, kind: &'static str, result: &'static str) {
        self.pulls.get_or_create(&PullLabels { kind, result }).inc();
    }
}
