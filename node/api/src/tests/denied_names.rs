//! Tests that reports about the whole registry name no repository that their reader is denied.

use flotilla_aws::Service::{self, CloudWatch, Ecr, Flotilla};
use serde_json::{Value, json};

use super::{
    policies::{Key, policy_set, user},
    push::manifest,
    world::World,
};

/// Creates a user who may read every report, and whose policy has the further `statements`.
async fn reader(world: &World, name: &str, statements: &[Value]) -> Key {
    let allow = json!({"Effect": "Allow", "Action": ["flotilla:*", "cloudwatch:*"], "Resource": "*"});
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
