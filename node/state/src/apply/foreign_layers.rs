//! Counts the references to *foreign layers*, whose descriptors have `urls`. An image is valid without such a layer, so
//! the layer may be uploaded before the manifest, after it, or never.
//!
//! Invariants, from level 11 on:
//! - An image counts as a reference to a foreign layer exactly if its repository has a link to the layer. Counting the
//!   others would make a blob durable that nobody has uploaded.
//! - Each other foreign layer of an image has a row in `ABSENT_LAYERS`.

use std::collections::BTreeSet;

use flotilla_base::store::{StoreError, Table};
use flotilla_oci::{Digest, Manifest, Name};
use flotilla_registry::image::{ImageRecord, Provenance};

use super::{Applier, images::distinct};
use crate::{
    format::{ABSENT_LAYERS, RETAINED_LAYERS, digest_pair_key, digest_prefix, empty_row, read_digest},
    usage::ImageHint,
};

impl Applier<'_, '_> {
    /// Returns the blobs to which an image of the repository `name` counts as a reference.
    pub(super) fn counted_blobs(&self, name: &Name, manifest: &Manifest) -> Result<BTreeSet<Digest>, StoreError> {
        if manifest.foreign_layers.is_empty() || !self.meta.counts_foreign_layers() {
            return Ok(distinct(&manifest.blobs));
        }
        Ok(distinct(&self.tables().blobs_of(name, manifest)?))
    }

    /// Counts a new image as a reference to its linked foreign layers, and marks the others as absent.
    pub(super) fn add_foreign_layers(
        &mut self,
        name: &Name,
        image: &ImageRecord,
        manifest: &Manifest,
    ) -> Result<(), StoreError> {
        if !self.meta.counts_foreign_layers() {
            return Ok(());
        }
        for layer in distinct(&manifest.foreign_layers) {
            if self.tables().link(name, &layer)?.is_some() {
                self.add_reference(self.key_of(name)?, &layer, image.provenance)?;
            } else {
                self.overlay.write(ABSENT_LAYERS, digest_pair_key(name, &layer, &image.digest), Some(empty_row()))?;
            }
        }
        Ok(())
    }

    pub(super) fn forget_absent_layers(
        &mut self,
        name: &Name,
        image: &Digest,
        manifest: &Manifest,
    ) -> Result<(), StoreError> {
        let layers = distinct(&manifest.foreign_layers);
        layers.iter().try_for_each(|layer| self.remove(ABSENT_LAYERS, digest_pair_key(name, layer, image)))
    }

    /// Adds a newly linked blob to the repository's images that name it as a foreign layer. Must be called for every
    /// new link.
    pub(super) fn complete_images(&mut self, name: &Name, layer: &Digest) -> Result<(), StoreError> {
        self.count_linked(name, layer)?;
        for digest in self.paired_with(ABSENT_LAYERS, name, layer)? {
            self.remove(ABSENT_LAYERS, digest_pair_key(name, layer, &digest))?;
            if let Some(image) = self.tables().image(name, &digest)? {
                self.add_reference(self.key_of(name)?, layer, image.provenance)?;
                self.count_uses(name, [layer], image.provenance, 1, Some(ImageHint::of(&digest)))?;
                self.replicate_again(name, &image)?;
            }
        }
        Ok(())
    }

    /// Returns whether a link to the blob would add it to a pushed image of the repository.
    pub(super) fn completes_pushed_image(&self, name: &Name, layer: &Digest) -> Result<bool, StoreError> {
        for digest in self.paired_with(ABSENT_LAYERS, name, layer)? {
            if self.tables().image(name, &digest)?.is_some_and(|image| image.provenance == Provenance::Pushed) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Keeps the linked foreign layers, so that a deleted image can be restored with them.
    pub(super) fn retain_foreign_layers(
        &mut self,
        name: &Name,
        image: &Digest,
        manifest: &Manifest,
    ) -> Result<(), StoreError> {
        if !self.meta.counts_foreign_layers() {
            return Ok(());
        }
        for layer in distinct(&manifest.foreign_layers) {
            if self.tables().link(name, &layer)?.is_some() {
                self.overlay.write(RETAINED_LAYERS, digest_pair_key(name, image, &layer), Some(empty_row()))?;
                self.count_restorable(name, &layer, 1)?;
            }
        }
        Ok(())
    }

    /// Returns the foreign layers that are kept for a deleted image.
    pub(super) fn retained_layers(&self, name: &Name, image: &Digest) -> Result<Vec<Digest>, StoreError> {
        self.paired_with(RETAINED_LAYERS, name, image)
    }

    pub(super) fn release_retained_layers(&mut self, name: &Name, image: &Digest) -> Result<(), StoreError> {
        for layer in self.retained_layers(name, image)? {
            self.remove(RETAINED_LAYERS, digest_pair_key(name, image, &layer))?;
            self.count_restorable(name, &layer, -1)?;
        }
        Ok(())
    }

    /// Returns the second digest of each key in `table` that begins with `name` and `first`.
    fn paired_with(&self, table: Table, name: &Name, first: &Digest) -> Result<Vec<Digest>, StoreError> {
        let mut digests = Vec::new();
        self.tables().walk(table, &digest_prefix(name, first), |key| {
            digests.push(read_digest(table, key)?);
            Ok(())
        })?;
        Ok(digests)
    }
}
