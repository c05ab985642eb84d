//! The result of evaluating a repository's lifecycle policy, as it is proposed to the log.

use flotilla_oci::{Digest, Name};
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
    /// The hash of the image's [`crate::Standing`] at its proposal. If that has changed, the image is left alone.
    pub hash: [u8; 32],
    /// Whether to archive the image instead of deleting it.
    pub archive: bool,
}

pub fn policy_hash(text: &str) -> [u8; 32] {
    *blake3::hash(text.as_bytes()).as_bytes()
}
