//! Operations that fetch images before they are pulled, either while the caller waits or as a background job of the
//! cluster.

use serde::{Deserialize, Serialize};

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

const PLATFORMS_MAX: usize = 16;
/// Maximum length of a platform: OS, architecture and variant with 32 characters each, and two slashes.
const PLATFORM_LENGTH_MAX: usize = 98;
/// Maximum length of an image reference, as in `CheckImageReference`.
const IMAGE_LENGTH_MAX: usize = 1024;
/// Maximum number of images in one job, so that the job fits in one log entry even with the longest names.
pub const WARMING_IMAGES_MAX: usize = 100;
const ID_LENGTH_MAX: usize = 64;

operation!(
    /// Fetches an image for a few seconds and reports the progress. Call it again until `done` is set. Fills that
    /// have started continue between calls.
    /// It needs `flotilla:WarmImage` and the permissions of a pull on the image's repository.
    Flotilla::WarmImage(WarmImageInput) -> WarmImageOutput, check = check_warm
);
operation!(
    /// Starts a background job that fetches images. The job survives the caller's exit and the failure of any node.
    /// It needs the permissions of `WarmImage` for every image.
    Flotilla::StartWarming(StartWarmingInput) -> StartWarmingOutput, check = check_start
);
operation!(
    /// Lists the running jobs and the jobs that ended within the last week.
    Flotilla::DescribeWarmings(DescribeWarmingsInput) -> DescribeWarmingsOutput, check = check_describe
);
operation!(
    /// Cancels a job. Blobs that were already fetched are kept. A job that has already ended is left unchanged.
    Flotilla::CancelWarming(CancelWarmingInput) -> CancelWarmingOutput, check = |input| check_id(&input.warming_id)
);

/// The failure of an image that was complete, but no longer is at the end of its warming.
pub const EVICTED_AGAIN: &str = "it was evicted again: warm fewer images at once, or enlarge the cache or its budget";

/// The state of a warming job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum WarmingStatus {
    #[default]
    InProgress,
    /// Every image has been fetched or has failed.
    Complete,
    Cancelled,
}

crate::shape::leaves!(WarmingStatus);

shapes! {
    WarmImageInput {
        /// The image reference as a client would pull it, with or without a host.
        image: String,
        /// The platforms to fetch from an index, as `os/architecture[/variant]`. An empty list means all platforms.
        platforms: Vec<String>,
        /// Whether to copy the image to every node. Otherwise each blob goes only to the answering node and the nodes
        /// that the hash ring assigns it to.
        all_nodes: bool,
        +
        /// Asks for an answer after this time, for a caller that shows progress. The node keeps it between one second
        /// and its default of five.
        wait_seconds: u64,
        +
        /// Whether to only check that a warmed image has not been evicted since. The answer then has `done` alone.
        check_only: bool,
    }

    WarmImageOutput {
        /// The number of the image's blobs that have been found so far.
        blobs: u64,
        /// Their total size.
        bytes: u64,
        /// The progress on each node, starting with the answering node.
        nodes: Vec<WarmedNode>,
        /// Whether all target nodes have all blobs.
        done: bool,
        /// Whether the fetch is delayed by the caller's rate limits or by a busy node.
        held_up: bool,
        + image_digest: String,
        +
        /// The bytes that the answering node received during this call. Present only if the input has `waitSeconds`.
        fetched_bytes: u64,
        + /// The reason why an attestation of the requested platforms is left out. `done` does not wait for it.
        skipped_attestation: String,
    }

    WarmedNode {
        node_name: String,
        /// The bytes of the image that the node stores.
        held_bytes: u64,
        + /// Why the node could not get its blobs.
        failure: String,
    }

    StartWarmingInput {
        /// The image references as clients would pull them, with or without a host.
        images: Vec<String>,
        /// The platforms to fetch from an index. An empty list means all platforms.
        platforms: Vec<String>,
        /// Whether to copy the images to every node, as in `WarmImage`.
        all_nodes: bool,
    }

    StartWarmingOutput {
        warming: Warming,
    }

    DescribeWarmingsInput {
        +
        /// The job to describe. If absent, all jobs are described.
        warming_id: String,
    }

    DescribeWarmingsOutput {
        /// The jobs, newest first.
        warmings: Vec<Warming>,
    }

    CancelWarmingInput {
        warming_id: String,
    }

    CancelWarmingOutput {
        warming: Warming,
    }

    Warming {
        warming_id: String,
        status: WarmingStatus,
        /// The ARN of the principal that started the job.
        started_by: String,
        created_at: f64,
        /// When the job last made progress or ended.
        updated_at: f64,
        /// The number of the job's images, whether waiting, fetched or failed.
        image_count: u64,
        /// The number of images that have been fetched in full.
        held_image_count: u64,
        /// The bytes stored on all nodes together, including those of unfinished images.
        held_bytes: u64,
        /// The images that were given up after several attempts, or that lack an attestation.
        failed_images: Vec<FailedWarming>,
    }

    FailedWarming {
        image: String,
        reason: String,
    }
}

fn check_warm(input: &WarmImageInput) -> Checked {
    check_image("image", &input.image)?;
    check_platforms(&input.platforms)
}

fn check_start(input: &StartWarmingInput) -> Checked {
    validate::count("images", &input.images, 1, WARMING_IMAGES_MAX)?;
    for (at, image) in input.images.iter().enumerate() {
        check_image(&format!("images.{}.member", at + 1), image)?;
    }
    check_platforms(&input.platforms)
}

fn check_describe(input: &DescribeWarmingsInput) -> Checked {
    input.warming_id.as_deref().map_or(Ok(()), check_id)
}

fn check_id(id: &str) -> Checked {
    validate::required("warmingId", id)?;
    validate::length("warmingId", id, 1, ID_LENGTH_MAX)
}

fn check_image(member: &str, image: &str) -> Checked {
    validate::required(member, image)?;
    validate::length(member, image, 1, IMAGE_LENGTH_MAX)
}

fn check_platforms(platforms: &[String]) -> Checked {
    validate::count("platforms", platforms, 0, PLATFORMS_MAX)?;
    platforms.iter().try_for_each(|platform| validate::length("platforms", platform, 1, PLATFORM_LENGTH_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Operation;

    #[test]
    fn a_job_needs_between_one_and_the_maximum_number_of_images() {
        let of = |count: usize, image: &str| StartWarmingInput {
            images: vec![image.to_owned(); count],
            ..StartWarmingInput::default()
        };
        for (input, is_good) in [
            (of(0, ""), false),
            (of(1, "hub/a:1"), true),
            (of(1, ""), false),
            (of(WARMING_IMAGES_MAX, "hub/a"), true),
            (of(WARMING_IMAGES_MAX + 1, "hub/a"), false),
        ] {
            assert_eq!(
                StartWarming::check(&input).is_ok(),
                is_good,
                "{} of {:?}",
                input.images.len(),
                input.images.first()
            );
        }
    }
}
