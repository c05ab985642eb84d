use std::collections::BTreeMap;

use super::{
    common::{ImageIdentifier, NoInput, check_image},
    images::ImageScanStatus,
    replication::ImageInput,
};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    Ecr::PutRegistryScanningConfiguration(PutRegistryScanningConfigurationInput)
        -> PutRegistryScanningConfigurationOutput,
    check = check_put
);
operation!(Ecr::GetRegistryScanningConfiguration(NoInput) -> GetRegistryScanningConfigurationOutput);
operation!(
    /// Returns the scanning configuration of each repository. An unknown repository is reported in `failures`.
    Ecr::BatchGetRepositoryScanningConfiguration(BatchGetRepositoryScanningConfigurationInput)
        -> BatchGetRepositoryScanningConfigurationOutput,
    check = check_batch
);
operation!(Ecr::StartImageScan(ImageInput) -> StartImageScanOutput, check = check_image);
operation!(
    Ecr::DescribeImageScanFindings(DescribeImageScanFindingsInput) -> DescribeImageScanFindingsOutput,
    check = check_findings
);

shapes! {
    RegistryScanningConfiguration {
        /// `BASIC` or `ENHANCED`.
        scan_type: String,
        rules: Vec<RegistryScanningRule>,
    }

    RegistryScanningRule {
        /// `SCAN_ON_PUSH`, `CONTINUOUS_SCAN` or `MANUAL`.
        scan_frequency: String,
        repository_filters: Vec<ScanningRepositoryFilter>,
    }

    ScanningRepositoryFilter {
        /// A pattern for repository names. Without `*` it matches any part of a name; with `*` it must match the entire
        /// name.
        filter: String,
        /// Always `WILDCARD`.
        filter_type: String,
    }

    PutRegistryScanningConfigurationInput {
        + scan_type: String,
        + rules: Vec<RegistryScanningRule>,
    }

    PutRegistryScanningConfigurationOutput {
        registry_scanning_configuration: RegistryScanningConfiguration,
    }

    GetRegistryScanningConfigurationOutput {
        registry_id: String,
        scanning_configuration: RegistryScanningConfiguration,
    }

    BatchGetRepositoryScanningConfigurationInput {
        repository_names: Vec<String>,
    }

    BatchGetRepositoryScanningConfigurationOutput {
        scanning_configurations: Vec<RepositoryScanningConfiguration>,
        failures: Vec<RepositoryScanningConfigurationFailure>,
    }

    RepositoryScanningConfiguration {
        repository_arn: String,
        repository_name: String,
        scan_on_push: bool,
        scan_frequency: String,
        applied_scan_filters: Vec<ScanningRepositoryFilter>,
    }

    RepositoryScanningConfigurationFailure {
        repository_name: String,
        failure_code: String,
        failure_reason: String,
    }

    StartImageScanOutput {
        registry_id: String,
        repository_name: String,
        image_id: ImageIdentifier,
        image_scan_status: ImageScanStatus,
    }

    DescribeImageScanFindingsInput {
        repository_name: String,
        + image_id: ImageIdentifier,
        + registry_id: String,
        + next_token: String,
        + max_results: i64,
    }

    DescribeImageScanFindingsOutput {
        registry_id: String,
        repository_name: String,
        image_id: ImageIdentifier,
        image_scan_status: ImageScanStatus,
        + image_scan_findings: ImageScanFindings,
        + next_token: String,
    }

    ImageScanFindings {
        findings: Vec<ImageScanFinding>,
        finding_severity_counts: BTreeMap<String, u64>,
        + image_scan_completed_at: f64,
        + vulnerability_source_updated_at: f64,
        + enhanced_findings: Vec<serde_json::Value>,
    }

    ImageScanFinding {
        name: String,
        severity: String,
        attributes: Vec<ScanAttribute>,
        + description: String,
        + uri: String,
    }

    ScanAttribute {
        key: String,
        + value: String,
    }
}

fn check_put(input: &PutRegistryScanningConfigurationInput) -> Checked {
    let scan_type = input.scan_type.as_deref().unwrap_or("BASIC");
    validate::one_of("scanType", scan_type, &["BASIC", "ENHANCED"])?;
    let rules = input.rules.as_deref().unwrap_or_default();
    validate::count("rules", rules, 0, 2)?;
    for (at, rule) in rules.iter().enumerate() {
        let member = format!("rules.{}.member", at + 1);
        let (frequency, other) = (format!("{member}.scanFrequency"), rule.scan_frequency.as_str());
        validate::one_of(&frequency, other, &["SCAN_ON_PUSH", "CONTINUOUS_SCAN", "MANUAL"])?;
        if matches!((scan_type, other), ("BASIC", "CONTINUOUS_SCAN") | ("ENHANCED", "MANUAL")) {
            return Err(InvalidParameter::new(frequency, format!("{scan_type} scanning does not know {other}")));
        }
        validate::count(&format!("{member}.repositoryFilters"), &rule.repository_filters, 0, 100)?;
        for (at, filter) in rule.repository_filters.iter().enumerate() {
            let member = format!("{member}.repositoryFilters.{}.member", at + 1);
            validate::one_of(&format!("{member}.filterType"), &filter.filter_type, &["WILDCARD"])?;
            validate::repository_glob(&format!("{member}.filter"), &filter.filter, 255)?;
        }
    }
    Ok(())
}

fn check_batch(input: &BatchGetRepositoryScanningConfigurationInput) -> Checked {
    validate::count("repositoryNames", &input.repository_names, 1, 25)?;
    input.repository_names.iter().try_for_each(|name| validate::repository_name("repositoryNames", name))
}

fn check_findings(input: &DescribeImageScanFindingsInput) -> Checked {
    super::common::check_one_image(input.registry_id.as_ref(), &input.repository_name, input.image_id.as_ref())?;
    validate::max_results(input.max_results, 1000)
}
