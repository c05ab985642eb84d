use flotilla_aws::{
    ecr::*,
    flotilla::{RunLifecycle, RunLifecycleInput, RunLifecycleOutput},
    validate::InvalidParameter,
};
use flotilla_registry::lifecycle::LifecycleAction;
use flotilla_service::{AffectedImage, LifecycleCounts, StoredLifecyclePolicy};
use flotilla_state::policy_hash;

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
    let preview = call.services().lifecycle.preview_result(call.permit, &name, page.after.is_some()).await?;
    // A token names its policy, because somebody else's preview of the repository replaces this one.
    let policy = hex::encode(&policy_hash(&preview.text)[..8]);
    if page.after.as_ref().and_then(|after| after.split_once(' ')).is_some_and(|(_, earlier)| earlier != policy) {
        return Err(InvalidParameter::new("nextToken", "belongs to a preview that another one has replaced").into());
    }
    let ids = input.image_ids.map(|ids| {
        ids.iter().map(|id| image_id(id, &input.repository_name, &registry_id)).collect::<Result<Vec<_>, Failure>>()
    });
    let ids = ids.transpose()?;
    let tag_status = input.filter.and_then(|filter| filter.tag_status);
    let is_named = |image: &&AffectedImage| {
        ids.as_ref().is_none_or(|ids| {
            ids.iter().any(|id| {
                id.digest.is_none_or(|digest| digest == image.digest)
                    && id.tag.as_ref().is_none_or(|tag| image.tags.contains(tag))
            })
        })
    };
    let has_status = |image: &&AffectedImage| match tag_status.as_deref() {
        Some("TAGGED") => !image.tags.is_empty(),
        Some("UNTAGGED") => image.tags.is_empty(),
        _ => true,
    };
    let is_earlier =
        |image: &AffectedImage| page.after.as_ref().is_some_and(|after| image.digest.to_string() <= *after);
    let rest = preview.images.iter().skip(preview.images.partition_point(is_earlier));
    let mut affected: Vec<_> = rest.filter(is_named).filter(has_status).take(page.fetch_count()).cloned().collect();
    let next_token = page
        .truncate::<GetLifecyclePolicyPreview, _>(call, &mut affected, |image| format!("{} {policy}", image.digest))?;
    Ok(GetLifecyclePolicyPreviewOutput {
        registry_id,
        repository_name: input.repository_name,
        lifecycle_policy_text: preview.text.clone(),
        status: "COMPLETE".to_owned(),
        preview_results: affected.into_iter().map(result).collect(),
        summary: summary(preview.counts),
        next_token,
    })
}

fn summary(counts: LifecycleCounts) -> LifecyclePolicyPreviewSummary {
    let transitioning = (counts.archived > 0).then(|| TransitioningImageTotalCount {
        target_storage_class: "ARCHIVE".to_owned(),
        image_total_count: counts.archived,
    });
    LifecyclePolicyPreviewSummary {
        expiring_image_total_count: counts.expired,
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
        storage_class: if image.archived_at.is_some() { "ARCHIVE" } else { "STANDARD" }.to_owned(),
    }
}

async fn run(call: Call<'_>, input: RunLifecycleInput) -> Result<RunLifecycleOutput, Failure> {
    let (_, name) = call.target(None, &input.repository_name)?;
    let retired = call.services().lifecycle.run(call.permit, &name).await?;
    Ok(RunLifecycleOutput { expired: retired.expired, archived: retired.archived })
}
