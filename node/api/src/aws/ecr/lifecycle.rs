use std::collections::BTreeMap;

use flotilla_aws::{
    ecr::*,
    flotilla::{RunLifecycle, RunLifecycleInput, RunLifecycleOutput},
};
use flotilla_registry::lifecycle::LifecycleAction;
use flotilla_service::{AffectedImage, StoredLifecyclePolicy};

use super::images::image_id;
use crate::aws::{Call, Failure, calls, page::Page};

calls! {
    "ecr" registry {} repository {
        PutLifecyclePolicy: put,
        GetLifecyclePolicy: get,
        DeleteLifecyclePolicy: delete,
        StartLifecyclePolicyPreview: start_preview,
        GetLifecyclePolicyPreview: get_preview,
    }
}

calls! {
    "flotilla" registry {} repository {
        RunLifecycle: run,
    }
}

async fn put(call: Call<'_>, input: PutLifecyclePolicyInput) -> Result<PutLifecyclePolicyOutput, Failure> {
    let (registry_id, name) = call.target(input.registry_id.as_deref(), &input.repository_name)?;
    call.services().lifecycle.put(call.permit, &name, input.lifecycle_policy_text.clone()).await?;
    Ok(PutLifecyclePolicyOutput {
        registry_id,
        repository_name: input.repository_name,
        lifecycle_policy_text: input.lifecycle_policy_text,
    })
}

async fn get(call: Call<'_>, input: RepositoryInput) -> Result<LifecyclePolicyOutput, Failure> {
    let (registry_id, name) = call.target(input.registry_id.as_deref(), &input.repository_name)?;
    let policy = call.services().lifecycle.get(call.permit, &name).await?;
    Ok(policy_shape(policy, registry_id, input.repository_name))
}

async fn delete(call: Call<'_>, input: RepositoryInput) -> Result<LifecyclePolicyOutput, Failure> {
    let (registry_id, name) = call.target(input.registry_id.as_deref(), &input.repository_name)?;
    let deleted = call.services().lifecycle.delete(call.permit, &name).await?;
    Ok(policy_shape(deleted, registry_id, input.repository_name))
}

fn policy_shape(policy: StoredLifecyclePolicy, registry_id: String, repository_name: String) -> LifecyclePolicyOutput {
    LifecyclePolicyOutput {
        registry_id,
        repository_name,
        lifecycle_policy_text: policy.text,
        last_evaluated_at: policy.last_run_at.map_or(0.0, |at| at.seconds()),
    }
}

async fn start_preview(
    call: Call<'_>,
    input: StartLifecyclePolicyPreviewInput,
) -> Result<StartLifecyclePolicyPreviewOutput, Failure> {
    let (registry_id, name) = call.target(input.registry_id.as_deref(), &input.repository_name)?;
    let text = call.services().lifecycle.preview(call.permit, &name, input.lifecycle_policy_text).await?;
    Ok(StartLifecyclePolicyPreviewOutput {
        registry_id,
        repository_name: input.repository_name,
        lifecycle_policy_text: text,
        // The preview is already complete, but clients expect this status and then poll for the result.
        status: "IN_PROGRESS".to_owned(),
    })
}

async fn get_preview(
    call: Call<'_>,
    input: GetLifecyclePolicyPreviewInput,
) -> Result<GetLifecyclePolicyPreviewOutput, Failure> {
    let (registry_id, name) = call.target(input.registry_id.as_deref(), &input.repository_name)?;
    let page = Page::read::<GetLifecyclePolicyPreview>(call, input.next_token.as_deref(), input.max_results)?;
    let (lifecycle_policy_text, mut affected) = call.services().lifecycle.preview_result(call.permit, &name).await?;
    let summary = summary(&affected);
    if let Some(ids) = input.image_ids {
        let ids = ids.iter().map(|id| image_id(id, &input.repository_name, &registry_id));
        let ids = ids.collect::<Result<Vec<_>, Failure>>()?;
        affected.retain(|image| {
            ids.iter().any(|id| {
                id.digest.is_none_or(|digest| digest == image.digest)
                    && id.tag.as_ref().is_none_or(|tag| image.tags.contains(tag))
            })
        });
    } else {
        affected.retain(|image| page.after.as_ref().is_none_or(|after| image.digest.to_string() > *after));
    }
    match input.filter.and_then(|filter| filter.tag_status).as_deref() {
        Some("TAGGED") => affected.retain(|image| !image.tags.is_empty()),
        Some("UNTAGGED") => affected.retain(|image| image.tags.is_empty()),
        _ => {}
    }
    let next_token =
        page.truncate::<GetLifecyclePolicyPreview, _>(call, &mut affected, |image| image.digest.to_string())?;
    Ok(GetLifecyclePolicyPreviewOutput {
        registry_id,
        repository_name: input.repository_name,
        lifecycle_policy_text,
        status: "COMPLETE".to_owned(),
        preview_results: affected.into_iter().map(result).collect(),
        summary,
        next_token,
    })
}

fn summary(affected: &[AffectedImage]) -> LifecyclePolicyPreviewSummary {
    let mut counts = BTreeMap::new();
    for image in affected {
        *counts.entry(image.decision.action).or_insert(0) += 1;
    }
    let transitioning = counts.get(&LifecycleAction::Archive).map(|count| TransitioningImageTotalCount {
        target_storage_class: "ARCHIVE".to_owned(),
        image_total_count: *count,
    });
    LifecyclePolicyPreviewSummary {
        expiring_image_total_count: counts.get(&LifecycleAction::Expire).copied().unwrap_or_default(),
        transitioning_image_total_counts: transitioning.map(|count| vec![count]),
    }
}

fn result(image: AffectedImage) -> LifecyclePolicyPreviewResult {
    let (kind, target) = match image.decision.action {
        LifecycleAction::Expire => ("EXPIRE", None),
        LifecycleAction::Archive => ("TRANSITION", Some("ARCHIVE".to_owned())),
    };
    LifecyclePolicyPreviewResult {
        image_tags: image.tags.iter().map(ToString::to_string).collect(),
        image_digest: image.digest.to_string(),
        image_pushed_at: image.pushed_at.seconds(),
        action: LifecyclePolicyRuleAction { r#type: kind.to_owned(), target_storage_class: target },
        applied_rule_priority: image.decision.priority,
        storage_class: if image.is_archived { "ARCHIVE" } else { "STANDARD" }.to_owned(),
    }
}

async fn run(call: Call<'_>, input: RunLifecycleInput) -> Result<RunLifecycleOutput, Failure> {
    let (_, name) = call.target(None, &input.repository_name)?;
    let retired = call.services().lifecycle.run(call.permit, &name).await?;
    Ok(RunLifecycleOutput { expired: retired.expired, archived: retired.archived })
}
