//! Downloads the signatures of one cached image: its referrers of a signature's type, and its tag `sha256-<hex>.sig`.
//!
//! An unsigned image costs a list of referrers and one HEAD request, or two if the upstream has no referrers API.
//! Docker Hub counts only downloads of manifests as pulls.
//!
//! A signature is imported after its blobs, so that no stored one lacks them. The blobs are then made durable. The
//! limits below therefore bound the space that an upstream can take without eviction.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::{AttachmentKind, Digest, Manifest, Reference, SIGNATURE_ENDING, Tag};
use flotilla_registry::{Refusal, cache_rule::Target, image::Provenance};
use flotilla_signature::{MAX_ENVELOPE_BYTES, MAX_ENVELOPES, PREDICATE, PREDICATE_ANNOTATION};
use flotilla_state::{KeepSignatures, Op, View};
use flotilla_transfer::Availability;
use flotilla_upstream::{FetchedManifest, Priority, SharedPriority, Upstream, UpstreamError};
use serde_json::Value;
use tokio::time::timeout;

use super::SignatureFetcher;
use crate::{
    Caller, ServiceError,
    pull::{
        failure::Failure,
        import::{ImportBasis, ImportOutcome, Importer},
    },
    served::wait_until_stored,
};

/// Maximum number of referrers that are kept for one image, and that one fetch downloads.
const MAX_REFERRERS: usize = 32;
/// Maximum number of blobs of one image's signatures.
const MAX_BLOBS: usize = 128;
/// Maximum bytes of the blobs of one image's signatures.
const MAX_BYTES: ByteLen = ByteLen::mib(1);
/// How long a stored blob's link may take to be recorded.
const LINK_WAIT: Duration = Duration::from_secs(10);
/// How long a referrer that was not kept is not downloaded again.
const LEFT_OUT_TTL: Duration = Duration::from_hours(1);

/// The type of an empty config. Some clients and registries list it in place of a referrer's artifact type.
const EMPTY_TYPE: &str = "application/vnd.oci.empty.v1+json";

pub(super) struct Download<'a> {
    fetcher: &'a SignatureFetcher,
    caller: &'a Caller,
    target: &'a Target,
    image: Digest,
    read: ImportBasis,
    upstream: Upstream,
    priority: SharedPriority,
    /// The blobs of the image's signatures that the repository has, with their lengths.
    blobs: BTreeMap<Digest, ByteLen>,
    is_partial: bool,
}

impl<'a> Download<'a> {
    pub(super) fn new(
        fetcher: &'a SignatureFetcher,
        caller: &'a Caller,
        target: &'a Target,
        image: Digest,
        priority: SharedPriority,
    ) -> Result<Self, Failure> {
        let read = fetcher.importer.read_import_basis(target, None)?;
        let upstream = read.resolved.upstream.with_priority(priority.clone());
        Ok(Self { fetcher, caller, target, image, read, upstream, priority, blobs: BTreeMap::new(), is_partial: false })
    }

    pub(super) async fn run(mut self) -> Result<(), Failure> {
        // The tag goes first, because every registry has tags. It is kept even if the list of referrers fails.
        self.fetch_tagged().await?;
        let listed = self.fetch_referrers().await;
        if listed.is_ok() || !self.blobs.is_empty() {
            self.keep(listed.is_ok()).await?;
        }
        listed
    }

    async fn fetch_tagged(&mut self) -> Result<(), Failure> {
        let tag = self.image.attachment_tag(SIGNATURE_ENDING);
        let read = self.fetcher.importer.read_import_basis(self.target, Some(&tag))?;
        let stored = read.tag.as_ref().map(|stored| stored.digest);
        let image = stored.map(|digest| self.view().tables().image(&self.target.repository, &digest)).transpose()?;
        // A tag that a user has pushed here is never replaced.
        if image.flatten().is_some_and(|image| image.provenance == Provenance::Pushed) {
            return Ok(());
        }
        let is_frozen = read.repository.as_ref().is_some_and(|it| it.settings.mutability.is_immutable(&tag));
        if !(is_frozen && stored.is_some()) && self.has_other(&tag, stored).await? {
            match self.import(&read, &Reference::Tag(tag.clone())).await {
                // A client has pulled the tag meanwhile.
                Err(Failure::Refused(Refusal::Moved)) if self.tagged(&tag)? != stored => {}
                imported => imported?,
            }
        }
        // Nothing refers to a replaced manifest, and eviction could not free its durable blobs.
        if let Some(former) = stored
            && self.view().tables().tags_of(&self.target.repository, &former)?.is_empty()
        {
            let op = Op::ExpireImages { repository: self.target.repository.clone(), images: vec![former] };
            self.fetcher.context.proposer.propose_as_node(op).await?;
        }
        match self.tagged(&tag)? {
            Some(digest) => self.complete(&digest).await.map(drop),
            None => Ok(()),
        }
    }

    async fn fetch_referrers(&mut self) -> Result<(), Failure> {
        let (target, image) = (self.target, self.image);
        let index = self.list_referrers().await?;
        let listed: Value = serde_json::from_slice(&index).unwrap_or_default();
        let entries = listed["manifests"].as_array().map_or(&[][..], Vec::as_slice);
        let stored = self.view().tables().following_signatures(&target.repository, &image)?;
        let mut room = MAX_REFERRERS.saturating_sub(stored.len());
        for digest in stored.iter().take(MAX_REFERRERS) {
            self.complete(digest).await?;
        }
        for digest in entries.iter().filter_map(possible_signature) {
            if self.complete(&digest).await? {
                continue;
            }
            if let Some(is_too_large) = self.fetcher.left_out.get(&(image, digest)) {
                self.is_partial |= is_too_large;
                continue;
            }
            if room == 0 {
                self.is_partial = true;
                break;
            }
            room -= 1;
            self.import(&self.read.clone(), &Reference::Digest(digest)).await?;
        }
        if !entries.is_empty() {
            self.fetcher.lists.keep_referrers(target, image, index, self.read.resolved.rule_version).await?;
        }
        Ok(())
    }

    /// Returns the upstream's index of the image's referrers, or no bytes if it has none.
    async fn list_referrers(&self) -> Result<Bytes, Failure> {
        self.check_wanted()?;
        let name = &self.read.resolved.name;
        if let Some(index) = self.upstream.referrers_to_copy(name, &self.image).await? {
            return Ok(index);
        }
        match self.image.attachment_tag("") {
            tag if self.has_other(&tag, None).await? => {
                Ok(self.manifest(&Reference::Tag(tag)).await?.map(|index| index.bytes).unwrap_or_default())
            }
            _ => Ok(Bytes::new()),
        }
    }

    /// Returns whether the upstream may have another manifest than `known` under a tag.
    async fn has_other(&self, tag: &Tag, known: Option<Digest>) -> Result<bool, Failure> {
        self.check_wanted()?;
        match self.upstream.head(&self.read.resolved.name, &Reference::Tag(tag.clone())).await {
            Ok(head) => Ok(head.digest.is_none() || head.digest != known),
            Err(error) if error.is_definite_absence() => Ok(false),
            Err(error @ UpstreamError::Unavailable { .. }) => Err(error.into()),
            Err(error) if error.may_be_specific_to_head() => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    /// Downloads a manifest at the caller's expense. Returns `None` if the upstream lacks it.
    async fn manifest(&self, reference: &Reference) -> Result<Option<FetchedManifest>, Failure> {
        self.check_wanted()?;
        let limits = &self.fetcher.context.limits;
        let payer = limits.payer(self.caller);
        // Work that no client waits for leaves the caller's and the upstream's limits to real pulls.
        if self.priority.priority() == Priority::Background
            && (self.upstream.reserved_for().is_some() || !limits.leaves_half(&payer, 1, ByteLen(0)))
        {
            return Err(Failure::Busy);
        }
        limits.charge_miss(&payer, false)?;
        match self.upstream.manifest(&self.read.resolved.name, reference).await {
            Err(error) if error.is_definite_absence() => Ok(None),
            fetched => Ok(Some(fetched?)),
        }
    }

    /// Imports a manifest with its blobs, unless it is no signature of the image, too large, or blocked.
    async fn import(&mut self, read: &ImportBasis, reference: &Reference) -> Result<(), Failure> {
        match self
            .fetcher
            .context
            .servable
            .check_manifest(&self.target.repository, reference.tag(), reference.digest())
            .await
        {
            Err(ServiceError::Blocked { .. }) => return Ok(()),
            checked => checked?,
        }
        let Some(fetched) = self.manifest(reference).await? else { return Ok(()) };
        let digest = fetched.digest;
        let verified = Importer::verify_manifest(read, fetched).ok();
        let parsed = verified.and_then(|it| Some((Manifest::parse(Some(&it.media_type.0), &it.bytes).ok()?, it)));
        let Some((manifest, signature)) = parsed.filter(|(manifest, it)| is_signature(manifest, &it.bytes)) else {
            self.fetcher.left_out.put((self.image, digest), false, LEFT_OUT_TTL);
            return Ok(());
        };
        let subject = manifest.subject.as_ref().map(|subject| subject.digest);
        let is_attached = reference.tag().is_some() || subject == Some(self.image);
        if !is_attached || !self.fetch_blobs(&manifest).await? {
            self.fetcher.left_out.put((self.image, digest), self.is_partial, LEFT_OUT_TTL);
            return Ok(());
        }
        self.check_wanted()?;
        match self.fetcher.importer.import(self.target, read, reference.tag(), &signature).await {
            Ok(ImportOutcome::Done | ImportOutcome::Frozen) | Err(Failure::Blocked { .. }) => Ok(()),
            Ok(ImportOutcome::NotRecorded) => Err(Failure::abandoned()),
            Err(failure) => Err(failure),
        }
    }

    /// Fetches the blobs of a stored signature, whose manifest a client may have pulled alone. Returns whether the
    /// repository has the manifest.
    async fn complete(&mut self, digest: &Digest) -> Result<bool, Failure> {
        let view = self.view();
        let Some(image) = view.tables().image(&self.target.repository, digest)? else { return Ok(false) };
        let manifest = view.tables().parsed_manifest(&image)?;
        drop(view);
        if let Some(manifest) = manifest.filter(|it| image.provenance == Provenance::Cached && it.holds_signatures()) {
            self.fetch_blobs(&manifest).await?;
        }
        Ok(true)
    }

    /// Stores and links the manifest's blobs, or else those of its last signatures. Returns `false` if not even one
    /// fits the limits.
    async fn fetch_blobs(&mut self, manifest: &Manifest) -> Result<bool, Failure> {
        let Some((config, layers)) = manifest.blobs.split_first() else { return Ok(false) };
        let with_last = |count: usize| {
            let new = layers.iter().rev().take(count).chain([config]).map(|blob| (blob.digest, blob.size));
            let all: BTreeMap<_, _> = new.chain(self.blobs.clone()).collect();
            // The size of a single blob keeps out the SBOMs that are not annotated as attestations.
            let fits = all.len() <= MAX_BLOBS
                && all.values().all(|len| len.0 <= MAX_ENVELOPE_BYTES)
                && all.values().map(|len| len.0).sum::<u64>() <= MAX_BYTES.0;
            fits.then_some(all)
        };
        let whole = with_last(layers.len());
        self.is_partial |= whole.is_none();
        let Some(all) = whole.or_else(|| (1..=MAX_ENVELOPES).rev().find_map(with_last)) else { return Ok(false) };
        for (digest, len) in all.iter().filter(|(digest, _)| !self.blobs.contains_key(digest)) {
            match self.fetch_blob(digest, *len).await {
                Ok(true) => {}
                // One broken signature must not hide the others.
                Ok(false) | Err(Failure::Absent | Failure::Blocked { .. }) => return Ok(false),
                Err(failure) => return Err(failure),
            }
        }
        self.blobs = all;
        Ok(true)
    }

    /// Stores and links a blob. Returns `false` if it does not have the length that its manifest states.
    async fn fetch_blob(&self, digest: &Digest, len: ByteLen) -> Result<bool, Failure> {
        let (context, name) = (&self.fetcher.context, &self.target.repository);
        if let Some(stored) = context.servable.stored_len(name, digest, Availability::Readable).await? {
            return Ok(stored == len);
        }
        // A link would create a deleted repository again.
        self.check_wanted()?;
        context.servable.check_blob(name, digest).await?;
        let blob = self.fetcher.blobs.find_blob(self.caller, self.priority.priority(), self.target, digest).await?;
        if blob.len() != len {
            return Ok(false);
        }
        if !wait_until_stored(&context.transfer, blob, digest).await? {
            return Err(Failure::Unexpected("storing a signature"));
        }
        let (mut view, is_linked) =
            (context.view.clone(), |view: &View| view.tables().link(name, digest).is_ok_and(|link| link.is_some()));
        let linked = timeout(LINK_WAIT, view.wait_until(is_linked)).await.ok().flatten();
        linked.map(|_| true).ok_or_else(Failure::abandoned)
    }

    /// Makes the blobs durable and, if `is_complete`, records the fetch.
    async fn keep(&self, is_complete: bool) -> Result<(), Failure> {
        let (context, mut blobs) = (&self.fetcher.context, Vec::new());
        for (digest, len) in &self.blobs {
            if self.view().tables().blob(digest)?.is_none_or(|blob| blob.homes.is_empty()) {
                let copies = context.transfer.reach_write_quorum(digest, *len).await?;
                blobs.push((*digest, copies.ok_or(Failure::Unexpected("copying a signature to a second node"))?));
            }
        }
        let (repository, image, is_partial) = (self.target.repository.clone(), self.image, self.is_partial);
        if is_partial {
            tracing::warn!(%repository, digest = %image, "an image has more or larger signatures than are kept");
        }
        let home = self.fetcher.region.clone();
        let keep = KeepSignatures { repository, image, is_complete, is_partial, home, blobs };
        context.proposer.propose_as_node(Op::KeepSignatures(Box::new(keep))).await?;
        Ok(())
    }

    /// Fails if the image has been deleted, so that its signatures do not outlive it, or if the upstream may no longer
    /// be asked.
    fn check_wanted(&self) -> Result<(), Failure> {
        let name = &self.target.repository;
        let has_origin = self.fetcher.context.servable.target(name).origin.is_some();
        let image = self.view().tables().image(name, &self.image)?.filter(|_| has_origin);
        image.map(drop).ok_or(Failure::Refused(Refusal::Moved))
    }

    fn tagged(&self, tag: &Tag) -> Result<Option<Digest>, Failure> {
        Ok(self.view().tables().tag(&self.target.repository, tag)?.map(|stored| stored.digest))
    }

    fn view(&self) -> Arc<View> {
        self.fetcher.context.view.load()
    }
}

/// Returns the digest of an entry in a list of referrers, unless the entry shows that it is no signature.
fn possible_signature(entry: &Value) -> Option<Digest> {
    let has_type = entry["artifactType"]
        .as_str()
        .is_none_or(|it| it == EMPTY_TYPE || AttachmentKind::of_type(it) == Some(AttachmentKind::Signature));
    entry["digest"].as_str().filter(|_| has_type && !is_attestation(entry))?.parse().ok()
}

fn is_signature(manifest: &Manifest, bytes: &[u8]) -> bool {
    manifest.holds_signatures() && !is_attestation(&serde_json::from_slice(bytes).unwrap_or_default())
}

/// Returns whether the annotations of a manifest or of its entry describe an attestation, such as an SBOM.
fn is_attestation(annotated: &Value) -> bool {
    annotated["annotations"][PREDICATE_ANNOTATION].as_str().is_some_and(|predicate| predicate != PREDICATE)
}
