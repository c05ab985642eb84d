//! The methods of [`Pull`] for the prefetcher and the scanner. They report imports and pulls, and fetch manifests and
//! blobs.

use std::sync::Arc;

use flotilla_base::RequestId;
use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_registry::{access::PrincipalArn, cache_rule::Target};
use flotilla_transfer::Blob;
use flotilla_upstream::Priority;
use tokio::sync::mpsc;

use super::{Pull, PullEvent, ServedManifest, SignatureFetcher};
use crate::{Caller, ServiceError, limits::Limits};

impl Pull {
    /// Returns a receiver for future pull events. Call it only once: a second receiver gets no events.
    pub(crate) fn subscribe(&self) -> mpsc::Receiver<PullEvent> {
        self.manifests.subscribe()
    }

    pub(crate) fn signatures(&self) -> &Arc<SignatureFetcher> {
        &self.signatures
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.context.limits
    }

    /// Returns the caller to charge for resuming an interrupted prefetch. The original caller is no longer known by
    /// then.
    ///
    /// Normally the anonymous caller is charged, because it has the lowest rate limits. Otherwise a client could escape
    /// its own limits by waiting for its prefetch to be resumed.
    ///
    /// If anonymous callers may not import at all, the system is charged instead.
    pub(crate) fn unknown_importer(&self) -> Caller {
        let principal = if self.context.limits.allows_anonymous_misses() {
            PrincipalArn::anonymous()
        } else {
            PrincipalArn::system()
        };
        Caller::internal(principal, RequestId(self.context.host.entropy.u128()))
    }

    /// Returns whether only the reserve of the upstream's rate limit is left.
    pub(crate) fn is_upstream_reserved(&self, target: &Target) -> bool {
        let resolved = target.origin.as_ref().and_then(|origin| self.context.origins.resolve(origin).ok());
        resolved.is_some_and(|resolved| resolved.upstream.reserved_for().is_some())
    }

    /// Imports a manifest and charges it to the caller's rate limits, without counting it as a pull.
    pub(crate) async fn prefetch_manifest(
        &self,
        caller: &Caller,
        target: &Target,
        digest: &Digest,
    ) -> Result<(), ServiceError> {
        let reference = Reference::Digest(*digest);
        self.context.servable.check_manifest(&target.repository, reference.tag(), reference.digest()).await?;
        let imported = self.manifests.by_digest(caller, target, digest).await;
        imported.map(drop).map_err(|failure| failure.into_manifest_error(&target.repository, &reference))
    }

    /// Resolves a tag as a pull does, without counting it as one.
    pub(crate) async fn resolve_tag(
        &self,
        caller: &Caller,
        repository: &Name,
        tag: &Tag,
    ) -> Result<ServedManifest, ServiceError> {
        self.manifests.serve_manifest(caller, &self.target(repository), &Reference::Tag(tag.clone())).await
    }

    /// Opens a blob in order to prefetch it, at the lowest priority. The fill counts against the caller's rate limits,
    /// but is not recorded as a pull.
    pub(crate) async fn prefetch_blob(
        &self,
        caller: &Caller,
        target: &Target,
        digest: &Digest,
    ) -> Result<Blob, ServiceError> {
        let priority =
            if self.context.view.load().meta.knows_prefetch() { Priority::Background } else { Priority::Anonymous };
        self.context.servable.check_blob(&target.repository, digest).await?;
        let blob = self.blobs.find_blob(caller, priority, target, digest).await;
        blob.map_err(|failure| failure.into_blob_error(&target.repository, digest))
    }
}
