use std::collections::BTreeSet;

use super::common::{ImageIdentifier, NoInput, check_image};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    /// Replaces the entire replication configuration. A configuration without rules turns replication off.
    Ecr::PutReplicationConfiguration(PutReplicationConfigurationInput) -> PutReplicationConfigurationOutput,
    check = check_put
);
operation!(Ecr::DescribeRegistry(NoInput) -> DescribeRegistryOutput);
operation!(
    Ecr::DescribeImageReplicationStatus(ImageInput) -> DescribeImageReplicationStatusOutput, check = check_image
);
operation!(
    Ecr::StartReplicationBackfill(StartReplicationBackfillInput) -> ReplicationBackfillOutput,
    check = |input| check_destination("destination", input.destination.as_ref())
);
operation!(
    Ecr::StopReplicationBackfill(StopReplicationBackfillInput) -> ReplicationBackfillOutput,
    check = |input| check_backfill(&input.replication_backfill_id)
);
operation!(
    Ecr::DescribeReplicationBackfillResults(DescribeReplicationBackfillResultsInput)
        -> DescribeReplicationBackfillResultsOutput,
    check = check_results
);
operation!(
    Ecr::ListReplicationBackfills(ListReplicationBackfillsInput) -> ListReplicationBackfillsOutput,
    check = |input| validate::max_results(input.max_results, 50)
);

shapes! {
    ReplicationConfiguration {
        rules: Vec<ReplicationRule>,
    }

    ReplicationRule {
        destinations: Vec<ReplicationDestination>,
        + repository_filters: Vec<RepositoryFilter>,
        + delete_replication: DeleteReplication,
    }

    ReplicationDestination {
        region: String,
        registry_id: String,
    }

    RepositoryFilter {
        filter: String,
        /// `PREFIX_MATCH` or [`TAG_MATCH`].
        filter_type: String,
    }

    DeleteReplication {
        enabled: bool,
    }

    PutReplicationConfigurationInput {
        + replication_configuration: ReplicationConfiguration,
    }

    PutReplicationConfigurationOutput {
        replication_configuration: ReplicationConfiguration,
    }

    DescribeRegistryOutput {
        registry_id: String,
        replication_configuration: ReplicationConfiguration,
    }

    /// The input of operations that take one image of a repository.
    ImageInput {
        repository_name: String,
        + /// The image's tag or digest. This member is required.
        image_id: ImageIdentifier,
        + registry_id: String,
    }

    DescribeImageReplicationStatusOutput {
        repository_name: String,
        image_id: ImageIdentifier,
        replication_statuses: Vec<ImageReplicationStatus>,
    }

    ImageReplicationStatus {
        region: String,
        registry_id: String,
        /// `IN_PROGRESS`, `COMPLETE` or `FAILED`.
        status: String,
        + failure_code: String,
    }

    StartReplicationBackfillInput {
        + destination: ReplicationDestination,
        + registry_id: String,
    }

    StopReplicationBackfillInput {
        replication_backfill_id: String,
        + registry_id: String,
    }

    ReplicationBackfillOutput {
        registry_id: String,
        replication_backfill_id: String,
        destination: ReplicationDestination,
        status: String,
        started_at: f64,
    }

    DescribeReplicationBackfillResultsInput {
        replication_backfill_id: String,
        + registry_id: String,
        + result_status_filter: String,
        + max_results: i64,
        + next_token: String,
    }

    DescribeReplicationBackfillResultsOutput {
        registry_id: String,
        replication_backfill_id: String,
        destination: ReplicationDestination,
        status: String,
        results: Vec<ReplicationBackfillResult>,
        started_at: f64,
        + failure_code: String,
        + progress: ReplicationBackfillProgress,
        + ended_at: f64,
        + next_token: String,
    }

    ReplicationBackfillProgress {
        total_replication_count: u64,
        completed_replication_count: u64,
        failed_replication_count: u64,
        failure_codes: Vec<String>,
    }

    ReplicationBackfillResult {
        repository_name: String,
        image_id: ImageIdentifier,
        status: String,
        + failure_code: String,
        + sub_image_failure_codes: Vec<String>,
    }

    ListReplicationBackfillsInput {
        + registry_id: String,
        + max_results: i64,
        + next_token: String,
    }

    ListReplicationBackfillsOutput {
        registry_id: String,
        backfills: Vec<ReplicationBackfillSummary>,
        + next_token: String,
    }

    ReplicationBackfillSummary {
        replication_backfill_id: String,
        destination: ReplicationDestination,
        status: String,
        started_at: f64,
        + failure_code: String,
        + progress: ReplicationBackfillProgress,
        + ended_at: f64,
    }
}

/// The type of a filter that is a pattern for tags. It is Flotilla's extension.
pub const TAG_MATCH: &str = "TAG_MATCH";

/// Maximum number of distinct destinations across all rules.
const DESTINATIONS_MAX: usize = 25;

fn check_put(input: &PutReplicationConfigurationInput) -> Checked {
    const MEMBER: &str = "replicationConfiguration";
    let configuration = validate::given(MEMBER, input.replication_configuration.as_ref())?;
    validate::count(&format!("{MEMBER}.rules"), &configuration.rules, 0, 25)?;
    let mut destinations = BTreeSet::new();
    for (at, rule) in configuration.rules.iter().enumerate() {
        let member = format!("{MEMBER}.rules.{}.member", at + 1);
        validate::count(&format!("{member}.destinations"), &rule.destinations, 0, 100)?;
        for (at, destination) in rule.destinations.iter().enumerate() {
            check_destination(&format!("{member}.destinations.{}.member", at + 1), Some(destination))?;
            destinations.insert((&destination.region, &destination.registry_id));
        }
        let Some(filters) = &rule.repository_filters else { continue };
        validate::count(&format!("{member}.repositoryFilters"), filters, 1, 100)?;
        for (at, filter) in filters.iter().enumerate() {
            let member = format!("{member}.repositoryFilters.{}.member", at + 1);
            validate::one_of(&format!("{member}.filterType"), &filter.filter_type, &["PREFIX_MATCH", TAG_MATCH])?;
            let check = if filter.filter_type == TAG_MATCH { check_tag_pattern } else { validate::replication_filter };
            check(&format!("{member}.filter"), &filter.filter)?;
        }
    }
    if destinations.len() > DESTINATIONS_MAX {
        let why = format!("must have at most {DESTINATIONS_MAX} unique destinations");
        return Err(InvalidParameter::new(MEMBER, why));
    }
    Ok(())
}

fn check_tag_pattern(member: &str, pattern: &str) -> Checked {
    validate::length(member, pattern, 1, 128)?;
    let matches = pattern.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-*".contains(&byte));
    let why = "must satisfy regular expression '[a-zA-Z0-9._*-]+'";
    if matches { Ok(()) } else { Err(InvalidParameter::new(member, why)) }
}

fn check_destination(member: &str, destination: Option<&ReplicationDestination>) -> Checked {
    let destination = validate::given(member, destination)?;
    validate::region(&format!("{member}.region"), &destination.region)?;
    validate::registry_id(&format!("{member}.registryId"), Some(&destination.registry_id))
}

fn check_backfill(id: &str) -> Checked {
    validate::uuid("replicationBackfillId", id)
}

fn check_results(input: &DescribeReplicationBackfillResultsInput) -> Checked {
    check_backfill(&input.replication_backfill_id)?;
    if let Some(status) = &input.result_status_filter {
        validate::one_of("resultStatusFilter", status, &["COMPLETE", "FAILED"])?;
    }
    validate::max_results(input.max_results, 1000)
}
