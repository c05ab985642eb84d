//! Tests of the operations that search for repositories, and that describe images and upstreams.

use flotilla_aws::Service::{Ecr, Flotilla, Kms};
use flotilla_oci::MediaType;
use flotilla_registry::access::PrincipalArn;
use flotilla_state::Op;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{
    policies::{Key, policy_set, user},
    push::{manifest, sha256},
    world::{KEY_ID, SECRET, World},
};

const ROOT: (&str, &str) = (KEY_ID, SECRET);
const DENIED: &str = "AccessDeniedException";
const CONFIG: &[u8] = br#"{"os":"linux","architecture":"arm64","variant":"v8","config":{"Labels":{"owner":"team"}}}"#;

/// Creates a user who may perform `actions` on the repositories whose names match `pattern`.
pub(super) async fn allowed(world: &World, name: &str, actions: &[&str], pattern: &str) -> Key {
    let resource = format!("arn:aws:ecr:*:*:repository/{pattern}");
    let statement = json!({ "Effect": "Allow", "Action": actions, "Resource": resource });
    user(world, name, policy_set(&json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string(), &[])).await
}

/// Returns the member `name` of each element of `list`.
pub(super) fn each(list: &Value, name: &str) -> Value {
    list.as_array().unwrap().iter().map(|element| element[name].clone()).collect()
}

fn tagged(repository: &str, tag: &str) -> Value {
    json!({ "repositoryName": repository, "imageId": { "imageTag": tag } })
}

async fn push(world: &World, repository: &str, tag: &str, blobs: &[&[u8]], more: Value) -> Vec<u8> {
    for blob in blobs {
        world.push_blob(repository, blob).await;
    }
    let image = manifest(blobs, more);
    assert_eq!(world.push_manifest(repository, tag, &image).await.status, 201);
    image
}

#[tokio::test]
async fn a_search_finds_the_visible_repositories_that_contain_the_text() {
    let world = World::new(false).await;
    // The search reads the names in pages of 1,000.
    let others = (0..1_000).map(|n| format!("other/{n}"));
    let create = async |name: String| {
        let op = Op::CreateRepository { name: name.parse().unwrap(), settings: Box::default() };
        world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    };
    let names: Vec<_> = others.chain(["a/web", "team/db", "team/web", "z/web"].map(str::to_owned)).collect();
    for names in names.chunks(100) {
        join_all(names.iter().cloned().map(create)).await;
    }
    let search = async |key, input| {
        let mut found = world.json_as(key, Flotilla, "SearchRepositories", input).await?;
        Ok::<_, String>((each(&found["repositories"], "repositoryName"), found["nextToken"].take()))
    };
    let (first, token) = search(ROOT, json!({ "text": "WEB", "maxResults": 2 })).await.unwrap();
    assert_eq!(first, json!(["a/web", "team/web"]));
    let rest = json!({ "text": "WEB", "maxResults": 1, "nextToken": token });
    assert_eq!(search(ROOT, rest.clone()).await, Ok((json!(["z/web"]), Value::Null)));
    world.json(Ecr, "DeleteRepository", json!({ "repositoryName": "z/web" })).await;
    assert_eq!(search(ROOT, json!({ "text": "z/" })).await, Ok((json!([]), Value::Null)));

    let member = allowed(&world, "member", &["ecr:DescribeRepositories"], "team/*").await;
    assert_eq!(search(member.pair(), json!({})).await, Ok((json!(["team/db", "team/web"]), Value::Null)));
    let only_visible = search(member.pair(), json!({ "text": "web", "maxResults": 1 })).await;
    assert_eq!(only_visible, Ok((json!(["team/web"]), Value::Null)));
    let puller = allowed(&world, "puller", &["ecr:BatchGetImage"], "*").await;
    assert_eq!(search(puller.pair(), json!({})).await.unwrap_err(), DENIED);
    for input in [rest, json!({ "maxResults": 0 }), json!({ "text": "x".repeat(257) })] {
        assert_eq!(search(member.pair(), input).await.unwrap_err(), "InvalidParameterException");
    }
}

#[tokio::test]
async fn an_image_is_described_as_far_as_the_caller_may_see_it() {
    let world = World::for_pushes().await;
    let annotations = json!({ "annotations": { "long": "é".repeat(2_000) } });
    let image = push(&world, "own/app", "v1", &[CONFIG, b"layer"], annotations).await;
    let describe = async |key| world.json_as(key, Flotilla, "DescribeImageContent", tagged("own/app", "v1")).await;
    let blob = |bytes: &[u8], nodes: Value| {
        let (digest, size) = (sha256(bytes), bytes.len());
        json!({
            "digest": digest, "mediaType": "a/b", "sizeBytes": size, "copies": 1, "nodeNames": nodes, "inBucket": false,
        })
    };
    let mut expected = json!({
        "children": [], "blobs": [blob(CONFIG, json!(["n1"])), blob(b"layer", json!(["n1"]))], "truncated": false,
        "annotations": { "long": "é".repeat(1_024) + "…" }, "labels": { "owner": "team" }, "platform": "linux/arm64/v8",
        "manifest": str::from_utf8(&image).unwrap(), "omissions": [],
    });
    assert_eq!(describe(ROOT).await.unwrap(), expected);

    let reader = user(&world, "reader", policy_set("", &["AmazonEC2ContainerRegistryReadOnly"])).await;
    expected["blobs"] = json!([blob(CONFIG, json!([])), blob(b"layer", json!([]))]);
    assert_eq!(describe(reader.pair()).await.unwrap(), expected);
    let without_blobs = allowed(&world, "manifests", &["ecr:BatchGetImage"], "own/*").await;
    expected["labels"] = json!({});
    expected.as_object_mut().unwrap().remove("platform");
    assert_eq!(describe(without_blobs.pair()).await.unwrap(), expected);
    let stranger = allowed(&world, "stranger", &["ecr:*"], "other/*").await;
    assert_eq!(describe(stranger.pair()).await.unwrap_err(), DENIED);
    let audited = world.json(Flotilla, "ListAuditRecords", json!({})).await.to_string();
    assert!(!audited.contains("ListNodes") && !audited.contains("GetDownloadUrlForLayer"), "{audited}");

    world.services.pull.finish_pending_writes().await;
    let details = world.json(Ecr, "DescribeImages", json!({ "repositoryName": "own/app" })).await;
    assert_eq!(details["imageDetails"][0].get("lastRecordedPullTime"), None, "{details}");

    let block = json!({ "repositoryName": "own/app", "imageDigest": sha256(&image), "reason": "CVE-2026-1" });
    world.json(Flotilla, "BlockImage", block).await;
    let blocked = describe(ROOT).await.unwrap();
    assert_eq!(blocked["refusal"], format!("'own/app@{}' is blocked: CVE-2026-1", sha256(&image)));
    assert_eq!(blocked["labels"]["owner"], "team");
    assert_eq!(
        world.refusal(Flotilla, "DescribeImageContent", tagged("own/app", "v2")).await,
        "ImageNotFoundException"
    );
}

#[tokio::test]
async fn an_environment_is_shown_only_to_those_who_could_download_it() {
    let world = World::for_pushes().await;
    let config = json!({ "User": "app", "Env": ["A=hush"], "Entrypoint": ["hush"], "Cmd": ["hush"] });
    let config = json!({ "config": config, "history": [{ "created_by": "RUN hush" }] }).to_string().into_bytes();
    let media_type = "application/vnd.oci.image.config.v1+json";
    let descriptor = json!({ "mediaType": media_type, "digest": sha256(&config), "size": config.len() });
    push(&world, "own/app", "v1", &[&config, b"layer"], json!({ "config": descriptor })).await;
    let describe = async |key| {
        let content = world.json_as(key, Flotilla, "DescribeImageContent", tagged("own/app", "v1")).await.unwrap();
        (content.to_string().matches("hush").count(), content)
    };
    let puller = allowed(&world, "puller", &["ecr:*"], "own/*").await;
    let (secrets, content) = describe(puller.pair()).await;
    assert_eq!((secrets, &content["configuration"]["history"][0]["layerDigest"]), (4, &json!(sha256(b"layer"))));
    let without_blobs = allowed(&world, "manifests", &["ecr:BatchGetImage"], "own/*").await;
    let (secrets, content) = describe(without_blobs.pair()).await;
    assert!(secrets == 0 && content["omissions"].to_string().contains("ecr:GetDownloadUrlForLayer"), "{content}");

    world
        .json(Flotilla, "BlockImage", json!({ "repositoryName": "own/app", "imageTag": "v1", "reason": "leak" }))
        .await;
    let (secrets, content) = describe(puller.pair()).await;
    assert_eq!((secrets, &content["configuration"]["user"], content.get("manifest")), (0, &json!("app"), None));
    let (secrets, content) = describe(ROOT).await;
    assert!(secrets == 4 && content["manifest"].is_string(), "{content}");
}

#[tokio::test]
async fn a_cached_manifest_reveals_only_what_its_repository_has() {
    let world = World::for_pushes().await;
    // The upstream has this manifest but none of its blobs, which belong to another repository here.
    let image = push(&world, "own/app", "v1", &[CONFIG, b"layer"], json!({})).await;
    let child = |digest: String, architecture: &str| {
        let platform = json!({ "os": "linux", "architecture": architecture });
        json!({ "mediaType": MediaType::OCI_MANIFEST, "digest": digest, "size": image.len(), "platform": platform })
    };
    let absent = (0..300).map(|n: u32| child(sha256(&n.to_be_bytes()), &"x".repeat(33)));
    let children: Vec<Value> = [child(sha256(&image), "riscv64")].into_iter().chain(absent).collect();
    let index = json!({ "schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": children }).to_string();
    for (tag, media_type, bytes) in
        [("v1", MediaType::OCI_MANIFEST, &image[..]), ("all", MediaType::OCI_INDEX, index.as_bytes())]
    {
        world.upstream.put(format!("/v2/a/b/manifests/{tag}"), media_type, bytes);
        let input = tagged("quay/a/b", tag);
        assert!(world.refusal(Flotilla, "DescribeImageContent", input).await.ends_with("NotFoundException"));
        assert_eq!(world.pull(&format!("/v2/quay/a/b/manifests/{tag}"), &[]).await.status, 200);
    }
    let content = world.json(Flotilla, "DescribeImageContent", tagged("quay/a/b", "v1")).await;
    assert_eq!((each(&content["blobs"], "copies"), &content["labels"]), (json!([0, 0]), &json!({})));

    let content = world.json(Flotilla, "DescribeImageContent", tagged("quay/a/b", "all")).await;
    let children = content["children"].as_array().unwrap();
    assert_eq!((children.len(), &content["truncated"]), (256, &json!(true)));
    let size = CONFIG.len() + b"layer".len();
    let stored = json!({ "imageDigest": sha256(&image), "stored": true, "blocked": false, "platform": "linux/riscv64", "sizeBytes": size });
    assert_eq!(children[..2], [stored, json!({ "imageDigest": sha256(&[0; 4]), "stored": false, "blocked": false })]);
}

#[tokio::test]
async fn a_disabled_key_closes_an_images_content() {
    let world = World::new(false).await;
    let id = world.json(Kms, "CreateKey", json!({})).await["KeyMetadata"]["KeyId"].take();
    let encryption = json!({ "encryptionType": "KMS", "kmsKey": id });
    world
        .json(Ecr, "CreateRepository", json!({ "repositoryName": "a/b", "encryptionConfiguration": encryption }))
        .await;
    push(&world, "a/b", "v1", &[CONFIG], json!({})).await;
    assert_eq!(world.json(Flotilla, "DescribeImageContent", tagged("a/b", "v1")).await["labels"]["owner"], "team");
    world.json(Kms, "DisableKey", json!({ "KeyId": id })).await;
    assert_eq!(world.refusal(Flotilla, "DescribeImageContent", tagged("a/b", "v1")).await, "KmsException");
}

#[tokio::test]
async fn upstreams_are_described_only_with_their_own_permission() {
    let world = World::new(false).await;
    world.upstream.put_image("a/b", "v1", b"layer");
    assert_eq!(world.pull("/v2/quay/a/b/manifests/v1", &[]).await.status, 200);
    let expected = json!([{ "host": "quay.io", "circuitOpen": false, "lastRequest": "ANSWERED" }]);
    assert_eq!(world.json(Flotilla, "DescribeUpstreams", json!({})).await["upstreams"], expected);
    let other = user(&world, "other", policy_set("", &["AmazonEC2ContainerRegistryFullAccess"])).await;
    assert_eq!(world.json_as(other.pair(), Flotilla, "DescribeUpstreams", json!({})).await.unwrap_err(), DENIED);
}
