//! The migration to level 11, which reads every manifest once. It repairs two omissions of earlier levels:
//! - An image did not count as a reference to its foreign layers, which were not replicated either.
//! - An image was replicated without its older attachments.

use flotilla_base::store::{PAGE_ROWS, StoreError};
use flotilla_oci::Name;

use super::Applier;
use crate::format::{DELETED_IMAGES, IMAGES, read_digest};

impl Applier<'_, '_> {
    pub(super) fn migrate_to_level_11(&mut self) -> Result<(), StoreError> {
        let mut after: Option<Name> = None;
        loop {
            let page = self.tables().repositories(after.as_ref(), PAGE_ROWS)?;
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.name.clone());
            for repository in &page {
                self.migrate_images(&repository.name)?;
            }
        }
    }

    fn migrate_images(&mut self, name: &Name) -> Result<(), StoreError> {
        self.each_row(IMAGES, name, |applier, _, rest| {
            let Some(image) = applier.tables().image(name, &read_digest(IMAGES, rest)?)? else { return Ok(()) };
            let manifest = applier.stored_manifest(&image)?;
            applier.add_foreign_layers(name, &image, &manifest)?;
            if applier.tables().blobs_of(name, &manifest)?.len() > manifest.blobs.len() {
                applier.replicate_again(name, &image)?;
            }
            applier.replicate_attachments(name, &image.digest)
        })?;
        self.each_row(DELETED_IMAGES, name, |applier, _, rest| {
            let digest = read_digest(DELETED_IMAGES, rest)?;
            let Some(deleted) = applier.tables().deleted_image(name, &digest)? else { return Ok(()) };
            let manifest = applier.stored_manifest(&deleted.image)?;
            applier.retain_foreign_layers(name, &digest, &manifest)
        })
    }
}
