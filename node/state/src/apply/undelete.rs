//! Keeps deleted images for a while, so that they can be restored. This applies only to pushed images in replicated
//! repositories. It is turned off if one of the repository's rules for regions also replicates deletions.
//!
//! To clients, such an image looks deleted like any other. Its record and tags are removed at once. Later the
//! repository also stops serving its blobs.
//!
//! To allow a restore, the state keeps the manifest and a `DeletedImage` record. It also raises each blob's reference
//! count (`links`) by one, so that garbage collection keeps the blob.
//!
//! Invariant: an image is either in its repository or among the deleted images, never both.

use std::collections::BTreeSet;

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name, Tag, Walk};
use flotilla_registry::{
    Quota, Refusal,
    event::{EventKind, ImageAction},
    image::Provenance,
};

use super::{Applier, OpError, collection::check_batch_size, images::distinct, push::MAX_LISTED_MISSING};
use crate::{
    DeletedImage, LinkRecord, MAX_LIFECYCLE_IMAGES, Outcome, TagUpdate, UNDELETE_WINDOW,
    arrivals::TagOrigin,
    format::{
        DELETED_BY_TIME, DELETED_IMAGES, DELETED_MANIFESTS, DELETED_TAG_ORIGINS, LINKS, corrupt, deletion_key,
        digest_key, empty_row, read_digest_key,
    },
};

impl Applier<'_, '_> {
    /// Records an image as restorable, with the tags that it had. Call this before removing the image or its tags,
    /// so that its manifest and blobs are never unreferenced in between.
    pub(super) fn retain_deleted(&mut self, name: &Name, digest: &Digest, tags: &[Tag]) -> Result<(), StoreError> {
        // Only pushed images are kept. A cached image can be fetched from its upstream again.
        let pushed = self.tables().image(name, digest)?.filter(|image| image.provenance == Provenance::Pushed);
        let Some(image) = pushed else { return Ok(()) };
        if !self.tables().replication_rules()?.keeps_deleted(name, &self.tables().remote_destinations()?) {
            return Ok(());
        }
        let manifest = self.stored_manifest(&image)?;
        for blob in distinct(&manifest.blobs) {
            self.count_restorable(name, &blob, 1)?;
        }
        self.retain_foreign_layers(name, digest, &manifest)?;
        let (of_image, mut origins) = (TagOrigin::of(self.tables().arrival(name, digest)?), Vec::new());
        for tag in tags {
            origins.push(self.tables().tag_origin(name, tag, digest)?);
        }
        if self.meta.remembers_origins() && origins.iter().any(|origin| *origin != of_image) {
            self.put(DELETED_TAG_ORIGINS, digest_key(name, digest), &origins)?;
        }
        let (deleted_count, deleted_at) =
            (self.tables().deleted_image_count(digest)?.saturating_add(1), self.meta.time);
        self.put(DELETED_MANIFESTS, digest.key(), &deleted_count)?;
        self.overlay.write(DELETED_BY_TIME, deletion_key(deleted_at, name, digest), Some(empty_row()))?;
        self.put(DELETED_IMAGES, digest_key(name, digest), &DeletedImage { image, tags: tags.to_vec(), deleted_at })
    }

    /// Forgets a deleted image, so that it can no longer be restored. Its blobs and manifest are no longer kept for
    /// that purpose.
    ///
    /// Called when the time for restoring the image has run out, or when the image is back in its repository.
    pub(super) fn forget_deleted(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        let Some(deleted) = self.tables().deleted_image(name, digest)? else { return Ok(()) };
        for blob in distinct(&self.stored_manifest(&deleted.image)?.blobs) {
            self.count_restorable(name, &blob, -1)?;
        }
        self.release_retained_layers(name, digest)?;
        self.remove(DELETED_IMAGES, digest_key(name, digest))?;
        self.remove(DELETED_TAG_ORIGINS, digest_key(name, digest))?;
        self.forget_arrival(name, digest)?;
        if self.meta.restores_whole_images() && self.tables().image(name, digest)?.is_none() {
            self.forget_archiving(name, digest)?;
        }
        self.forget_signings(name, digest)?;
        self.remove(DELETED_BY_TIME, deletion_key(deleted.deleted_at, name, digest))?;
        match self.tables().deleted_image_count(digest)?.saturating_sub(1) {
            0 => self.remove(DELETED_MANIFESTS, digest.key())?,
            others => self.put(DELETED_MANIFESTS, digest.key(), &others)?,
        }
        self.remove_manifest_if_unused(digest)
    }

    /// Permanently removes deleted images that can no longer be restored, oldest first. Each call removes at most
    /// `MAX_LIFECYCLE_IMAGES`.
    pub(super) fn expire_deleted(&mut self) -> Result<(), StoreError> {
        for (key, _) in self.tables().scan_prefix(DELETED_BY_TIME, &[], None, MAX_LIFECYCLE_IMAGES)? {
            let (at, image) = key
                .split_first_chunk::<8>()
                .ok_or_else(|| corrupt(DELETED_BY_TIME, "key is too short for its timestamp"))?;
            if self.meta.time.since(Timestamp(u64::from_be_bytes(*at))) < UNDELETE_WINDOW {
                break;
            }
            let (name, digest) = read_digest_key(DELETED_BY_TIME, image)?;
            self.forget_deleted(&name, &digest)?;
        }
        Ok(())
    }

    /// Restores a deleted image, its deleted children, and the managed signatures that were deleted with them.
    ///
    /// The restored images count as pushed now. If they kept their old age, a lifecycle policy could delete them again
    /// within the hour.
    pub(super) fn restore_image(&mut self, name: Name, digest: Digest, tag: Option<Tag>) -> Result<Outcome, OpError> {
        let Some(repository) = self.tables().repository(&name)? else { return Err(Refusal::NoRepository(name).into()) };
        if let Some(tag) = &tag
            && self.tables().tag(&name, tag)?.is_some()
            && repository.settings.mutability.is_immutable(tag)
        {
            return Err(Refusal::FrozenTag(name, tag.clone()).into());
        }
        let mut images = self.images_to_restore(&name, digest)?;
        images.extend(self.signatures_deleted_with(&name, &images)?);
        let more = images.len().saturating_sub(1) as u64;
        self.check_quota(Quota::PushedImages, self.tables().pushed_images(&name)?.saturating_add(more))?;
        self.check_byte_limits(&name, || self.with_sizes(self.blobs_to_restore(&name, &images)?))?;

        for image in &images {
            self.restore_one(&name, image, tag.as_ref().filter(|_| *image == digest))?;
        }
        for image in &images {
            self.send_restored(&name, image)?;
            self.unarchive_undeleted(&name, image)?;
        }
        Ok(Outcome::Blobs(images))
    }

    /// Returns the images to restore, with `digest` first. If `digest` is an index, the result also includes its
    /// children that are missing from the repository, and their children in turn. Fails if any of these images cannot
    /// be restored.
    fn images_to_restore(&self, name: &Name, digest: Digest) -> Result<Vec<Digest>, OpError> {
        let Some(deleted) = self.tables().deleted_image(name, &digest)? else {
            return Err(Refusal::NoImage { repository: name.clone(), digest: Some(digest), tag: None }.into());
        };
        let mut walk = Walk::new(self.stored_manifest(&deleted.image)?.child_digests());
        let (mut found, mut digests) = (vec![digest], Vec::new());
        while let Some(child) = walk.next() {
            if self.tables().image(name, &child)?.is_some() {
                continue;
            }
            match self.tables().deleted_image(name, &child)? {
                Some(deleted) => {
                    walk.follow(self.stored_manifest(&deleted.image)?.child_digests());
                    found.push(child);
                    check_batch_size("images", found.len(), MAX_LIFECYCLE_IMAGES)?;
                }
                None => digests.push(child),
            }
        }
        if digests.is_empty() {
            return Ok(found);
        }
        digests.truncate(MAX_LISTED_MISSING);
        Err(Refusal::Unlinked { repository: name.clone(), digests }.into())
    }

    /// Returns the blobs to which these deleted images will count as references once they are restored.
    fn blobs_to_restore(&self, name: &Name, images: &[Digest]) -> Result<BTreeSet<Digest>, StoreError> {
        let mut blobs = BTreeSet::new();
        for digest in images {
            let Some(deleted) = self.tables().deleted_image(name, digest)? else { continue };
            blobs.extend(self.counted_blobs(name, &self.stored_manifest(&deleted.image)?)?);
            blobs.extend(self.retained_layers(name, digest)?);
        }
        Ok(blobs)
    }

    /// Restores one deleted image. If `wanted` is given, the image gets that tag. Otherwise it gets back each of its
    /// old tags that is still free.
    fn restore_one(&mut self, name: &Name, digest: &Digest, wanted: Option<&Tag>) -> Result<(), StoreError> {
        let Some(deleted) = self.tables().deleted_image(name, digest)? else { return Ok(()) };
        let manifest = self.stored_manifest(&deleted.image)?;
        let bytes = self.tables().manifest_bytes(digest)?.unwrap_or_default();
        let mut blobs = distinct(&manifest.blobs);
        blobs.extend(self.retained_layers(name, digest)?);
        let origins: Vec<TagOrigin> =
            self.tables().row(DELETED_TAG_ORIGINS, &digest_key(name, digest))?.unwrap_or_default();
        self.record_image(name, *digest, &manifest, &bytes, Provenance::Pushed)?;
        self.relink_blobs(name, blobs)?;
        self.replicate(name, digest, &manifest)?;
        let mut named = Vec::new();
        for (at, tag) in wanted.map_or(deleted.tags, |tag| vec![tag.clone()]).into_iter().enumerate() {
            let stored = self.tables().tag(name, &tag)?;
            if stored.is_none() || wanted.is_some() {
                let expect_version = stored.map_or(0, |stored| stored.version);
                self.move_tag(name, &TagUpdate { tag: tag.clone(), expect_version }, *digest)?;
                if wanted.is_none() {
                    let of_image = TagOrigin::of(self.tables().arrival(name, digest)?);
                    self.put_tag_origin(name, &tag, digest, origins.get(at).unwrap_or(&of_image))?;
                }
                named.push(Some(tag));
            }
        }
        if named.is_empty() {
            named.push(None);
        }
        for tag in named {
            self.emit(EventKind::Image {
                action: ImageAction::Push,
                repository: name.clone(),
                digest: *digest,
                tag,
                media_type: Some(manifest.media_type.clone()),
                artifact_type: manifest.artifact_type.clone(),
                is_referrer: manifest.subject.is_some(),
            })?;
        }
        self.scan_on_push(name, digest)
    }

    /// Links a restored image's blobs again, because deleting the image may have unlinked them.
    fn relink_blobs(&mut self, name: &Name, blobs: BTreeSet<Digest>) -> Result<(), StoreError> {
        for blob in blobs {
            // Skip a blob whose size is unknown. Such a blob has never had a link, so there is nothing to restore.
            let size = self.tables().blob(&blob)?.and_then(|blob| blob.size);
            if let Some(size) = size
                && self.tables().link(name, &blob)?.is_none()
            {
                self.put(LINKS, digest_key(name, &blob), &LinkRecord { size, linked_at: self.meta.time })?;
                self.count_link(name, &blob, 1)?;
                self.complete_images(name, &blob)?;
            }
        }
        Ok(())
    }
}
