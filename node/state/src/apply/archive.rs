//! Moves images into the archive, which hides them from pulls, and out of it.
//!
//! Invariant from level 28 on: an active index lists no archived image. So an index takes its parts out of the archive
//! whenever it is restored, pushed or imported, and they cannot return there before it.

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name, Walk};
use flotilla_registry::{Refusal, event::EventKind, image::ImageRecord};

use super::{Applier, OpError};
use crate::{
    ArchiveRecord, Outcome,
    format::{ARCHIVED_IMAGES, digest_key},
};

impl Applier<'_, '_> {
    pub(super) fn archive_image(&mut self, name: &Name, digest: &Digest, archived: bool) -> Result<Outcome, OpError> {
        if self.tables().repository(name)?.is_none() {
            return Err(Refusal::NoRepository(name.clone()).into());
        }
        let Some(image) = self.tables().image(name, digest)? else {
            return Err(Refusal::NoImage { repository: name.clone(), digest: Some(*digest), tag: None }.into());
        };
        if !archived {
            self.unarchive(name, digest)?;
        } else if !self.is_archived(name, digest)? {
            if self.has_active_index(name, digest)? {
                return Err(Refusal::Moved.into());
            }
            self.change_storage_class(name, image, true)?;
        }
        Ok(Outcome::Done)
    }

    /// Takes an image out of the archive, with its children and the attachments that went there with one of them.
    pub(super) fn unarchive(&mut self, name: &Name, image: &Digest) -> Result<(), StoreError> {
        let (mut walk, is_whole) = (Walk::new([*image]), self.meta.restores_whole_images());
        if is_whole {
            walk.follow(self.tables().children(name, image)?);
        }
        while let Some(part) = walk.next() {
            // The walk ends at an active part, whose own children are active.
            if self.is_archived(name, &part)?
                && let Some(record) = self.tables().image(name, &part)?
            {
                if is_whole {
                    walk.follow(self.tables().children(name, &part)?);
                    walk.follow(self.archived_along(name, &part)?);
                }
                self.change_storage_class(name, record, false)?;
            }
        }
        Ok(())
    }

    /// Takes the parts of an active index out of the archive. Call it when an index arrives other than by a push.
    pub(super) fn unarchive_parts(&mut self, name: &Name, index: &Digest) -> Result<(), StoreError> {
        if self.meta.restores_whole_images() && !self.is_archived(name, index)? {
            self.unarchive(name, index)?;
        }
        Ok(())
    }

    pub(super) fn is_archived(&self, name: &Name, digest: &Digest) -> Result<bool, StoreError> {
        Ok(self.tables().archive(name, digest)?.is_some_and(|record| record.archived))
    }

    /// Returns whether an index keeps the image out of the archive.
    pub(super) fn has_active_index(&self, name: &Name, image: &Digest) -> Result<bool, StoreError> {
        if self.meta.restores_whole_images() {
            for index in self.tables().parent_lists(name, image)? {
                if !self.is_archived(name, &index)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn change_storage_class(&mut self, name: &Name, image: ImageRecord, archived: bool) -> Result<(), StoreError> {
        let (digest, now) = (&image.digest, Some(self.meta.time));
        let stored = self.tables().archive(name, digest)?.unwrap_or_default();
        let record = match archived {
            true => ArchiveRecord { archived, archived_at: now, ..stored },
            false => ArchiveRecord { archived, activated_at: now, ..stored },
        };
        self.put(ARCHIVED_IMAGES, digest_key(name, digest), &record)?;
        if !archived {
            let manifest = self.stored_manifest(&image)?;
            self.replicate(name, digest, &manifest)?;
            self.send_restored(name, digest)?;
            self.unarchive_signatures(name, digest)?;
        }
        self.emit(EventKind::StorageClass {
            repository: name.clone(),
            digest: *digest,
            archived,
            media_type: image.media_type,
            artifact_type: image.artifact_type,
        })?;
        self.scan_on_push(name, digest)
    }

    /// Returns the attachments that went into the archive with their image or later. Earlier ones are there on purpose.
    fn archived_along(&self, name: &Name, image: &Digest) -> Result<Vec<Digest>, StoreError> {
        let since = self.tables().archive(name, image)?.and_then(|record| record.archived_at);
        let mut found = Vec::new();
        for digest in self.tables().attachments(name, image)? {
            if self.tables().archive(name, &digest)?.is_some_and(|it| it.archived && it.archived_at >= since) {
                found.push(digest);
            }
        }
        Ok(found)
    }

    /// Restores what earlier levels restored with an image: only its signatures.
    fn unarchive_signatures(&mut self, name: &Name, image: &Digest) -> Result<(), StoreError> {
        if !self.meta.signs_images() || self.meta.restores_whole_images() {
            return Ok(());
        }
        for digest in self.archived_along(name, image)? {
            // A signature of a signature stays, which keeps the depth of this recursion at two.
            if self.holds_signatures(name, &digest)? && !self.holds_signatures(name, image)? {
                self.unarchive(name, &digest)?;
            }
        }
        Ok(())
    }

    fn holds_signatures(&self, name: &Name, digest: &Digest) -> Result<bool, StoreError> {
        let Some(record) = self.tables().image(name, digest)? else { return Ok(false) };
        Ok(self.stored_manifest(&record)?.holds_signatures())
    }
}
