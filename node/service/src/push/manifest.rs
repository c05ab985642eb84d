//! Stores pushed manifests. Every blob and image that a manifest references must already be in the repository.

use std::{collections::BTreeMap, time::Duration};

use aws_lc_rs::digest;
use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::{Algorithm, Digest, ImageTooLarge, Manifest, MediaType, Name, Reference, Tag, Walk};
use flotilla_registry::{Refusal, access::Action, image::Provenance, replica::ManifestNote};
use flotilla_state::{Arrival, MAX_SCANNED_IMAGES, Op, Outcome, PART_LIMIT, PushImage, View};
use tokio::time::timeout;

use super::{Push, PushError};
use crate::{Permit, RequestedContent, ServiceError, served::wait_until_stored};

/// Maximum length of a host name with its port.
const MAX_HOST_BYTES: usize = 259;
/// Maximum attempts to store a manifest.
///
/// A large manifest is sent to the replicated state in parts, and a final command joins them. The parts can expire
/// before that command arrives, and must then be sent again. A change of the signing rules also costs an attempt.
const MAX_ATTEMPTS: usize = 3;

/// The permissions to fetch a blob from an upstream.
const FETCH_BLOB: [Action; 2] = [Action("ecr:BatchCheckLayerAvailability"), Action("ecr:BatchImportUpstreamImage")];
/// How long a push waits for the link of a blob that it has fetched from the upstream.
const LINK_WAIT: Duration = Duration::from_secs(5);

const NEEDS_LEVEL: &str =
    "images from other registries are accepted from level 15 on: upgrade all nodes, and see `flotilla upgrade status`";

#[derive(Clone, Debug)]
pub struct NewManifest {
    /// The tag or digest under which the manifest is pushed. A digest must match the bytes.
    pub reference: Option<Reference>,
    /// Additional tags for the manifest.
    pub tags: Vec<Tag>,
    /// The media type as the client sent it.
    pub media_type: Option<String>,
    pub bytes: Bytes,
}

impl NewManifest {
    fn parse(&self) -> Result<Manifest, PushError> {
        Manifest::parse(self.media_type.as_deref(), &self.bytes)
            .map_err(|error| PushError::BadManifest(error.to_string()))
    }
}

/// The result of a manifest push.
#[derive(Clone, Debug)]
pub struct Pushed {
    pub digest: Digest,
    pub media_type: MediaType,
    pub subject: Option<Digest>,
    /// Whether the push changed nothing: the manifest existed, and all given tags already pointed to it.
    pub known: bool,
    /// The tags that an image from another registry did not get, because they are taken and may not move.
    pub skipped_tags: Vec<Tag>,
}

impl Push {
    /// Stores a manifest and points its tags to it. A push by another account counts as that account's replication.
    ///
    /// # Errors
    /// - [`PushError::BadManifest`] if the manifest is invalid.
    /// - [`PushError::Mismatch`] if it does not match the given digest.
    /// - `Refused(Unlinked)` if it refers to blobs or images that the repository lacks, or to blobs that cannot be
    ///   read now. The error lists them.
    /// - [`PushError::OneCopy`] if a blob of a new image has one copy, and no node can take another.
    /// - `Refused(FrozenTag)` if an immutable tag would move.
    /// - `Blocked` if an operator has blocked the image or one of the tags. A push therefore cannot move a blocked tag.
    pub async fn put_manifest(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        new: NewManifest,
    ) -> Result<Pushed, ServiceError> {
        let account = permit.caller().principal.other_account(&self.view.load().settings.account_id);
        let arrival = account.map(|id| Arrival::Replica { account_id: id.to_owned(), region: String::new() });
        self.store_manifest(permit, repository, new, arrival.map(|it| (it, ManifestNote::default()))).await
    }

    /// Stores a manifest that comes from another registry. It arrives without a tag that is immutable and taken. A
    /// migrated one also arrives without a tag that a push here has set.
    ///
    /// # Errors
    /// As [`Push::put_manifest`], except for `FrozenTag`.
    pub async fn receive_manifest(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        new: NewManifest,
        arrival: (Arrival, ManifestNote),
    ) -> Result<Pushed, ServiceError> {
        if !self.view.load().meta.knows_remotes() {
            return Err(ServiceError::NotNow(NEEDS_LEVEL.into()));
        }
        self.store_manifest(permit, repository, new, Some(arrival)).await
    }

    /// Stores a manifest. An index first pushes the cached images below it, whose layers could otherwise be evicted.
    async fn store_manifest(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        new: NewManifest,
        arrival: Option<(Arrival, ManifestNote)>,
    ) -> Result<Pushed, ServiceError> {
        let manifest = new.parse()?;
        if !manifest.children.is_empty() {
            if !self.knows_content(repository, &manifest)? {
                self.proposer.barrier().await?;
            }
            for image in self.cached_below(repository, &manifest, &new.bytes).await? {
                let permit = permit.for_preparation();
                Box::pin(self.store_one_manifest(permit, repository, image.parse()?, image, arrival.clone())).await?;
            }
        }
        self.store_one_manifest(permit, repository, manifest, new, arrival).await
    }

    /// Returns the images below an index that are only cached, children first. Fails if the image is too large.
    async fn cached_below(
        &self,
        repository: &Name,
        index: &Manifest,
        bytes: &[u8],
    ) -> Result<Vec<NewManifest>, ServiceError> {
        let too_large = |error: ImageTooLarge| PushError::BadManifest(error.to_string());
        // The index itself counts towards the limits.
        let (mut walk, mut cached) = (Walk::new(digest_of(Algorithm::Sha256, bytes)), BTreeMap::new());
        walk.next();
        walk.follow(index.child_digests());
        walk.check_limits(bytes.len()).map_err(too_large)?;
        while let Some(digest) = walk.next() {
            tokio::task::yield_now().await;
            let view = self.view.load();
            let Some(image) = view.tables().image(repository, &digest)? else { continue };
            let bytes = view.tables().manifest_bytes(&digest)?.unwrap_or_default();
            let Ok(manifest) = Manifest::parse(Some(&image.media_type.0), &bytes) else { continue };
            walk.descend(digest, &manifest);
            walk.check_limits(bytes.len()).map_err(too_large)?;
            if image.provenance == Provenance::Cached {
                let (reference, media_type) = (Some(Reference::Digest(digest)), Some(image.media_type.0));
                cached.insert(digest, NewManifest { reference, tags: Vec::new(), media_type, bytes });
            }
        }
        Ok(walk.children_first().iter().flatten().filter_map(|digest| cached.remove(digest)).collect())
    }

    async fn store_one_manifest(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        manifest: Manifest,
        new: NewManifest,
        arrival: Option<(Arrival, ManifestNote)>,
    ) -> Result<Pushed, ServiceError> {
        let NewManifest { reference, mut tags, bytes, .. } = new;
        let digest = match reference {
            Some(Reference::Digest(named)) => {
                if digest_of(named.algorithm(), &bytes) != Some(named) {
                    return Err(PushError::Mismatch.into());
                }
                named
            }
            Some(Reference::Tag(tag)) => {
                tags.insert(0, tag);
                digest_of(Algorithm::Sha256, &bytes).ok_or(ServiceError::Unexpected("computing a digest"))?
            }
            None => digest_of(Algorithm::Sha256, &bytes).ok_or(ServiceError::Unexpected("computing a digest"))?,
        };
        let names = if tags.is_empty() { vec![None] } else { tags.iter().map(Some).collect() };
        for tag in names {
            self.servable.check_push(repository, tag, &digest).await?;
        }
        let incarnation = self.ensure_repository(permit, repository).await?;
        Box::pin(self.fetch_skipped_blobs(permit, repository, &manifest)).await?;
        let secured = Box::pin(self.secure_blobs(permit, repository, incarnation, &manifest)).await;
        let stored = || self.view.load().tables().image(repository, &digest);
        match secured {
            // A further tag puts no further bytes at risk, and a rollback must work while the other node is down.
            Err(ServiceError::Push(PushError::OneCopy))
                if stored()?.is_some_and(|it| it.provenance == Provenance::Pushed) => {}
            secured => secured?,
        }
        let unreadable = Box::pin(self.bring_signatures(repository, incarnation, (digest, &manifest))).await?;
        self.sync_blobs(repository, &manifest).await?;
        let (media_type, subject) =
            (manifest.media_type.clone(), manifest.subject.as_ref().map(|subject| subject.digest));
        let mut push = PushImage {
            repository: repository.clone(),
            incarnation,
            tag: None,
            digest,
            media_type: media_type.clone(),
            len: ByteLen(bytes.len() as u64),
            bytes: None,
        };
        let (mut known, mut skipped_tags) = (true, Vec::new());
        let tags = if tags.is_empty() { vec![None] } else { tags.into_iter().map(Some).collect() };
        for tag in tags {
            push.tag = tag;
            let (was_known, has_tag) = self.put_image(permit, &mut push, &bytes, arrival.as_ref(), &unreadable).await?;
            known &= was_known;
            skipped_tags.extend(push.tag.take().filter(|_| !has_tag));
        }
        if !known && media_type.is_index() && self.view.load().documents.has_vex_about(&digest) {
            self.rescan_children(repository, &manifest).await?;
        }
        Ok(Pushed { digest, media_type, subject, known, skipped_tags })
    }

    /// Applies the VEX statements about a new index to those of its images that were scanned before it arrived.
    async fn rescan_children(&self, repository: &Name, index: &Manifest) -> Result<(), ServiceError> {
        let mut scanned = Vec::new();
        for child in index.child_digests() {
            let scan = self.view.load().tables().image_scan(repository, &child)?;
            scanned.extend(scan.filter(|scan| scan.has_result).map(|_| (repository.clone(), child)));
        }
        for batch in scanned.chunks(MAX_SCANNED_IMAGES) {
            self.proposer.propose_as_node(Op::RescanImages(batch.to_vec())).await?;
        }
        Ok(())
    }

    /// Records the image. Returns whether that changed nothing, and whether the image has the push's tag.
    async fn put_image(
        &self,
        permit: Permit<'_>,
        push: &mut PushImage,
        bytes: &Bytes,
        arrival: Option<&(Arrival, ManifestNote)>,
        unreadable_signatures: &[Digest],
    ) -> Result<(bool, bool), ServiceError> {
        let fits = bytes.len() as u64 <= PART_LIMIT.0;
        let mut staged = fits || self.view.load().tables().manifest(&push.digest)?.is_some();
        push.bytes = fits.then(|| bytes.clone());
        for attempt in 1..=MAX_ATTEMPTS {
            if !staged {
                self.stage(&push.digest, bytes).await?;
            }
            let op = match (arrival, Box::new(push.clone())) {
                (Some((arrival, note)), push) if self.view.load().meta.compares_remotes() => {
                    let (arrival, history) = (Box::new(arrival.clone()), Box::new(note.history));
                    let source = note.tag_source.as_deref().filter(|host| host.len() <= MAX_HOST_BYTES);
                    match source.filter(|_| push.tag.is_some() && self.view.load().meta.remembers_origins()) {
                        Some(host) => {
                            Op::ReceiveImageWithSource { push, arrival, history, tag_source: host.to_owned() }
                        }
                        None => Op::ReceiveImageWithHistory { push, arrival, history },
                    }
                }
                (Some((arrival, _)), push) => Op::ReceiveImage { push, arrival: Box::new(arrival.clone()) },
                (None, push) => match self.signing_request(permit.caller(), &push, bytes, unreadable_signatures)? {
                    Some(request) => Op::PushImageToSign { push, request },
                    None => Op::PushImage(push),
                },
            };
            let is_to_sign = matches!(op, Op::PushImageToSign { .. });
            match self.proposer.propose(permit, op).await {
                Ok(Outcome::Pushed { known, tag_version }) => {
                    if is_to_sign {
                        self.log_signing_failures(push);
                    }
                    return Ok((known, tag_version > 0));
                }
                Ok(_) => return Err(ServiceError::Unexpected("PushImage")),
                Err(ServiceError::Refused(Refusal::PartsMissing(_))) => staged = false,
                // This node may have lacked a signing rule or a profile.
                Err(ServiceError::Refused(Refusal::Moved)) if attempt < MAX_ATTEMPTS => {
                    self.proposer.barrier().await?;
                }
                Err(error) => return Err(error),
            }
        }
        Err(Refusal::PartsMissing(push.digest).into())
    }

    async fn stage(&self, digest: &Digest, bytes: &Bytes) -> Result<(), ServiceError> {
        let part_len = usize::try_from(PART_LIMIT.0).unwrap_or(usize::MAX);
        for (index, part) in (0u16..).zip(bytes.chunks(part_len)) {
            let op = Op::PutManifestPart { digest: *digest, index, bytes: bytes.slice_ref(part) };
            self.proposer.propose_as_node(op).await?;
        }
        Ok(())
    }

    /// Fetches the blobs without a link from the repository's upstream. A client skips the upload of a blob if a HEAD
    /// found it there.
    ///
    /// Stops at the first blob that cannot be fetched. The push is then refused with the list of missing blobs.
    async fn fetch_skipped_blobs(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        manifest: &Manifest,
    ) -> Result<(), ServiceError> {
        let target = self.servable.target(repository);
        if target.origin.is_none() {
            return Ok(());
        }
        // Another node may have just recorded the client's uploads.
        self.proposer.barrier().await?;
        for digest in manifest.blobs.iter().map(|blob| &blob.digest) {
            let is_linked = |view: &View| view.tables().link(repository, digest).is_ok_and(|link| link.is_some());
            if is_linked(&self.view.load()) {
                continue;
            }
            let requested = RequestedContent::Blob(digest);
            let allowed = self.access.allow_pull(permit.caller(), &FETCH_BLOB, target.clone(), requested).await;
            let Ok((permit, target)) = allowed else { break };
            let Ok(served) = self.pull.blob(permit, &target, digest).await else { break };
            // Only the pull may record the link, because it knows whether it has a proof.
            if !wait_until_stored(&self.owner.transfer, served.blob, digest).await?
                || timeout(LINK_WAIT, self.view.clone().wait_until(is_linked)).await.is_err()
            {
                break;
            }
        }
        Ok(())
    }

    /// Waits until the disaster recovery regions have all blobs of the manifest. Does nothing unless the setting
    /// `dr.sync` is on.
    ///
    /// Blobs from earlier pushes are checked too, because the setting may have been off when they were pushed.
    async fn sync_blobs(&self, repository: &Name, manifest: &Manifest) -> Result<(), ServiceError> {
        if !self.view.load().recovery().sync {
            return Ok(());
        }
        self.servable.sync_linked(repository, &self.servable.blobs_of(repository, manifest).await?).await
    }
}

pub(super) fn digest_of(algorithm: Algorithm, bytes: &[u8]) -> Option<Digest> {
    let hash = match algorithm {
        Algorithm::Sha256 => digest::digest(&digest::SHA256, bytes),
        Algorithm::Sha512 => digest::digest(&digest::SHA512, bytes),
    };
    Digest::from_hash(algorithm, hash.as_ref()).ok()
}
