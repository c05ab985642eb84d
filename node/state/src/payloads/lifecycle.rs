//! The result of evaluating a repository's lifecycle policy, as it is proposed to the log.

use flotilla_oci::{Digest, Name, Tag};
use serde::{Deserialize, Serialize};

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
    /// The [`tags_hash`] of the tags that the image had when the policy selected it. If its tags have changed since,
    /// the image is left alone.
    pub tags: [u8; 32],
    /// Whether to archive the image instead of deleting it.
    pub archive: bool,
}

pub fn policy_hash(text: &str) -> [u8; 32] {
    *blake3::hash(text.as_bytes()).as_bytes()
}

/// Hashes all tags of an image, in order.
pub fn tags_hash(tags: &[Tag]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    for tag in tags {
        hasher.update(tag.as_str().as_bytes()).update(b"\n");
    }
    *hasher.finalize().as_bytes()
}
