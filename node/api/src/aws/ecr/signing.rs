//! The operations of managed signing: its rules, and the status of an image.

use flotilla_aws::ecr::*;
use flotilla_registry::{
    Glob,
    document::{self, Signing},
};
use flotilla_state::{SigningRecord, SigningState};

use crate::aws::{Call, Failure, calls};

calls! {
    "ecr" registry {
        PutSigningConfiguration: put,
        GetSigningConfiguration: get,
        DeleteSigningConfiguration: delete,
    } repository {
        DescribeImageSigningStatus: status,
    }
}

async fn put(call: Call<'_>, input: PutSigningConfigurationInput) -> Result<PutSigningConfigurationOutput, Failure> {
    let rule = |rule: &SigningRule| document::SigningRule {
        profile_arn: rule.signing_profile_arn.clone(),
        filters: rule.repository_filters.iter().flatten().map(|filter| Glob(filter.filter.clone())).collect(),
    };
    let signing_configuration = input.signing_configuration.unwrap_or_default();
    let signing = Signing { rules: signing_configuration.rules.iter().map(rule).collect() };
    call.services().configuration.put(call.permit, signing).await?;
    // The reply has no member for a warning.
    if !signing_configuration.rules.is_empty() {
        tracing::warn!("{SIGNING_RULE_WARNING}");
    }
    Ok(PutSigningConfigurationOutput { signing_configuration })
}

async fn get(call: Call<'_>, _: NoInput) -> Result<SigningConfigurationOutput, Failure> {
    let signing = call.services().configuration.find(call.permit, "").await?;
    Ok(configuration_shape(&signing, call.app.account_id()))
}

async fn delete(call: Call<'_>, _: NoInput) -> Result<SigningConfigurationOutput, Failure> {
    let deleted = call.services().configuration.delete(call.permit, "").await?;
    Ok(configuration_shape(&deleted, call.app.account_id()))
}

fn configuration_shape(signing: &Signing, registry_id: String) -> SigningConfigurationOutput {
    let filter =
        |filter: &Glob| SigningRepositoryFilter { filter: filter.0.clone(), filter_type: "WILDCARD_MATCH".to_owned() };
    let rule = |rule: &document::SigningRule| SigningRule {
        signing_profile_arn: rule.profile_arn.clone(),
        repository_filters: (!rule.filters.is_empty()).then(|| rule.filters.iter().map(filter).collect()),
    };
    let signing_configuration = SigningConfiguration { rules: signing.rules.iter().map(rule).collect() };
    SigningConfigurationOutput { registry_id, signing_configuration }
}

async fn status(call: Call<'_>, input: ImageInput) -> Result<DescribeImageSigningStatusOutput, Failure> {
    let image = call.image(input).await?;
    let signing_statuses = match call.services().signing.statuses(call.permit, &image.repository, &image.digest)? {
        Some(records) => records.iter().map(status_shape).collect(),
        None => {
            let signing: Signing = call.services().configuration.get(call.permit);
            signing.profiles_of(&image.repository).into_iter().map(too_early).collect()
        }
    };
    Ok(DescribeImageSigningStatusOutput {
        signing_statuses,
        repository_name: image.repository.to_string(),
        image_id: image.id,
        registry_id: image.registry_id,
    })
}

fn status_shape(record: &SigningRecord) -> ImageSigningStatus {
    let status = match record.state {
        SigningState::Waiting => "IN_PROGRESS",
        SigningState::Complete => "COMPLETE",
        SigningState::Failed(_) => "FAILED",
    };
    let (code, failure_reason) = record.failure().unzip();
    ImageSigningStatus {
        signing_profile_arn: record.profile_arn.clone(),
        status: status.to_owned(),
        failure_code: code.map(str::to_owned),
        failure_reason,
    }
}

/// Returns the status for a matching rule while the cluster's level is too low.
fn too_early(profile_arn: &str) -> ImageSigningStatus {
    let reason = "Images are signed from level 16 on. Upgrade all nodes, see `flotilla upgrade status`, and push the \
                  image again";
    ImageSigningStatus {
        signing_profile_arn: profile_arn.to_owned(),
        status: "FAILED".to_owned(),
        failure_code: Some("SIGNING_NOT_AVAILABLE".to_owned()),
        failure_reason: Some(reason.to_owned()),
    }
}
