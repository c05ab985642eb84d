//! Tests of the pull log: which requests it records, how they are found, and who may see them.

mod failures;

use flotilla_aws::{
    Service::{Ecr, Flotilla, Iam},
    ecr::{GetAuthorizationToken, GetAuthorizationTokenInput},
};
use flotilla_server::test_client::send;
use serde_json::{Value, json};

use super::{
    browse::{allowed, each},
    policies::{policy_set, user},
    push::{manifest, sha256},
    sessions::assumed_role,
    world::{ACCOUNT, KEY_ID, SECRET, World, basic},
};

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const DENIED: &str = "AccessDeniedException";

async fn push(world: &World, repository: &str, tag: &str) -> Vec<u8> {
    world.push_blob(repository, tag.as_bytes()).await;
    let image = manifest(&[tag.as_bytes()], json!({}));
    assert_eq!(world.push_manifest(repository, tag, &image).await.status, 201);
    image
}

/// Returns the matching records, oldest first, each as `PRINCIPAL IMAGE DOWNLOADS CHECKS`.
async fn pulls(world: &World, input: Value) -> Vec<String> {
    let found = world.json(Flotilla, "ListPulls", input).await;
    assert_eq!(found["gaps"], json!([]));
    let line = |pull: &Value| {
        let text = |member: &str| pull[member].as_str().unwrap_or("-");
        let who = text("principal").rsplit(':').next().unwrap();
        format!("{who} {}:{} {} {}", text("repositoryName"), text("imageTag"), pull["downloads"], pull["checks"])
    };
    found["pulls"].as_array().unwrap().iter().rev().map(line).collect()
}

#[tokio::test]
async fn every_way_to_pull_is_listed_as_served_and_pushes_and_failures_are_not() {
    let world = World::for_pushes().await;
    let image = push(&world, "own/app", "v1").await;
    let path = "/v2/own/app/manifests/v1";
    let pusher = "Accept: application/vnd.oci.image.manifest.v1+json, */*";
    assert_eq!(world.push("HEAD", path, &[pusher], b"").await.status, 200);
    assert_eq!(world.pull("/v2/own/app/manifests/v2", &[]).await.status, 404);
    assert_eq!(world.get(path, &[&basic(KEY_ID, "wrong")]).await.status, 401);
    assert_eq!(pulls(&world, json!({})).await, [""; 0]);

    let expect = async |line: &str| assert_eq!(pulls(&world, json!({ "maxResults": 1 })).await, [line]);
    assert_eq!(world.pull(path, &["User-Agent: cosign/3"]).await.status, 200);
    expect("root own/app:v1 1 0").await;
    assert_eq!(world.pull(path, &[&format!("If-None-Match: \"{}\"", sha256(&image))]).await.status, 304);
    expect("root own/app:v1 0 1").await;
    let ids = json!([{ "imageDigest": sha256(&image) }, { "imageTag": "absent" }]);
    world.json(Ecr, "BatchGetImage", json!({ "repositoryName": "own/app", "imageIds": ids })).await;
    expect("root own/app:- 1 0").await;

    let robot = world.json(Flotilla, "CreateRobot", json!({ "robotName": "ci" })).await["accessKey"].take();
    let login = basic(robot["accessKeyId"].as_str().unwrap(), robot["secretAccessKey"].as_str().unwrap());
    assert_eq!(send(world.to, "HEAD", path, &[&login], b"").await.status, 200);
    expect("user/ci own/app:v1 0 1").await;

    let (_, _, keys) = assumed_role(&world).await;
    let policy = json!({ "Statement": { "Effect": "Allow", "Action": "ecr:*", "Resource": "*" } }).to_string();
    let grant = json!({ "RoleName": "ci", "PolicyName": "pull", "PolicyDocument": policy });
    world.json(Iam, "PutRolePolicy", grant).await;
    let token = world.call_with::<GetAuthorizationToken>(&keys, &GetAuthorizationTokenInput::default()).await.unwrap();
    let login = format!("Authorization: Basic {}", token.authorization_data[0].authorization_token);
    assert_eq!(world.get(path, &[&login]).await.status, 200);
    expect("assumed-role/ci/me own/app:v1 1 0").await;

    world.upstream.put_image("a/b", "v1", b"layer");
    let mirror = json!({ "ecrRepositoryPrefix": "quay", "mirror": true });
    world.json(Flotilla, "PutCacheRuleOptions", mirror).await;
    assert_eq!(world.get("/v2/a/b/manifests/v1?ns=quay.io", &[]).await.status, 200);
    expect("anonymous quay/a/b:v1 1 0").await;
}

#[tokio::test]
async fn a_pull_of_a_multi_platform_image_is_found_by_its_tag_index_and_child_even_after_a_deletion() {
    let world = World::for_pushes().await;
    let (child, other) = (push(&world, "own/app", "arm").await, push(&world, "own/app", "other").await);
    let media_type = "application/vnd.oci.image.manifest.v1+json";
    let listed = json!([{ "mediaType": media_type, "digest": sha256(&child), "size": child.len() }]);
    let index = json!({ "schemaVersion": 2, "mediaType": INDEX, "manifests": listed }).to_string().into_bytes();
    let path = |reference: &str| format!("/v2/own/app/manifests/{reference}");
    assert_eq!(world.push("PUT", &path("v1"), &[&format!("Content-Type: {INDEX}")], &index).await.status, 201);
    assert_eq!(world.pull(&path("v1"), &[]).await.status, 200);
    assert_eq!(world.pull(&path(&sha256(&child)), &[]).await.status, 200);
    assert_eq!(world.pull(&path("other"), &[]).await.status, 200);

    let (by_tag, by_digest) = ("root own/app:v1 1 0", "root own/app:- 1 0");
    assert_eq!(pulls(&world, json!({ "repositoryName": "own/app", "imageTag": "v1" })).await, [by_tag]);
    assert_eq!(pulls(&world, json!({ "imageDigest": sha256(&index) })).await, [by_tag]);
    assert_eq!(pulls(&world, json!({ "imageDigest": sha256(&child) })).await, [by_tag, by_digest]);
    world.json(Ecr, "DeleteRepository", json!({ "repositoryName": "own/app", "force": true })).await;
    let deleted = json!({ "repositoryName": "own/app", "imageDigest": sha256(&other) });
    assert_eq!(pulls(&world, deleted).await, ["root own/app:other 1 0"]);
}

#[tokio::test]
async fn the_client_behind_a_trusted_proxy_is_found_by_its_address_and_bad_filters_are_refused() {
    let world = World::with(true, |mut listeners| {
        listeners.http.trusted_proxies.push("127.0.0.0/8".parse().unwrap());
        listeners
    })
    .await;
    world.upstream.put_image("a/b", "v1", b"layer");
    for client in ["192.0.2.1", "192.0.2.10", "192.0.2.200"] {
        assert_eq!(world.get("/v2/quay/a/b/manifests/v1", &[&format!("X-Forwarded-For: {client}")]).await.status, 200);
    }
    let addresses = async |input| each(&world.json(Flotilla, "ListPulls", input).await["pulls"], "sourceIp");
    assert_eq!(addresses(json!({ "sourceIp": "::ffff:192.0.2.1" })).await, json!(["192.0.2.1"]));
    assert_eq!(addresses(json!({ "sourceIp": "192.0.2.0/25" })).await, json!(["192.0.2.10", "192.0.2.1"]));
    for input in [json!({ "prefix": "quay/a/b" }), json!({ "prefix": "qua" }), json!({ "principal": "root" })] {
        assert_eq!(addresses(input).await, json!([]));
    }
    for member in ["repositoryName", "prefix", "imageTag", "imageDigest", "sourceIp", "nextToken"] {
        assert_eq!(world.refusal(Flotilla, "ListPulls", json!({ member: "A B" })).await, "InvalidParameterException");
    }
    let backwards = json!({ "since": 2, "until": 1 });
    assert_eq!(world.refusal(Flotilla, "ListPulls", backwards).await, "InvalidParameterException");
}

#[tokio::test]
async fn a_reader_learns_nothing_about_the_pulls_of_other_repositories() {
    let world = World::for_pushes().await;
    for name in ["other/app", "team/app", "team/secret", "teams/app"] {
        push(&world, name, "v1").await;
        assert_eq!(world.pull(&format!("/v2/{name}/manifests/v1"), &[]).await.status, 200);
    }
    let list = async |key, input| {
        let mut found = world.json_as(key, Flotilla, "ListPulls", input).await?;
        Ok::<_, String>((each(&found["pulls"], "repositoryName"), found["nextToken"].take()))
    };
    let team = Ok((json!(["team/secret", "team/app"]), Value::Null));
    assert_eq!(list((KEY_ID, SECRET), json!({ "prefix": "team/" })).await, team);
    let member = allowed(&world, "member", &["flotilla:ListPulls"], "team/*").await;
    assert_eq!(list(member.pair(), json!({ "maxResults": 2 })).await, team);
    assert_eq!(list(member.pair(), json!({ "prefix": "other" })).await, Ok((json!([]), Value::Null)));
    assert_eq!(list(member.pair(), json!({ "repositoryName": "other/app" })).await.unwrap_err(), DENIED);
    let puller = allowed(&world, "puller", &["ecr:*"], "*").await;
    assert_eq!(list(puller.pair(), json!({})).await.unwrap_err(), DENIED);

    let secret = format!("arn:aws:ecr:*:{ACCOUNT}:repository/team/secret");
    let statements = json!([
        { "Effect": "Allow", "Action": "flotilla:ListPulls", "Resource": "*" },
        { "Effect": "Deny", "Action": "ecr:*", "Resource": secret },
    ]);
    let policy = json!({ "Version": "2012-10-17", "Statement": statements }).to_string();
    let auditor = user(&world, "auditor", policy_set(&policy, &[])).await;
    assert_eq!(list(auditor.pair(), json!({ "prefix": "team" })).await, Ok((json!(["team/app"]), Value::Null)));
}
