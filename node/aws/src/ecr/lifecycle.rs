use super::common::{ImageIdentifier, check_image_ids, check_repository};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

operation!(Ecr::PutLifecyclePolicy(PutLifecyclePolicyInput) -> PutLifecyclePolicyOutput, check = check_put);
operation!(Ecr::GetLifecyclePolicy(RepositoryInput) -> LifecyclePolicyOutput, check = check_named);
operation!(Ecr::DeleteLifecyclePolicy(RepositoryInput) -> LifecyclePolicyOutput, check = check_named);
operation!(
    /// Starts a preview of the given lifecycle policy, or else of the stored one. No image is changed.
    Ecr::StartLifecyclePolicyPreview(StartLifecyclePolicyPreviewInput) -> StartLifecyclePolicyPreviewOutput,
    check = check_start
);
operation!(
    /// Returns the result of a preview, which lists only the images that the policy would expire or archive.
    Ecr::GetLifecyclePolicyPreview(GetLifecyclePolicyPreviewInput) -> GetLifecyclePolicyPreviewOutput,
    check = check_preview
);

shapes! {
    /// The input of operations that take only a repository.
    RepositoryInput {
        repository_name: String,
        + registry_id: String,
    }

    PutLifecyclePolicyInput {
        repository_name: String,
        lifecycle_policy_text: String,
        + registry_id: String,
    }

    PutLifecyclePolicyOutput {
        registry_id: String,
        repository_name: String,
        lifecycle_policy_text: String,
    }

    LifecyclePolicyOutput {
        registry_id: String,
        repository_name: String,
        lifecycle_policy_text: String,
        /// When the policy was last evaluated, or 0 if it never was.
        last_evaluated_at: f64,
    }

    StartLifecyclePolicyPreviewInput {
        repository_name: String,
        + registry_id: String,
        + lifecycle_policy_text: String,
    }

    StartLifecyclePolicyPreviewOutput {
        registry_id: String,
        repository_name: String,
        lifecycle_policy_text: String,
        status: String,
    }

    GetLifecyclePolicyPreviewInput {
        repository_name: String,
        + registry_id: String,
        + image_ids: Vec<ImageIdentifier>,
        + next_token: String,
        + max_results: i64,
        + filter: LifecyclePolicyPreviewFilter,
    }

    LifecyclePolicyPreviewFilter {
        + tag_status: String,
    }

    GetLifecyclePolicyPreviewOutput {
        registry_id: String,
        repository_name: String,
        lifecycle_policy_text: String,
        status: String,
        preview_results: Vec<LifecyclePolicyPreviewResult>,
        /// Totals over all results, not only this page.
        summary: LifecyclePolicyPreviewSummary,
        + next_token: String,
    }

    LifecyclePolicyPreviewResult {
        image_tags: Vec<String>,
        image_digest: String,
        image_pushed_at: f64,
        action: LifecyclePolicyRuleAction,
        applied_rule_priority: u32,
        /// The image's current storage class: `STANDARD` or `ARCHIVE`.
        storage_class: String,
    }

    LifecyclePolicyRuleAction {
        /// `EXPIRE` or `TRANSITION`.
        r#type: String,
        + target_storage_class: String,
    }

    LifecyclePolicyPreviewSummary {
        expiring_image_total_count: u64,
        + transitioning_image_total_counts: Vec<TransitioningImageTotalCount>,
    }

    TransitioningImageTotalCount {
        target_storage_class: String,
        image_total_count: u64,
    }
}

/// Checks only AWS's length limits for a lifecycle policy. The server validates the content.
fn check_text(text: &str) -> Checked {
    validate::length("lifecyclePolicyText", text, 100, 30_720)
}

fn check_put(input: &PutLifecyclePolicyInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    validate::required("lifecyclePolicyText", &input.lifecycle_policy_text)?;
    check_text(&input.lifecycle_policy_text)
}

pub(super) fn check_named(input: &RepositoryInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)
}

fn check_start(input: &StartLifecyclePolicyPreviewInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    input.lifecycle_policy_text.as_deref().map_or(Ok(()), check_text)
}

fn check_preview(input: &GetLifecyclePolicyPreviewInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    if let Some(ids) = &input.image_ids {
        check_image_ids(ids)?;
    }
    validate::max_results(input.max_results, 100)?;
    validate::no_paging_with("imageIds", input.image_ids.is_some(), input.next_token.as_deref(), input.max_results)?;
    match input.filter.as_ref().and_then(|filter| filter.tag_status.as_deref()) {
        Some(status) => validate::one_of("filter.tagStatus", status, validate::TAG_STATUSES),
        None => Ok(()),
    }
}
