//! Operations for archiving images, and for managing *pull time update exclusions*. An exclusion names a principal.
//! Pulls by that principal leave an image's last pull time unchanged.

use super::common::{ImageIdentifier, check_one_image};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

operation!(
    Ecr::RegisterPullTimeUpdateExclusion(PullTimeUpdateExclusionInput) -> RegisterPullTimeUpdateExclusionOutput,
    check = |input| validate::user_or_role("principalArn", &input.principal_arn)
);
operation!(
    Ecr::DeregisterPullTimeUpdateExclusion(PullTimeUpdateExclusionInput) -> DeregisterPullTimeUpdateExclusionOutput,
    check = |input| validate::user_or_role("principalArn", &input.principal_arn)
);
operation!(
    Ecr::ListPullTimeUpdateExclusions(ListPullTimeUpdateExclusionsInput) -> ListPullTimeUpdateExclusionsOutput,
    check = |input| validate::max_results(input.max_results, 1000)
);
operation!(
    Ecr::UpdateImageStorageClass(UpdateImageStorageClassInput) -> UpdateImageStorageClassOutput,
    check = check_storage_class
);

shapes! {
    PullTimeUpdateExclusionInput {
        principal_arn: String,
    }

    RegisterPullTimeUpdateExclusionOutput {
        principal_arn: String,
        created_at: f64,
    }

    DeregisterPullTimeUpdateExclusionOutput {
        principal_arn: String,
    }

    ListPullTimeUpdateExclusionsInput {
        + max_results: i64,
        + next_token: String,
    }

    ListPullTimeUpdateExclusionsOutput {
        pull_time_update_exclusions: Vec<String>,
        + next_token: String,
    }

    UpdateImageStorageClassInput {
        repository_name: String,
        /// `STANDARD` or `ARCHIVE`.
        target_storage_class: String,
        + image_id: ImageIdentifier,
        + registry_id: String,
    }

    UpdateImageStorageClassOutput {
        registry_id: String,
        repository_name: String,
        image_id: ImageIdentifier,
        image_status: String,
    }
}

fn check_storage_class(input: &UpdateImageStorageClassInput) -> Checked {
    check_one_image(input.registry_id.as_ref(), &input.repository_name, input.image_id.as_ref())?;
    validate::one_of("targetStorageClass", &input.target_storage_class, &["STANDARD", "ARCHIVE"])
}
