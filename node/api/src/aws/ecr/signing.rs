//! Image signing operations. Flotilla stores the signing rules, but does not sign images. If a rule asks for an image
//! to be signed, that image's signing status is reported as failed.

use flotilla_aws::ecr::*;
use flotilla_registry::{
    Glob,
    document::{self, Signing},
};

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
    let signing: Signing = call.services().configuration.get(call.permit);
    let status = |profile: &str| ImageSigningStatus {
        signing_profile_arn: profile.to_owned(),
        status: "FAILED".to_owned(),
        failure_code: Some("SIGNING_NOT_AVAILABLE".to_owned()),
        failure_reason: Some("This registry does not sign images: push signatures alongside the image".to_owned()),
    };
    Ok(DescribeImageSigningStatusOutput {
        signing_statuses: signing.profiles_of(&image.repository).into_iter().map(status).collect(),
        repository_name: image.repository.to_string(),
        image_id: image.id,
        registry_id: image.registry_id,
    })
}
