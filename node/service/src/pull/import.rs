//! Validates a manifest fetched from an upstream, and records it as an image of the repository.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::{Digest, InvalidManifest, Manifest, MediaType, Tag};
use flotilla_registry::{
    Refusal, Repository,
    cache_rule::{Origin, Target},
};
use flotilla_state::{ImportImage, Op, Outcome, PART_LIMIT, TagRecord, TagUpdate};
use flotilla_transfer::ResolvedOrigin;
use flotilla_upstream::{FetchedManifest, UpstreamError};
use serde::{Deserialize, Serialize};

use super::{context::PullContext, failure::Failure};
use crate::ServiceError;

/// A valid manifest whose bytes match its digest.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct VerifiedManifest {
    pub digest: Digest,
    pub media_type: MediaType,
    pub bytes: Bytes,
}

/// The state that was read before the upstream was asked. The import succeeds only if this state is still current.
#[derive(Clone)]
pub(super) struct ImportBasis {
    pub origin: Origin,
    pub repository: Option<Repository>,
    pub tag: Option<TagRecord>,
    /// Prevents the import from bringing back a tag that someone created and deleted while the upstream was being
    /// asked. This is the tag's deletion count from before that request. The import is refused if the count has
    /// changed.
    ///
    /// `None` if the tag already exists.
    pub deletions: Option<u64>,
    pub resolved: ResolvedOrigin,
    /// Whether a majority of the nodes was reachable just before this state was read.
    ///
    /// If `false`, the import is skipped. Recording it needs a majority, so trying would only make the client wait for
    /// a timeout.
    pub has_quorum: bool,
}

/// The outcome of an import.
pub(super) enum ImportOutcome {
    /// The image is recorded, and the tag (if any) points to it.
    Done,
    /// The tag is immutable, and still points to its previous image.
    Frozen,
    /// The image could not be recorded. The manifest is valid and can still be served.
    NotRecorded,
}

/// Records manifests from an upstream in the replicated state.
pub(super) struct Importer {
    context: Arc<PullContext>,
    /// Whether imports currently cannot be recorded. Used to log only once per outage.
    imports_failing: AtomicBool,
}

impl Importer {
    pub(super) fn new(context: Arc<PullContext>) -> Self {
        Self { context, imports_failing: AtomicBool::new(false) }
    }

    /// Reads the current cache rule, repository and tag before an import. If any of them changes before the import is
    /// recorded, the import is refused.
    ///
    /// # Errors
    /// `Origin` if the rule's upstream cannot be used. `Filtered` if the rule's filters exclude the repository.
    pub(super) fn read_import_basis(&self, target: &Target, tag: Option<&Tag>) -> Result<ImportBasis, Failure> {
        let origin = target.origin.clone().ok_or(Failure::Absent)?;
        let view = self.context.view.load();
        let tables = view.tables();
        // The rule's filters may have changed since the target was resolved.
        if !view.rules.options(&origin.rule).admits(&origin.name) {
            return Err(Failure::Filtered(origin.rule));
        }
        // Read the rule before the repository and the tag. If the rule changes from here on, the import is refused.
        let resolved = self.context.origins.resolve(&origin)?;
        let repository = tables.repository(&target.repository)?;
        let stored = match tag {
            Some(tag) => tables.tag(&target.repository, tag)?,
            None => None,
        };
        let new = tag.filter(|_| stored.is_none());
        let deletions = new.map(|tag| tables.deletions(&target.repository, tag)).transpose()?;
        Ok(ImportBasis { origin, repository, tag: stored, deletions, resolved, has_quorum: true })
    }

    /// Validates a fetched manifest.
    ///
    /// # Errors
    /// `Upstream` if the bytes are not a supported manifest.
    pub(super) fn verify_manifest(read: &ImportBasis, fetched: FetchedManifest) -> Result<VerifiedManifest, Failure> {
        let manifest = parse_fetched(&fetched).map_err(|error| {
            tracing::warn!(host = read.resolved.host, name = %read.resolved.name, error = %error, "the upstream sent an invalid manifest");
            Failure::Upstream(UpstreamError::Malformed {
                host: read.resolved.host.as_str().into(),
                reason: "what it gave is no manifest that is served here",
            })
        })?;
        Ok(VerifiedManifest { digest: fetched.digest, media_type: manifest.media_type, bytes: fetched.bytes })
    }

    /// Records `image` and points `tag` to it. `read` is the state as it was before the image was fetched.
    ///
    /// # Errors
    /// - `Refused(Moved)` if the state in `read` has changed since.
    /// - Another `Refused` error if the state machine rejects the import for a different reason.
    /// - `Blocked` if an operator has blocked the image.
    pub(super) async fn import(
        &self,
        target: &Target,
        read: &ImportBasis,
        tag: Option<&Tag>,
        image: &VerifiedManifest,
    ) -> Result<ImportOutcome, Failure> {
        self.context.servable.check_manifest(&target.repository, tag, Some(&image.digest)).await?;
        if !read.has_quorum {
            self.log_import_availability(false);
            return Ok(ImportOutcome::NotRecorded);
        }
        let expect_version = read.tag.as_ref().map_or(0, |stored| stored.version);
        let fits = image.bytes.len() as u64 <= PART_LIMIT.0;
        let stored = self.context.view.load().tables().manifest(&image.digest)?.is_some();
        let import = ImportImage {
            repository: target.repository.clone(),
            expect_incarnation: read.repository.as_ref().map(|repository| repository.incarnation),
            origin: read.origin.clone(),
            expect_rule_version: read.resolved.rule_version,
            tag: tag.map(|tag| TagUpdate { tag: tag.clone(), expect_version }),
            digest: image.digest,
            media_type: image.media_type.clone(),
            len: ByteLen(image.bytes.len() as u64),
            bytes: (fits && !stored).then(|| image.bytes.clone()),
        };
        let mut staged = fits || stored;
        // Retry if the import is refused because the manifest's bytes are missing. This can happen when the operation
        // does not carry the bytes itself, because they were already stored or `stage` wrote them in parts. They may be
        // deleted before the import is applied, and must then be written again.
        for _ in 0..3 {
            if !staged && self.stage(image).await.is_none() {
                return Ok(ImportOutcome::NotRecorded);
            }
            let import = Box::new(import.clone());
            let op = match read.deletions {
                Some(expect_deletions) => Op::ImportNewTag { import, expect_deletions },
                None => Op::ImportImage(import),
            };
            match self.propose(op).await {
                None => return Ok(ImportOutcome::NotRecorded),
                Some(Ok(Outcome::Imported { moved, .. })) => {
                    return Ok(if moved { ImportOutcome::Done } else { ImportOutcome::Frozen });
                }
                Some(Ok(_)) => return Err(Failure::Unexpected("an import")),
                Some(Err(Refusal::PartsMissing(_))) => staged = false,
                Some(Err(refusal)) => return Err(Failure::Refused(refusal)),
            }
        }
        Ok(ImportOutcome::NotRecorded)
    }

    /// Writes a large manifest to the replicated state in parts, because it does not fit into one log entry. Returns
    /// `None` if a part cannot be committed.
    pub(super) async fn stage(&self, image: &VerifiedManifest) -> Option<()> {
        let part_len = usize::try_from(PART_LIMIT.0).unwrap_or(usize::MAX);
        for (index, part) in image.bytes.chunks(part_len).enumerate() {
            let bytes = image.bytes.slice_ref(part);
            let op = Op::PutManifestPart { digest: image.digest, index: u16::try_from(index).ok()?, bytes };
            self.propose(op).await?.ok()?;
        }
        Some(())
    }

    /// Submits `op` to the replicated state. Returns `None` if it is unknown whether `op` was applied. The pull
    /// succeeds even then.
    ///
    /// This waits for the full normal timeout, although it holds up a client. The wait is likely to pay off, because
    /// the caller has just reached a majority of the nodes. A delay is therefore probably only a busy disk or an
    /// election.
    async fn propose(&self, op: Op) -> Option<Result<Outcome, Refusal>> {
        let answer = match self.context.proposer.propose_as_node(op).await {
            Ok(outcome) => Some(Ok(outcome)),
            Err(ServiceError::Refused(refusal)) => Some(Err(refusal)),
            Err(error) => {
                tracing::debug!(error = %error, "failed to record an import");
                None
            }
        };
        self.log_import_availability(answer.is_some());
        answer
    }

    /// Logs a warning when recording imported images starts to fail, and a notice when it works again. An outage thus
    /// causes two log lines, not one per pull.
    fn log_import_availability(&self, is_recorded: bool) {
        if self.imports_failing.swap(!is_recorded, Ordering::Relaxed) == is_recorded {
            if is_recorded {
                tracing::info!("imports are being recorded again");
            } else {
                tracing::warn!(
                    "cannot record imports without a majority; images pass through and will be recorded \
                     when the majority returns"
                );
            }
        }
    }
}

/// Parses a manifest from an upstream. The `mediaType` in the body takes precedence over the response's `Content-Type`,
/// which may be generic or wrong.
///
/// # Errors
/// - Fails if the manifest is invalid.
/// - Fails if `Content-Type` and the body disagree on whether it is an index or an image. No client could pull such a
///   manifest.
fn parse_fetched(fetched: &FetchedManifest) -> Result<Manifest, InvalidManifest> {
    let by_body = Manifest::parse(None, &fetched.bytes)?;
    let is_image = |label: &MediaType| matches!(&*label.0, MediaType::OCI_MANIFEST | MediaType::DOCKER_MANIFEST);
    let Some(label) = fetched.media_type.as_ref().filter(|label| label.is_index() || is_image(label)) else {
        return Ok(by_body);
    };
    if *label == by_body.media_type {
        return Ok(by_body);
    }
    match Manifest::parse(Some(&label.0), &fetched.bytes) {
        Err(_) if label.is_index() == by_body.media_type.is_index() => Ok(by_body),
        by_label => by_label,
    }
}
