//! Tests of registry-wide settings (replication, scanning, signing, quotas) and their effect on single images.

use flotilla_aws::{
    Operation,
    ecr::*,
    flotilla::{
        DescribeQuotas, DescribeQuotasInput, DescribeReplication, DescribeReplicationInput, GetRecoveryStatus,
        GetRecoveryStatusInput, PutQuota, PutQuotaInput,
    },
    json,
};
use flotilla_registry::access::PrincipalArn;
use flotilla_state::{BackfillPage, Op, ReplicationOutcome, ReplicationReport};

use super::world::{ACCOUNT, AwsFailure, SECRET, World};

const REPOSITORY: &str = "quay/x/y";
/// The region that the calls in these tests are signed for.
const REGION: &str = "us-west-2";
/// The region of the node.
const NODE_REGION: &str = "eu-central-1";

async fn failure<O: Operation>(world: &World, input: &O::Input) -> AwsFailure {
    match world.call::<O>(input).await {
        Ok(_) => panic!("{} succeeded", O::NAME),
        Err(failure) => failure,
    }
}

async fn with_image() -> World {
    let world = World::new(true).await;
    world.upstream.put_image("x/y", "v1", b"layer");
    assert_eq!(world.get(&format!("/v2/{REPOSITORY}/manifests/v1"), &[]).await.status, 200);
    world
}

fn image(tag: &str) -> ImageInput {
    ImageInput {
        repository_name: REPOSITORY.into(),
        image_id: Some(ImageIdentifier { image_tag: Some(tag.into()), image_digest: None }),
        registry_id: None,
    }
}

fn input<O: Operation>(json: &str) -> O::Input {
    json::decode(json.as_bytes()).unwrap()
}

/// Builds a rule that replicates repositories below `quay/`. Each destination is a region and a registry id.
fn rules(destinations: &[(&str, &str)]) -> PutReplicationConfigurationInput {
    let to = |(region, registry): &(&str, &str)| format!(r#"{{"region": "{region}", "registryId": "{registry}"}}"#);
    let destinations: Vec<String> = destinations.iter().map(to).collect();
    input::<PutReplicationConfiguration>(&format!(
        r#"{{"replicationConfiguration": {{"rules": [{{
            "destinations": [{}],
            "repositoryFilters": [{{"filter": "quay/", "filterType": "PREFIX_MATCH"}}]}}]}}}}"#,
        destinations.join(",")
    ))
}

/// Returns the region, status and failure code for each replication destination of the image.
async fn replication_statuses(world: &World, tag: &str) -> Vec<(String, String, Option<String>)> {
    let status = world.call::<DescribeImageReplicationStatus>(&image(tag)).await.unwrap();
    assert!(status.image_id.image_digest.is_some());
    status.replication_statuses.into_iter().map(|one| (one.region, one.status, one.failure_code)).collect()
}

/// Reports the images queued for `region` as replicated, as that region's nodes would.
async fn mark_replicated(world: &World, region: &str) {
    let view = world.consensus.view().load();
    let incarnation = view.tables().repository(&REPOSITORY.parse().unwrap()).unwrap().unwrap().incarnation;
    let waiting = view.tables().waiting_page(region, None, 10).unwrap().into_iter();
    let report = |(image, _)| ReplicationReport {
        region: region.to_owned(),
        image,
        incarnation,
        outcome: ReplicationOutcome::Complete,
    };
    let reports: Vec<ReplicationReport> = waiting.map(report).collect();
    assert!(!reports.is_empty());
    propose(world, Op::RecordReplication(reports)).await;
}

async fn propose(world: &World, op: Op) {
    world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
}

#[tokio::test]
async fn images_added_after_a_rule_are_queued_for_its_destinations() {
    let world = with_image().await;
    let none = world.call::<DescribeRegistry>(&NoInput {}).await.unwrap();
    assert_eq!((none.registry_id.as_str(), none.replication_configuration.rules.len()), (ACCOUNT, 0));
    let own = failure::<PutReplicationConfiguration>(&world, &rules(&[(REGION, ACCOUNT)])).await;
    let text = "Invalid parameter at 'replicationConfiguration' failed to satisfy constraint: 'Replication destination \
                cannot be the same as the source registry'";
    assert_eq!((own.code.as_str(), own.message.as_str()), ("InvalidParameterException", text));
    let configuration = rules(&[(NODE_REGION, ACCOUNT), ("eu-west-1", ACCOUNT), ("us-east-1", "999999999999")]);
    let put = world.call::<PutReplicationConfiguration>(&configuration).await.unwrap();
    assert_eq!(Some(&put.replication_configuration), configuration.replication_configuration.as_ref());
    let described = world.call::<DescribeRegistry>(&NoInput {}).await.unwrap();
    assert_eq!(described.replication_configuration, put.replication_configuration);

    let failed = |region: &str, code: &str| (region.to_owned(), "FAILED".to_owned(), Some(code.to_owned()));
    let foreign = failed("us-east-1", "DESTINATION_REGISTRY_NOT_SERVED");
    assert_eq!(
        replication_statuses(&world, "v1").await,
        std::slice::from_ref(&foreign),
        "an image pushed before the rule must not be queued"
    );
    world.upstream.put_image("x/y", "v2", b"another layer");
    assert_eq!(world.get(&format!("/v2/{REPOSITORY}/manifests/v2"), &[]).await.status, 200);
    let lost = failed("eu-west-1", "DESTINATION_REGION_WITHOUT_NODES");
    let waits = (NODE_REGION.to_owned(), "IN_PROGRESS".to_owned(), None);
    assert_eq!(replication_statuses(&world, "v2").await, [waits, lost.clone(), foreign.clone()]);
    let backlog = world.call::<DescribeReplication>(&DescribeReplicationInput {}).await.unwrap().regions;
    let waiting: Vec<_> = backlog.iter().map(|region| (region.region.as_str(), region.waiting_images)).collect();
    assert_eq!(waiting, [(NODE_REGION, 1), ("eu-west-1", 1)]);
    let failures = Vec::from_iter(backlog.iter().flat_map(|it| &it.failures).map(|it| (&*it.failure_code, it.images)));
    assert_eq!(failures, [("DESTINATION_REGION_WITHOUT_NODES", 1)]);
    let recovery = async || world.call::<GetRecoveryStatus>(&GetRecoveryStatusInput::default()).await.unwrap();
    assert!(recovery().await.regions[0].oldest_at.is_some(), "the region must report its oldest waiting image");
    mark_replicated(&world, NODE_REGION).await;
    assert_eq!(recovery().await.regions[0].oldest_at, None);
    let complete = (NODE_REGION.to_owned(), "COMPLETE".to_owned(), None);
    assert_eq!(replication_statuses(&world, "v2").await, [complete, lost, foreign]);

    let missing = failure::<DescribeImageReplicationStatus>(&world, &image("zz")).await;
    assert_eq!(missing.code, "ImageNotFoundException");
    let off = input::<PutReplicationConfiguration>(r#"{"replicationConfiguration": {"rules": []}}"#);
    world.call::<PutReplicationConfiguration>(&off).await.unwrap();
    assert!(replication_statuses(&world, "v2").await.is_empty());
}

#[tokio::test]
async fn a_backfill_replicates_existing_images() {
    let world = with_image().await;
    let start = |region: &str| {
        let destination = ReplicationDestination { region: region.into(), registry_id: ACCOUNT.into() };
        StartReplicationBackfillInput { destination: Some(destination), registry_id: None }
    };
    let refused = failure::<StartReplicationBackfill>(&world, &start(NODE_REGION)).await;
    assert_eq!(refused.code, "InvalidParameterException", "a backfill to a region without a rule must be refused");
    world.call::<PutReplicationConfiguration>(&rules(&[(NODE_REGION, ACCOUNT), ("eu-west-1", ACCOUNT)])).await.unwrap();
    let refused = failure::<StartReplicationBackfill>(&world, &start("eu-west-1")).await;
    assert_eq!(refused.code, "InvalidParameterException", "a backfill to a region without nodes must be refused");

    let started = world.call::<StartReplicationBackfill>(&start(NODE_REGION)).await.unwrap();
    assert_eq!((started.status.as_str(), started.destination.region.as_str()), ("PREPARING", NODE_REGION));
    let again = failure::<StartReplicationBackfill>(&world, &start(NODE_REGION)).await;
    assert_eq!(again.code, "ReplicationBackfillInProgressException");
    let describe = |filter: Option<&str>| DescribeReplicationBackfillResultsInput {
        replication_backfill_id: started.replication_backfill_id.clone(),
        result_status_filter: filter.map(str::to_owned),
        ..Default::default()
    };
    let described = world.call::<DescribeReplicationBackfillResults>(&describe(None)).await.unwrap();
    assert_eq!((described.progress, described.ended_at), (None, None));

    // Add the repository's images to the backfill, as the leader's background job would.
    let view = world.consensus.view().load();
    let number = view.tables().backfills().unwrap()[0].number;
    let repository: flotilla_oci::Name = REPOSITORY.parse().unwrap();
    let images = view.tables().images(&repository, None, 10).unwrap();
    let images = images.into_iter().map(|image| (repository.clone(), image.digest)).collect();
    propose(&world, Op::ExtendBackfill(Box::new(BackfillPage { number, images, position: None }))).await;
    let described = world.call::<DescribeReplicationBackfillResults>(&describe(None)).await.unwrap();
    let progress = described.progress.unwrap();
    assert_eq!((described.status.as_str(), progress.total_replication_count), ("IN_PROGRESS", 1));
    mark_replicated(&world, NODE_REGION).await;
    let over = world.call::<DescribeReplicationBackfillResults>(&describe(None)).await.unwrap();
    assert_eq!((over.status.as_str(), over.results.len(), over.ended_at.is_some()), ("COMPLETE", 1, true));
    assert_eq!((over.results[0].repository_name.as_str(), over.results[0].status.as_str()), (REPOSITORY, "COMPLETE"));
    let none = world.call::<DescribeReplicationBackfillResults>(&describe(Some("FAILED"))).await.unwrap();
    assert!(none.results.is_empty());

    let stop = |id: &str| StopReplicationBackfillInput { replication_backfill_id: id.to_owned(), registry_id: None };
    let late = failure::<StopReplicationBackfill>(&world, &stop(&started.replication_backfill_id)).await;
    assert_eq!(late.code, "ReplicationBackfillInvalidStatusException");
    let unknown = failure::<StopReplicationBackfill>(&world, &stop("01234567-89ab-cdef-0123-456789abcdef")).await;
    assert_eq!(unknown.code, "ReplicationBackfillNotFoundException");
    let second = world.call::<StartReplicationBackfill>(&start(NODE_REGION)).await.unwrap();
    let stopped = world.call::<StopReplicationBackfill>(&stop(&second.replication_backfill_id)).await.unwrap();
    assert_eq!(stopped.status, "STOPPED", "a backfill that has found nothing must stop at once");
    let page = |next_token| ListReplicationBackfillsInput { max_results: Some(1), next_token, registry_id: None };
    let newest = world.call::<ListReplicationBackfills>(&page(None)).await.unwrap();
    assert_eq!(newest.backfills[0].replication_backfill_id, second.replication_backfill_id);
    let oldest = world.call::<ListReplicationBackfills>(&page(newest.next_token)).await.unwrap();
    assert_eq!(oldest.backfills[0].replication_backfill_id, started.replication_backfill_id);
    assert_eq!(oldest.next_token, None);
}

#[tokio::test]
async fn scanning_is_configurable_but_scans_are_reported_as_failed() {
    let world = with_image().await;
    let started = failure::<StartImageScan>(&world, &image("v1")).await;
    assert_eq!(started.code, "ValidationException");
    assert!(started.message.starts_with("This feature is disabled"), "{}", started.message);
    let findings = DescribeImageScanFindingsInput {
        repository_name: REPOSITORY.into(),
        image_id: image("v1").image_id,
        ..Default::default()
    };
    assert_eq!(failure::<DescribeImageScanFindings>(&world, &findings).await.code, "ScanNotFoundException");
    let default = world.call::<GetRegistryScanningConfiguration>(&NoInput {}).await.unwrap().scanning_configuration;
    assert_eq!((default.scan_type.as_str(), default.rules.len()), ("BASIC", 0));

    let rules =
        r#"[{"scanFrequency": "SCAN_ON_PUSH", "repositoryFilters": [{"filter": "quay", "filterType": "WILDCARD"}]}]"#;
    let put = input::<PutRegistryScanningConfiguration>(&format!(r#"{{"scanType": "BASIC", "rules": {rules}}}"#));
    let put = world.call::<PutRegistryScanningConfiguration>(&put).await.unwrap();
    let got = world.call::<GetRegistryScanningConfiguration>(&NoInput {}).await.unwrap();
    assert_eq!(got.scanning_configuration, put.registry_scanning_configuration);
    let found = world.call::<DescribeImageScanFindings>(&findings).await.unwrap();
    assert_eq!(
        found.image_scan_status.status.as_deref(),
        Some("FAILED"),
        "the scan must report a final status, so that waiters end"
    );
    assert!(found.image_scan_findings.is_none());

    let names =
        BatchGetRepositoryScanningConfigurationInput { repository_names: vec![REPOSITORY.into(), "zz/zz".into()] };
    let batch = world.call::<BatchGetRepositoryScanningConfiguration>(&names).await.unwrap();
    let one = &batch.scanning_configurations[0];
    assert_eq!((one.scan_frequency.as_str(), one.scan_on_push), ("SCAN_ON_PUSH", true));
    assert_eq!((one.applied_scan_filters[0].filter.as_str(), batch.failures.len()), ("quay", 1));
    assert_eq!(batch.failures[0].failure_code, "REPOSITORY_NOT_FOUND");
}

#[tokio::test]
async fn a_signing_rule_may_name_a_missing_profile_and_gives_a_cached_image_no_status() {
    let world = with_image().await;
    for code in [
        failure::<GetSigningConfiguration>(&world, &NoInput {}).await.code,
        failure::<DeleteSigningConfiguration>(&world, &NoInput {}).await.code,
    ] {
        assert_eq!(code, "SigningConfigurationNotFoundException");
    }
    let profile = format!("arn:aws:signer:{REGION}:{ACCOUNT}:/signing-profiles/ci");
    let put = format!(r#"{{"signingConfiguration": {{"rules": [{{"signingProfileArn": "{profile}"}}]}}}}"#);
    let put = world.call::<PutSigningConfiguration>(&input::<PutSigningConfiguration>(&put)).await.unwrap();
    let status = world.call::<DescribeImageSigningStatus>(&image("v1")).await.unwrap();
    assert!(status.signing_statuses.is_empty(), "{status:?}");
    let deleted = world.call::<DeleteSigningConfiguration>(&NoInput {}).await.unwrap();
    assert_eq!(deleted.signing_configuration, put.signing_configuration);
}

#[tokio::test]
async fn exclusions_are_paginated_and_duplicates_are_rejected() {
    let world = World::new(false).await;
    let of = |name: &str| PullTimeUpdateExclusionInput { principal_arn: format!("arn:aws:iam::{ACCOUNT}:user/{name}") };
    for name in ["a", "b", "c", "d"] {
        let made = world.call::<RegisterPullTimeUpdateExclusion>(&of(name)).await.unwrap();
        assert!(made.created_at > 1e9);
    }
    let again = failure::<RegisterPullTimeUpdateExclusion>(&world, &of("a")).await;
    assert_eq!(again.code, "ExclusionAlreadyExistsException");
    let page = |next_token| ListPullTimeUpdateExclusionsInput { max_results: Some(2), next_token };
    let first = world.call::<ListPullTimeUpdateExclusions>(&page(None)).await.unwrap();
    assert_eq!(first.pull_time_update_exclusions, [of("a").principal_arn, of("b").principal_arn]);
    // Delete the entry that the page token points to before fetching the next page.
    for name in ["b", "c"] {
        world.call::<DeregisterPullTimeUpdateExclusion>(&of(name)).await.unwrap();
    }
    let next = world.call::<ListPullTimeUpdateExclusions>(&page(first.next_token)).await.unwrap();
    assert_eq!((next.pull_time_update_exclusions, next.next_token), (vec![of("d").principal_arn], None));
    assert_eq!(failure::<DeregisterPullTimeUpdateExclusion>(&world, &of("b")).await.code, "ExclusionNotFoundException");
}

#[tokio::test]
async fn retried_exclusion_changes_succeed() {
    let world = World::new(false).await;
    let body =
        json::encode(&PullTimeUpdateExclusionInput { principal_arn: format!("arn:aws:iam::{ACCOUNT}:role/scanner") });
    for (id, attempts) in [("one", 2), ("two", 1)] {
        for _ in 0..attempts {
            let extra = [("amz-sdk-invocation-id", id)];
            let reply = match id {
                "one" => world.signed::<RegisterPullTimeUpdateExclusion>(&body, SECRET, "ecr", &extra).await,
                _ => world.signed::<DeregisterPullTimeUpdateExclusion>(&body, SECRET, "ecr", &extra).await,
            };
            assert_eq!(reply.status, 200, "{}", reply.text());
        }
    }
    let extra = [("amz-sdk-invocation-id", "two")];
    let again = world.signed::<DeregisterPullTimeUpdateExclusion>(&body, SECRET, "ecr", &extra).await;
    assert_eq!(again.status, 200, "{}", again.text());
}

#[tokio::test]
async fn quotas_are_set_and_enforced() {
    let world = World::new(false).await;
    let put = |name: &str, value| PutQuotaInput { name: name.into(), value, prefix: None };
    assert_eq!(failure::<PutQuota>(&world, &put("nonsense", Some(1))).await.code, "InvalidParameterException");
    assert_eq!(failure::<PutQuota>(&world, &put("templates", Some(0))).await.code, "InvalidParameterException");
    world.call::<PutQuota>(&put("repositories", Some(1))).await.unwrap();
    let create = |name: &str| CreateRepositoryInput { repository_name: name.into(), ..Default::default() };
    world.call::<CreateRepository>(&create("team/a")).await.unwrap();
    assert_eq!(failure::<CreateRepository>(&world, &create("team/b")).await.code, "LimitExceededException");
    let quotas = world.call::<DescribeQuotas>(&DescribeQuotasInput {}).await.unwrap().quotas;
    let repositories = quotas.iter().find(|quota| quota.name == "repositories").unwrap();
    assert_eq!((repositories.value, repositories.default), (1, 100_000));
    world.call::<PutQuota>(&put("repositories", None)).await.unwrap();
    world.call::<CreateRepository>(&create("team/b")).await.unwrap();
}
