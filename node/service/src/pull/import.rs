//! From a manifest that upstream gave to an image of a repository.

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
use flotilla_transfer::Resolved;
use flotilla_upstream::{FetchedManifest, UpstreamError};

use super::{context::PullContext, failure::Failure};
use crate::ServiceError;

/// A manifest whose bytes are its digest's, and which is one.
#[derive(Clone, Debug)]
pub(super) struct Image {
    pub digest: Digest,
    pub media_type: MediaType,
    pub bytes: Bytes,
}

/// What was read before upstream was asked; the import holds only while it is still so.
#[derive(Clone)]
pub(super) struct Read {
    pub origin: Origin,
    pub repository: Option<Repository>,
    pub tag: Option<TagRecord>,
    /// What is counted of deletions when there is no such tag, from the level on that does so.
    pub deletions: Option<u64>,
    pub resolved: Resolved,
    /// A majority had answered when it was read. Without one nothing is proposed: the client would wait for nothing.
    pub in_touch: bool,
}

/// How an import ended.
pub(super) enum Import {
    /// The repository has it, and the tag names it.
    Done,
    /// The tag is frozen on what it names.
    Frozen,
    /// It could not be recorded; the bytes are right nevertheless.
    NotKept,
}

/// Records manifests from an upstream in the replicated state.
pub(super) struct Importer {
    context: Arc<PullContext>,
    /// Said once per outage of the replicated state.
    keeps_nothing: AtomicBool,
}

impl Importer {
    pub(super) fn new(context: Arc<PullContext>) -> Self {
        Self { context, keeps_nothing: AtomicBool::new(false) }
    }

    /// # Errors
    /// `Origin` when upstream cannot be asked.
    pub(super) fn read(&self, target: &Target, tag: Option<&Tag>) -> Result<Read, Failure> {
        let origin = target.origin.clone().ok_or(Failure::Absent)?;
        let view = self.context.view.load();
        let tables = view.tables();
        // The target may be older than the rule's filters.
        if !view.rules.options(&origin.rule).admits(&origin.name) {
            return Err(Failure::Filtered(origin.rule));
        }
        // The rule first: one that changes from here on refuses the import.
        let resolved = self.context.origins.resolve(&origin)?;
        let repository = tables.repository(&target.repository)?;
        let held = match tag {
            Some(tag) => tables.tag(&target.repository, tag)?,
            None => None,
        };
        let new = tag.filter(|_| held.is_none() && view.meta.counts_deletions());
        let deletions = new.map(|tag| tables.deletions(&target.repository, tag)).transpose()?;
        Ok(Read { origin, repository, tag: held, deletions, resolved, in_touch: true })
    }

    /// # Errors
    /// `Upstream` for bytes that are no manifest that we serve.
    pub(super) fn judge(read: &Read, fetched: FetchedManifest) -> Result<Image, Failure> {
        let manifest = parse_fetched(&fetched).map_err(|error| {
            tracing::warn!(host = read.resolved.host, name = %read.resolved.name, error = %error, "no manifest");
            Failure::Upstream(UpstreamError::Malformed {
                host: read.resolved.host.as_str().into(),
                reason: "what it gave is no manifest that is served here",
            })
        })?;
        Ok(Image { digest: fetched.digest, media_type: manifest.media_type, bytes: fetched.bytes })
    }

    /// Records `image`, and `tag` on it, if what was read still holds.
    ///
    /// # Errors
    /// `Refused`; `Refused(Moved)` when something changed since; `Blocked`.
    pub(super) async fn import(
        &self,
        target: &Target,
        read: &Read,
        tag: Option<&Tag>,
        image: &Image,
    ) -> Result<Import, Failure> {
        self.context.blocks.check(&self.context.view.load(), &target.repository, tag, Some(&image.digest))?;
        if !read.in_touch {
            self.tell_of_records(false);
            return Ok(Import::NotKept);
        }
        let expect_version = read.tag.as_ref().map_or(0, |held| held.version);
        let fits = image.bytes.len() as u64 <= PART_LIMIT.0;
        let held = self.context.view.load().tables().manifest(&image.digest)?.is_some();
        let import = ImportImage {
            repository: target.repository.clone(),
            expect_incarnation: read.repository.as_ref().map(|repository| repository.incarnation),
            origin: read.origin.clone(),
            expect_rule_version: read.resolved.rule_version,
            tag: tag.map(|tag| TagUpdate { tag: tag.clone(), expect_version }),
            digest: image.digest,
            media_type: image.media_type.clone(),
            len: ByteLen(image.bytes.len() as u64),
            bytes: (fits && !held).then(|| image.bytes.clone()),
        };
        let mut staged = fits || held;
        // Parts may expire, and a held manifest go, between the staging and the import: then once more.
        for _ in 0..3 {
            if !staged && self.stage(image).await.is_none() {
                return Ok(Import::NotKept);
            }
            let import = Box::new(import.clone());
            let op = match read.deletions {
                Some(expect_deletions) => Op::ImportNewTag { import, expect_deletions },
                None => Op::ImportImage(import),
            };
            match self.propose(op).await {
                None => return Ok(Import::NotKept),
                Some(Ok(Outcome::Imported { moved, .. })) => {
                    return Ok(if moved { Import::Done } else { Import::Frozen });
                }
                Some(Ok(_)) => return Err(Failure::Unexpected("an import")),
                Some(Err(Refusal::PartsMissing(_))) => staged = false,
                Some(Err(refusal)) => return Err(Failure::Refused(refusal)),
            }
        }
        Ok(Import::NotKept)
    }

    /// Puts the manifest into the state, part by part; `None` when that cannot be done now.
    pub(super) async fn stage(&self, image: &Image) -> Option<()> {
        let part_len = usize::try_from(PART_LIMIT.0).unwrap_or(usize::MAX);
        for (index, part) in image.bytes.chunks(part_len).enumerate() {
            let bytes = image.bytes.slice_ref(part);
            let op = Op::PutManifestPart { digest: image.digest, index: u16::try_from(index).ok()?, bytes };
            self.propose(op).await?.ok()?;
        }
        Some(())
    }

    /// `None` when there is no answer: the client is served, the image perhaps not kept. A majority has answered a moment ago,
    /// so that what takes long now is a busy disk or an election, and both end: it is waited for as long as a proposal lives.
    async fn propose(&self, op: Op) -> Option<Result<Outcome, Refusal>> {
        let answer = match self.context.proposer.propose_as_node(op).await {
            Ok(outcome) => Some(Ok(outcome)),
            Err(ServiceError::Refused(refusal)) => Some(Err(refusal)),
            Err(error) => {
                tracing::debug!(error = %error, "an import was not recorded");
                None
            }
        };
        self.tell_of_records(answer.is_some());
        answer
    }

    /// Once, not with each pull of an outage.
    fn tell_of_records(&self, are_kept: bool) {
        if self.keeps_nothing.swap(!are_kept, Ordering::Relaxed) == are_kept {
            if are_kept {
                tracing::info!("imports are recorded again");
            } else {
                tracing::warn!(
                    "no majority records imports now: images pass through, and are recorded when there is one"
                );
            }
        }
    }
}

/// Reads a manifest whose `Content-Type` may be generic or wrong: the header only fills in a missing `mediaType`.
///
/// A header that calls an image an index, or the reverse, is still refused. Clients disagree about such a manifest, and
/// none of them can pull it.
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
