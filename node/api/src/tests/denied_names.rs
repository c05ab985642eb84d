//! Tests that reports about the whole registry name no repository that their reader is denied.

use flotilla_aws::Service::{self, CloudWatch, Ecr, Flotilla};
use flotilla_registry::access::PrincipalArn;
use flotilla_state::{BackfillPage, Op, ReplicationOutcome, ReplicationReport};
use serde_json::{Value, json};

use super::{
    policies::{Key, policy_set, user},
    push::manifest,
    world::World,
};

/// Creates a user who may read every report, and whose policy has the further `statements`.
async fn reader(world: &World, name: &str, statements: &[Value]) -> Key {
    let allow = json!({"Effect": "Allow", "Action": ["flotilla:*", "cloudwatch:*", "ecr:*Backfill*"], "Resource": "*"});
    let statements = [&[allow], statements].concat();
    user(world, name, policy_set(&json!({"Version": "2012-10-17", "Statement": statements}).to_string(), &[])).await
}

/// Starts a node on which `own/open` and then `own/secret` got images, and a user who is denied the latter.
async fn world() -> (World, Key) {
    let world = World::new(false).await;
    for name in ["own/open", "own/secret"] {
        world.json(Ecr, "CreateRepository", json!({"repositoryName": name})).await;
        world.push_blob(name, b"layer").await;
        for tag in ["v1", "v2", "v3"] {
            world.push_manifest(name, tag, &manifest(&[b"layer"], json!({}))).await;
        }
        assert_eq!(world.pull(&format!("/v2/{name}/manifests/v1"), &[]).await.status, 200);
        world.json(Flotilla, "BlockImage", json!({"repositoryName": name, "imageTag": "v9", "reason": "old"})).await;
    }
    world.services.pull.finish_pending_writes().await;
    let deny = json!({"Effect": "Deny", "Action": "ecr:*", "Resource": "arn:aws:ecr:*:*:repository/own/secret"});
    let denied = reader(&world, "denied", &[deny]).await;
    (world, denied)
}

#[tokio::test]
async fn only_an_explicit_deny_hides_a_repository() {
    let (world, denied) = world().await;
    let other = reader(&world, "other", &[]).await;
    let read = async |key: &Key, service: Service, name: &str, input: Value| {
        world.json_as(key.pair(), service, name, input).await.unwrap().to_string()
    };
    for (service, name) in [
        (Flotilla, "ListEvents"),
        (Flotilla, "ListAuditRecords"),
        (Flotilla, "ListBlockedImages"),
        (CloudWatch, "ListMetrics"),
    ] {
        let (all, some) = (read(&other, service, name, json!({})).await, read(&denied, service, name, json!({})).await);
        assert!(all.contains("own/secret"), "{name}: {all}");
        assert!(some.contains("own/open") && !some.contains("own/secret"), "{name}: {some}");
    }
    for (key, is_examined) in [(&other, true), (&denied, false)] {
        let input = json!({"image": "own/secret:v1", "principal": "root", "mirror": false, "live": false});
        assert_eq!(read(key, Flotilla, "ExplainImage", input).await.contains("sha256:"), is_examined);
    }
}

#[tokio::test]
async fn pages_are_filled_from_beyond_the_hidden_entries() {
    let (world, denied) = world().await;
    let read = async |name: &str, input: Value| world.json_as(denied.pair(), Flotilla, name, input).await.unwrap();

    let all = read("ListEvents", json!({"fromNumber": 0})).await;
    let events = all["events"].as_array().unwrap();
    let latest = read("ListEvents", json!({"maxResults": 2})).await;
    assert_eq!(latest["events"].as_array().unwrap()[..], events[events.len() - 2..]);
    let mut next = json!(0);
    for event in events {
        let page = read("ListEvents", json!({"fromNumber": next, "maxResults": 1})).await;
        assert_eq!(page["events"], json!([event]));
        next = page["nextNumber"].clone();
    }
    let rest = read("ListEvents", json!({"fromNumber": next, "maxResults": 1})).await;
    assert_eq!((&rest["events"], &rest["nextNumber"]), (&json!([]), &all["nextNumber"]));

    let all = read("ListAuditRecords", json!({"resource": "own/"})).await;
    let mut input = json!({"resource": "own/", "maxResults": 1});
    for record in all["auditRecords"].as_array().unwrap() {
        let page = read("ListAuditRecords", input.clone()).await;
        assert_eq!(page["auditRecords"], json!([record]));
        input["nextToken"] = page["nextToken"].clone();
    }
    assert!(input["nextToken"].is_null(), "the last page has no token");
    let hidden = read("ListAuditRecords", json!({"resource": "own/secret", "maxResults": 1})).await;
    assert!(hidden["auditRecords"] == json!([]) && hidden["nextToken"].is_null(), "{hidden}");
}

#[tokio::test]
async fn a_repositorys_own_policy_hides_its_events_but_not_its_audit_records() {
    let (world, reader) = world().await;
    let deny = json!({"Effect": "Deny", "Principal": "*", "Action": "ecr:DescribeImages"});
    let policy = json!({"Version": "2012-10-17", "Statement": [deny]}).to_string();
    world.json(Ecr, "SetRepositoryPolicy", json!({"repositoryName": "own/open", "policyText": policy})).await;
    for (name, is_shown) in [("ListEvents", false), ("ListAuditRecords", true)] {
        let listed = world.json_as(reader.pair(), Flotilla, name, json!({})).await.unwrap().to_string();
        assert_eq!(listed.contains("own/open"), is_shown, "{name}: {listed}");
    }
}

#[tokio::test]
async fn backlogs_and_backfills_count_only_the_visible_repositories() {
    let (world, denied) = world().await;
    let other = reader(&world, "other", &[]).await;
    let assert_counted = async |service: Service, name: &str, pointer: &str| {
        for (key, count) in [(&other, 2), (&denied, 1)] {
            let report = world.json_as(key.pair(), service, name, json!({})).await.unwrap();
            assert_eq!(report.pointer(pointer), Some(&json!(count)), "{pointer}: {report}");
        }
    };
    let to = json!({"region": "eu-west-1", "registryId": "222222222222"});
    let rules = json!({"rules": [{"destinations": [to], "deleteReplication": {"enabled": true}}]});
    world.json(Ecr, "PutReplicationConfiguration", json!({"replicationConfiguration": rules})).await;
    world
        .json(Flotilla, "PutRemote", json!({"name": "other", "host": "quay.io", "registryId": to["registryId"]}))
        .await;
    world.json(Ecr, "StartReplicationBackfill", json!({"destination": to})).await;
    let view = || world.consensus.view().load();
    let propose = async |op: Op| drop(world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap());
    let backfill = view().tables().backfills().unwrap().remove(0);
    let names = ["own/open", "own/secret"];
    let digest = view().tables().images(&names[0].parse().unwrap(), None, 1).unwrap()[0].digest;
    let images = names.iter().map(|name| (name.parse().unwrap(), digest)).collect();
    propose(Op::ExtendBackfill(Box::new(BackfillPage { number: backfill.number, images, position: None }))).await;
    assert_counted(Flotilla, "DescribeReplication", "/remotes/0/waitingImages").await;
    assert_counted(Ecr, "ListReplicationBackfills", "/backfills/0/progress/totalReplicationCount").await;

    let waiting = view().tables().waiting_page(&backfill.region, None, 2).unwrap();
    for (image, _) in waiting {
        let incarnation = view().tables().repository(&image.repository).unwrap().unwrap().incarnation;
        let (region, outcome) = (backfill.region.clone(), ReplicationOutcome::Complete);
        propose(Op::RecordReplication(vec![ReplicationReport { region, image, incarnation, outcome }])).await;
    }
    assert_counted(Ecr, "ListReplicationBackfills", "/backfills/0/progress/totalReplicationCount").await;
    assert_counted(Ecr, "ListReplicationBackfills", "/backfills/0/progress/completedReplicationCount").await;

    for name in names {
        world.json(Ecr, "BatchDeleteImage", json!({"repositoryName": name, "imageIds": [{"imageTag": "v1"}]})).await;
    }
    assert_counted(Flotilla, "DescribeReplication", "/remotes/0/waitingDeletions").await;
}

#[tokio::test]
async fn a_migration_that_covers_a_denied_repository_hides_its_counts() {
    let (world, denied) = world().await;
    for (mut input, is_hidden) in [
        (json!({}), true),
        (json!({"prefix": "own"}), true),
        (json!({"prefix": "own", "exclude": ["sec*"]}), false),
        (json!({"prefix": "own", "repositories": ["secret"]}), true),
        (json!({"prefix": "own", "repositories": ["open"]}), false),
        (json!({"prefix": "other"}), false),
    ] {
        input["host"] = json!("quay.io");
        let started = world.json(Flotilla, "StartMigration", input.clone()).await;
        let id = json!({"migrationId": started["migration"]["migrationId"]});
        let found = world.json_as(denied.pair(), Flotilla, "DescribeMigrations", id).await.unwrap();
        assert_eq!(found["migrations"][0]["countsHidden"] == true, is_hidden, "{input}");
    }
}
