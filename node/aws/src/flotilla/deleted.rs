//! Operations that list and restore deleted images.

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    /// Restores a deleted image together with its deleted child manifests. Requires permission to push the image.
    Flotilla::RestoreImage(RestoreImageInput) -> RestoreImageOutput, check = check_restore
);
operation!(
    /// Lists the restorable images of a repository, sorted by digest.
    Flotilla::ListDeletedImages(ListDeletedImagesInput) -> ListDeletedImagesOutput, check = |input| {
        validate::repository_name("repositoryName", &input.repository_name)?;
        validate::max_results(input.max_results, 1000)
    }
);

shapes! {
    RestoreImageInput {
        repository_name: String,
        image_digest: String,
        +
        /// Restore the image under this tag instead of its former tags. If another image has the tag, that image loses
        /// it. An immutable tag is never taken from another image.
        image_tag: String,
    }

    RestoreImageOutput {
        /// The tags that point to the restored image.
        image_tags: Vec<String>,
        /// The digest of the image, followed by those of the manifests restored with it.
        restored_digests: Vec<String>,
    }

    ListDeletedImagesInput {
        repository_name: String,
        + next_token: String,
        + max_results: i64,
    }

    ListDeletedImagesOutput {
        deleted_images: Vec<DeletedImage>,
        + next_token: String,
    }

    DeletedImage {
        image_digest: String,
        /// The image's former tags. A restore brings back those that do not point to another image by then.
        image_tags: Vec<String>,
        image_size_in_bytes: u64,
        deleted_at: f64,
        restorable_until: f64,
    }
}

fn check_restore(input: &RestoreImageInput) -> Checked {
    validate::repository_name("repositoryName", &input.repository_name)?;
    if !validate::is_digest(&input.image_digest) {
        return Err(InvalidParameter::new("imageDigest", "is not a digest"));
    }
    input.image_tag.as_ref().map_or(Ok(()), |tag| validate::length("imageTag", tag, 1, 128))
}
