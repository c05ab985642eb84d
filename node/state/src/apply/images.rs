//! Records and removes images. This includes their manifest bytes, blob references, children and referrers. It also
//! keeps the sizes of manifest lists up to date.
//!
//! The state does not store a list of each image's blobs. When an image is deleted, its manifest is parsed again to
//! find them. So [`Manifest::parse`] must always return the same blobs for a manifest that it once accepted.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::{Descriptor, Digest, Manifest, Name};
use flotilla_registry::{
    image::{ImageRecord, Provenance},
    kms::KeyId,
};

use super::Applier;
use crate::{
    BlobRecord, LinkRecord, ManifestRecord,
    format::{
        BLOBS, CHILDREN, IMAGES, LINKS, MANIFEST_BYTES, MANIFESTS, REFERRER_LISTS, REFERRERS, SIGNATURE_FETCHES,
        corrupt, digest_key, digest_pair_key, empty_row, encode_verbatim,
    },
};

impl Applier<'_, '_> {
    /// Adds an image to a repository. If the image already exists there, it stays unchanged, with one exception:
    /// pushing an image that was only cached marks it as pushed.
    pub(super) fn record_image(
        &mut self,
        name: &Name,
        digest: Digest,
        manifest: &Manifest,
        bytes: &Bytes,
        provenance: Provenance,
    ) -> Result<(), StoreError> {
        if let Some(stored) = self.tables().image(name, &digest)? {
            if (stored.provenance, provenance) == (Provenance::Cached, Provenance::Pushed) {
                for blob in self.counted_blobs(name, manifest)? {
                    self.change_blob(&blob, |blob| {
                        blob.cached_references = blob.cached_references.saturating_sub(1);
                        blob.pushed_references = blob.pushed_references.saturating_add(1);
                    })?;
                }
                self.count_usage(name, &digest, manifest, Provenance::Cached, -1)?;
                self.count_usage(name, &digest, manifest, Provenance::Pushed, 1)?;
                let pushed_at = self.meta.time;
                self.put(IMAGES, digest_key(name, &digest), &ImageRecord { provenance, pushed_at, ..stored })?;
                self.count_pushed(name, |pushed| pushed.saturating_add(1))?;
            }
            return Ok(());
        }
        self.retain_manifest(&digest, manifest, bytes)?;
        let key = self.key_of(name)?;
        for blob in distinct(&manifest.blobs) {
            self.add_reference(key, &blob, provenance)?;
        }
        let mut size = manifest.blobs.iter().fold(0u64, |sum, blob| sum.saturating_add(blob.size.0));
        for child in distinct(&manifest.children) {
            self.overlay.write(CHILDREN, digest_pair_key(name, &child, &digest), Some(empty_row()))?;
            size = size.max(self.tables().image(name, &child)?.map_or(0, |child| child.size.0));
        }
        let subject = manifest.subject.as_ref().map(|subject| subject.digest);
        if let Some(subject) = &subject {
            self.overlay.write(REFERRERS, digest_pair_key(name, subject, &digest), Some(empty_row()))?;
        }
        let image = ImageRecord {
            digest,
            media_type: manifest.media_type.clone(),
            artifact_type: manifest.artifact_type.clone(),
            size: ByteLen(size),
            pushed_at: self.meta.time,
            last_pulled_at: None,
            subject,
            provenance,
        };
        self.put(IMAGES, digest_key(name, &digest), &image)?;
        self.add_foreign_layers(name, &image, manifest)?;
        self.count_usage(name, &digest, manifest, provenance, 1)?;
        if provenance == Provenance::Pushed {
            self.count_pushed(name, |pushed| pushed.saturating_add(1))?;
        }
        self.raise_list_sizes(name, digest, ByteLen(size))?;
        self.forget_deleted(name, &digest)
    }

    /// Counts one more image of a repository with `key` as a reference to a blob.
    pub(super) fn add_reference(
        &mut self,
        key: Option<KeyId>,
        blob: &Digest,
        provenance: Provenance,
    ) -> Result<(), StoreError> {
        self.change_share(key, blob, |share| share.references = share.references.saturating_add(1))?;
        self.change_blob(blob, |blob| {
            let references = match provenance {
                Provenance::Cached => &mut blob.cached_references,
                Provenance::Pushed => &mut blob.pushed_references,
            };
            *references = references.saturating_add(1);
        })
    }

    /// Removes an image and releases its references. The caller must remove its tags.
    pub(super) fn forget_image(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        let Some(image) = self.tables().image(name, digest)? else { return Ok(()) };
        let manifest = self.stored_manifest(&image)?;
        self.forget_replications(name, digest)?;
        self.forget_scan(name, digest)?;
        self.forget_absent_layers(name, digest, &manifest)?;
        self.count_usage(name, digest, &manifest, image.provenance, -1)?;
        let key = self.key_of(name)?;
        for blob in self.counted_blobs(name, &manifest)? {
            self.change_share(key, &blob, |share| share.references = share.references.saturating_sub(1))?;
            self.change_blob(&blob, |blob| match image.provenance {
                Provenance::Cached => blob.cached_references = blob.cached_references.saturating_sub(1),
                Provenance::Pushed => blob.pushed_references = blob.pushed_references.saturating_sub(1),
            })?;
            self.unlink_if_unreferenced(name, &blob)?;
            self.renew_moved_link(name, &blob)?;
        }
        for child in distinct(&manifest.children) {
            self.remove(CHILDREN, digest_pair_key(name, &child, digest))?;
        }
        if let Some(subject) = &manifest.subject {
            self.remove(REFERRERS, digest_pair_key(name, &subject.digest, digest))?;
        }
        self.remove(IMAGES, digest_key(name, digest))?;
        if image.provenance == Provenance::Pushed {
            self.count_pushed(name, |pushed| pushed.saturating_sub(1))?;
        }
        self.forget_arrival(name, digest)?;
        self.forget_signings(name, digest)?;
        self.forget_archiving(name, digest)?;
        self.remove(REFERRER_LISTS, digest_key(name, digest))?;
        if self.meta.signs_images() {
            self.remove(SIGNATURE_FETCHES, digest_key(name, digest))?;
        }
        self.release_manifest(digest)
    }

    pub(super) fn stored_manifest(&self, image: &ImageRecord) -> Result<Manifest, StoreError> {
        let digest = &image.digest;
        let bytes = self.tables().manifest_bytes(digest)?;
        let bytes =
            bytes.ok_or_else(|| corrupt(MANIFEST_BYTES, format_args!("image {digest} has no manifest bytes")))?;
        Manifest::parse(Some(&image.media_type.0), &bytes).map_err(|error| corrupt(MANIFEST_BYTES, error))
    }

    /// Unlinks a blob from repository `name` if no image uses it any more. Images in other repositories count too.
    ///
    /// A blob that was pushed is not unlinked yet, because a running push may need it. Instead, its link's timestamp is
    /// renewed. Garbage collection unlinks it later, unless a new image uses it by then.
    fn unlink_if_unreferenced(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        let is_referenced = |blob: &BlobRecord| blob.cached_references > 0 || blob.pushed_references > 0;
        let blob = self.tables().blob(digest)?.filter(|blob| !is_referenced(blob));
        let (Some(blob), Some(link)) = (blob, self.tables().link(name, digest)?) else { return Ok(()) };
        if !blob.homes.is_empty() {
            let refreshed = LinkRecord { linked_at: self.meta.time, ..link };
            return self.put(LINKS, digest_key(name, digest), &refreshed);
        }
        self.remove(LINKS, digest_key(name, digest))?;
        self.count_link(name, digest, -1)
    }

    fn retain_manifest(&mut self, digest: &Digest, manifest: &Manifest, bytes: &Bytes) -> Result<(), StoreError> {
        let record = match self.tables().manifest(digest)? {
            Some(stored) => ManifestRecord { references: stored.references.saturating_add(1), ..stored },
            None => {
                self.overlay.write(MANIFEST_BYTES, digest.key(), Some(encode_verbatim(bytes)))?;
                let len = ByteLen(bytes.len() as u64);
                ManifestRecord { media_type: manifest.media_type.clone(), len, references: 1 }
            }
        };
        self.put(MANIFESTS, digest.key(), &record)
    }

    fn release_manifest(&mut self, digest: &Digest) -> Result<(), StoreError> {
        let Some(stored) = self.tables().manifest(digest)? else { return Ok(()) };
        let references = stored.references.saturating_sub(1);
        self.put(MANIFESTS, digest.key(), &ManifestRecord { references, ..stored })?;
        self.remove_manifest_if_unused(digest)
    }

    /// Deletes a manifest unless an image, a restorable deleted image or a block refers to it.
    pub(super) fn remove_manifest_if_unused(&mut self, digest: &Digest) -> Result<(), StoreError> {
        let is_referred_to = self.tables().manifest(digest)?.is_some_and(|manifest| manifest.references > 0);
        if is_referred_to || self.tables().deleted_image_count(digest)? > 0 || self.is_kept_for_block(digest)? {
            return Ok(());
        }
        self.remove(MANIFESTS, digest.key())?;
        self.remove(MANIFEST_BYTES, digest.key())
    }

    /// Updates the sizes of the manifest lists that contain `child`, directly or through other lists. `size` is the
    /// size of `child`.
    ///
    /// A list counts as being as large as its largest stored child. So every smaller list is raised to `size`. No list
    /// is raised twice, which ensures that the loop ends.
    fn raise_list_sizes(&mut self, name: &Name, child: Digest, size: ByteLen) -> Result<(), StoreError> {
        let mut raised = vec![child];
        while let Some(child) = raised.pop() {
            for list in self.tables().parent_lists(name, &child)? {
                match self.tables().image(name, &list)? {
                    Some(image) if image.size < size => {
                        self.put(IMAGES, digest_key(name, &list), &ImageRecord { size, ..image })?;
                        raised.push(list);
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Applies `change` to a blob's record. Always use this to change a blob's reference counts. It keeps
    /// `unreferenced_since` up to date, which tells garbage collection how long the blob has been unused.
    pub(super) fn change_blob(
        &mut self,
        digest: &Digest,
        change: impl FnOnce(&mut BlobRecord),
    ) -> Result<(), StoreError> {
        let mut blob = self.tables().blob(digest)?.unwrap_or_else(BlobRecord::unknown);
        let copies_due = |blob: &BlobRecord| (blob.is_durable(), blob.homes.len(), blob.links > 0);
        let before = copies_due(&blob);
        change(&mut blob);
        if blob.links > 0 && copies_due(&blob) != before {
            self.overlay.note_blob(digest);
        }
        let unreferenced_since = blob.unreferenced_since.unwrap_or(self.meta.time);
        // If the blob is referenced again, cancel its planned deletion (`condemned`). Some nodes may have deleted their
        // copy already. That is harmless, because they can fetch the blob from the upstream again.
        blob.condemned &= !blob.is_referenced();
        blob.unreferenced_since = if blob.is_referenced() { None } else { Some(unreferenced_since) };
        self.put(BLOBS, digest.key(), &blob)
    }
}

/// Returns the distinct digests. A manifest may list a blob twice, such as an empty layer, but it counts once.
pub(super) fn distinct(descriptors: &[Descriptor]) -> BTreeSet<Digest> {
    descriptors.iter().map(|descriptor| descriptor.digest).collect()
}
