//! Serves manifests and blobs, from the cache or by pulling them through from an upstream.
//!
//! [`Pull`] is the entry point. It maps a requested name to a repository, and can fall back to another name for that
//! repository (its alias). It leaves the rest to these parts:
//!
//! - [`SignatureFetcher`] fetches and keeps the signatures of cached images.
//! - [`ListFetcher`] lists tags and referrers.
//! - [`ManifestResolver`] resolves tags and digests to manifests.
//! - [`BlobProver`] opens blobs, and obtains proofs for them.
//! - [`Provisional`] keeps fetched images while the cluster has no majority to record them.
//! - [`Importer`] records an upstream's manifest in the replicated state.
//! - [`PullContext`] holds the handles that all parts share.
//!
//! Each part owns its caches, and uses only parts that are listed after it. Only [`Pull`] and
//! [`SignatureFetcher`] use [`BlobProver`]. All ask [`Servable`] what a repository may serve.
//!
//! Invariants (the numbers refer to `docs/invariants.md`):
//! - A repository serves a blob only with a link or a proof (invariant 6).
//! - An upstream failure never fails a pull of cached content (invariant 4).
//! - Before reporting "not found", this node catches up with the leader and asks the upstream (invariant 13).
//! - An import moves a tag only if the tag has not changed since the upstream was contacted (invariant 14).

mod alias;
mod blob;
mod cache;
mod config;
mod context;
mod examine;
mod failure;
mod gated_layers;
mod import;
mod lists;
mod lookup;
mod manifest;
mod metrics;
mod prefetching;
mod priority;
mod provisional;
mod refresh;

mod recent;
mod signatures;
#[cfg(test)]
mod tests;
mod typed_host;

use std::{path::PathBuf, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, ClusterId};
use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_peer::Router;
use flotilla_registry::{
    Refusal,
    access::Resource,
    cache_rule::Target,
    mapping::{MappingError, Namespace},
};
use flotilla_runtime::{SingleFlight, TtlCache};
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use self::recent::Recent;
pub(crate) use self::recent::{RecentImage, RecentRefusal};
use self::{
    blob::BlobProver, context::PullContext, import::Importer, lists::ListFetcher, manifest::ManifestResolver,
    metrics::Kind, provisional::Provisional,
};
pub use self::{
    config::{IsolatedPulls, PullConfig},
    lists::{ListedReferrers, ListedTags},
    lookup::Lookup,
};
pub(crate) use self::{
    manifest::{PullEvent, PullEventKind},
    signatures::{Occasion, SignatureFetcher},
};
use crate::{
    Parts, Permit, Proposer, PullCounter, RequestedContent, ServiceError,
    gates::{GatedPull, PULL_WAIT},
    limits::Limits,
    servable::{Servable, unless_offline},
    served::{Freshness, Refreshed, ServedBlob, ServedManifest, Source, Validation},
};

/// Capacity of each in-memory cache of upstream answers, such as "not found" or a blob's length. An evicted entry costs
/// another upstream request.
const CACHE_CAPACITY: usize = 16_384;

/// Maximum number of hosts that are remembered to avoid repeating a warning.
///
/// The warning is logged when a client asks for another registry's image, and its name cannot be mapped to a repository
/// here. It appears at most once per `MISMAPPED_WARN_INTERVAL` for each registry host.
const MAX_MISMAPPED_HOSTS: usize = 256;
const MISMAPPED_WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Serves manifests, blobs and listings to clients, and fetches from the upstream what is missing.
pub struct Pull {
    context: Arc<PullContext>,
    manifests: Arc<ManifestResolver>,
    blobs: Arc<BlobProver>,
    lists: Arc<ListFetcher>,
    signatures: Arc<SignatureFetcher>,
    provisional: Arc<Provisional>,
    mismapped: TtlCache<String, ()>,
    /// For each blob, an image with it that has passed the gates.
    image_of_blob: TtlCache<(Name, Digest), Digest>,
    /// The repositories in which a request is looking for such an image.
    owner_searches: SingleFlight<Name, ()>,
    pub(crate) recent: Recent,
    counter: Arc<PullCounter>,
}

impl Pull {
    pub(crate) fn new(
        parts: &Parts,
        config: PullConfig,
        limits: Limits,
        servable: Arc<Servable>,
        counter: Arc<PullCounter>,
        proposer: Proposer,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let context = Arc::new(PullContext::new(parts, config, limits, servable, proposer, registry));
        let importer = Arc::new(Importer::new(context.clone()));
        let provisional = Arc::new(Provisional::new(context.clone(), importer.clone()));
        let blobs = Arc::new(BlobProver::new(context.clone(), provisional.clone()));
        blobs.watch_kept_links();
        let manifests = ManifestResolver::start(parts, context.clone(), importer.clone(), provisional.clone());
        let lists = Arc::new(ListFetcher::new(context.clone(), importer.clone(), manifests.clone()));
        let signatures = SignatureFetcher::new(parts, context.clone(), importer, blobs.clone(), lists.clone());
        if context.config.isolated_pulls == IsolatedPulls::Refuse {
            let listener = context.clone();
            context.host.tasks.spawn("isolation", async move { listener.track_catch_up().await });
        }
        let (mismapped, image_of_blob) = (TtlCache::new(MAX_MISMAPPED_HOSTS), TtlCache::new(CACHE_CAPACITY));
        Arc::new(Self {
            context,
            manifests,
            blobs,
            lists,
            signatures,
            provisional,
            mismapped,
            image_of_blob,
            owner_searches: SingleFlight::default(),
            recent: Recent::default(),
            counter,
        })
    }

    /// Keeps the pulls that cannot be recorded in the file at `path`, and takes over those of the last run.
    pub async fn keep_provisional_in(&self, path: PathBuf, cluster: ClusterId) {
        self.provisional.keep_in(path, cluster).await;
    }

    pub(crate) fn mount(&self, router: Router) -> Router {
        self.manifests.mount(router)
    }

    /// Returns whether this node has been without a leader for so long that its state may be out of date.
    pub fn is_isolated(&self) -> bool {
        self.context.is_isolated()
    }

    /// Writes pending facts about recent pulls to the replicated state, so that a restart does not lose them:
    /// - The links of pulled blobs. Without them, the next pull would need another proof. This step takes at most
    ///   [`blob::SHUTDOWN_LINK_TIMEOUT`].
    /// - When and how often images were pulled, and when tags were checked against their upstream.
    ///
    /// Call this at shutdown, after the background tasks were asked to finish and before consensus stops.
    pub async fn finish_pending_writes(&self) {
        // Save first, because the wait below may use up the caller's time.
        self.provisional.save().await;
        self.blobs.wait_for_links().await;
        self.provisional.save().await;
        tokio::join!(self.manifests.flush(), self.counter.flush());
    }

    /// Waits until other nodes no longer depend on this one. They depend on it while they read a blob from it, or wait
    /// for it to ask an upstream.
    ///
    /// Call this at shutdown, after the tasks were asked to finish. Otherwise those nodes would stall until they notice
    /// that this node is gone, and would then have to fetch the rest elsewhere.
    pub async fn until_free(&self) {
        self.context.transfer.wait_until_idle().await;
    }

    /// Writes an audit record if the pull failed because the caller may not import.
    fn audit_denied_import(&self, permit: Permit<'_>, target: &Target, error: Option<&ServiceError>) {
        if let Some(ServiceError::ImportDenied { action, .. }) = error {
            self.context.proposer.audit_denial(
                permit.caller(),
                *action,
                &Resource::Repository(target.repository.clone()),
            );
        }
    }

    /// Returns a target for the repository's alias if only that has the content, and if the keys of both are usable.
    async fn open_alias(
        &self,
        target: &Target,
        requested: RequestedContent<'_>,
    ) -> Result<Option<Target>, ServiceError> {
        let Some(alias) = self.alias_holding(target, requested)? else { return Ok(None) };
        self.context.servable.check_open(&target.repository).await?;
        Ok(self.context.servable.check_open(&alias.repository).await.is_ok().then_some(alias))
    }

    /// Exports the counters of upstreams and repositories that this node has not used yet, so that a scraper sees them
    /// at zero before their first event.
    pub fn refresh_metrics(&self) {
        self.context.refresh_metrics();
    }

    /// Counts a pull whose name maps to no repository. `kind` is `manifest` or `blob`.
    pub fn count_unmapped(&self, kind: &'static str) {
        self.context.metrics.unmapped(kind);
    }

    /// Counts a pull that was denied before it reached this service. `kind` is `manifest` or `blob`.
    pub fn count_denied(&self, kind: &'static str) {
        self.context.metrics.denied(kind);
    }

    /// Returns the [`Target`] for a local repository name. If a cache rule covers the name, the target includes the
    /// upstream to fetch from.
    pub fn target(&self, name: &Name) -> Target {
        self.context.servable.target(name)
    }

    /// Maps the name that a client requested to exactly one repository, without any network request. This is the only
    /// place that does so. Handlers use only the result, never the requested name.
    ///
    /// # Errors
    /// `Unmapped` if the name maps to no repository, or is ambiguous. If misconfigured cache rules are the cause, a
    /// warning is logged too.
    pub fn map(&self, namespace: Namespace<'_>, name: &Name) -> Result<Target, ServiceError> {
        let view = self.context.view.load();
        let mapped = view.rules.map(namespace, name);
        let mapped = match (namespace, mapped) {
            (Namespace::Other(host), Ok(target)) => {
                let stored = view.tables().repository(&target.repository)?;
                let created_here = stored.is_some_and(|repository| repository.cached_by.is_none());
                match target.rule().filter(|_| created_here).cloned() {
                    Some(rule) => Err(MappingError::CreatedHere {
                        host: host.to_owned(),
                        name: name.to_string(),
                        repository: target.repository.to_string(),
                        rule,
                    }),
                    None => Ok(target),
                }
            }
            (_, mapped) => mapped,
        };
        let mapped = mapped.map(|target| unless_offline(&view, target));
        mapped.map_err(|unmapped| {
            if let MappingError::Ambiguous { host, .. }
            | MappingError::Shadowed { host, .. }
            | MappingError::CreatedHere { host, .. } = &unmapped
                && self.mismapped.get(host.as_str()).is_none()
            {
                self.mismapped.put(host.clone(), (), MISMAPPED_WARN_INTERVAL);
                tracing::warn!(%unmapped, "failed to map a mirrored name to a repository");
            }
            unmapped.into()
        })
    }

    /// Lets a pull that failed with "not found" try again if a cache rule has appeared for its repository meanwhile.
    /// Returns the target for that retry, which includes the rule's upstream.
    ///
    /// Returns `None` for any other error, and if a rule already covered the repository when the pull began.
    pub fn newly_covered_target(&self, target: &Target, absence: &ServiceError) -> Option<Target> {
        let is_absence = matches!(
            absence,
            ServiceError::NoManifest { .. }
                | ServiceError::NoBlob { .. }
                | ServiceError::Refused(Refusal::NoRepository(_))
        );
        let was_covered = target.rule().is_some();
        (is_absence && !was_covered).then(|| self.target(&target.repository)).filter(|now| now.origin.is_some())
    }

    /// Serves a manifest, from the cache or from the upstream.
    ///
    /// # Errors
    /// - `NoManifest` if neither the cluster nor the repository's upstream has the manifest. Before it says so, this
    ///   node catches up with the leader, so that it cannot miss a recent push (invariant 13 in `docs/invariants.md`).
    /// - `Gated` if a gate objects. The pull first waits for a scan or a signature that the gate needs.
    /// - An upstream error if the fetch fails.
    /// - `Limited` if the caller has reached a rate limit.
    ///
    /// In the last two cases, a cached manifest is served instead if there is one (invariant 4 in
    /// `docs/invariants.md`).
    pub async fn manifest(
        &self,
        permit: Permit<'_>,
        target: &Target,
        reference: &Reference,
    ) -> Result<ServedManifest, ServiceError> {
        self.manifest_within(permit, target, reference, PULL_WAIT).await
    }

    /// Like [`Pull::manifest`], but waits for a gate only until `wait` has passed.
    pub(crate) async fn manifest_within(
        &self,
        permit: Permit<'_>,
        target: &Target,
        reference: &Reference,
        wait: Duration,
    ) -> Result<ServedManifest, ServiceError> {
        let deadline = Instant::now() + wait;
        let served = match self.open_alias(target, RequestedContent::Manifest(reference)).await {
            Err(error) => Err(error),
            Ok(None) => self.manifests.serve_manifest(permit.caller(), target, reference).await,
            Ok(Some(alias)) => {
                let own = self.manifests.serve_manifest(permit.caller(), target, reference);
                let of_alias = async {
                    let served = self.manifests.serve_manifest(permit.caller(), &alias, reference).await?;
                    Ok(ServedManifest { freshness: Freshness::Stale, ..served })
                };
                Box::pin(self.own_or_alias(target, own, of_alias)).await
            }
        };
        if let Ok(manifest) = &served {
            self.recent.note_image(&target.repository, manifest.digest, reference.tag());
        }
        let gates = &self.context.servable.gates;
        let served = match served {
            Ok(manifest) if !gates.is_known_to_pass(&target.repository, &manifest.digest) => {
                let pull = GatedPull { caller: permit.caller(), target, fetcher: &self.signatures };
                Box::pin(gates.admit(pull, reference.tag(), &manifest, deadline)).await.map(|()| manifest)
            }
            served => served,
        };
        if let Ok(ServedManifest { digest, freshness: Freshness::Miss, .. }) = &served {
            self.lists.record_cached_referrers(target, digest);
        }
        if let Err(ServiceError::Gated(_) | ServiceError::Blocked { .. } | ServiceError::Limited { .. }) = &served {
            self.recent.note_refusal(&target.repository, reference);
        }
        self.audit_denied_import(permit, target, served.as_ref().err());
        self.context.metrics.pulled(Kind::Manifest, served.as_ref().map(|served| served.freshness));
        if let Ok(manifest) = &served {
            self.counter.traffic.count_request(target, manifest.freshness);
            self.context.metrics.pulled_from(&target.repository);
            if let Reference::Digest(digest) = reference {
                self.manifests.report_pull(permit.caller(), target, digest);
            }
        }
        served
    }

    /// Serves a blob. Returns as soon as its length is known, and streams the bytes afterwards.
    ///
    /// Cancel safe. A fill that has already started continues in the background.
    ///
    /// # Errors
    /// `NoBlob` if there is neither a link nor a proof. An outdated local state never causes this error: the node first
    /// asks the upstream or catches up with the leader (invariant 13 in `docs/invariants.md`).
    pub async fn blob(&self, permit: Permit<'_>, target: &Target, digest: &Digest) -> Result<ServedBlob, ServiceError> {
        self.count_blob(target, self.open_blob(permit, target, digest, false).await)
    }

    /// Counts a request for a blob, and returns its result.
    pub(crate) fn count_blob(
        &self,
        target: &Target,
        served: Result<ServedBlob, ServiceError>,
    ) -> Result<ServedBlob, ServiceError> {
        self.context.metrics.pulled(Kind::Blob, served.as_ref().map(|served| served.freshness));
        served.inspect(|blob| self.counter.traffic.count_request(target, blob.freshness))
    }

    pub(crate) fn count_unfinished(&self, is_blob: bool) {
        self.context.metrics.unfinished(if is_blob { "blob" } else { "manifest" });
    }

    /// Like [`Pull::blob`], but counts no request. [`flotilla_transfer::BlobRequest`] explains `is_for_agent`.
    pub(crate) async fn open_blob(
        &self,
        permit: Permit<'_>,
        target: &Target,
        digest: &Digest,
        is_for_agent: bool,
    ) -> Result<ServedBlob, ServiceError> {
        let alias = self.open_alias(target, RequestedContent::Blob(digest)).await?;
        let serve = |target| self.blobs.serve_blob(permit.caller(), target, digest, is_for_agent);
        let served = match &alias {
            None => serve(target).await,
            Some(alias) => Box::pin(self.own_or_alias(target, serve(target), serve(alias))).await,
        };
        if served.as_ref().is_ok_and(|blob| !matches!(blob.source, Source::Local)) {
            self.recent.note_blob(&target.repository, *digest);
        } else if served.is_err() {
            self.recent.note_failure(&target.repository, *digest);
        }
        self.audit_denied_import(permit, target, served.as_ref().err());
        served
    }

    /// Returns the length of a blob without fetching it.
    ///
    /// # Errors
    /// As [`Pull::blob`].
    pub async fn blob_len(
        &self,
        permit: Permit<'_>,
        target: &Target,
        digest: &Digest,
    ) -> Result<ByteLen, ServiceError> {
        let alias = self.open_alias(target, RequestedContent::Blob(digest)).await?;
        let serve = |target| self.blobs.serve_blob_len(permit.caller(), target, digest);
        match &alias {
            None => serve(target).await,
            Some(alias) => Box::pin(self.own_or_alias(target, serve(target), serve(alias))).await,
        }
    }

    /// Lists at most `limit` tags after `after`. Tags of archived images are left out, because they cannot be pulled.
    ///
    /// If the upstream fails or the caller is rate-limited, the repository's stored tags are listed instead.
    ///
    /// # Errors
    /// If the repository does not exist here, there are no stored tags to fall back on. The call then fails with:
    /// - `Refused(NoRepository)` if no upstream has the repository either.
    /// - The upstream's error if the upstream fails.
    /// - `Limited` if the caller is rate-limited.
    pub async fn tag_list(
        &self,
        permit: Permit<'_>,
        target: &Target,
        after: Option<&Tag>,
        limit: usize,
    ) -> Result<ListedTags, ServiceError> {
        self.lists.tag_list(permit, target, after, limit).await
    }

    /// Returns the artifacts, such as signatures, that the upstream lists as referring to `subject`. The list is empty
    /// if the repository has no upstream.
    ///
    /// # Errors
    /// Fails if the list is not cached and cannot be fetched. An empty list would wrongly tell the client that the
    /// image is not signed. The error is one of these:
    /// - The upstream's own failure.
    /// - `Limited` if a rate limit prevents the request.
    /// - `Filtered` if the cache rule's filters exclude the repository.
    pub async fn referrers(
        &self,
        permit: Permit<'_>,
        target: &Target,
        subject: &Digest,
    ) -> Result<ListedReferrers, ServiceError> {
        self.lists.referrers(permit, target, subject).await
    }

    /// Revalidates one tag, or every tag of the repository, against the upstream immediately.
    ///
    /// # Errors
    /// `Invalid` if no cache rule covers the repository. Upstream failures are reported in each tag's result.
    pub async fn refresh(
        &self,
        permit: Permit<'_>,
        target: &Target,
        tag: Option<&Tag>,
    ) -> Result<Vec<Refreshed>, ServiceError> {
        self.refresh_tags(permit.caller(), target, tag).await
    }
}
