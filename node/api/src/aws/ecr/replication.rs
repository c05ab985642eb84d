//! Replication rules, the replication status of an image, and backfills, which replicate images that predate a rule.

mod backfills;

use flotilla_aws::{ecr::*, validate::InvalidParameter};
use flotilla_registry::{
    ReplicationFailure,
    document::{self, Destination, Replication, ReplicationFilter},
};
use flotilla_service::ImageReplication;
use flotilla_state::ReplicationState;

use crate::aws::{Call, Failure, calls};

calls! {
    "ecr" registry {
        PutReplicationConfiguration: put,
        DescribeRegistry: describe,
        StartReplicationBackfill: backfills::start,
        StopReplicationBackfill: backfills::stop,
        DescribeReplicationBackfillResults: backfills::describe,
        ListReplicationBackfills: backfills::list,
    } repository {
        DescribeImageReplicationStatus: describe_image,
    }
}

async fn put(
    call: Call<'_>,
    input: PutReplicationConfigurationInput,
) -> Result<PutReplicationConfigurationOutput, Failure> {
    let configuration = input.replication_configuration.unwrap_or_default();
    let (region, account) = (call.region(), call.app.account_id());
    let mut destinations = configuration.rules.iter().flat_map(|rule| &rule.destinations);
    if destinations.any(|to| to.region == region && to.registry_id == account) {
        let why = "Replication destination cannot be the same as the source registry";
        return Err(InvalidParameter::new("replicationConfiguration", why).into());
    }
    let replication = Replication { rules: configuration.rules.iter().map(rule).collect() };
    call.services().replications.put_rules(call.permit, replication).await?;
    Ok(PutReplicationConfigurationOutput { replication_configuration: configuration })
}

async fn describe(call: Call<'_>, _: NoInput) -> Result<DescribeRegistryOutput, Failure> {
    let replication: Replication = call.services().configuration.get(call.permit);
    Ok(DescribeRegistryOutput {
        registry_id: call.app.account_id(),
        replication_configuration: ReplicationConfiguration {
            rules: replication.rules.iter().map(rule_shape).collect(),
        },
    })
}

fn rule(rule: &ReplicationRule) -> document::ReplicationRule {
    let filter = |filter: &RepositoryFilter| match filter.filter_type.as_str() {
        TAG_MATCH => ReplicationFilter::Tag(&filter.filter).stored(),
        _ => ReplicationFilter::Prefix(&filter.filter).stored(),
    };
    document::ReplicationRule {
        destinations: rule.destinations.iter().map(stored_destination).collect(),
        prefixes: rule.repository_filters.iter().flatten().map(filter).collect(),
        delete_replication: rule.delete_replication.as_ref().map(|deletion| deletion.enabled),
    }
}

fn rule_shape(rule: &document::ReplicationRule) -> ReplicationRule {
    let filter = |filter: ReplicationFilter<'_>| {
        let (filter, filter_type) = match filter {
            ReplicationFilter::Prefix(prefix) => (prefix, "PREFIX_MATCH"),
            ReplicationFilter::Tag(pattern) => (pattern, TAG_MATCH),
        };
        RepositoryFilter { filter: filter.to_owned(), filter_type: filter_type.to_owned() }
    };
    let filters: Vec<_> = rule.filters().map(filter).collect();
    ReplicationRule {
        destinations: rule.destinations.iter().map(destination).collect(),
        repository_filters: (!filters.is_empty()).then_some(filters),
        delete_replication: rule.delete_replication.map(|enabled| DeleteReplication { enabled }),
    }
}

fn stored_destination(to: &ReplicationDestination) -> Destination {
    Destination { region: to.region.clone(), account_id: to.registry_id.clone() }
}

fn destination(to: &Destination) -> ReplicationDestination {
    ReplicationDestination { region: to.region.clone(), registry_id: to.account_id.clone() }
}

async fn describe_image(call: Call<'_>, input: ImageInput) -> Result<DescribeImageReplicationStatusOutput, Failure> {
    let image = call.image(input).await?;
    let found = call.services().replications.of_image(call.permit, &image.repository, &image.digest).await?;
    Ok(DescribeImageReplicationStatusOutput {
        repository_name: image.repository.to_string(),
        image_id: image.id,
        replication_statuses: found.into_iter().map(status).collect(),
    })
}

fn status(found: ImageReplication) -> ImageReplicationStatus {
    let (status, failure) = match found.state {
        ReplicationState::Waiting => ("IN_PROGRESS", None),
        ReplicationState::Complete => ("COMPLETE", None),
        ReplicationState::Failed(why) => ("FAILED", Some(why)),
    };
    ImageReplicationStatus {
        region: found.destination.region,
        registry_id: found.destination.account_id,
        status: status.to_owned(),
        failure_code: failure.map(code),
    }
}

fn code(why: ReplicationFailure) -> String {
    why.code().to_owned()
}
