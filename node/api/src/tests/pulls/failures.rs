//! Tests that failed pulls are recorded, and that each record leads to the setting that caused it.

use super::*;
use crate::tests::world::DOCKER_HUB;

async fn failures(world: &World) -> Vec<Value> {
    let found = world.json(Flotilla, "ListPulls", json!({ "failed": true })).await;
    assert_eq!((&found["pulls"], &found["gaps"]), (&json!([]), &json!([])));
    found["failures"].as_array().unwrap().clone()
}

/// Returns the reason of the newest failure, and the kind and name of the setting that its explanation blames.
async fn blamed(world: &World) -> Value {
    let newest = &failures(world).await[0];
    let mut input = json!({ "live": true });
    for member in ["image", "principal", "sourceIp", "namespace"] {
        input[member] = newest[member].clone();
    }
    let explained = world.json(Flotilla, "ExplainImage", input).await;
    let step = explained["steps"].as_array().unwrap().iter().find(|step| step["outcome"] == "FAILED").unwrap();
    json!([newest["reason"], step["setting"]["kind"], step["setting"]["name"]])
}

async fn bearer(world: &World, scope: &str, login: &[&str]) -> String {
    let reply = world.get(&format!("/v2/token?scope=repository:{scope}"), login).await;
    format!(
        "Authorization: Bearer {}",
        serde_json::from_slice::<Value>(&reply.body).unwrap()["token"].as_str().unwrap()
    )
}

#[tokio::test]
async fn each_failure_is_explained_by_its_setting() {
    let world = World::for_pushes().await;
    let image = push(&world, "own/app", "v1").await;
    push(&world, "own/bad", "v2").await;
    world.json(Flotilla, "BlockImage", json!({ "repositoryName": "own/bad", "reason": "leak" })).await;
    world.json(Flotilla, "PutCacheRuleOptions", json!({ "ecrRepositoryPrefix": "quay", "deny": ["a/no"] })).await;
    world.upstream.fail_with(Some(429));
    for (path, expected) in [
        ("own/bad/manifests/v2", ["blocked", "BLOCK", "own/bad"]),
        ("own/app/manifests/v9", ["no-manifest", "IMAGES", "own/app"]),
        ("absent/manifests/v1", ["no-repository", "CACHE_RULES", ""]),
        ("own/app/manifests/v1?ns=gcr.io", ["mirror-no-rule", "CACHE_RULES", ""]),
        ("quay/a/no/manifests/v1", ["rule-filter", "CACHE_RULE", "quay"]),
        ("quay/a/b/manifests/v1", ["upstream-throttles", "CACHE_RULE", "quay"]),
    ] {
        world.pull(&format!("/v2/{path}"), &[]).await;
        assert_eq!(blamed(&world).await, json!(expected), "{path}");
    }
    let get = |name: &str, tag: &str| json!({ "repositoryName": name, "imageIds": [{ "imageTag": tag }] });
    world.json(Ecr, "BatchGetImage", get("own/bad", "v2")).await;
    assert_eq!(blamed(&world).await, json!(["blocked", "BLOCK", "own/bad"]));
    let stranger = allowed(&world, "stranger", &["ecr:*"], "other/*").await;
    world.json_as(stranger.pair(), Ecr, "BatchGetImage", get("own/app", "v1")).await.unwrap_err();
    assert_eq!(blamed(&world).await, json!(["denied", "USER", "stranger"]));
    let of_image = world.json(Flotilla, "ListPulls", json!({ "failed": true, "imageDigest": sha256(&image) })).await;
    assert_eq!(each(&of_image["failures"], "reason"), json!(["denied"]));

    let layer = sha256(b"v2");
    world.pull(&format!("/v2/own/bad/blobs/{layer}"), &[]).await;
    world.refusal(Ecr, "GetDownloadUrlForLayer", json!({ "repositoryName": "own/bad", "layerDigest": layer })).await;
    let all = failures(&world).await;
    let of_layer = all.iter().filter(|it| it["layerDigest"] == layer && it["reason"] == "blocked");
    assert_eq!(of_layer.map(|it| it["requests"].as_u64().unwrap()).sum::<u64>(), 2);

    let newest = async |name: &str, tag: &str| {
        let input = json!({ "failed": true, "repositoryName": name, "imageTag": tag });
        world.json(Flotilla, "ListPulls", input).await["failures"][0].clone()
    };
    assert_eq!(newest("own/bad", "v2").await["layerDigest"], layer);
    assert_eq!(newest("own/bad", "v3").await, Value::Null);
    assert_eq!(newest("gcr.io/own/app", "v1").await["reason"], "mirror-no-rule");
}

#[tokio::test]
async fn challenges_lookups_and_probes_are_no_failures_but_refused_logins_are() {
    let world = World::for_pushes().await;
    let image = push(&world, "own/app", "v1").await;
    let (path, wrong) = ("/v2/own/app/manifests/v2", basic(KEY_ID, "guessed"));
    assert_eq!(send(world.to, "HEAD", path, &[&format!("Accept: {INDEX}, */*")], b"").await.status, 404);
    push(&world, "own/closed", "v1").await;
    let deny = json!({ "Statement": { "Effect": "Deny", "Principal": "*", "Action": "ecr:BatchGetImage" } });
    let policy = json!({ "repositoryName": "own/closed", "policyText": deny.to_string(), "force": true });
    world.json(Ecr, "SetRepositoryPolicy", policy).await;
    let closed = "/v2/own/closed/manifests/v1";
    assert_eq!(world.get(closed, &[]).await.status, 401);
    assert_eq!(world.get(path, &[&bearer(&world, "other:pull", &[]).await]).await.status, 401);
    assert_eq!(world.get("/v2/token?scope=repository:own/app:pull,push", &[&wrong]).await.status, 401);
    for lookup in [path, &format!("/v2/own/app/blobs/{}", sha256(b"new"))] {
        assert_eq!(world.push("HEAD", lookup, &[], b"").await.status, 404);
    }
    let probe = format!("/v2/own/app/manifests/{}.sig", sha256(&image).replace(':', "-"));
    assert_eq!(world.pull(&probe, &[]).await.status, 404);
    assert_eq!(json!(failures(&world).await), json!([]));

    world.get("/v2/token?scope=repository:own/app:pull", &[&wrong]).await;
    world.get(path, &[&wrong]).await;
    world.get(closed, &[&bearer(&world, "own/closed:pull", &[]).await]).await;
    assert_eq!(blamed(&world).await, json!(["denied", "REPOSITORY_POLICY", "own/closed"]));
    world.push("HEAD", path, &["User-Agent: docker/28"], b"").await;
    let found = json!(failures(&world).await);
    assert_eq!(each(&found, "reason"), json!(["no-manifest", "denied", "sign-in", "sign-in"]));
    assert!(found[2]["principal"].is_null() && !found.to_string().contains("guessed"), "{found}");
}

#[tokio::test]
async fn a_broken_layer_is_recorded_and_a_member_sees_neither_its_cause_nor_other_repositories() {
    let world = World::new(true).await;
    let layer = vec![1; 4 << 20];
    world.upstream.put_image("a/b", "v1", &layer);
    world.upstream.put_blob("a/b", sha256(&layer).parse().unwrap(), &vec![2; layer.len()]);
    world.pull("/v2/other/manifests/v1", &[]).await;
    world.get("/v2/quay/a/b/manifests/v1", &[]).await;
    let reply = world.get(&format!("/v2/quay/a/b/blobs/{}", sha256(&layer)), &[]).await;
    assert!(failures(&world).await[0]["cause"].is_string());
    let member = allowed(&world, "member", &["flotilla:ListPulls"], "quay/*").await;
    let seen = world.json_as(member.pair(), Flotilla, "ListPulls", json!({ "failed": true })).await.unwrap();
    assert_eq!(each(&seen["failures"], "reason"), json!([if reply.status == 200 { "cut" } else { "mismatch" }]));
    assert!(seen["failures"][0]["cause"].is_null());
}

#[tokio::test]
async fn explain_takes_a_short_name_for_docker_hubs_unless_it_may_be_one_of_this_registry() {
    let world = World::new(true).await;
    let rule = json!({ "ecrRepositoryPrefix": "hub", "upstreamRegistryUrl": DOCKER_HUB });
    world.json(Ecr, "CreatePullThroughCacheRule", rule).await;
    world.json(Flotilla, "PutCacheRuleOptions", json!({ "ecrRepositoryPrefix": "hub", "mirror": true })).await;
    world.json(Ecr, "CreateRepository", json!({ "repositoryName": "redis" })).await;
    world.upstream.put_image("grafana/loki", "3", b"layer");
    world.pull("/v2/hub/grafana/loki/manifests/3", &[]).await;
    for (image, repository) in [
        ("postgres:16", "hub/library/postgres"),
        ("grafana/loki:3", "hub/grafana/loki"),
        ("redis:7", "redis"),
        ("team/mistyped", "team/mistyped"),
        ("localhost/postgres:16", "postgres"),
    ] {
        assert_eq!(world.json(Flotilla, "ExplainImage", json!({ "image": image })).await["repositoryName"], repository);
    }
}

#[tokio::test]
async fn failed_pulls_and_tag_listings_are_found_under_both_names_of_an_official_image() {
    let world = World::new(true).await;
    let rule = json!({ "ecrRepositoryPrefix": "hub", "upstreamRegistryUrl": DOCKER_HUB });
    world.json(Ecr, "CreatePullThroughCacheRule", rule).await;
    world.upstream.fail_with(Some(429));
    for path in ["postgres/manifests/1", "library/postgres/tags/list", "other/postgres/manifests/1"] {
        world.pull(&format!("/v2/hub/{path}"), &[]).await;
    }
    for name in ["hub/postgres", "hub/library/postgres"] {
        let found = world.json(Flotilla, "ListPulls", json!({ "failed": true, "repositoryName": name })).await;
        assert_eq!(each(&found["failures"], "repositoryName"), json!(["hub/library/postgres", "hub/postgres"]));
    }
}
