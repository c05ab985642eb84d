//! Tests that `hub/app` and `hub/library/app` serve each other's cached content while Docker Hub is unavailable.

use flotilla_aws::{
    Service::{Ecr, Flotilla},
    ecr::*,
};
use flotilla_oci::{Digest, MediaType, Name, Reference};
use flotilla_registry::{
    Settings,
    access::PrincipalArn,
    document::{Block, Document},
};
use flotilla_server::test_client::send;
use flotilla_state::Op;
use futures_util::future::join_all;
use serde_json::json;

use super::{
    policies::{policy_set, user},
    upstream::digest_of,
    world::{DOCKER_HUB, World},
};

const SHORT: &str = "hub/app";
const LONG: &str = "hub/library/app";

/// Returns a node that has cached the image `v1` and its referrers under the name `held`.
async fn node_with_cached_image(held: &str) -> (World, Digest) {
    let world = World::new(true).await;
    let rule = CreatePullThroughCacheRuleInput {
        ecr_repository_prefix: "hub".into(),
        upstream_registry_url: DOCKER_HUB.into(),
        ..Default::default()
    };
    world.call::<CreatePullThroughCacheRule>(&rule).await.unwrap();
    let (image, _) = world.upstream.put_image("library/app", "v1", b"layer");
    let index = json!({ "schemaVersion": 2, "manifests": [{ "digest": digest_of(b"signature").to_string() }] });
    world.upstream.put(
        format!("/v2/library/app/referrers/{image}"),
        MediaType::OCI_INDEX,
        index.to_string().as_bytes(),
    );
    for path in paths(&image) {
        assert_eq!(world.get(&format!("/v2/{held}/{path}"), &[]).await.status, 200, "{path}");
    }
    let (name, mut view) = (held.parse().unwrap(), world.consensus.view());
    let is_recorded = |view: &flotilla_state::View| {
        let tables = view.tables();
        tables.link(&name, &digest_of(b"layer")).unwrap().is_some()
            && tables.referrer_list(&name, &image).unwrap().is_some()
    };
    view.wait_until(is_recorded).await.unwrap();
    (world, image)
}

fn paths(image: &Digest) -> [String; 5] {
    let (by_digest, layer) = (format!("manifests/{image}"), format!("blobs/{}", digest_of(b"layer")));
    ["manifests/v1".into(), by_digest, layer, format!("referrers/{image}"), "tags/list".into()]
}

async fn propose(world: &World, op: Op) {
    world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
}

#[tokio::test]
async fn either_name_is_served_from_the_other_in_an_outage_and_offline() {
    // The cases run together, because each mostly waits for its upstream's retries.
    let cases = [(LONG, SHORT, false), (SHORT, LONG, false), (LONG, SHORT, true)];
    join_all(cases.map(async |(held, asked, is_offline)| {
        let (world, image) = node_with_cached_image(held).await;
        world.upstream.fail();
        if is_offline {
            propose(&world, Op::PutAccountSetting { name: Settings::OFFLINE.into(), value: "ENABLED".into() }).await;
        }
        for path in paths(&image) {
            let expected = world.get(&format!("/v2/{held}/{path}"), &[]).await.text().replace(held, asked);
            let path = format!("/v2/{asked}/{path}");
            let reply = world.get(&path, &[]).await;
            assert_eq!((reply.status, reply.text()), (200, expected.as_str()), "{path}");
            assert_eq!(send(world.to, "HEAD", &path, &[], b"").await.status, 200, "{path}");
        }
        assert_ne!(world.get(&format!("/v2/{asked}/manifests/v2"), &[]).await.status, 200);
    }))
    .await;
}

/// Denies everybody the reads of the repository `name`. `element` is `Resource` or `NotResource`.
async fn deny_reads(world: &World, element: &str, name: &str) {
    let resource = format!("arn:aws:ecr:*:*:repository/{name}");
    let actions = ["BatchGetImage", "GetDownloadUrlForLayer", "ListImages"].map(|action| format!("ecr:{action}"));
    let statement = json!({ "Effect": "Deny", "Principal": "*", "Action": actions, element: resource });
    let policy_text = Some(json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string());
    world.call::<PutRegistryPolicy>(&PutRegistryPolicyInput { policy_text }).await.unwrap();
}

#[tokio::test]
async fn a_deny_that_names_either_spelling_covers_both() {
    let (world, image) = node_with_cached_image(LONG).await;
    for denied in [SHORT, LONG, "hub/library/*"] {
        deny_reads(&world, "Resource", denied).await;
        for path in paths(&image).iter().flat_map(|path| [SHORT, LONG].map(|name| format!("/v2/{name}/{path}"))) {
            assert_eq!(world.get(&path, &[]).await.status, 401, "{denied}: {path}");
        }
    }
}

#[tokio::test]
async fn a_deny_in_the_repository_policy_of_either_spelling_covers_both() {
    for held in [SHORT, LONG] {
        let (world, image) = node_with_cached_image(held).await;
        let policy = json!({"Statement": [{"Effect": "Deny", "Principal": "*", "Action": "ecr:BatchGetImage"}]});
        let input = json!({"repositoryName": held, "policyText": policy.to_string()});
        world.call::<SetRepositoryPolicy>(&serde_json::from_value(input).unwrap()).await.unwrap();
        for name in [SHORT, LONG] {
            assert_eq!(world.get(&format!("/v2/{name}/manifests/{image}"), &[]).await.status, 401, "{held}: {name}");
        }
    }
}

#[tokio::test]
async fn a_deny_of_a_tag_that_one_spelling_has_covers_both() {
    let (class, env) = ("aws:ResourceTag/class", "aws:ResourceTag/env");
    for (condition, short_tags, expected) in [
        (json!({"StringEquals": {class: "secret"}}), json!([]), [true, true]),
        // A spelling without the tag must not close the one that has it.
        (json!({"StringNotEquals": {class: "secret"}}), json!([]), [false, true]),
        // The tags of the two spellings are never mixed.
        (
            json!({"StringEquals": {class: "secret"}, "StringNotEquals": {env: "prod"}}),
            json!([["env", "prod"]]),
            [true, true],
        ),
        (json!({"StringEquals": {class: "secret", env: "prod"}}), json!([["env", "prod"]]), [false, false]),
    ] {
        let (world, image) = node_with_cached_image(LONG).await;
        let tags =
            Vec::from_iter(short_tags.as_array().unwrap().iter().map(|it| json!({"Key": it[0], "Value": it[1]})));
        let short = serde_json::from_value(json!({"repositoryName": SHORT, "tags": tags})).unwrap();
        let arn = world.call::<CreateRepository>(&short).await.unwrap().repository.repository_arn;
        let long = json!({"resourceArn": arn.replace(SHORT, LONG), "tags": [{"Key": "class", "Value": "secret"}]});
        world.call::<TagResource>(&serde_json::from_value(long).unwrap()).await.unwrap();
        let mut deny = json!({"Effect": "Deny", "Principal": "*", "Action": "ecr:BatchGetImage", "Resource": "*"});
        deny["Condition"] = condition.clone();
        let policy_text = Some(json!({"Version": "2012-10-17", "Statement": [deny]}).to_string());
        world.call::<PutRegistryPolicy>(&PutRegistryPolicyInput { policy_text }).await.unwrap();
        for (name, is_denied) in [LONG, SHORT].into_iter().zip(expected) {
            let status = world.get(&format!("/v2/{name}/manifests/{image}"), &[]).await.status;
            assert_eq!(status, if is_denied { 401 } else { 200 }, "{condition}: {name}");
        }
    }
}

#[tokio::test]
async fn a_deny_that_spares_one_spelling_leaves_it_open_but_prevents_the_fallback() {
    let (world, image) = node_with_cached_image(LONG).await;
    world.upstream.fail();
    for path in paths(&image) {
        let status = async |name: &str| world.get(&format!("/v2/{name}/{path}"), &[]).await.status;
        deny_reads(&world, "NotResource", LONG).await;
        assert_eq!((status(LONG).await, status(SHORT).await), (200, 401), "{path}");
        deny_reads(&world, "NotResource", SHORT).await;
        assert!(status(SHORT).await >= 500, "{path}");
    }
}

#[tokio::test]
async fn a_block_on_either_name_prevents_the_fallback() {
    join_all([(SHORT, None), (LONG, None), (SHORT, Some("v1")), (LONG, Some("v1"))].map(async |(blocked, tag)| {
        let (world, image) = node_with_cached_image(LONG).await;
        let repository: Name = blocked.parse().unwrap();
        let what = Block::name_of(&repository, tag.map(|tag| tag.parse::<Reference>().unwrap()).as_ref());
        let block = Block { what, repository, reason: "CVE".into(), by: PrincipalArn::system() };
        propose(&world, Op::PutDocument { expect_revision: 0, document: Box::new(Document::Block(block)) }).await;
        world.upstream.fail();
        for path in paths(&image).iter().take(if tag.is_some() { 1 } else { 5 }) {
            let status = world.get(&format!("/v2/{SHORT}/{path}"), &[]).await.status;
            assert!(status >= 400, "{blocked} {tag:?} {path}: {status}");
        }
    }))
    .await;
}

#[tokio::test]
async fn blocks_gates_and_denies_of_cached_images_outlast_their_rule() {
    let gate = json!({"repositoryName": "docker.io/library/app", "severity": "HIGH", "refuseUnchecked": true});
    let block = |name: &str| json!({"repositoryName": name, "imageTag": "v1", "reason": "bad"});
    let refusals = [
        Some(("BlockImage", block("docker.io/app"))),
        Some(("BlockImage", block(SHORT))),
        Some(("PutScanGate", gate)),
        None,
    ];
    join_all(refusals.map(async |refusal| {
        let (world, image) = node_with_cached_image(LONG).await;
        match &refusal {
            Some((operation, input)) => drop(world.json(Flotilla, operation, input.clone()).await),
            None => deny_reads(&world, "Resource", SHORT).await,
        }
        let assert_refused = async |when: &str| {
            for reference in ["v1".to_owned(), image.to_string()] {
                let status = world.get(&format!("/v2/{LONG}/manifests/{reference}"), &[]).await.status;
                assert!([401, 403].contains(&status), "{refusal:?} {when}: {status}");
            }
        };
        assert_refused("with the rule").await;
        world.json(Ecr, "DeletePullThroughCacheRule", json!({"ecrRepositoryPrefix": "hub"})).await;
        assert_refused("without the rule").await;
        let other = json!({"ecrRepositoryPrefix": "hub", "upstreamRegistryUrl": "quay.io"});
        world.json(Ecr, "CreatePullThroughCacheRule", other).await;
        assert_refused("with a rule for another upstream").await;
    }))
    .await;
}

#[tokio::test]
async fn a_deny_on_a_repository_covers_its_gate_under_every_name_and_a_refresh_that_would_import() {
    let (world, _) = node_with_cached_image(LONG).await;
    world.upstream.put_image("library/new", "v1", b"layer");
    let caller = async |name: &str, action: &str, repository: &str| {
        let allow = json!({"Effect": "Allow", "Action": "flotilla:*", "Resource": "*"});
        let deny =
            json!({"Effect": "Deny", "Action": action, "Resource": format!("arn:aws:ecr:*:*:repository/{repository}")});
        user(&world, name, policy_set(&json!({"Statement": [allow, deny]}).to_string(), &[])).await
    };
    let denied = caller("gates", "flotilla:*ScanGate", LONG).await;
    for scope in [SHORT, "docker.io/library/app"] {
        let gate = json!({"repositoryName": scope, "severity": "HIGH"});
        world.json(Flotilla, "PutScanGate", gate.clone()).await;
        for (operation, input) in [("PutScanGate", gate), ("DeleteScanGate", json!({"repositoryName": scope}))] {
            let refusal = world.json_as(denied.pair(), Flotilla, operation, input).await.unwrap_err();
            assert_eq!(refusal, "AccessDeniedException", "{operation} {scope}");
        }
    }
    for (action, refreshes_stored) in [("BatchImportUpstreamImage", false), ("CreateRepository", true)] {
        let denied = caller(action, &format!("ecr:{action}"), "hub/*").await;
        for (name, is_allowed) in [("hub/library/new", false), (LONG, refreshes_stored)] {
            let input = json!({"repositoryName": name, "imageTag": "v1"});
            let refreshed = world.json_as(denied.pair(), Flotilla, "RefreshImage", input).await;
            assert_eq!(refreshed.is_ok(), is_allowed, "{action} {name}: {refreshed:?}");
        }
    }
}

#[tokio::test]
async fn a_deny_on_a_repository_covers_its_blocks_and_the_gates_of_its_prefixes() {
    let (world, _) = node_with_cached_image(LONG).await;
    let allow = json!({"Effect": "Allow", "Action": "flotilla:*", "Resource": "*"});
    let actions = ["UnblockImage", "PutScanGate", "DeleteScanGate"].map(|it| format!("flotilla:{it}"));
    let deny = json!({"Effect": "Deny", "Action": actions, "Resource": "arn:aws:ecr:*:*:repository/hub/library/a*"});
    let policy = json!({"Statement": [allow, deny]}).to_string();
    let caller = user(&world, "denied", policy_set(&policy, &[])).await;
    let check = async |operations: [&str; 2], input: serde_json::Value, is_allowed: bool| {
        let name = json!({"repositoryName": input["repositoryName"]});
        world.json(Flotilla, operations[0], input.clone()).await;
        for (operation, input) in operations.into_iter().zip([input, name]) {
            let refusal = world.json_as(caller.pair(), Flotilla, operation, input.clone()).await.err();
            let is_refused = !is_allowed && operation != "BlockImage";
            assert_eq!(refusal.as_deref(), is_refused.then_some("AccessDeniedException"), "{operation} {input}");
        }
    };
    for (name, is_allowed) in [(LONG, false), (SHORT, false), ("docker.io/library/app", false), ("hub/other", true)] {
        check(["BlockImage", "UnblockImage"], json!({"repositoryName": name, "reason": "test"}), is_allowed).await;
    }
    let by_digest = json!({"repositoryName": "hub/other", "imageDigest": digest_of(b"").to_string()});
    let lifted = world.json_as(caller.pair(), Flotilla, "UnblockImage", by_digest).await;
    assert_eq!(lifted.unwrap_err(), "AccessDeniedException", "a digest's block covers all repositories");
    let denied = ["ROOT", "hub/", "hub/library/", "docker.io/", "docker.io/library/"].map(|scope| (scope, false));
    for (scope, is_allowed) in denied.into_iter().chain([("hub/team/", true), ("docker.io/team/", true)]) {
        let gate = json!({"repositoryName": scope, "severity": "HIGH"});
        check(["PutScanGate", "DeleteScanGate"], gate, is_allowed).await;
    }
    let review = world.json(Flotilla, "ReviewPolicy", json!({"policy": policy})).await;
    assert!(!review.to_string().contains("no effect"), "{review}");
}
