//! Finds the children and the attachments of stored images.

use std::collections::BTreeSet;

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name, Tag, Walk};
use flotilla_registry::{document::Destination, image::ImageRecord};

use super::Tables;
use crate::{
    ReplicationState,
    format::{IMAGES, REFERRERS, TAGS, digest_prefix, read_digest, read_tag, repository_prefix},
};

impl Tables<'_> {
    /// Returns the attachments of one image.
    pub(crate) fn attachments(&self, repository: &Name, image: &Digest) -> Result<BTreeSet<Digest>, StoreError> {
        let mut found = BTreeSet::new();
        self.walk(REFERRERS, &digest_prefix(repository, image), |key| {
            found.insert(read_digest(REFERRERS, key)?);
            Ok(())
        })?;
        let start = image.attachment_tag("").to_string().into_bytes();
        self.walk(TAGS, &[repository_prefix(repository).as_slice(), &start].concat(), |rest| {
            let tag = read_tag(TAGS, &[&start, rest].concat())?;
            if self.meta()?.subject_in(&tag).is_some() {
                found.extend(self.tag(repository, &tag)?.map(|record| record.digest));
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns the stored image that an attachment's tag names.
    pub fn subject_of_tag(&self, repository: &Name, tag: &Tag) -> Result<Option<Digest>, StoreError> {
        let Some(start) = self.meta()?.subject_in(tag).map(|subject| subject.key()) else { return Ok(None) };
        let rows = self.scan_prefix(IMAGES, &[repository_prefix(repository).as_slice(), &start].concat(), None, 1)?;
        rows.first().map(|(rest, _)| read_digest(IMAGES, &[&start, &rest[..]].concat())).transpose()
    }

    /// Returns the manifests that a stored index lists. The repository may lack some of them.
    pub fn children(&self, repository: &Name, image: &Digest) -> Result<Vec<Digest>, StoreError> {
        let index = self.image(repository, image)?.filter(|image| image.media_type.is_index());
        let index = index.map_or(Ok(None), |index| self.parsed_manifest(&index))?;
        Ok(index.map(|index| index.child_digests().collect()).unwrap_or_default())
    }

    /// Returns an image, followed by the manifests that it lists at any depth.
    pub fn with_parts(&self, repository: &Name, image: Digest) -> Result<Vec<Digest>, StoreError> {
        let parts = Walk::reach(self.children(repository, &image)?, |part| self.children(repository, part))?;
        Ok([image].into_iter().chain(parts).collect())
    }

    pub fn is_archived(&self, repository: &Name, image: &Digest) -> Result<bool, StoreError> {
        Ok(self.archive(repository, image)?.is_some_and(|record| record.archived))
    }

    pub(crate) fn holds_signatures(&self, repository: &Name, image: &Digest) -> Result<bool, StoreError> {
        let Some(record) = self.image(repository, image)? else { return Ok(false) };
        Ok(self.parsed_manifest(&record)?.is_some_and(|manifest| manifest.holds_signatures()))
    }

    /// Returns an index that is not archived and needs `image`. An index needs all that it lists, except signatures.
    pub fn active_index_of(&self, repository: &Name, image: &Digest) -> Result<Option<Digest>, StoreError> {
        for index in self.parent_lists(repository, image)? {
            if !self.is_archived(repository, &index)? {
                return Ok((!self.holds_signatures(repository, image)?).then_some(index));
            }
        }
        Ok(None)
    }

    /// Returns the indexes that list an image, and the images that it is attached to.
    pub fn above(&self, repository: &Name, image: &ImageRecord) -> Result<Vec<Digest>, StoreError> {
        let mut above = self.parent_lists(repository, &image.digest)?;
        for tag in self.tags_of(repository, &image.digest)? {
            above.extend(self.subject_of_tag(repository, &tag)?);
        }
        above.extend(image.subject);
        Ok(above)
    }

    /// Returns an image's own children and attachments.
    pub fn below(&self, repository: &Name, image: &Digest) -> Result<Vec<Digest>, StoreError> {
        Ok(self.children(repository, image)?.into_iter().chain(self.attachments(repository, image)?).collect())
    }

    /// Returns the images that belong to `image`, directly or not, each with whether it is an attachment. The others
    /// are children of an index. Images that the repository lacks are left out.
    pub fn dependents(&self, repository: &Name, image: &Digest) -> Result<Vec<(Digest, bool)>, StoreError> {
        let (parts, mut found) = (Walk::reach([*image], |index| self.children(repository, index))?, Vec::new());
        let of_stored = |digest: &Digest| {
            self.image(repository, digest)?.map_or(Ok(Vec::new()), |_| self.below(repository, digest))
        };
        for digest in Walk::reach([*image], of_stored)? {
            if digest != *image && self.image(repository, &digest)?.is_some() {
                found.push((digest, !parts.contains(&digest)));
            }
        }
        Ok(found)
    }

    /// Returns the attachments of an image, of its children and of its attachments that are not queued for `region`.
    /// Archived ones are left out.
    pub fn unqueued_attachments(
        &self,
        repository: &Name,
        image: &Digest,
        region: &str,
    ) -> Result<Vec<Digest>, StoreError> {
        let mut unqueued = Vec::new();
        for (digest, is_attachment) in self.dependents(repository, image)? {
            if is_attachment && self.is_unqueued(repository, &digest, region)? {
                unqueued.push(digest);
            }
        }
        Ok(unqueued)
    }

    /// Returns the worst replication state among an image, its children and their attachments. An attachment that is
    /// not queued yet counts as waiting. Returns `None` if the image itself was never queued for `region`.
    pub fn replication_state(
        &self,
        repository: &Name,
        image: &Digest,
        region: &str,
    ) -> Result<Option<ReplicationState>, StoreError> {
        let Some(mut state) = self.valid_replication(repository, image, region)?.map(|own| own.state) else {
            return Ok(None);
        };
        let route = Destination::from_queue_name(region).map(|to| self.route(&to, repository)).transpose()?.flatten();
        // An attachment that came from another registry is not due at a remote, so the image does not wait for it.
        let is_due = |digest: &Digest| -> Result<bool, StoreError> {
            let starts_here = route.as_ref().map_or(Ok(true), |route| self.starts_here(route, repository, digest))?;
            Ok(starts_here && self.is_unqueued(repository, digest, region)?)
        };
        // A signature that is still being written is due as well.
        let mut is_being_signed = self.is_being_signed(repository, image)?;
        for (digest, is_attachment) in self.dependents(repository, image)? {
            is_being_signed |= self.is_being_signed(repository, &digest)?;
            state = match (state, self.valid_replication(repository, &digest, region)?.map(|record| record.state)) {
                (ReplicationState::Failed(_), _) => break,
                (_, Some(other)) if other != ReplicationState::Complete => other,
                (_, None) if is_attachment && is_due(&digest)? => ReplicationState::Waiting,
                _ => state,
            };
        }
        Ok(Some(if is_being_signed && state == ReplicationState::Complete { ReplicationState::Waiting } else { state }))
    }

    pub(crate) fn is_unqueued(&self, repository: &Name, image: &Digest, region: &str) -> Result<bool, StoreError> {
        Ok(self.valid_replication(repository, image, region)?.is_none() && !self.is_archived(repository, image)?)
    }
}
