//! The result of evaluating a repository's lifecycle policy, as it is proposed to the log.

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::image::ImageRecord;
use serde::{Deserialize, Serialize};

use crate::{Meta, Tables};

/// Maximum number of images that one operation expires or archives.
pub const MAX_LIFECYCLE_IMAGES: usize = 200;

/// One batch of a lifecycle run. It has no images if the run found nothing to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LifecycleRun {
    pub repository: Name,
    pub incarnation: u64,
    /// The [`policy_hash`] of the evaluated policy. The run is refused if the policy has changed.
    pub policy: [u8; 32],
    /// The selected images, at most [`MAX_LIFECYCLE_IMAGES`].
    pub images: Vec<DueImage>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DueImage {
    pub digest: Digest,
    /// The image's [`Tables::due_hash`] when it was proposed. If that has changed since, the image is left alone.
    pub hash: [u8; 32],
    /// Whether to archive the image instead of deleting it.
    pub archive: bool,
}

pub fn policy_hash(text: &str) -> [u8; 32] {
    *blake3::hash(text.as_bytes()).as_bytes()
}

impl Tables<'_> {
    /// Hashes all that spares an image if it changes during a lifecycle run: its tags, its push, its place in the
    /// archive, and whether the images that it belongs to are stored and active.
    pub fn due_hash(&self, meta: &Meta, name: &Name, image: &ImageRecord) -> Result<[u8; 32], StoreError> {
        let mut hasher = blake3::Hasher::new();
        for tag in self.tags_of(name, &image.digest)? {
            hasher.update(tag.as_str().as_bytes()).update(b"\n");
        }
        if meta.spares_changed_images() {
            let archived_at = self.archive(name, &image.digest)?.filter(|it| it.archived).and_then(|it| it.archived_at);
            for time in [Some(image.pushed_at), archived_at] {
                hasher.update(&time.map_or(u64::MAX, |time| time.0).to_be_bytes());
            }
            for other in self.above(name, image)? {
                if self.image(name, &other)?.is_some() {
                    hasher.update(&other.key()).update(&[self.is_archived(name, &other)?.into()]);
                }
            }
        }
        Ok(*hasher.finalize().as_bytes())
    }
}
