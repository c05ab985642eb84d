//! Operations that block images. A blocked image cannot be pulled, regardless of policies.

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

const REASON_MAX: usize = 512;

operation!(
    /// Blocks an image, or changes the reason of an existing block. The block applies on every node by the time the
    /// call returns.
    Flotilla::BlockImage(BlockImageInput) -> BlockImageOutput, check = check_block
);
operation!(
    /// Lifts a block.
    Flotilla::UnblockImage(UnblockImageInput) -> UnblockImageOutput,
    check = |input| check_image(&input.repository_name, input.image_tag.as_ref(), input.image_digest.as_ref())
);
operation!(
    /// Lists the blocked images and repositories.
    Flotilla::ListBlockedImages(ListBlockedImagesInput) -> ListBlockedImagesOutput,
    check = |input| validate::max_results(input.max_results, 1000)
);

shapes! {
    /// The image to block. Without a tag and a digest, all images of the repository are blocked.
    BlockImageInput {
        repository_name: String,
        /// The reason, which is shown to clients that try to pull the image.
        reason: String,
        +
        /// The tag to block. The image that it points to is blocked too.
        image_tag: String,
        +
        /// The digest to block. It is blocked in all repositories, because an image can have many names.
        image_digest: String,
    }

    BlockImageOutput {
        blocked_image: BlockedImage,
        + /// Says why the block may stop no pull.
        warning: String,
    }

    BlockedImage {
        /// The blocked name: `repository`, `repository:tag` or `repository@digest`.
        image: String,
        reason: String,
        /// The ARN of the principal that created the block.
        blocked_by: String,
        blocked_at: f64,
    }

    /// The block to lift, identified by the name that was blocked or by another for the same repositories.
    UnblockImageInput {
        repository_name: String,
        + image_tag: String,
        + image_digest: String,
    }

    UnblockImageOutput {
        + /// Another block that still stops pulls of the image.
        still_blocked_by: String,
    }

    ListBlockedImagesInput {
        + next_token: String,
        + max_results: i64,
    }

    ListBlockedImagesOutput {
        blocked_images: Vec<BlockedImage>,
        + next_token: String,
    }
}

fn check_block(input: &BlockImageInput) -> Checked {
    check_image(&input.repository_name, input.image_tag.as_ref(), input.image_digest.as_ref())?;
    validate::required("reason", &input.reason)?;
    validate::length("reason", &input.reason, 1, REASON_MAX)?;
    match input.reason.chars().any(char::is_control) {
        true => Err(InvalidParameter::new("reason", "must be one line of text")),
        false => Ok(()),
    }
}

fn check_image(repository: &str, tag: Option<&String>, digest: Option<&String>) -> Checked {
    validate::repository_name("repositoryName", repository)?;
    match (tag, digest) {
        (Some(_), Some(_)) => Err(InvalidParameter::new("imageDigest", "must not be given with 'imageTag'")),
        (Some(tag), None) => validate::length("imageTag", tag, 1, 128),
        (None, Some(digest)) if !validate::is_digest(digest) => {
            Err(InvalidParameter::new("imageDigest", "is not a digest"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Operation;

    #[test]
    fn a_block_needs_one_target_and_a_one_line_reason() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let input = |tag: Option<&str>, digest: Option<&str>, reason: &str| BlockImageInput {
            repository_name: "hub/a".into(),
            image_tag: tag.map(str::to_owned),
            image_digest: digest.map(str::to_owned),
            reason: reason.into(),
        };
        for good in [input(None, None, "r"), input(Some("v1"), None, "r"), input(None, Some(&digest), "r")] {
            assert_eq!(BlockImage::check(&good), Ok(()));
        }
        for (bad, member) in [
            (input(Some("v1"), Some(&digest), "r"), "imageDigest"),
            (input(None, Some("sha256:no"), "r"), "imageDigest"),
            (input(None, None, ""), "reason"),
            (input(None, None, "two\nlines"), "reason"),
            (BlockImageInput { reason: "r".into(), ..BlockImageInput::default() }, "repositoryName"),
        ] {
            assert_eq!(BlockImage::check(&bad).unwrap_err().member, member, "{bad:?}");
        }
    }
}
