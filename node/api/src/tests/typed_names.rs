//! Tests `ResolveImageName`.

use flotilla_aws::Service::{Ecr, Flotilla};
use serde_json::{Value, json};

use super::{
    policies::{policy_set, user},
    push::manifest,
    world::World,
};

async fn resolve(world: &World, input: Value) -> Value {
    world.json(Flotilla, "ResolveImageName", input).await
}

fn each(list: &Value, member: &str) -> Vec<String> {
    list.as_array().unwrap().iter().map(|entry| entry[member].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn a_short_digest_matches_exactly_the_images_that_begin_with_it() {
    let world = World::new(false).await;
    let repository = json!({"repositoryName": "own/app"});
    world.json(Ecr, "CreateRepository", repository.clone()).await;
    world.push_blob("own/app", b"layer").await;
    // Two of 17 digests begin with the same digit.
    for tag in (0..17).map(|n| format!("v{n}")) {
        world.push_manifest("own/app", &tag, &manifest(&[b"layer"], json!({"annotations": {"tag": tag}}))).await;
    }
    let mut all = each(&world.json(Ecr, "ListImages", repository).await["imageIds"], "imageDigest");
    all.sort();
    all.dedup();
    assert_eq!(all.len(), 17);
    let input = |short: &str| json!({"name": "own/app", "imageDigest": short});
    for short in all.iter().flat_map(|digest| [8, 19, 70].map(|len| &digest[..len])).chain(["sha256:000000000000"]) {
        let expected: Vec<_> = all.iter().filter(|digest| digest.starts_with(short)).take(2).cloned().collect();
        assert_eq!(each(&resolve(&world, input(short)).await["matches"], "imageDigest"), expected, "{short}");
    }
    let policy = r#"{"Statement": [{"Effect": "Allow", "Action": "ecr:BatchGetImage", "Resource": "*"}]}"#;
    let puller = user(&world, "puller", policy_set(policy, &[])).await;
    let found = world.json_as(puller.pair(), Flotilla, "ResolveImageName", input(&all[0][..19])).await.unwrap();
    assert_eq!(found["matches"], json!([]));
}

#[tokio::test]
async fn an_upstreams_name_matches_its_caches_unless_a_repository_has_that_name() {
    let world = World::new(false).await;
    let rule = json!({"ecrRepositoryPrefix": "twin", "upstreamRegistryUrl": "quay.io"});
    world.json(Ecr, "CreatePullThroughCacheRule", rule).await;
    for (prefix, tag) in [("quay", "v1"), ("twin", "v1"), ("twin", "v2")] {
        world.upstream.put_image("a/b", tag, b"layer");
        assert_eq!(world.pull(&format!("/v2/{prefix}/a/b/manifests/{tag}"), &[]).await.status, 200);
    }
    let names = async |tag: &str| {
        each(&resolve(&world, json!({"name": "quay.io/a/b", "imageTag": tag})).await["matches"], "repositoryName")
    };
    assert_eq!(names("v1").await, ["quay/a/b", "twin/a/b"]);
    assert_eq!(names("v2").await, ["twin/a/b"]);
    assert_eq!(resolve(&world, json!({"name": "other.example/quay/a/b"})).await["hostAssumed"], true);
    assert_eq!(resolve(&world, json!({"name": "quay/a"})).await["prefix"], true);

    let policy = r#"{"Statement": [{"Effect": "Allow", "Action": "ecr:GetAuthorizationToken", "Resource": "*"}]}"#;
    let stranger = user(&world, "stranger", policy_set(policy, &[])).await;
    for name in ["quay.io/a/b", "quay/a/b", "quay/a", "other.example/quay/a/b", "absent"] {
        let found = world.json_as(stranger.pair(), Flotilla, "ResolveImageName", json!({"name": name})).await.unwrap();
        assert_eq!(found, json!({"matches": [], "hostAssumed": false, "prefix": false}), "{name}");
    }
    world.json(Ecr, "CreateRepository", json!({"repositoryName": "quay.io/a/b"})).await;
    assert_eq!(names("v2").await, ["quay.io/a/b"]);
}

/// A site without a route to the upstream fills such a repository by imports.
#[tokio::test]
async fn an_upstreams_name_matches_a_repository_that_was_created_below_its_rule() {
    let world = World::new(false).await;
    world.json(Ecr, "CreateRepository", json!({"repositoryName": "quay/a/imported"})).await;
    let found = resolve(&world, json!({"name": "quay.io/a/imported"})).await;
    assert_eq!(each(&found["matches"], "repositoryName"), ["quay/a/imported"]);
}
