//! Deletes images and tags, one by one in the order of the request. An image takes along the signatures that follow it.

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_registry::{
    Refusal,
    access::PrincipalArn,
    event::{EventKind, ImageAction},
    image::ImageId,
    replica::Removal,
};

use super::{Applier, OpError};
use crate::{
    DeletionCause, ImageDeletion, Outcome,
    format::{DELETIONS, TAGS, TAGS_BY_DIGEST, deletions_key, digest_tag_key, tag_key},
};

/// The registries that a deletion affects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    Here,
    /// The deletion also follows to the remotes whose rules ask for it.
    Remotes(DeletionCause),
}

impl Applier<'_, '_> {
    pub(super) fn delete_images(&mut self, repository: Name, images: Vec<ImageId>) -> Result<Outcome, OpError> {
        if self.tables().repository(&repository)?.is_none() {
            return Err(Refusal::NoRepository(repository).into());
        }
        let reach = self.reach()?;
        // Signatures that follow an image go first. After that image, they would be reported as not found.
        let mut order = Vec::new();
        for (at, image) in images.iter().enumerate() {
            order.push((!self.names_following_signature(&repository, image)?, at));
        }
        order.sort_unstable();
        let mut results = vec![ImageDeletion::NotFound; images.len()];
        for (_, at) in order {
            results[at] = match (&images[at].digest, &images[at].tag) {
                (None, None) => ImageDeletion::MissingDigestAndTag,
                (digest, Some(tag)) => self.delete_by_tag(&repository, digest.as_ref(), tag, reach)?,
                (Some(digest), None) => self.delete_by_digest(&repository, digest, reach)?,
            };
        }
        Ok(Outcome::ImagesDeleted(results))
    }

    fn names_following_signature(&self, name: &Name, id: &ImageId) -> Result<bool, StoreError> {
        let tagged = id.tag.as_ref().map(|tag| self.tables().tag(name, tag)).transpose()?.flatten();
        let Some(digest) = tagged.map(|tag| tag.digest).or(id.digest) else { return Ok(false) };
        Ok(self.followed_image(name, &digest)?.is_some())
    }

    pub(super) fn delete_tag(&mut self, repository: Name, tag: Tag) -> Result<Outcome, OpError> {
        // Another cluster names the images that it deletes, so the loss of its tag must not take one along.
        let keeps_image = self.meta.compares_remotes() && self.is_by_other_account()?;
        match self.tables().tag(&repository, &tag)? {
            Some(stored) if keeps_image || self.tables().is_child(&repository, &stored.digest)? => {
                Ok(Outcome::ImagesDeleted(vec![self.untag(&repository, stored.digest, &tag, self.reach()?)?]))
            }
            _ => self.delete_images(repository, vec![ImageId { digest: None, tag: Some(tag) }]),
        }
    }

    /// Repeats another cluster's deletion. A push may have come between the proposer's check and this entry.
    pub(super) fn follow_deletion(
        &mut self,
        repository: Name,
        reference: Reference,
        account: &str,
        removal: Removal,
    ) -> Result<Outcome, OpError> {
        if self.tables().spares(&repository, &reference, account, removal)?.is_some() {
            return Err(Refusal::Moved.into());
        }
        match reference {
            Reference::Tag(tag) => self.delete_tag(repository, tag),
            Reference::Digest(digest) => {
                self.delete_images(repository, vec![ImageId { digest: Some(digest), tag: None }])
            }
        }
    }

    /// Returns the reach of a requested deletion. A node deletes only to clear its cache, or to empty a repository that
    /// is being deleted. Neither follows to remotes, and nor does a deletion that came from one.
    fn reach(&self) -> Result<Reach, StoreError> {
        let stays_here = self.by == PrincipalArn::system() || self.is_by_other_account()?;
        Ok(if stays_here { Reach::Here } else { Reach::Remotes(DeletionCause::Request) })
    }

    /// Deletes a tag. Deleting an image's last tag deletes the image too. If a manifest list refers to that image,
    /// nothing is deleted, not even the tag.
    fn delete_by_tag(
        &mut self,
        name: &Name,
        expected: Option<&Digest>,
        tag: &Tag,
        reach: Reach,
    ) -> Result<ImageDeletion, OpError> {
        let Some(stored) = self.tables().tag(name, tag)? else { return Ok(ImageDeletion::NotFound) };
        let digest = stored.digest;
        if expected.is_some_and(|expected| *expected != digest) {
            return Ok(ImageDeletion::TagDoesNotMatchDigest);
        }
        let is_last = self.tables().tags_of(name, &digest)?.len() <= 1;
        if is_last {
            let reach = match reach {
                Reach::Remotes(_) if self.meta.guards_following_deletions() => Reach::Remotes(DeletionCause::LastTag),
                reach => reach,
            };
            return self.delete_by_digest(name, &digest, reach);
        }
        self.untag(name, digest, tag, reach)
    }

    fn untag(&mut self, name: &Name, digest: Digest, tag: &Tag, reach: Reach) -> Result<ImageDeletion, OpError> {
        self.send_deletion(name, &digest, std::slice::from_ref(tag), false, reach)?;
        self.remove_tag(name, &digest, tag)?;
        self.emit_deletion(name, &digest, Some(tag))?;
        Ok(ImageDeletion::Deleted { digest, tags: vec![tag.clone()] })
    }

    pub(super) fn delete_by_digest(
        &mut self,
        name: &Name,
        digest: &Digest,
        reach: Reach,
    ) -> Result<ImageDeletion, OpError> {
        let signatures = self.tables().following_signatures(name, digest)?;
        let deletion = self.delete_alone(name, digest, reach)?;
        if matches!(deletion, ImageDeletion::Deleted { .. }) {
            // An image that stays at a remote must stay signed there.
            let reach = match reach {
                Reach::Remotes(DeletionCause::LastTag) => Reach::Remotes(DeletionCause::Expiry),
                reach => reach,
            };
            for signature in &signatures {
                self.delete_alone(name, signature, reach)?;
            }
        }
        Ok(deletion)
    }

    fn delete_alone(&mut self, name: &Name, digest: &Digest, reach: Reach) -> Result<ImageDeletion, OpError> {
        if self.tables().image(name, digest)?.is_none() {
            return Ok(ImageDeletion::NotFound);
        }
        if !self.tables().parent_lists(name, digest)?.is_empty() {
            return Ok(ImageDeletion::ReferencedByList);
        }
        let tags = self.tables().tags_of(name, digest)?;
        self.send_deletion(name, digest, &tags, true, reach)?;
        self.retain_deleted(name, digest, &tags)?;
        for tag in &tags {
            self.remove_tag(name, digest, tag)?;
            self.emit_deletion(name, digest, Some(tag))?;
        }
        if tags.is_empty() {
            self.emit_deletion(name, digest, None)?;
        }
        self.forget_image(name, digest)?;
        Ok(ImageDeletion::Deleted { digest: *digest, tags })
    }

    fn remove_tag(&mut self, name: &Name, digest: &Digest, tag: &Tag) -> Result<(), OpError> {
        self.remove(TAGS, tag_key(name, tag))?;
        self.forget_tag_origin(name, tag)?;
        self.remove(TAGS_BY_DIGEST, digest_tag_key(name, digest, tag))?;
        self.count_deletion(name, tag)?;
        Ok(())
    }

    pub(super) fn emit_deletion(&mut self, name: &Name, digest: &Digest, tag: Option<&Tag>) -> Result<(), StoreError> {
        let image = self.tables().image(name, digest)?;
        self.emit(EventKind::Image {
            action: ImageAction::Delete,
            repository: name.clone(),
            digest: *digest,
            tag: tag.cloned(),
            media_type: image.as_ref().map(|image| image.media_type.clone()),
            artifact_type: image.as_ref().and_then(|image| image.artifact_type.clone()),
            is_referrer: image.is_some_and(|image| image.subject.is_some()),
        })
    }

    /// Increments the tag's deletion counter. Must be called for every deleted tag.
    ///
    /// The counter keeps a slow pull from bringing back a deleted tag. If the counter changes while the tag is being
    /// fetched from its upstream, the result is not stored (invariant 16 in `docs/invariants.md`).
    pub(super) fn count_deletion(&mut self, name: &Name, tag: &Tag) -> Result<(), StoreError> {
        let counted = self.tables().deletions(name, tag)?.saturating_add(1);
        self.put(DELETIONS, deletions_key(name, tag), &counted)
    }
}
