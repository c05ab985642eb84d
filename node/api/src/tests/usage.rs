//! Tests of the limits on bytes, and of the lists of usage and of repositories.

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_aws::Service::{Ecr, Flotilla};
use flotilla_registry::{access::PrincipalArn, repository::RepositorySettings};
use flotilla_runtime::Host;
use flotilla_service::AccessConfig;
use flotilla_state::Op;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{
    browse::{allowed, each},
    policies::{policy_set, user},
    push::{codes, manifest, sha256},
    world::{ACCOUNT, KEY_ID, SECRET, World},
};

const ROOT: (&str, &str) = (KEY_ID, SECRET);
const LIST: &str = "ListRepositorySummaries";
const INVALID: &str = "InvalidParameterException";
const SEE: &str = "ecr:DescribeRepositories";

async fn set_limit(world: &World, prefix: &str, value: Option<u64>) {
    world.json(Flotilla, "PutQuota", json!({ "name": "bytes", "prefix": prefix, "value": value })).await;
}

/// Pushes an image that consists of `len` bytes.
async fn push(world: &World, repository: &str, len: usize) {
    world.push_blob(repository, &vec![7; len]).await;
    assert_eq!(world.push_manifest(repository, "v1", &manifest(&[&vec![7; len]], json!({}))).await.status, 201);
}

/// Returns the names on each page of a list.
async fn pages(world: &World, key: (&str, &str), mut input: Value) -> Value {
    let mut pages = Vec::new();
    while pages.is_empty() || !input["nextToken"].is_null() {
        let mut page = world.json_as(key, Flotilla, LIST, input.clone()).await.unwrap();
        pages.push(each(&page["repositories"], "repositoryName"));
        input["nextToken"] = page["nextToken"].take();
    }
    pages.into()
}

#[tokio::test]
async fn a_full_prefix_refuses_pushes_through_both_apis_until_an_image_is_deleted() {
    let (world, layer) = (World::for_pushes().await, [1; 600]);
    set_limit(&world, "team/", Some(1_000)).await;
    // The layer fits when it is uploaded, but no longer when its manifest arrives, which understates its size.
    world.push_blob("team/b", &layer).await;
    push(&world, "team/a", 700).await;
    let image = manifest(&[&layer], json!({ "config": { "mediaType": "a/b", "digest": sha256(&layer), "size": 1 } }));
    let refused = world.push_manifest("team/b", "v1", &image).await;
    assert_eq!((refused.status, codes(&refused)), (403, vec!["DENIED".to_owned()]));
    let expected = "the quota of team/ would be exceeded: 700 B of 1000 B are used, and this needs at least 600 B more";
    assert!(refused.text().contains(expected), "{}", refused.text());
    let put = json!({ "repositoryName": "team/b", "imageManifest": String::from_utf8(image).unwrap() });
    assert_eq!(world.refusal(Ecr, "PutImage", put.clone()).await, "LimitExceededException");

    set_limit(&world, "team", Some(600)).await;
    push(&world, "team/c", 700).await;
    assert_eq!(world.pull("/v2/team/a/manifests/v1", &[]).await.status, 200);
    for name in ["team/a", "team/c"] {
        world
            .json(Ecr, "BatchDeleteImage", json!({ "repositoryName": name, "imageIds": [{ "imageTag": "v1" }] }))
            .await;
    }
    world.json(Ecr, "PutImage", put).await;
    set_limit(&world, "team", None).await;
    set_limit(&world, "team", None).await;
    push(&world, "team/a", 700).await;
}

#[tokio::test]
async fn a_layer_that_cannot_fit_is_refused_and_not_kept() {
    let world = World::for_pushes().await;
    set_limit(&world, "team", Some(1_000)).await;
    push(&world, "team/a", 700).await;
    // The first layer is refused by its digest, and the second by its length, although its body is read to the end.
    for (method, layer) in [("PUT", vec![1; 400]), ("PATCH", vec![1; 16 << 20])] {
        let begun = world.push("POST", "/v2/team/a/blobs/uploads/", &[], b"").await;
        let target = format!("{}?digest={}", begun.header("location"), sha256(&layer[..400]));
        let refused = world.push(method, &target, &[], &layer).await;
        let needed = if method == "PUT" { "at least 400 B more" } else { "at least 16 MiB more" };
        assert!(refused.status == 403 && refused.text().contains(needed), "{}", refused.text());
        assert_eq!(world.push("GET", begun.header("location"), &[], b"").await.status, 404);
    }
    let mut part = world.json(Ecr, "InitiateLayerUpload", json!({ "repositoryName": "team/a" })).await;
    part = json!({ "repositoryName": "team/a", "uploadId": part["uploadId"], "partFirstByte": 0, "partLastByte": 1_000,
        "layerPartBlob": BASE64_STANDARD.encode([1; 1_001]) });
    assert_eq!(world.refusal(Ecr, "UploadLayerPart", part).await, "LimitExceededException");
}

#[tokio::test]
async fn a_limit_needs_a_prefix_and_never_stops_a_pull() {
    let world = World::new(false).await;
    for input in [
        json!({ "name": "bytes", "value": 1 }),
        json!({ "name": "bytes", "value": 0, "prefix": "team" }),
        json!({ "name": "bytes", "value": 1, "prefix": "team/*" }),
        json!({ "name": "templates", "value": 1, "prefix": "team" }),
    ] {
        assert_eq!(world.refusal(Flotilla, "PutQuota", input).await, INVALID);
    }
    set_limit(&world, "ROOT", Some(1)).await;
    world.upstream.put_image("a/b", "v1", b"layer");
    assert_eq!(world.pull("/v2/quay/a/b/manifests/v1", &[]).await.status, 200);
    assert_eq!(world.pull(&format!("/v2/quay/a/b/blobs/{}", sha256(b"layer")), &[]).await.body, &b"layer"[..]);
}

#[tokio::test]
async fn usage_is_listed_only_for_the_permitted_prefixes() {
    let world = World::for_pushes().await;
    for (repository, len) in [("other/a", 1), ("team/a", 10), ("team/x/a", 10), ("team/x/y/a", 100)] {
        push(&world, repository, len).await;
    }
    set_limit(&world, "team/x/y", Some(500)).await;
    let list = async |key, input| world.json_as(key, Flotilla, "DescribeUsage", input).await;
    let first = list(ROOT, json!({ "maxResults": 2 })).await.unwrap();
    assert_eq!(each(&first["prefixes"], "prefix"), json!(["ROOT", "other/"]));
    let expected = json!({ "prefixes": [
        { "prefix": "team/", "sizeBytes": 110, "pushedBytes": 110 },
        { "prefix": "team/x/y/", "sizeBytes": 100, "pushedBytes": 100, "limitBytes": 500 },
    ] });
    assert_eq!(list(ROOT, json!({ "nextToken": first["nextToken"] })).await.as_ref(), Ok(&expected));

    let member = allowed(&world, "member", &[SEE, "flotilla:DescribeUsage"], "team/*").await;
    assert_eq!(list(member.pair(), json!({})).await, Ok(expected));
    let below = list(member.pair(), json!({ "prefix": "team" })).await.unwrap();
    assert_eq!(each(&below["prefixes"], "prefix"), json!(["team/", "team/x/", "team/x/y/"]));
    let statements = json!([
        { "Effect": "Allow", "Action": "*", "Resource": "*" },
        { "Effect": "Deny", "Action": "*", "Resource": "arn:aws:ecr:*:*:repository/other/a" },
    ]);
    let denied = user(&world, "denied", policy_set(&json!({ "Statement": statements }).to_string(), &[])).await;
    let listed = list(denied.pair(), json!({})).await.unwrap();
    assert_eq!(each(&listed["prefixes"], "prefix"), json!(["ROOT", "team/", "team/x/y/"]));
    assert_eq!(list(member.pair(), json!({ "prefix": "other/" })).await.unwrap_err(), "AccessDeniedException");
}

#[tokio::test]
async fn a_list_is_sorted_and_paged_and_shows_only_the_permitted_figures() {
    let world = World::for_pushes().await;
    for (repository, len) in [("a/db", 20), ("team/db", 10), ("team/web", 30), ("team-b/web", 20)] {
        push(&world, repository, len).await;
    }
    let op = Op::CountPulls(vec![("team/db".parse().unwrap(), u64::MAX, 3)]);
    world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    for (input, expected) in [
        (json!({ "sortBy": "SIZE", "maxResults": 2 }), json!([["team/web", "a/db"], ["team-b/web", "team/db"]])),
        (json!({ "sortBy": "PULLS", "text": "DB" }), json!([["team/db", "a/db"]])),
        (json!({ "sortBy": "SIZE", "prefix": "team/" }), json!([["team/web", "team/db"]])),
        (json!({ "prefix": "team", "maxResults": 1 }), json!([["team/db"], ["team/web"]])),
    ] {
        assert_eq!(pages(&world, ROOT, input).await, expected);
    }
    let token = world.json(Flotilla, LIST, json!({ "maxResults": 1 })).await["nextToken"].take();
    assert_eq!(world.refusal(Flotilla, LIST, json!({ "sortBy": "SIZE", "nextToken": token })).await, INVALID);

    let figures = async |key| {
        let listed = world.json_as(key, Flotilla, LIST, json!({ "text": "team/db" })).await.unwrap();
        json!(["sizeBytes", "pulls", "worstFinding", "encryptedWith"].map(|it| &listed["repositories"][0][it]))
    };
    let (names, sizes) = ([SEE], [SEE, "ecr:DescribeImages", "flotilla:ListPulls"]);
    let (names, sizes) = (allowed(&world, "names", &names, "*").await, allowed(&world, "sizes", &sizes, "*").await);
    assert_eq!(figures(ROOT).await, json!([10, 3, "NOT_SCANNED", "NONE"]));
    assert_eq!(figures(sizes.pair()).await, json!([10, 3, null, null]));
    assert_eq!(figures(names.pair()).await, json!([null, null, null, null]));
    for order in ["SIZE", "PULLS", "LAST_PULL", "WORST_FINDING"] {
        assert_eq!(pages(&world, names.pair(), json!({ "sortBy": order })).await, json!([[]]), "{order}");
    }
}

#[tokio::test]
async fn a_member_finds_their_repositories_on_the_first_page_behind_thousands_of_others() {
    let world = World::new(false).await;
    let member = allowed(&world, "member", &[SEE, "ecr:DescribeImages"], "team/*").await;
    let granting = |user: &str| {
        let principal = json!({ "AWS": format!("arn:aws:iam::{ACCOUNT}:user/{user}") });
        let statement = json!({ "Effect": "Allow", "Principal": principal, "Action": "ecr:*" });
        Some(json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string())
    };
    let others = (0..5_100).map(|n| (format!("other/{n}"), granting("other")));
    let all: Vec<_> = others.chain([("shared".to_owned(), granting("member")), ("team/a".to_owned(), None)]).collect();
    let create = async |(name, policy): (String, Option<String>)| {
        let settings = Box::new(RepositorySettings { policy, ..Default::default() });
        let op = Op::CreateRepository { name: name.parse().unwrap(), settings };
        world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    };
    for some in all.chunks(200) {
        join_all(some.iter().cloned().map(create)).await;
    }
    for order in ["NAME", "SIZE"] {
        assert_eq!(pages(&world, member.pair(), json!({ "sortBy": order })).await, json!([["shared", "team/a"]]));
    }
    let described = world.json_as(member.pair(), Ecr, "DescribeRepositories", json!({})).await.unwrap();
    assert_eq!(each(&described["repositories"], "repositoryName"), json!(["shared", "team/a"]));
}

#[tokio::test]
async fn before_the_upgrade_there_are_no_figures_and_no_limits() {
    let world = World::at_level(13, Host::system(), AccessConfig::default(), |listeners| listeners).await;
    world.json(Ecr, "CreateRepository", json!({ "repositoryName": "app" })).await;
    push(&world, "app", 10).await;
    let listed = world.json(Flotilla, LIST, json!({})).await["repositories"][0].take();
    assert_eq!(
        json!([listed["repositoryName"], listed["sizeBytes"], listed["worstFinding"]]),
        json!(["app", null, null])
    );
    for (operation, input) in [
        (LIST, json!({ "sortBy": "SIZE" })),
        ("DescribeUsage", json!({})),
        ("PutQuota", json!({ "name": "bytes", "prefix": "team", "value": 1 })),
    ] {
        assert_eq!(world.refusal(Flotilla, operation, input).await, "ConflictException", "{operation}");
    }
}
