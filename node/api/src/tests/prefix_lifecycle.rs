//! Tests the lifecycle policy of a whole prefix.

use flotilla_aws::{Operation, ecr::*, flotilla::*};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::Host;
use flotilla_state::{Op, policy_hash};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{
    policies::{policy_set, user},
    push::manifest,
    world::World,
};

fn keep(count: u32) -> Option<String> {
    simple_lifecycle_policy(None, Some(count)).map(|policy| policy.to_string())
}

fn shop(count: u32, own_policies: Option<OwnPolicies>) -> PrefixLifecycleInput {
    PrefixLifecycleInput { prefix: "shop".into(), lifecycle_policy_text: keep(count), own_policies }
}

async fn call<O: Operation>(world: &World, input: Value) -> O::Output {
    world.call::<O>(&serde_json::from_value(input).unwrap()).await.unwrap()
}

async fn policies(world: &World, names: &[&str]) -> Vec<Option<String>> {
    let mut found = Vec::new();
    for name in names {
        let input = RepositoryInput { repository_name: (*name).into(), registry_id: None };
        found.push(
            world
                .call::<GetLifecyclePolicy>(&input)
                .await
                .ok()
                .map(|it| it.lifecycle_policy_text.trim_end().to_owned()),
        );
    }
    found
}

#[tokio::test]
async fn a_prefix_gives_its_policy_to_present_and_later_repositories_and_asks_before_replacing() {
    let world = World::for_pushes().await;
    let names = ["shop/app", "shop/own", "shop", "shop-2/app"];
    for name in names {
        call::<CreateRepository>(&world, json!({"repositoryName": name})).await;
    }
    let own = json!({"repositoryName": "shop/own", "lifecyclePolicyText": keep(9)});
    call::<PutLifecyclePolicy>(&world, own.clone()).await;
    let refused = world.call::<PutPrefixLifecyclePolicy>(&shop(1, None)).await.unwrap_err();
    assert!(refused.code == OWN_POLICIES_EXIST && refused.message.ends_with(": shop/own"), "{refused:?}");
    assert_eq!(policies(&world, &names).await, [None, keep(9), None, None]);

    world.call::<PutPrefixLifecyclePolicy>(&shop(1, Some(OwnPolicies::Keep))).await.unwrap();
    assert_eq!(policies(&world, &names).await, [keep(1), keep(9), None, None]);
    world.push_blob("shop/pushed", b"{}").await;
    call::<CreateRepository>(&world, json!({"repositoryName": "shop/created"})).await;
    assert_eq!(policies(&world, &["shop/pushed", "shop/created"]).await, [keep(1), keep(1)]);

    world.call::<PutPrefixLifecyclePolicy>(&shop(2, Some(OwnPolicies::Replace))).await.unwrap();
    assert_eq!(world.call::<PutPrefixLifecyclePolicy>(&shop(3, None)).await.unwrap().changed_repositories, 4);
    assert_eq!(policies(&world, &names).await, [keep(3), keep(3), None, None]);

    call::<PutLifecyclePolicy>(&world, own).await;
    call::<DeletePrefixLifecyclePolicy>(&world, json!({"prefix": "shop"})).await;
    assert_eq!(policies(&world, &names).await, [None, keep(9), None, None]);
    let left = call::<DescribeRepositoryCreationTemplates>(&world, json!({})).await.repository_creation_templates;
    assert_eq!(Vec::from_iter(left.iter().map(|it| it.prefix.as_str())), ["ROOT"]);
}

#[tokio::test]
async fn an_own_policy_stays_own_while_the_prefix_has_the_same_rules() {
    let (world, names) = (World::new(true).await, ["shop/app", "shop/own", "shop/prod/app"]);
    for name in names {
        call::<CreateRepository>(&world, json!({"repositoryName": name})).await;
    }
    call::<PutLifecyclePolicy>(&world, json!({"repositoryName": "shop/own", "lifecyclePolicyText": keep(50)})).await;
    call::<PutPrefixLifecyclePolicy>(&world, json!({"prefix": "shop/prod", "lifecyclePolicyText": keep(50)})).await;
    for count in [50, 1] {
        world.call::<PutPrefixLifecyclePolicy>(&shop(count, Some(OwnPolicies::Keep))).await.unwrap();
    }
    assert_eq!(policies(&world, &names).await, [keep(1), keep(50), keep(50)]);
    call::<DeleteLifecyclePolicy>(&world, json!({"repositoryName": "shop/app"})).await;
    let output = world.call::<PutPrefixLifecyclePolicy>(&shop(2, Some(OwnPolicies::Replace))).await.unwrap();
    assert!(output.warnings.concat().contains("such as shop/app;"), "{output:?}");
    assert_eq!(policies(&world, &names).await, [keep(2), keep(2), keep(2)]);
}

#[tokio::test]
async fn overlapping_changes_leave_every_repository_with_the_policy_of_the_prefix() {
    let world = World::new(true).await;
    world.call::<PutPrefixLifecyclePolicy>(&shop(5, None)).await.unwrap();
    let names = Vec::from_iter((0..70).map(|number| format!("shop/r{number}")));
    join_all(names.iter().map(|name| call::<CreateRepository>(&world, json!({"repositoryName": name})))).await;
    let inputs = [shop(1, None), shop(100, None)];
    let outcomes = join_all(inputs.iter().map(|input| world.call::<PutPrefixLifecyclePolicy>(input))).await;
    call::<CreateRepository>(&world, json!({"repositoryName": "shop/later"})).await;
    let mut found = policies(&world, &Vec::from_iter(names.iter().map(String::as_str).chain(["shop/later"]))).await;
    found.dedup();
    let winner = inputs.iter().position(|input| found == [input.lifecycle_policy_text.clone()]);
    assert!(winner.is_some_and(|at| outcomes[at].is_ok()), "{found:?} after {outcomes:?}");
}

#[tokio::test]
async fn a_team_takes_over_the_template_that_holds_the_policy() {
    let world = World::new(true).await;
    world.call::<PutPrefixLifecyclePolicy>(&shop(1, None)).await.unwrap();
    call::<PutTeam>(&world, json!({"prefix": "shop"})).await;
    world.push_blob("shop/pushed", b"{}").await;
    assert_eq!(policies(&world, &["shop/pushed"]).await, [keep(1)]);
}

#[tokio::test]
async fn a_preview_counts_the_bytes_that_the_runs_then_free() {
    let world = World::for_pushes().await;
    let (single, twice, newer, outside) = (&[1; 10][..], &[2; 200][..], &[3; 3_000][..], &[4; 40_000][..]);
    for (name, tag, blobs) in [
        ("shop/a", "old", vec![single, twice, twice, newer]),
        ("shop/b", "old", vec![twice, outside]),
        ("other/c", "old", vec![outside]),
        ("shop/a", "new", vec![newer]),
        ("shop/b", "new", vec![newer]),
    ] {
        for blob in &blobs {
            world.push_blob(name, blob).await;
        }
        assert_eq!(world.push_manifest(name, tag, &manifest(&blobs, json!({}))).await.status, 201);
    }
    let preview = world.call::<PreviewPrefixLifecyclePolicy>(&shop(1, None).into()).await.unwrap();
    assert_eq!((preview.expired, preview.freed_bytes, preview.shared_bytes), (2, 210, 43_000));
    assert_eq!(policies(&world, &["shop/a"]).await, [None], "a preview must store nothing");

    world.call::<PutPrefixLifecyclePolicy>(&shop(1, None)).await.unwrap();
    assert_eq!(call::<PreviewPrefixLifecyclePolicy>(&world, json!({"prefix": "shop"})).await.freed_bytes, 210);
    let usage = async || call::<DescribeUsage>(&world, json!({})).await.prefixes[0].size_bytes;
    let before = usage().await;
    for affected in preview.affected {
        call::<RunLifecycle>(&world, json!({"repositoryName": affected.repository_name})).await;
    }
    assert_eq!(before - usage().await, 210);
}

#[tokio::test]
async fn a_preview_that_is_followed_frees_the_blobs_that_distant_repositories_share() {
    let (world, shared) = (World::for_pushes().await, &[1; 500][..]);
    let names = Vec::from_iter((0..70).map(|number| format!("shop/m{number}")));
    join_all(names.iter().map(|name| call::<CreateRepository>(&world, json!({"repositoryName": name})))).await;
    for (tag, blob) in [("old", shared), ("new", &[2; 30][..])] {
        for name in ["shop/a", "shop/z"] {
            world.push_blob(name, blob).await;
            assert_eq!(world.push_manifest(name, tag, &manifest(&[blob], json!({}))).await.status, 201);
        }
    }
    let follow = async |id: &str, count| loop {
        let input = json!({"prefix": "shop", "lifecyclePolicyText": keep(count), "previewId": id, "maxWaitMillis": 0});
        let found = call::<PreviewPrefixLifecyclePolicy>(&world, input).await;
        if found.preview_id.is_none() {
            break (found.examined_repositories, found.freed_bytes, found.shared_bytes);
        }
    };
    assert_eq!(follow("first", 2).await, (72, 0, 0));
    assert_eq!(follow("first", 1).await, (72, 500, 0), "another policy must replace the preview");
    world.push_blob("other/c", shared).await;
    assert_eq!(world.push_manifest("other/c", "old", &manifest(&[shared], json!({}))).await.status, 201);
    assert_eq!(follow("first", 1).await, (72, 500, 0), "following a preview must not begin it again");
    assert_eq!(follow("second", 1).await, (72, 0, 500));
}

#[tokio::test]
async fn one_missing_permission_refuses_the_whole_prefix() {
    let world = World::new(true).await;
    for name in ["shop/app", "shop/secret"] {
        call::<CreateRepository>(&world, json!({"repositoryName": name})).await;
    }
    let policy = |statement: Value| json!({"Version": "2012-10-17", "Statement": [statement]}).to_string();
    let allow = |action: &str| policy_set(&policy(json!({"Effect": "Allow", "Action": action, "Resource": "*"})), &[]);
    let (writer, input) = (user(&world, "writer", allow("ecr:*Lifecycle*")).await, shop(1, None));
    world.call_as::<PreviewPrefixLifecyclePolicy>(writer.pair(), &shop(1, None).into()).await.unwrap();
    let refused = world.call_as::<PutPrefixLifecyclePolicy>(writer.pair(), &input).await.unwrap_err();
    assert!(refused.message.contains("ecr:CreateRepositoryCreationTemplate"), "{refused:?}");

    let deny = policy(json!({"Effect": "Deny", "Action": "ecr:*Lifecycle*", "Principal": "*"}));
    call::<SetRepositoryPolicy>(&world, json!({"repositoryName": "shop/secret", "policyText": deny})).await;
    let admin = user(&world, "admin", allow("ecr:*")).await;
    for refused in [
        world.call_as::<PutPrefixLifecyclePolicy>(admin.pair(), &input).await.unwrap_err(),
        world.call_as::<PreviewPrefixLifecyclePolicy>(admin.pair(), &shop(1, None).into()).await.unwrap_err(),
    ] {
        assert!(refused.code == "AccessDeniedException" && !refused.message.contains("secret"), "{refused:?}");
    }
    assert_eq!(policies(&world, &["shop/app"]).await, [None]);
}

#[tokio::test]
async fn a_late_copy_replaces_only_the_policy_that_was_read() {
    let world = World::new(true).await;
    call::<CreateRepository>(&world, json!({"repositoryName": "shop"})).await;
    call::<PutLifecyclePolicy>(&world, json!({"repositoryName": "shop", "lifecyclePolicyText": keep(999)})).await;
    let template = json!({"prefix": "shop", "appliedFor": ["CREATE_ON_PUSH"], "lifecyclePolicy": keep(999)});
    call::<CreateRepositoryCreationTemplate>(&world, template).await;
    for is_template in [false, true] {
        for (read, is_written) in [(None, false), (keep(5), false), (keep(999), true), (keep(999), false)] {
            let expected = read.as_deref().map(policy_hash);
            let op = Op::SwapLifecyclePolicy { name: "shop".parse().unwrap(), is_template, expected, policy: keep(1) };
            assert_eq!(world.consensus.propose(&PrincipalArn::system(), None, op).await.is_ok(), is_written);
        }
    }
}

#[tokio::test]
async fn a_copy_that_is_put_back_is_an_own_policy() {
    let (world, mut input) = (World::new(true).await, json!({"repositoryName": "shop/app"}));
    world.call::<PutPrefixLifecyclePolicy>(&shop(999, None)).await.unwrap();
    call::<CreateRepository>(&world, input.clone()).await;
    input["lifecyclePolicyText"] = call::<GetLifecyclePolicy>(&world, input.clone()).await.lifecycle_policy_text.into();
    call::<PutLifecyclePolicy>(&world, input).await;
    world.call::<PutPrefixLifecyclePolicy>(&shop(1, Some(OwnPolicies::Keep))).await.unwrap();
    assert_eq!(policies(&world, &["shop/app"]).await, [keep(999)]);
}

#[tokio::test]
async fn below_level_22_a_prefixs_policy_can_only_be_previewed() {
    let world = World::at_level(21, Host::system(), Default::default(), |listeners| listeners).await;
    world.call::<PreviewPrefixLifecyclePolicy>(&shop(1, None).into()).await.unwrap();
    let refused = world.call::<PutPrefixLifecyclePolicy>(&shop(1, None)).await.unwrap_err();
    assert!(refused.message.contains("level 22"), "{refused:?}");
}
