//! Applies pushes of blobs and images. A pushed manifest is not trusted: everything that it refers to must already be
//! in the repository.

use flotilla_oci::{Manifest, Name};
use flotilla_registry::{
    Quota, Refusal, RepositoryCreation,
    event::{EventKind, ImageAction},
    image::{ImageRecord, Provenance},
    template::Scenario,
};

use super::{Applier, OpError, blobs::add_copies, images::distinct};
use crate::{
    Arrival, LinkRecord, Outcome, Placement, PushBlob, PushImage, TagRecord, TagUpdate, arrivals::TagOrigin, format::*,
};

/// Maximum number of missing blobs and images listed in a refusal.
pub(super) const MAX_LISTED_MISSING: usize = 100;

impl Applier<'_, '_> {
    pub(super) fn create_on_push(&mut self, name: Name) -> Result<Outcome, OpError> {
        if let Some(repository) = self.tables().repository(&name)? {
            return Ok(Outcome::Repository(Box::new(repository)));
        }
        let (scenario, creation) = match self.is_by_other_account()? {
            true => (Scenario::Replication, RepositoryCreation::Defaults),
            false => (Scenario::CreateOnPush, RepositoryCreation::TemplateRequired),
        };
        let settings = self.tables().templates()?.settings_for(&name, scenario, creation)?;
        self.check_quota(Quota::Repositories, self.counters.repositories)?;
        let repository = self.put_new_repository(name, None, settings)?;
        Ok(Outcome::Repository(Box::new(repository)))
    }

    pub(super) fn push_blob(&mut self, push: PushBlob) -> Result<Outcome, OpError> {
        let PushBlob { repository: name, incarnation, digest, size, home, copies, from } = push;
        self.check_incarnation(&name, incarnation)?;
        let stored = self.tables().blob(&digest)?;
        if stored.as_ref().and_then(|blob| blob.size).is_some_and(|known| known != size) {
            return Err(Refusal::Moved.into());
        }
        if let Some(from) = &from
            && self.tables().link(from, &digest)?.is_none()
        {
            return Err(Refusal::Unlinked { repository: from.clone(), digests: vec![digest] }.into());
        }
        // A blob counts only once a manifest names it, but the manifest of a foreign layer may have come first.
        self.check_byte_limits(&name, || {
            Ok(self.completes_pushed_image(&name, &digest)?.then_some((digest, size)).into_iter().collect())
        })?;
        if let Some(from) = &from
            && self.tables().is_private(from)?
        {
            // The blob is taken from the repository `from`, which has content that was fetched with a credential. Mark
            // this repository as private too, or anonymous callers could read the blob here.
            self.overlay.write(PRIVATE_REPOSITORIES, name.as_str().as_bytes().to_vec(), Some(empty_row()))?;
        }
        let is_new = self.tables().link(&name, &digest)?.is_none();
        // Write the link even if it exists, to renew its timestamp. Garbage collection could remove an old link before
        // the client has pushed the manifest.
        self.put(LINKS, digest_key(&name, &digest), &LinkRecord { size, linked_at: self.meta.time })?;
        self.change_blob(&digest, |blob| {
            // The old copies of a condemned blob may be gone, and an object may have been damaged unnoticed. Forget
            // them by resetting the placement to `Cached`, which lists no copies. The new copies are added below.
            let replaces_object = from.is_none() && !copies.is_empty() && blob.object().is_some();
            if std::mem::take(&mut blob.condemned) || replaces_object {
                blob.placement = Placement::Cached;
            }
            blob.size = Some(size);
            blob.add_home(&home);
            add_copies(&mut blob.placement, copies);
        })?;
        self.count_link(&name, &digest, is_new.into())?;
        self.complete_images(&name, &digest)?;
        // Tell the repair job about the blob even if its record is unchanged. The client may be pushing a blob whose
        // copies were all lost. The job can now recreate them from the new upload.
        self.overlay.note_blob(&digest);
        Ok(Outcome::Linked { incarnation })
    }

    pub(super) fn push_image(&mut self, push: PushImage, arrival: Option<&Arrival>) -> Result<Outcome, OpError> {
        let PushImage { repository: name, incarnation, tag, digest, media_type, len, bytes } = push;
        let repository = self.check_incarnation(&name, incarnation)?;
        let stored = match &tag {
            Some(tag) => self.tables().tag(&name, tag)?,
            None => None,
        };
        if let (Some(tag), Some(stored)) = (&tag, &stored)
            && stored.digest != digest
            && repository.settings.mutability.is_immutable(tag)
        {
            return Err(Refusal::FrozenTag(name, tag.clone()).into());
        }
        if tag.is_some() && stored.as_ref().is_none_or(|stored| stored.digest != digest) {
            let tags = self.tables().tags_of(&name, &digest)?.len();
            self.check_quota(Quota::TagsPerImage, tags as u64)?;
        }
        let bytes = self.resolve_manifest_bytes(&digest, len, bytes.as_ref())?;
        let manifest = Manifest::parse(Some(&media_type.0), &bytes).map_err(|_| Refusal::BadManifest(digest))?;
        self.check_content(&name, &manifest)?;
        let image = self.tables().image(&name, &digest)?;
        if image.as_ref().is_none_or(|image| image.provenance == Provenance::Cached) {
            self.check_quota(Quota::PushedImages, self.tables().pushed_images(&name)?)?;
            self.check_byte_limits(&name, || self.with_sizes(self.counted_blobs(&name, &manifest)?))?;
        }

        let is_new_tag = tag.is_some() && stored.as_ref().is_none_or(|stored| stored.digest != digest);
        let restores = self.meta.counts_restoring_pushes() && self.is_archived(&name, &digest)?;
        let known = image.is_some() && !is_new_tag && !restores;
        self.record_image(&name, digest, &manifest, &bytes, Provenance::Pushed)?;
        self.drop_parts(&digest)?;
        if manifest.holds_signatures() {
            self.spread_signature(distinct(&manifest.blobs))?;
        }
        let is_new = image.is_none_or(|image| image.provenance == Provenance::Cached);
        if self.meta.compares_remotes()
            && tag.is_none()
            && arrival.is_none()
            && let Some(Arrival::Replica { .. }) = self.tables().arrival(&name, &digest)?
            && let Some(image) = self.tables().image(&name, &digest)?
        {
            // No tag records this push, and an older deletion by the image's sender must not undo it.
            self.put(IMAGES, digest_key(&name, &digest), &ImageRecord { pushed_at: self.meta.time, ..image })?;
        }
        let became_own = self.record_arrival(&name, &digest, arrival, is_new)?;
        self.unarchive(&name, &digest)?;
        if is_new {
            self.replicate(&name, &digest, &manifest)?;
        } else if is_new_tag || became_own {
            self.replicate_tagged(&name, &digest, &manifest)?;
        }
        // A client that pushes a tag again expects it to win at the remotes too.
        let renews_tag = arrival.is_none() && self.meta.compares_remotes();
        let tag_version = match (&tag, stored) {
            (None, _) => 0,
            (Some(tag), Some(stored)) if stored.digest == digest => {
                if renews_tag {
                    self.put(TAGS, tag_key(&name, tag), &TagRecord { moved_at: self.time_after(&stored), ..stored })?;
                    self.put_tag_origin(&name, tag, &digest, &TagOrigin::OWN)?;
                }
                stored.version
            }
            (Some(tag), stored) => {
                let expect_version = stored.map_or(0, |stored| stored.version);
                self.move_tag(&name, &TagUpdate { tag: tag.clone(), expect_version }, digest)?
            }
        };
        self.send_to_remotes(&name, &digest, tag.as_ref().filter(|_| is_new_tag || renews_tag), arrival)?;
        if !known {
            self.emit(EventKind::Image {
                action: ImageAction::Push,
                repository: name.clone(),
                digest,
                tag,
                media_type: Some(manifest.media_type),
                artifact_type: manifest.artifact_type,
                is_referrer: manifest.subject.is_some(),
            })?;
            self.scan_on_push(&name, &digest)?;
        }
        Ok(Outcome::Pushed { tag_version, known })
    }

    pub(super) fn check_incarnation(
        &self,
        name: &Name,
        incarnation: u64,
    ) -> Result<flotilla_registry::Repository, OpError> {
        match self.tables().repository(name)? {
            None => Err(Refusal::NoRepository(name.clone()).into()),
            Some(repository) if repository.incarnation != incarnation => Err(Refusal::Moved.into()),
            Some(repository) => Ok(repository),
        }
    }

    pub(super) fn check_content(&self, name: &Name, manifest: &Manifest) -> Result<(), OpError> {
        let mut digests = Vec::new();
        for blob in distinct(&manifest.blobs) {
            if self.tables().link(name, &blob)?.is_none() {
                digests.push(blob);
            }
        }
        for child in distinct(&manifest.children) {
            if self.tables().image(name, &child)?.is_none() {
                digests.push(child);
            }
        }
        if digests.is_empty() {
            return Ok(());
        }
        digests.truncate(MAX_LISTED_MISSING);
        Err(Refusal::Unlinked { repository: name.clone(), digests }.into())
    }
}
