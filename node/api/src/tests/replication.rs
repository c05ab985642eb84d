//! Tests of ECR's replication operations for a destination in another account.

use flotilla_aws::{
    ecr::*,
    flotilla::{PutRemote, PutRemoteInput},
};
use flotilla_base::RequestId;
use flotilla_registry::{access::PrincipalArn, document::ReplicationAuthor};
use flotilla_runtime::Host;
use flotilla_service::{AccessConfig, Caller};
use flotilla_state::{Op, ReplicationOutcome, ReplicationReport};

use super::world::{ACCOUNT, World};

const REPOSITORY: &str = "quay/x/y";
const OTHER_ACCOUNT: &str = "222222222222";
const REGION: &str = "eu-west-1";

fn destination(account: &str) -> ReplicationDestination {
    ReplicationDestination { region: REGION.into(), registry_id: account.into() }
}

/// Builds one rule. Each filter is a type and a text.
fn rules(accounts: &[&str], filters: &[(&str, &str)]) -> PutReplicationConfigurationInput {
    let filter = |&(kind, text): &(&str, &str)| RepositoryFilter { filter: text.into(), filter_type: kind.into() };
    let rule = ReplicationRule {
        destinations: accounts.iter().map(|account| destination(account)).collect(),
        repository_filters: Some(filters.iter().map(filter).collect()),
        delete_replication: None,
    };
    PutReplicationConfigurationInput { replication_configuration: Some(ReplicationConfiguration { rules: vec![rule] }) }
}

fn author(world: &World) -> Option<PrincipalArn> {
    world.consensus.view().load().documents.only::<ReplicationAuthor>().map(|author| author.by.principal.clone())
}

async fn import(world: &World, tag: &str) {
    world.upstream.put_image("x/y", tag, tag.as_bytes());
    assert_eq!(world.get(&format!("/v2/{REPOSITORY}/manifests/{tag}"), &[]).await.status, 200);
}

/// Returns the failure code, or else the status, for each destination of the image.
async fn statuses(world: &World, tag: &str) -> Vec<String> {
    let image_id = Some(ImageIdentifier { image_tag: Some(tag.into()), image_digest: None });
    let input = ImageInput { repository_name: REPOSITORY.into(), image_id, registry_id: None };
    let found = world.call::<DescribeImageReplicationStatus>(&input).await.unwrap().replication_statuses;
    assert!(found.iter().all(|one| (one.region.as_str(), one.registry_id.as_str()) == (REGION, OTHER_ACCOUNT)));
    found.into_iter().map(|one| one.failure_code.unwrap_or(one.status)).collect()
}

#[tokio::test]
async fn status_and_backfills_work_once_a_remote_stands_for_the_account() {
    let world = World::new(true).await;
    let configuration = rules(&[OTHER_ACCOUNT], &[(TAG_MATCH, "v*"), ("PREFIX_MATCH", "quay/")]);
    world.call::<PutReplicationConfiguration>(&configuration).await.unwrap();
    let described = world.call::<DescribeRegistry>(&NoInput {}).await.unwrap().replication_configuration;
    assert_eq!(Some(described), configuration.replication_configuration);
    assert_eq!(author(&world), Some(PrincipalArn::root(ACCOUNT)));
    import(&world, "v1").await;
    assert_eq!(statuses(&world, "v1").await, ["DESTINATION_REGISTRY_NOT_SERVED"]);
    let start = StartReplicationBackfillInput { destination: Some(destination(OTHER_ACCOUNT)), registry_id: None };
    let refused = world.call::<StartReplicationBackfill>(&start).await.unwrap_err();
    assert!(refused.message.contains("flotilla remote create"), "{refused:?}");

    let (name, host, registry_id) = ("other".into(), "quay.io".into(), Some(OTHER_ACCOUNT.into()));
    world.call::<PutRemote>(&PutRemoteInput { name, host, registry_id, ..Default::default() }).await.unwrap();
    import(&world, "v2").await;
    import(&world, "dev").await;
    assert!(statuses(&world, "v1").await.is_empty() && statuses(&world, "dev").await.is_empty());
    assert_eq!(statuses(&world, "v2").await, ["IN_PROGRESS"]);
    let (view, region) = (world.consensus.view().load(), format!("{OTHER_ACCOUNT}/{REGION}"));
    let (image, _) = view.tables().waiting_page(&region, None, 1).unwrap().remove(0);
    let incarnation = view.tables().repository(&image.repository).unwrap().unwrap().incarnation;
    let report = ReplicationReport { region, image, incarnation, outcome: ReplicationOutcome::Complete };
    world.consensus.propose(&PrincipalArn::system(), None, Op::RecordReplication(vec![report])).await.unwrap();
    assert_eq!(statuses(&world, "v2").await, ["COMPLETE"]);

    let started = world.call::<StartReplicationBackfill>(&start).await.unwrap();
    let replication_backfill_id = started.replication_backfill_id;
    let stop = StopReplicationBackfillInput { replication_backfill_id, registry_id: None };
    let stopped = world.call::<StopReplicationBackfill>(&stop).await.unwrap();
    let listed = world.call::<ListReplicationBackfills>(&Default::default()).await.unwrap().backfills.remove(0);
    assert_eq!([started.destination, stopped.destination, listed.destination], [OTHER_ACCOUNT; 3].map(destination));
    assert_eq!(listed.status, "STOPPED");
}

#[tokio::test]
async fn a_tag_filter_needs_a_valid_pattern_another_account_and_level_15() {
    let world = World::at_level(14, Host::system(), AccessConfig::default(), |listeners| listeners).await;
    let refusal = async |world: &World, accounts: &[&str], filter| {
        world.call::<PutReplicationConfiguration>(&rules(accounts, &[filter])).await.unwrap_err().message
    };
    assert!(refusal(&world, &[OTHER_ACCOUNT], (TAG_MATCH, "v*")).await.contains("before all nodes"));
    world.call::<PutReplicationConfiguration>(&rules(&[OTHER_ACCOUNT], &[("PREFIX_MATCH", "quay/")])).await.unwrap();
    assert_eq!(author(&world), None);

    let world = World::new(true).await;
    assert!(refusal(&world, &[OTHER_ACCOUNT, ACCOUNT], (TAG_MATCH, "v*")).await.contains("region of this registry"));
    for filter in [(TAG_MATCH, "v[0-9]"), ("PREFIX_MATCH", "tag:v1")] {
        assert!(refusal(&world, &[OTHER_ACCOUNT], filter).await.contains("regular expression"), "{filter:?}");
    }
    assert_eq!(author(&world), None, "refused rules must not change the author");
}

#[tokio::test]
async fn the_author_changes_only_together_with_the_rules() {
    let world = World::new(true).await;
    let earlier = PrincipalArn(format!("arn:aws:iam::{ACCOUNT}:user/dev"));
    let by = Caller::internal(earlier.clone(), RequestId(1)).requester();
    let op = Op::PutReplication { rules: Default::default(), author: Box::new(ReplicationAuthor { by }) };
    world.consensus.propose(&earlier, None, op).await.unwrap();

    let prefix = "a".repeat(240);
    let fitting = rules(&[OTHER_ACCOUNT], &[("PREFIX_MATCH", prefix.as_str()); 100]);
    let rule = fitting.replication_configuration.clone().unwrap().rules.remove(0);
    let replication_configuration = Some(ReplicationConfiguration { rules: vec![rule; 4] });
    let oversized = PutReplicationConfigurationInput { replication_configuration };
    let refused = world.call::<PutReplicationConfiguration>(&oversized).await.unwrap_err();
    assert!(refused.message.contains("64 KiB"), "{refused:?}");
    assert_eq!(author(&world), Some(earlier));

    world.call::<PutReplicationConfiguration>(&fitting).await.unwrap();
    let described = world.call::<DescribeRegistry>(&NoInput {}).await.unwrap().replication_configuration;
    assert_eq!(Some(described), fitting.replication_configuration);
    assert_eq!(author(&world), Some(PrincipalArn::root(ACCOUNT)));
}

#[tokio::test]
async fn rules_get_their_author_below_level_23_too() {
    let world = World::at_level(22, Host::system(), AccessConfig::default(), |listeners| listeners).await;
    world.call::<PutReplicationConfiguration>(&rules(&[OTHER_ACCOUNT], &[("PREFIX_MATCH", "quay/")])).await.unwrap();
    assert_eq!(author(&world), Some(PrincipalArn::root(ACCOUNT)));
}
