//! Tests of the reads with which clients prepare a push, a signature or a deletion, and of mounts. The requests have
//! the headers of the real clients.

use flotilla_aws::Service::{Ecr, Flotilla, SecretsManager};
use flotilla_server::test_client::send;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{
    browse::allowed,
    cache::{evict, warm},
    push::{manifest, sha256},
    world::{KEY_ID, SECRET, UPSTREAM, World, basic},
};

const CONTAINERD_PUSH: &str = "Accept: application/vnd.oci.image.manifest.v1+json, */*";
const CONTAINERD_PULL: &str =
    "Accept: application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, */*";
const CRANE: &str = "Accept: application/vnd.oci.image.manifest.v1+json,application/vnd.oci.image.index.v1+json";
const DOCKER: &str = "User-Agent: docker/20.10.24 go/go1.19.8";
const SKOPEO: &str = "User-Agent: skopeo/1.9.3";
const COSIGN: &str = "User-Agent: cosign/v3.0.4 (linux; amd64) go-containerregistry/v0.20.7";

async fn status(world: &World, method: &str, path: &str, lines: &[&str]) -> u16 {
    send(world.to, method, path, lines, b"").await.status
}

/// Returns the `Authorization` line with a token for `actions` on the repository. `login` is empty for anonymous.
async fn bearer(world: &World, login: &[&str], repository: &str, actions: &str) -> String {
    let reply = world.get(&format!("/v2/token?scope=repository:{repository}:{actions}"), login).await;
    let reply: Value = serde_json::from_slice(&reply.body).unwrap();
    format!("Authorization: Bearer {}", reply["token"].as_str().unwrap())
}

/// Returns the `Authorization` line of a new user who may pull and import, but not write.
async fn reader(world: &World) -> String {
    let actions = ["ecr:BatchGetImage", "ecr:BatchImportUpstreamImage", "ecr:CreateRepository"];
    let key = allowed(world, "reader", &actions, "*").await;
    basic(key.pair().0, key.pair().1)
}

/// Checks who can look up `repository:tag`, whose image a gate or a block refuses. `for_tools` is the status that a
/// writer gets with a tool that may be publishing.
pub(super) async fn assert_only_writers_find(world: &World, repository: &str, tag: &str, digest: &str, for_tools: u16) {
    let root = basic(KEY_ID, SECRET);
    let reader = reader(world).await;
    let pull = bearer(world, &[&root], repository, "pull").await;
    let push = bearer(world, &[&root], repository, "pull,push").await;
    let anonymous_push = bearer(world, &[], repository, "pull,push").await;
    let reader_push = bearer(world, &[&reader], repository, "*").await;
    let requests: [(&str, &[&str], u16); 24] = [
        ("HEAD", &[&root, CONTAINERD_PUSH], 200),
        ("HEAD", &[&push, CONTAINERD_PUSH], 200),
        ("HEAD", &[&root, CRANE], 200),
        ("HEAD", &[&push], 200),
        ("GET", &[&root, COSIGN, CRANE], for_tools),
        ("GET", &[&pull, COSIGN, CRANE], for_tools),
        ("GET", &[&push, SKOPEO], 200),
        ("GET", &[&root, "User-Agent: Docker-Client/28.2.2 (linux)", CRANE], for_tools),
        ("GET", &[&root, "User-Agent: any-new-tool/1", CRANE], for_tools),
        ("HEAD", &[&root, "User-Agent: containerd/2.2.3+unknown", CONTAINERD_PULL], for_tools),
        ("GET", &[&root, "User-Agent: containerd/v1.7.27", CONTAINERD_PUSH], 403),
        ("GET", &[&root, "User-Agent: docker/28.2.2 UpstreamClient(Docker-Client/28.2.2)", CRANE], 403),
        ("HEAD", &[CONTAINERD_PUSH], 401),
        ("HEAD", &[], 403),
        ("HEAD", &[&root, CONTAINERD_PULL], 403),
        ("HEAD", &[&root, DOCKER, CRANE], 403),
        ("HEAD", &[&pull, CRANE], 403),
        ("HEAD", &[&reader, CONTAINERD_PUSH], 403),
        ("HEAD", &[&anonymous_push, CONTAINERD_PUSH], 403),
        ("GET", &[&root], 403),
        ("GET", &[&push], 403),
        ("GET", &[&root, SKOPEO, CRANE], 403),
        ("GET", &[&reader, COSIGN, CRANE], 403),
        ("GET", &[&reader_push, SKOPEO], 403),
    ];
    for (number, (method, lines, expected)) in requests.into_iter().enumerate() {
        for reference in [tag, digest] {
            let reply = send(world.to, method, &format!("/v2/{repository}/manifests/{reference}"), lines, b"").await;
            assert_eq!(reply.status, expected, "request {number} for {reference}");
            assert_eq!(reply.header("docker-content-digest") == digest, expected == 200, "request {number}");
        }
    }
}

#[tokio::test]
async fn a_blocked_image_can_be_replaced_and_deleted() {
    let world = World::for_pushes().await;
    for blob in [&b"{}"[..], b"base", b"bad"] {
        world.push_blob("own/app", blob).await;
    }
    let bad = manifest(&[b"{}", b"base", b"bad"], json!({}));
    assert_eq!(world.push_manifest("own/app", "v1", &bad).await.status, 201);
    let block = json!({ "repositoryName": "own/app", "imageDigest": sha256(&bad), "reason": "r" });
    world.json(Flotilla, "BlockImage", block).await;
    assert_only_writers_find(&world, "own/app", "v1", &sha256(&bad), 403).await;

    let blob = |bytes: &[u8]| format!("/v2/own/app/blobs/{}", sha256(bytes));
    assert_eq!(world.push("HEAD", &blob(b"base"), &[], b"").await.status, 200);
    assert_eq!(world.push("GET", &blob(b"base"), &[COSIGN], b"").await.status, 403);
    assert_eq!(status(&world, "HEAD", &blob(b"base"), &[]).await, 403);
    let fixed = manifest(&[b"{}", b"base"], json!({}));
    assert_eq!(world.push_manifest("own/app", "v1", &fixed).await.status, 201);
    assert_eq!(world.get("/v2/own/app/manifests/v1", &[]).await.body, fixed);
    assert_eq!(world.get(&blob(b"bad"), &[]).await.status, 403);
    assert_eq!(world.push("DELETE", &format!("/v2/own/app/manifests/{}", sha256(&bad)), &[], b"").await.status, 202);
}

async fn with_push_rule() -> World {
    let world = World::for_pushes().await;
    let options = json!({ "ecrRepositoryPrefix": "quay", "allowPush": true });
    world.json(Flotilla, "PutCacheRuleOptions", options).await;
    world
}

#[tokio::test]
async fn a_push_below_a_rule_needs_no_upstream_and_pullers_still_see_the_outage() {
    let check = async |failure: Option<u16>| {
        let world = with_push_rule().await;
        world.upstream.fail_with(failure);
        let root = basic(KEY_ID, SECRET);
        let push = bearer(&world, &[&root], "quay/app", "pull,push").await;
        let pull = bearer(&world, &[&root], "quay/app", "pull").await;
        let (blob, tag) = (format!("/v2/quay/app/blobs/{}", sha256(b"{}")), "/v2/quay/app/manifests/v1");
        let (blob, world) = (blob.as_str(), &world);
        let pushers: [&[&str]; 4] = [&[&root, CRANE], &[&root, CONTAINERD_PUSH], &[&push], &[&push, CONTAINERD_PUSH]];
        let checks = pushers.iter().flat_map(|lines| [blob, tag].map(|path| status(world, "HEAD", path, lines)));
        assert_eq!(join_all(checks).await, [404; 8], "{failure:?}");
        assert_eq!(status(world, "HEAD", blob, &[CONTAINERD_PUSH]).await, 401, "containerd must be asked to sign in");
        if failure.is_some() {
            let reader = reader(world).await;
            let pullers: [(&str, &str, &[&str]); 7] = [
                ("HEAD", tag, &[&root, CONTAINERD_PULL]),
                ("HEAD", tag, &[&reader]),
                ("HEAD", tag, &[]),
                ("HEAD", blob, &[&pull]),
                ("GET", blob, &[&push]),
                ("GET", tag, &[&push]),
                ("GET", tag, &[&root, COSIGN]),
            ];
            let seen = join_all(pullers.map(|(method, path, lines)| status(world, method, path, lines))).await;
            assert!(seen.iter().all(|status| [403, 429, 502, 503].contains(status)), "{failure:?}: {seen:?}");
        }
        world.push_blob("quay/app", b"{}").await;
        assert_eq!(world.push_manifest("quay/app", "v1", &manifest(&[b"{}"], json!({}))).await.status, 201);
        for path in [blob, tag] {
            assert_eq!(status(world, "HEAD", path, &[&push]).await, 200, "{failure:?}");
        }
    };
    join_all([Some(503), Some(429), Some(403), None].map(check)).await;
}

#[tokio::test]
async fn a_layer_that_only_the_upstream_has_is_uploaded_or_fetched() {
    let world = with_push_rule().await;
    world.upstream.put_image("app", "v1", b"base");
    let base = format!("/v2/quay/app/blobs/{}", sha256(b"base"));
    assert_eq!(world.push("HEAD", &base, &[SKOPEO], b"").await.status, 404, "a known pusher must upload the layer");
    assert_eq!(world.push("HEAD", &base, &[], b"").await.status, 200, "an unknown client may be pulling");
    world.push_blob("quay/app", b"{}").await;
    let pushed = world.push_manifest("quay/app", "own", &manifest(&[b"{}", b"base"], json!({}))).await;
    assert_eq!(pushed.status, 201, "{}", pushed.text());
    world.upstream.fail();
    assert_eq!(world.pull(&base, &[]).await.body, b"base");
}

#[tokio::test]
async fn an_evicted_layer_is_uploaded_again_during_an_outage() {
    let world = with_push_rule().await;
    world.upstream.put_image("app", "v1", b"base");
    warm(&world, "quay/app:v1", &[]).await.unwrap();
    evict(&world).await;
    world.upstream.fail();
    let digest = sha256(b"base");
    assert_eq!(world.push("HEAD", &format!("/v2/quay/app/blobs/{digest}"), &[], b"").await.status, 404);
    let mount = format!("/v2/quay/app/blobs/uploads/?mount={digest}&from=quay/app");
    assert_eq!(world.push("POST", &mount, &[], b"").await.status, 202);
    let check = json!({ "repositoryName": "quay/app", "layerDigests": [digest] });
    let checked = world.json(Ecr, "BatchCheckLayerAvailability", check).await;
    assert_eq!(checked["layers"][0]["layerAvailability"], "UNAVAILABLE");
    world.push_blob("quay/app", b"base").await;
    assert_eq!(world.push_manifest("quay/app", "own", &manifest(&[b"base"], json!({}))).await.status, 201);
}

#[tokio::test]
async fn a_mount_from_a_private_repository_neither_closes_a_public_one_nor_leaks() {
    let world = World::for_pushes().await;
    world.json(Ecr, "PutAccountSetting", json!({ "name": "BLOB_MOUNTING", "value": "ENABLED" })).await;
    let secret = json!({ "Name": "ecr-pullthroughcache/q", "SecretString": r#"{"username":"u","accessToken":"t"}"# });
    let arn = world.json(SecretsManager, "CreateSecret", secret).await["ARN"].take();
    let rule = json!({ "ecrRepositoryPrefix": "closed", "upstreamRegistryUrl": UPSTREAM, "credentialArn": arn });
    world.json(Ecr, "CreatePullThroughCacheRule", rule).await;
    world.upstream.put_image("base", "v1", b"private");
    warm(&world, "closed/base:v1", &[]).await.unwrap();
    let digest = sha256(b"private");
    // The link of a pulled blob is recorded in the background.
    let (source, blob) = ("closed/base".parse().unwrap(), digest.parse().unwrap());
    world.consensus.view().wait_until(|view| view.tables().link(&source, &blob).unwrap().is_some()).await.unwrap();
    world.push_blob("own/app", b"{}").await;
    assert_eq!(world.push_manifest("own/app", "v1", &manifest(&[b"{}"], json!({}))).await.status, 201);

    let mount = format!("/v2/own/app/blobs/uploads/?mount={digest}&from=closed/base");
    assert_eq!(world.push("POST", &mount, &[], b"").await.status, 202);
    assert_eq!(world.get("/v2/own/app/manifests/v1", &[]).await.status, 200);
    assert_eq!(world.get(&format!("/v2/own/app/blobs/{digest}"), &[]).await.status, 404);
}
