//! The operation that checks whether images can be pulled without their upstream.

use std::collections::BTreeMap;

use super::ChildImage;
use crate::{operation::operation, shape::shapes, validate};

/// Maximum number of images in one call of [`CheckImages`].
pub const MAX_CHECKED_IMAGES: usize = 100;

operation!(
    /// Reports which images are blocked, which have all their layers in the cluster, and which images the indexes
    /// list. Requires the permission `ecr:DescribeImages`.
    Flotilla::CheckImages(CheckImagesInput) -> CheckImagesOutput, check = |input| {
        validate::repository_name("repositoryName", &input.repository_name)?;
        validate::count("imageDigests", &input.image_digests, 1, MAX_CHECKED_IMAGES)
    }
);

shapes! {
    CheckImagesInput {
        repository_name: String,
        /// The digests of 1 to 100 manifests.
        image_digests: Vec<String>,
        + /// Whether to leave `complete` and `children` empty, so that no other node is asked.
        blocks_only: bool,
    }

    CheckImagesOutput {
        /// Whether each image is complete, in the order of the requested digests.
        complete: Vec<bool>,
        /// The first 256 images that each index among them lists, by the index's digest.
        children: BTreeMap<String, Vec<ChildImage>>,
        /// The digests of those that are blocked, under any name.
        blocked: Vec<String>,
        /// The digests of the other indexes that list a blocked image.
        partly_blocked: Vec<String>,
    }
}
