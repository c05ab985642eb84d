//! Lists, describes, deletes, restores and archives the images of a repository.

mod names;

use std::sync::Arc;

use bytes::Bytes;
use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, MediaType, Name, Reference, Tag, Walk};
use flotilla_registry::{
    Refusal,
    cache_rule::Target,
    image::{ImageId, ImageRecord},
};
use flotilla_runtime::Published;
use flotilla_state::{
    ArchiveRecord, DeletedImage, ImageDeletion, ImageRows, MAX_LIFECYCLE_IMAGES, Op, Outcome, Tables, View,
};

use crate::{Parts, Permit, Proposer, Pull, PullCounter, ServiceError, servable::Servable};

/// Number of images that a listing reads before it lets other tasks run.
const PAGE_SIZE: usize = 128;

pub struct Images {
    pub(crate) view: Published<View>,
    pub(crate) proposer: Proposer,
    pub(crate) servable: Arc<Servable>,
    pub(crate) pull: Arc<Pull>,
    counter: Arc<PullCounter>,
}

/// An image with the tags that point to it.
#[derive(Clone, Debug)]
pub struct ImageView {
    pub record: ImageRecord,
    pub tags: Vec<Tag>,
    pub archive: ArchiveRecord,
}

/// A filter for image listings. A field that is `None` matches all images.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImageFilter {
    pub tagged: Option<bool>,
    pub archived: Option<bool>,
}

impl ImageFilter {
    pub fn passes(&self, image: &ImageView) -> bool {
        self.tagged.is_none_or(|tagged| tagged != image.tags.is_empty())
            && self.archived.is_none_or(|archived| archived == image.archive.archived)
    }
}

/// A manifest as BatchGetImage returns it.
#[derive(Clone, Debug)]
pub struct ImageManifest {
    pub digest: Digest,
    pub media_type: MediaType,
    pub manifest: Bytes,
}

/// The result of restoring a deleted image.
#[derive(Clone, Debug)]
pub struct RestoredImage {
    /// The tags that point to the restored image.
    pub tags: Vec<Tag>,
    /// The image's digest, followed by those of the child images that were restored with it.
    pub digests: Vec<Digest>,
}

impl Images {
    pub(crate) fn new(
        parts: &Parts,
        proposer: Proposer,
        servable: Arc<Servable>,
        pull: Arc<Pull>,
        counter: Arc<PullCounter>,
    ) -> Self {
        Self { view: parts.view.clone(), proposer, servable, pull, counter }
    }

    /// Lists at most `limit` images that pass `filter`, in digest order, starting after `after`. If there are more,
    /// also returns the digest to continue from.
    ///
    /// # Errors
    /// `Refused(NoRepository)` if the repository does not exist.
    pub async fn list(
        &self,
        _: Permit<'_>,
        repository: &Name,
        filter: ImageFilter,
        after: Option<&Digest>,
        limit: usize,
    ) -> Result<(Vec<ImageView>, Option<Digest>), ServiceError> {
        self.proposer.find_repository(&self.view, repository).await?;
        let view = self.view.load();
        let tables = view.tables();
        let mut found: Vec<ImageView> = Vec::new();
        let mut after = after.copied();
        loop {
            let page = tables.image_rows(repository, after.as_ref(), PAGE_SIZE)?;
            let Some(last) = page.last().map(|image| image.record.digest) else { return Ok((found, None)) };
            for ImageRows { record, tags, archive, .. } in page {
                let image = ImageView { record, tags, archive };
                if filter.passes(&image) {
                    if found.len() == limit {
                        let next = found.last().map(|image| image.record.digest);
                        return Ok((found, next));
                    }
                    found.push(image);
                }
            }
            after = Some(last);
            tokio::task::yield_now().await;
        }
    }

    /// Looks up the images in `ids`, and returns them in the same order, without duplicates.
    ///
    /// # Errors
    /// - `Refused(NoRepository)` if the repository does not exist.
    /// - `Refused(NoImage)` if an image does not exist, or if an id has a tag and a digest that name different images.
    pub async fn describe(
        &self,
        _: Permit<'_>,
        repository: &Name,
        ids: &[ImageId],
    ) -> Result<Vec<ImageView>, ServiceError> {
        self.proposer.find_repository(&self.view, repository).await?;
        let find_image = |id: &ImageId| lookup(&self.view.load().tables(), repository, id);
        let mut found: Vec<ImageView> = Vec::with_capacity(ids.len());
        for id in ids {
            let mut image = find_image(id)?;
            if image.is_none() {
                self.proposer.barrier().await?;
                image = find_image(id)?;
            }
            let image = image.ok_or_else(|| no_image(repository, id))?;
            if found.iter().all(|other| other.record.digest != image.record.digest) {
                found.push(image);
            }
        }
        Ok(found)
    }

    /// Pulls one image of the target's repository, importing it through the cache rule if it is not stored.
    ///
    /// # Errors
    /// - `Invalid` if `id` has neither a tag nor a digest.
    /// - `Refused(NoImage)` if its tag and digest name different images.
    /// - Any error of [`Pull::manifest`].
    pub async fn get(&self, permit: Permit<'_>, target: &Target, id: &ImageId) -> Result<ImageManifest, ServiceError> {
        let reference = match (&id.tag, &id.digest) {
            (Some(tag), _) => Reference::Tag(tag.clone()),
            (None, Some(digest)) => Reference::Digest(*digest),
            (None, None) => {
                let why = "both tag and digest cannot be null".to_owned();
                return Err(ServiceError::Invalid { member: "imageIds", why });
            }
        };
        let served = self.pull.manifest(permit, target, &reference).await?;
        if id.digest.is_some_and(|digest| digest != served.digest) {
            return Err(no_image(&target.repository, id));
        }
        self.counter.count(&target.repository, &served.media_type);
        if let Some(counter) = self.counter.traffic.served_bytes(target) {
            counter.inc_by(served.bytes.len() as u64);
        }
        Ok(ImageManifest { digest: served.digest, media_type: served.media_type, manifest: served.bytes })
    }

    /// Deletes images, and returns one result for each of `ids`, in the same order.
    ///
    /// # Errors
    /// `Refused(NoRepository)` if the repository does not exist. A problem with a single id is reported in that id's
    /// result instead.
    pub async fn delete(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        ids: Vec<ImageId>,
    ) -> Result<Vec<ImageDeletion>, ServiceError> {
        match self.proposer.propose(permit, Op::DeleteImages { repository: repository.clone(), images: ids }).await? {
            Outcome::ImagesDeleted(deletions) => Ok(deletions),
            _ => Err(ServiceError::Unexpected("DeleteImages")),
        }
    }

    /// Deletes a tag or manifest as the OCI distribution API does.
    ///
    /// This differs from [`Images::delete`] only for an image that an index lists. `delete` refuses to remove such an
    /// image's last tag. This function removes the tag, provided that the level is at least 6.
    ///
    /// # Errors
    /// `Refused(NoRepository)` if the repository does not exist.
    pub async fn delete_reference(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        reference: &Reference,
    ) -> Result<ImageDeletion, ServiceError> {
        let repository = repository.clone();
        let op = match reference.clone() {
            Reference::Tag(tag) if self.view.load().meta.knows_delete_tag() => Op::DeleteTag { repository, tag },
            Reference::Tag(tag) => {
                Op::DeleteImages { repository, images: vec![ImageId { digest: None, tag: Some(tag) }] }
            }
            Reference::Digest(digest) => {
                Op::DeleteImages { repository, images: vec![ImageId { digest: Some(digest), tag: None }] }
            }
        };
        self.delete_one(permit, op).await
    }

    pub(super) async fn delete_one(&self, permit: Permit<'_>, op: Op) -> Result<ImageDeletion, ServiceError> {
        let Outcome::ImagesDeleted(mut deletions) = self.proposer.propose(permit, op).await? else {
            return Err(ServiceError::Unexpected("a deletion"));
        };
        deletions.pop().ok_or(ServiceError::Unexpected("a deletion"))
    }

    /// Lists at most `limit` deleted images that can still be restored, in digest order, starting after `after`.
    ///
    /// # Errors
    /// `Refused(NoRepository)` if the repository does not exist.
    pub async fn deleted(
        &self,
        _: Permit<'_>,
        repository: &Name,
        after: Option<&Digest>,
        limit: usize,
    ) -> Result<Vec<DeletedImage>, ServiceError> {
        self.proposer.find_repository(&self.view, repository).await?;
        let deleted = self.view.load().tables().deleted_images(repository, after, limit)?;
        Ok(deleted)
    }

    /// Restores a deleted image and gives it `tag`. Without `tag`, the image gets its former tags back, unless they are
    /// in use again.
    ///
    /// # Errors
    /// - `Refused(NoRepository)` if the repository does not exist.
    /// - `Refused(NoImage)` if the image cannot be restored.
    /// - `Refused(Unlinked)` if something that the image references cannot be restored, or cannot be read now.
    /// - `Refused(FrozenTag)` if `tag` already exists and is immutable.
    /// - `Blocked` if an operator has blocked the image or tag.
    /// - `Push` if its blobs cannot get their second copies, or with `dr.sync` cannot reach the recovery regions.
    pub async fn restore(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        digest: &Digest,
        tag: Option<Tag>,
    ) -> Result<RestoredImage, ServiceError> {
        self.servable.check_manifest(repository, tag.as_ref(), Some(digest)).await?;
        // Another node may have just deleted the image.
        self.proposer.barrier().await?;
        Box::pin(self.servable.secure_returning(repository, digest)).await?;
        let early = self.restore_excess(permit, repository, digest).await?;
        let op = Op::RestoreImage { repository: repository.clone(), digest: *digest, tag };
        match self.proposer.propose(permit, op).await? {
            Outcome::Blobs(mut digests) => {
                digests.extend(early);
                let tags = self.view.load().tables().tags_of(repository, digest)?;
                Ok(RestoredImage { tags, digests })
            }
            _ => Err(ServiceError::Unexpected("RestoreImage")),
        }
    }

    /// Restores those images below a deleted index that do not fit into the index's own change, and returns them.
    async fn restore_excess(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        index: &Digest,
    ) -> Result<Vec<Digest>, ServiceError> {
        let (view, mut walk) = (self.view.load(), Walk::new([*index]));
        while let Some(digest) = walk.next() {
            if let Some(deleted) = view.tables().deleted_image(repository, &digest)?
                && let Some(manifest) = view.tables().parsed_manifest(&deleted.image)?
            {
                walk.descend(digest, &manifest);
            }
        }
        let mut excess = walk.children_first().concat();
        excess.truncate(excess.len().saturating_sub(MAX_LIFECYCLE_IMAGES));
        for digest in &excess {
            self.proposer
                .propose_without_key(
                    permit,
                    Op::RestoreImage { repository: repository.clone(), digest: *digest, tag: None },
                )
                .await?;
        }
        Ok(excess)
    }

    /// Archives or unarchives an image, and returns its new state. An archived image cannot be pulled.
    ///
    /// # Errors
    /// `Refused` if the repository or the image does not exist. Archiving fails with `NotNow` if the image is part of
    /// an index that is still active. Unarchiving fails like [`Self::restore`] if a layer cannot be read.
    pub async fn set_archived(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        id: &ImageId,
        archived: bool,
    ) -> Result<ImageView, ServiceError> {
        let mut found = self.describe(permit, repository, std::slice::from_ref(id)).await?;
        let image = found.pop().ok_or(ServiceError::Unexpected("describe"))?;
        let digest = image.record.digest;
        if archived && let Some(index) = self.view.load().tables().active_index_of(repository, &digest)? {
            return Err(ServiceError::NotNow(format!("{digest} is a part of {index}: archive that first")));
        }
        if !archived {
            Box::pin(self.servable.secure_returning(repository, &digest)).await?;
        }
        let op = Op::ArchiveImage { repository: repository.clone(), digest, archived };
        self.proposer.propose(permit, op).await?;
        let view = self.view.load();
        Ok(view_of(&view.tables(), repository, image.record)?)
    }
}

fn no_image(repository: &Name, id: &ImageId) -> ServiceError {
    Refusal::NoImage { repository: repository.clone(), digest: id.digest, tag: id.tag.clone() }.into()
}

/// Returns the image that `id` identifies. Returns `None` if there is none, or if the tag and digest in `id` disagree.
fn lookup(tables: &Tables<'_>, repository: &Name, id: &ImageId) -> Result<Option<ImageView>, ServiceError> {
    let named = match &id.tag {
        Some(tag) => match tables.tag(repository, tag)? {
            Some(record) => Some(record.digest),
            None => return Ok(None),
        },
        None => None,
    };
    let digest = match (named, id.digest) {
        (Some(named), Some(requested)) if named != requested => return Ok(None),
        (Some(digest), _) | (None, Some(digest)) => digest,
        (None, None) => return Ok(None),
    };
    let Some(record) = tables.image(repository, &digest)? else { return Ok(None) };
    Ok(Some(view_of(tables, repository, record)?))
}

fn view_of(tables: &Tables<'_>, repository: &Name, record: ImageRecord) -> Result<ImageView, StoreError> {
    let tags = tables.tags_of(repository, &record.digest)?;
    let archive = tables.archive(repository, &record.digest)?.unwrap_or_default();
    Ok(ImageView { record, tags, archive })
}
