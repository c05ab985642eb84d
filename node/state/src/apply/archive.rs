//! Moves images into the archive, which hides them from pulls, and out of it.
//!
//! Invariant from level 28 on: an active index needs no archived image. So an index takes its parts out of the archive
//! whenever it is restored, pushed or imported, and they cannot return there before it. An index needs all that it
//! lists, except signatures.
//!
//! A signature opens gates, and any reader can cause an import. So a signature returns only when a writer asks for it
//! or for its image.

use flotilla_base::store::{PAGE_ROWS, StoreError};
use flotilla_oci::{Digest, Name, Walk};
use flotilla_registry::{Refusal, event::EventKind, image::ImageRecord};

use super::{Applier, OpError};
use crate::{
    ArchiveRecord, Outcome,
    format::{ARCHIVED_IMAGES, digest_key, read_digest_key},
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Move {
    In,
    /// The image counts as new for lifecycle policies.
    Out,
    /// The image keeps its age, because it only follows another one.
    OutAsPart,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Signatures {
    Follow,
    Stay,
}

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
            self.change_storage_class(name, image, Move::In)?;
        }
        Ok(Outcome::Done)
    }

    /// Takes an image out of the archive, with its children and the attachments that went there with one of them.
    pub(super) fn unarchive(&mut self, name: &Name, image: &Digest) -> Result<(), StoreError> {
        let is_whole = self.meta.restores_whole_images();
        let mut parts = if is_whole { self.needed_children(name, image)? } else { Vec::new() };
        if self.is_archived(name, image)?
            && let Some(record) = self.tables().image(name, image)?
        {
            if is_whole {
                parts.extend(self.archived_along(name, image)?);
            }
            self.change_storage_class(name, record, Move::Out)?;
        }
        self.unarchive_as_parts(name, parts, Signatures::Follow)
    }

    fn unarchive_as_parts(
        &mut self,
        name: &Name,
        parts: Vec<Digest>,
        signatures: Signatures,
    ) -> Result<(), StoreError> {
        let mut walk = Walk::new(parts);
        while let Some(part) = walk.next() {
            // The walk ends at an active part, whose own children are active.
            if self.is_archived(name, &part)?
                && (signatures == Signatures::Follow || !self.tables().holds_signatures(name, &part)?)
                && let Some(record) = self.tables().image(name, &part)?
            {
                walk.follow(self.needed_children(name, &part)?);
                walk.follow(self.archived_along(name, &part)?);
                self.change_storage_class(name, record, Move::OutAsPart)?;
            }
        }
        Ok(())
    }

    /// Takes the parts of an active index out of the archive. Call it when an index is imported.
    pub(super) fn unarchive_parts(&mut self, name: &Name, index: &Digest) -> Result<(), StoreError> {
        if self.meta.restores_whole_images() && !self.is_archived(name, index)? {
            self.unarchive_as_parts(name, self.needed_children(name, index)?, Signatures::Stay)?;
        }
        Ok(())
    }

    /// Ends the archiving of an image that is being deleted. While it can be restored, the time of its archiving stays.
    pub(super) fn forget_archiving(&mut self, name: &Name, image: &Digest) -> Result<(), StoreError> {
        match self.tables().archive(name, image)?.filter(|it| it.archived && self.meta.restores_whole_images()) {
            Some(record) if self.tables().deleted_image(name, image)?.is_some() => {
                self.put(ARCHIVED_IMAGES, digest_key(name, image), &ArchiveRecord { archived: false, ..record })
            }
            _ => self.remove(ARCHIVED_IMAGES, digest_key(name, image)),
        }
    }

    /// Takes the parts of a deleted image out of the archive, once that image is back.
    pub(super) fn unarchive_undeleted(&mut self, name: &Name, image: &Digest) -> Result<(), StoreError> {
        if !self.meta.restores_whole_images() {
            return Ok(());
        }
        let mut parts = self.needed_children(name, image)?;
        if self.tables().archive(name, image)?.is_some() {
            parts.extend(self.archived_along(name, image)?);
        }
        self.unarchive_as_parts(name, parts, Signatures::Follow)
    }

    /// Completes the indexes that earlier levels have restored without their children.
    pub(super) fn migrate_to_level_28(&mut self) -> Result<(), StoreError> {
        self.unarchive_for_each_record(|this, name, image| {
            Ok(Vec::from_iter(this.has_active_index(name, image)?.then_some(*image)))
        })
    }

    /// Completes the images that levels below 28 have restored without their attachments.
    pub(super) fn migrate_to_level_29(&mut self) -> Result<(), StoreError> {
        self.unarchive_for_each_record(|this, name, image| {
            let (tables, mut left) = (this.tables(), Vec::new());
            let Some(record) = tables.archive(name, image)?.filter(|it| !it.archived) else { return Ok(left) };
            for attachment in tables.image(name, image)?.map_or(Ok(Vec::new()), |_| this.archived_along(name, image))? {
                if tables.archive(name, &attachment)?.is_some_and(|it| it.archived_at < record.activated_at) {
                    left.push(attachment);
                }
            }
            Ok(left)
        })
    }

    /// Restores what `parts` returns for each image that was ever archived, except signatures.
    fn unarchive_for_each_record(
        &mut self,
        parts: impl Fn(&Self, &Name, &Digest) -> Result<Vec<Digest>, StoreError>,
    ) -> Result<(), StoreError> {
        let mut after = None;
        loop {
            let mut page = self.tables().scan_prefix(ARCHIVED_IMAGES, &[], after.as_deref(), PAGE_ROWS)?;
            for (key, _) in &page {
                let (name, image) = read_digest_key(ARCHIVED_IMAGES, key)?;
                self.unarchive_as_parts(&name, parts(self, &name, &image)?, Signatures::Stay)?;
            }
            let Some((last, _)) = page.pop() else { return Ok(()) };
            after = Some(last);
        }
    }

    pub(super) fn is_archived(&self, name: &Name, digest: &Digest) -> Result<bool, StoreError> {
        self.tables().is_archived(name, digest)
    }

    /// Returns whether an index keeps the image out of the archive.
    pub(super) fn has_active_index(&self, name: &Name, image: &Digest) -> Result<bool, StoreError> {
        Ok(self.meta.restores_whole_images() && self.tables().active_index_of(name, image)?.is_some())
    }

    /// Returns the archived images that an index needs.
    fn needed_children(&self, name: &Name, index: &Digest) -> Result<Vec<Digest>, StoreError> {
        let mut needed = Vec::new();
        for child in self.tables().children(name, index)? {
            if self.is_archived(name, &child)? && !self.tables().holds_signatures(name, &child)? {
                needed.push(child);
            }
        }
        Ok(needed)
    }

    fn change_storage_class(&mut self, name: &Name, image: ImageRecord, to: Move) -> Result<(), StoreError> {
        let (digest, now) = (&image.digest, Some(self.meta.time));
        let stored = self.tables().archive(name, digest)?.unwrap_or_default();
        let archived = to == Move::In;
        let record = match to {
            Move::In => ArchiveRecord { archived, archived_at: now, ..stored },
            Move::Out => ArchiveRecord { archived, activated_at: now, ..stored },
            Move::OutAsPart => ArchiveRecord { archived, ..stored },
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
            if self.tables().holds_signatures(name, &digest)? && !self.tables().holds_signatures(name, image)? {
                self.unarchive(name, &digest)?;
            }
        }
        Ok(())
    }
}
