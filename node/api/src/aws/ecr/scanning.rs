//! Image scanning operations. The configuration is stored, but no scanner exists.
//!
//! A scan is never reported as pending, because clients would wait for it forever. If the configuration asks for an
//! image to be scanned, its scan is reported as failed. For other images, the reply is that no scan exists.

use flotilla_aws::{ErrorCode, arn::RepositoryArn, ecr::*};
use flotilla_registry::{
    Refusal,
    access::{Action, Resource},
    document::{ScanFrequency, ScanRule, ScanType, Scanning},
};
use flotilla_service::ServiceError;

use crate::aws::{AwsError, Call, Failure, Handle, calls, repository};

calls! {
    "ecr" registry {
        PutRegistryScanningConfiguration: put,
        GetRegistryScanningConfiguration: get,
        BatchGetRepositoryScanningConfiguration: batch_get,
    } repository {
        StartImageScan: start,
        DescribeImageScanFindings: findings,
    }
}

const NO_SCANNER: &str = "This registry has no scanner: the image was not scanned.";

fn frequency_name(frequency: ScanFrequency) -> &'static str {
    match frequency {
        ScanFrequency::OnPush => "SCAN_ON_PUSH",
        ScanFrequency::Continuous => "CONTINUOUS_SCAN",
        ScanFrequency::Manual => "MANUAL",
    }
}

fn filter(filter: &str) -> ScanningRepositoryFilter {
    ScanningRepositoryFilter { filter: filter.to_owned(), filter_type: "WILDCARD".to_owned() }
}

fn configuration_shape(scanning: &Scanning) -> RegistryScanningConfiguration {
    let rule = |rule: &ScanRule| RegistryScanningRule {
        scan_frequency: frequency_name(rule.frequency).to_owned(),
        repository_filters: rule.filters.iter().map(|text| filter(text)).collect(),
    };
    let scan_type = match scanning.scan_type {
        ScanType::Basic => "BASIC",
        ScanType::Enhanced => "ENHANCED",
    };
    RegistryScanningConfiguration { scan_type: scan_type.to_owned(), rules: scanning.rules.iter().map(rule).collect() }
}

async fn put(
    call: Call<'_>,
    input: PutRegistryScanningConfigurationInput,
) -> Result<PutRegistryScanningConfigurationOutput, Failure> {
    let rule = |rule: RegistryScanningRule| ScanRule {
        frequency: match rule.scan_frequency.as_str() {
            "SCAN_ON_PUSH" => ScanFrequency::OnPush,
            "CONTINUOUS_SCAN" => ScanFrequency::Continuous,
            _ => ScanFrequency::Manual,
        },
        filters: rule.repository_filters.into_iter().map(|filter| filter.filter).collect(),
    };
    let scanning = Scanning {
        scan_type: if input.scan_type.as_deref() == Some("ENHANCED") { ScanType::Enhanced } else { ScanType::Basic },
        rules: input.rules.unwrap_or_default().into_iter().map(rule).collect(),
    };
    call.services().configuration.put(call.permit, scanning.clone()).await?;
    Ok(PutRegistryScanningConfigurationOutput { registry_scanning_configuration: configuration_shape(&scanning) })
}

async fn get(call: Call<'_>, _: NoInput) -> Result<GetRegistryScanningConfigurationOutput, Failure> {
    let scanning = call.services().configuration.get(call.permit);
    Ok(GetRegistryScanningConfigurationOutput {
        registry_id: call.app.account_id(),
        scanning_configuration: configuration_shape(&scanning),
    })
}

async fn batch_get(
    call: Call<'_>,
    input: BatchGetRepositoryScanningConfigurationInput,
) -> Result<BatchGetRepositoryScanningConfigurationOutput, Failure> {
    const ACTION: Action = BatchGetRepositoryScanningConfiguration::ACTION;
    let scanning: Scanning = call.services().configuration.get(call.permit);
    let (region, account) = (call.region(), call.app.account_id());
    let mut output = BatchGetRepositoryScanningConfigurationOutput::default();
    for repository_name in crate::aws::shapes::distinct(input.repository_names, String::clone) {
        let name = repository("repositoryNames", &repository_name)?;
        call.services().access.allow(call.permit.caller(), ACTION, &Resource::Repository(name.clone())).await?;
        let repository = match call.services().repositories.get(call.permit, &name).await {
            Ok(repository) => repository,
            Err(ServiceError::Refused(Refusal::NoRepository(_))) => {
                output.failures.push(RepositoryScanningConfigurationFailure {
                    repository_name,
                    failure_code: "REPOSITORY_NOT_FOUND".to_owned(),
                    failure_reason: "Repository not found".to_owned(),
                });
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let (frequency, filters) = scanning.frequency_for(&name, repository.settings.scan_on_push);
        let arn = RepositoryArn { region: region.clone(), account: account.clone(), name: repository_name.clone() };
        output.scanning_configurations.push(RepositoryScanningConfiguration {
            repository_arn: arn.to_string(),
            repository_name,
            scan_on_push: frequency != ScanFrequency::Manual,
            scan_frequency: frequency_name(frequency).to_owned(),
            applied_scan_filters: filters.into_iter().map(filter).collect(),
        });
    }
    Ok(output)
}

async fn start(call: Call<'_>, input: ImageInput) -> Result<StartImageScanOutput, Failure> {
    let image = call.image(input).await?;
    if image.is_archived {
        let text = format!("The image is archived in the repository with name '{}'", image.repository);
        return Err(AwsError::new(ErrorCode("ImageArchivedException"), text).into());
    }
    Err(AwsError::new(ErrorCode::VALIDATION, "This feature is disabled: this registry has no scanner").into())
}

async fn findings(
    call: Call<'_>,
    input: DescribeImageScanFindingsInput,
) -> Result<DescribeImageScanFindingsOutput, Failure> {
    let DescribeImageScanFindingsInput { repository_name, image_id, registry_id, .. } = input;
    let image = call.image(ImageInput { repository_name, image_id, registry_id }).await?;
    let repository = call.services().repositories.get(call.permit, &image.repository).await?;
    let scanning: Scanning = call.services().configuration.get(call.permit);
    if scanning.frequency_for(&image.repository, repository.settings.scan_on_push).0 == ScanFrequency::Manual {
        let quoted = |text: &Option<String>| text.as_ref().map_or("'null'".to_owned(), |text| format!("'{text}'"));
        let text = format!(
            "Image scan does not exist for the image with '{{imageDigest:{}, imageTag:{}}}' in the repository with name \
             '{}' in the registry with id '{}'",
            quoted(&image.id.image_digest),
            quoted(&image.id.image_tag),
            image.repository,
            image.registry_id
        );
        return Err(AwsError::new(ErrorCode("ScanNotFoundException"), text).into());
    }
    Ok(DescribeImageScanFindingsOutput {
        registry_id: image.registry_id,
        repository_name: image.repository.to_string(),
        image_id: image.id,
        image_scan_status: ImageScanStatus {
            status: Some("FAILED".to_owned()),
            description: Some(NO_SCANNER.to_owned()),
        },
        ..Default::default()
    })
}
