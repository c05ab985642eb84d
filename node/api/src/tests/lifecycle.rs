//! Tests of lifecycle policies and archived images through the API.

use std::{collections::BTreeSet, sync::atomic::Ordering};

use flotilla_aws::{
    Operation, Service,
    ecr::*,
    flotilla::{ExplainImage, ExplainImageInput, PullStep, PutQuota, PutQuotaInput, RunLifecycle, RunLifecycleInput},
};
use flotilla_oci::MediaType;
use futures_util::future::join_all;
use serde_json::json;

use super::{
    push::{manifest, sha256},
    upstream::digest_of,
    world::{ACCOUNT, AwsFailure, World},
};

const REPOSITORY: &str = "quay/x/y";

fn keep(count: u32) -> String {
    format!(
        r#"{{"rules": [{{"rulePriority": 1, "description": "the newest", "selection": {{"tagStatus": "tagged",
        "tagPrefixList": ["v"], "countType": "imageCountMoreThan", "countNumber": {count}}},
        "action": {{"type": "expire"}}}}]}}"#
    )
}

fn named() -> RepositoryInput {
    RepositoryInput { repository_name: REPOSITORY.into(), registry_id: None }
}

fn put(text: &str) -> PutLifecyclePolicyInput {
    PutLifecyclePolicyInput {
        repository_name: REPOSITORY.into(),
        lifecycle_policy_text: text.into(),
        registry_id: None,
    }
}

fn tagged(tag: &str) -> ImageIdentifier {
    ImageIdentifier { image_tag: Some(tag.into()), image_digest: None }
}

async fn failure<O: Operation>(world: &World, input: &O::Input) -> AwsFailure {
    match world.call::<O>(input).await {
        Ok(_) => panic!("{} succeeded", O::NAME),
        Err(failure) => failure,
    }
}

/// Starts a node that has cached the images `v1` to `v5` and `latest`.
async fn with_images() -> World {
    let world = World::new(true).await;
    for tag in ["v1", "v2", "v3", "v4", "v5", "latest"] {
        world.upstream.put_image("x/y", tag, b"layer");
        assert_eq!(world.get(&format!("/v2/{REPOSITORY}/manifests/{tag}"), &[]).await.status, 200);
    }
    world
}

async fn listed(world: &World, image_status: Option<&str>) -> Vec<String> {
    let filter = ImagesFilter { tag_status: None, image_status: image_status.map(str::to_owned) };
    let input = ListImagesInput { repository_name: REPOSITORY.into(), filter: Some(filter), ..Default::default() };
    let ids = world.call::<ListImages>(&input).await.unwrap().image_ids;
    let mut tags: Vec<String> = ids.into_iter().filter_map(|id| id.image_tag).collect();
    tags.sort();
    tags
}

#[tokio::test]
async fn a_policy_is_stored_previewed_and_applied() {
    let world = with_images().await;
    assert_eq!(failure::<GetLifecyclePolicy>(&world, &named()).await.code, "LifecyclePolicyNotFoundException");
    let start = StartLifecyclePolicyPreviewInput { repository_name: REPOSITORY.into(), ..Default::default() };
    assert_eq!(failure::<StartLifecyclePolicyPreview>(&world, &start).await.code, "LifecyclePolicyNotFoundException");
    let preview = GetLifecyclePolicyPreviewInput { repository_name: REPOSITORY.into(), ..Default::default() };
    let missing = failure::<GetLifecyclePolicyPreview>(&world, &preview).await;
    assert_eq!(missing.code, "LifecyclePolicyPreviewNotFoundException");
    let invalid = failure::<PutLifecyclePolicy>(&world, &put(&keep(2).replace("expire", "delete"))).await;
    assert_eq!(invalid.code, "InvalidParameterException");
    let text = "Invalid parameter at 'LifecyclePolicyText' failed to satisfy constraint: 'Lifecycle policy validation \
                failure: instance value (\"delete\")";
    assert!(invalid.message.starts_with(text), "{}", invalid.message);
    let nowhere = PutLifecyclePolicyInput { repository_name: "zz/zz".into(), ..put(&keep(2)) };
    assert_eq!(failure::<PutLifecyclePolicy>(&world, &nowhere).await.code, "RepositoryNotFoundException");

    let kept = world.call::<PutLifecyclePolicy>(&put(&keep(2))).await.unwrap();
    assert_eq!((kept.registry_id.as_str(), kept.lifecycle_policy_text), (ACCOUNT, keep(2)));
    assert!(world.call::<GetLifecyclePolicy>(&named()).await.unwrap().last_evaluated_at.abs() < f64::EPSILON);

    // Preview another policy page by page, and delete one of the listed images between pages.
    let other = StartLifecyclePolicyPreviewInput { lifecycle_policy_text: Some(keep(1)), ..start.clone() };
    assert_eq!(world.call::<StartLifecyclePolicyPreview>(&other).await.unwrap().status, "IN_PROGRESS");
    let first = GetLifecyclePolicyPreviewInput { max_results: Some(2), ..preview.clone() };
    let first = world.call::<GetLifecyclePolicyPreview>(&first).await.unwrap();
    assert_eq!((first.status.as_str(), first.lifecycle_policy_text), ("COMPLETE", keep(1)));
    assert_eq!((first.preview_results.len(), first.summary.expiring_image_total_count), (2, 4));
    let result = &first.preview_results[1];
    assert_eq!((result.action.r#type.as_str(), result.applied_rule_priority), ("EXPIRE", 1));
    let delete = BatchDeleteImageInput {
        repository_name: REPOSITORY.into(),
        image_ids: vec![tagged(&result.image_tags[0])],
        registry_id: None,
    };
    assert_eq!(world.call::<BatchDeleteImage>(&delete).await.unwrap().image_ids.len(), 1);
    let next = GetLifecyclePolicyPreviewInput { next_token: first.next_token, ..preview };
    let next = world.call::<GetLifecyclePolicyPreview>(&next).await.unwrap();
    assert!(next.next_token.is_none() && next.preview_results.len() == 2);
    assert!(next.preview_results[0].image_digest > result.image_digest);
    assert_eq!(listed(&world, None).await.len(), 5, "a preview must not expire any image");

    let run = RunLifecycleInput { repository_name: REPOSITORY.into() };
    let ran = world.call::<RunLifecycle>(&run).await.unwrap();
    assert_eq!((ran.expired, ran.archived), (2, 0));
    let left = listed(&world, None).await;
    assert!(left.len() == 3 && left.contains(&"latest".to_owned()), "{left:?}");
    assert_eq!(world.call::<RunLifecycle>(&run).await.unwrap().expired, 0);
    let deleted = world.call::<DeleteLifecyclePolicy>(&named()).await.unwrap();
    assert!(deleted.last_evaluated_at > 1e9 && deleted.lifecycle_policy_text == keep(2));
    assert_eq!(failure::<DeleteLifecyclePolicy>(&world, &named()).await.code, "LifecyclePolicyNotFoundException");
    assert_eq!(failure::<RunLifecycle>(&world, &run).await.code, "LifecyclePolicyNotFoundException");
}

#[tokio::test]
async fn the_job_applies_policies_that_came_from_templates() {
    let world = World::new(true).await;
    let template = CreateRepositoryCreationTemplateInput {
        prefix: "quay".into(),
        applied_for: Some(vec!["PULL_THROUGH_CACHE".into()]),
        lifecycle_policy: Some(keep(1)),
        ..Default::default()
    };
    world.call::<CreateRepositoryCreationTemplate>(&template).await.unwrap();
    for (name, tag) in [("a", "v1"), ("a", "v2"), ("b", "v1"), ("b", "v2"), ("b", "v3")] {
        world.upstream.put_image(name, tag, b"layer");
        assert_eq!(world.get(&format!("/v2/quay/{name}/manifests/{tag}"), &[]).await.status, 200);
    }
    assert_eq!(world.services.lifecycle.run_all().await.unwrap().expired, 3);
    assert_eq!(world.services.lifecycle.run_all().await.unwrap().expired, 0);
}

/// Nothing tells the platforms of a repository's first index from images that have lost their tags.
#[tokio::test]
async fn the_job_neither_expires_nor_counts_what_may_belong_to_a_running_push() {
    let world = World::for_pushes().await;
    for (number, tag) in [Some("v1"), Some("v2"), None, None, None].into_iter().enumerate() {
        let blob = number.to_be_bytes();
        world.push_blob("own/app", &blob).await;
        let image = manifest(&[&blob], json!({}));
        let reference = tag.map_or_else(|| digest_of(&image).to_string(), str::to_owned);
        assert_eq!(world.push_manifest("own/app", &reference, &image).await.status, 201);
    }
    let selection = json!({"tagStatus": "any", "countType": "imageCountMoreThan", "countNumber": 2});
    let rules = json!({"rules": [{"rulePriority": 1, "selection": selection, "action": {"type": "expire"}}]});
    let policy = PutLifecyclePolicyInput { repository_name: "own/app".into(), ..put(&rules.to_string()) };
    world.call::<PutLifecyclePolicy>(&policy).await.unwrap();
    assert_eq!(world.services.lifecycle.run_all().await.unwrap().expired, 0);
    let run = world.json(Service::Flotilla, "RunLifecycle", json!({"repositoryName": "own/app"})).await;
    assert_eq!(run["expired"], 3, "a run by hand must do what its preview shows: {run}");
}

#[tokio::test]
async fn the_quota_limits_the_number_of_rules_in_a_policy() {
    let world = with_images().await;
    let quota = PutQuotaInput { name: "lifecycle-rules".into(), value: Some(1), prefix: None };
    world.call::<PutQuota>(&quota).await.unwrap();
    let rule = |priority: u32| {
        format!(
            r#"{{"rulePriority": {priority}, "selection": {{"tagStatus": "tagged", "tagPrefixList": ["{priority}"],
            "countType": "imageCountMoreThan", "countNumber": 1}}, "action": {{"type": "expire"}}}}"#
        )
    };
    let two = format!(r#"{{"rules": [{}, {}]}}"#, rule(1), rule(2));
    let refused = failure::<PutLifecyclePolicy>(&world, &put(&two)).await;
    assert!(refused.message.contains("at most 1 elements but instance has 2"), "{}", refused.message);
    world.call::<PutQuota>(&PutQuotaInput { value: None, ..quota.clone() }).await.unwrap();
    world.call::<PutLifecyclePolicy>(&put(&two)).await.unwrap();
    world.call::<PutQuota>(&quota).await.unwrap();
    let error = world.services.lifecycle.run_all().await.expect_err("a run that skips a policy is no success");
    assert!(error.to_string().contains("at most 1 elements"), "{error}");
}

#[tokio::test]
async fn an_archived_image_is_hidden_until_it_is_restored() {
    let world = with_images().await;
    let update = |id: ImageIdentifier, class: &str| UpdateImageStorageClassInput {
        repository_name: REPOSITORY.into(),
        target_storage_class: class.into(),
        image_id: Some(id),
        registry_id: None,
    };
    let pull = || world.get("/v2/quay/x/y/manifests/v1", &[]);
    for _ in 0..2 {
        let archived = world.call::<UpdateImageStorageClass>(&update(tagged("v1"), "ARCHIVE")).await.unwrap();
        assert_eq!(archived.image_status, "ARCHIVED");
    }
    let reply = pull().await;
    assert_eq!(reply.status, 404);
    assert!(reply.text().contains("MANIFEST_UNKNOWN"), "{}", reply.text());
    let question = ExplainImageInput { image: format!("{REPOSITORY}:v1"), ..ExplainImageInput::default() };
    assert_eq!(world.call::<ExplainImage>(&question).await.unwrap().failed_step, Some(PullStep::Tag));
    assert_eq!(listed(&world, None).await, ["latest", "v2", "v3", "v4", "v5"]);
    assert_eq!(listed(&world, Some("ARCHIVED")).await, ["v1"]);
    assert_eq!(listed(&world, Some("ANY")).await.len(), 6);
    let tags = world.pull("/v2/quay/x/y/tags/list?n=3", &[]).await;
    assert_eq!(tags.text(), r#"{"name":"quay/x/y","tags":["latest","v2","v3"]}"#);
    assert_eq!(tags.header("link"), "</v2/quay/x/y/tags/list?n=3&last=v3>; rel=\"next\"");
    let describe = DescribeImagesInput {
        repository_name: REPOSITORY.into(),
        image_ids: Some(vec![tagged("v1")]),
        ..Default::default()
    };
    let detail = world.call::<DescribeImages>(&describe).await.unwrap().image_details.remove(0);
    assert_eq!((detail.image_status.as_deref(), detail.last_archived_at.is_some()), (Some("ARCHIVED"), true));

    let restored = world.call::<UpdateImageStorageClass>(&update(tagged("v1"), "STANDARD")).await.unwrap();
    assert_eq!(restored.image_status, "ACTIVE");
    assert_eq!(pull().await.status, 200);
    let detail = world.call::<DescribeImages>(&describe).await.unwrap().image_details.remove(0);
    assert!(detail.last_activated_at.is_some());
    let missing = failure::<UpdateImageStorageClass>(&world, &update(tagged("zz"), "ARCHIVE")).await;
    assert_eq!(missing.code, "ImageNotFoundException");

    // A child of an active index can be archived only after the index.
    let (child, manifest) = world.upstream.put_image("x/y", "v1", b"layer");
    let index = serde_json::json!({"schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": [
        {"mediaType": MediaType::OCI_MANIFEST, "digest": child.to_string(), "size": manifest.len()}
    ]});
    let index = index.to_string();
    for reference in ["list", &digest_of(index.as_bytes()).to_string()] {
        world.upstream.put(format!("/v2/x/y/manifests/{reference}"), MediaType::OCI_INDEX, index.as_bytes());
    }
    assert_eq!(world.get("/v2/quay/x/y/manifests/list", &[]).await.status, 200);
    let needed = failure::<UpdateImageStorageClass>(&world, &update(tagged("v1"), "ARCHIVE")).await;
    assert_eq!(needed.code, "ImageStorageClassUpdateNotSupportedException");
    for tag in ["list", "v1"] {
        world.call::<UpdateImageStorageClass>(&update(tagged(tag), "ARCHIVE")).await.unwrap();
    }
}

#[tokio::test]
async fn leftover_signatures_do_not_push_a_release_out() {
    let world = World::for_pushes().await;
    world.push_blob("own/app", b"{}").await;
    let deleted = sha256(b"a deleted image");
    let signature = |layer_type: &str| {
        let layers = json!([{ "mediaType": layer_type, "digest": sha256(b"{}"), "size": 2 }]);
        manifest(&[b"{}"], json!({ "layers": layers }))
    };
    let signature_tag = format!("{}.sig", deleted.replace(':', "-"));
    let referrer = manifest(&[b"{}"], json!({ "subject": { "digest": deleted, "size": 1 } }));
    for (reference, image) in [
        ("v1".to_owned(), manifest(&[b"{}"], json!({}))),
        (sha256(&referrer), referrer),
        (signature_tag.clone(), signature("application/vnd.dev.cosign.simplesigning.v1+json")),
        (signature_tag, signature("a/b")),
    ] {
        assert_eq!(world.push_manifest("own/app", &reference, &image).await.status, 201);
    }
    let selection = json!({ "tagStatus": "any", "countType": "imageCountMoreThan", "countNumber": 1 });
    let policy = json!({ "rules": [{ "rulePriority": 1, "selection": selection, "action": { "type": "expire" } }] });
    let policy = PutLifecyclePolicyInput { repository_name: "own/app".into(), ..put(&policy.to_string()) };
    world.call::<PutLifecyclePolicy>(&policy).await.unwrap();
    let ran = world.call::<RunLifecycle>(&RunLifecycleInput { repository_name: "own/app".into() }).await.unwrap();
    assert_eq!(world.pull("/v2/own/app/manifests/v1", &[]).await.status, 200);
    assert!(ran.expired >= 2, "only {} of the leftovers expired", ran.expired);
}

#[tokio::test]
async fn all_pages_of_a_preview_come_from_one_evaluation() {
    let world = with_images().await;
    let evaluations = || world.services.lifecycle.evaluations.load(Ordering::Relaxed);
    for (kept, round) in [(1, 1), (3, 2)] {
        let (repository_name, lifecycle_policy_text) = (REPOSITORY.to_owned(), Some(keep(kept)));
        let start = StartLifecyclePolicyPreviewInput { repository_name, lifecycle_policy_text, ..Default::default() };
        world.call::<StartLifecyclePolicyPreview>(&start).await.unwrap();
        let mut input = GetLifecyclePolicyPreviewInput { repository_name: REPOSITORY.into(), ..Default::default() };
        input.max_results = Some(1);
        let mut digests = BTreeSet::new();
        while digests.is_empty() || input.next_token.is_some() {
            let page = world.call::<GetLifecyclePolicyPreview>(&input).await.unwrap();
            assert!(digests.insert(page.preview_results[0].image_digest.clone()), "an image is listed twice");
            input.next_token = page.next_token;
        }
        assert_eq!((digests.len(), evaluations()), (5 - kept as usize, round));
    }
}

async fn start_preview(world: &World, repository: &str, kept: u32) {
    let (repository_name, lifecycle_policy_text) = (repository.to_owned(), Some(keep(kept)));
    let start = StartLifecyclePolicyPreviewInput { repository_name, lifecycle_policy_text, ..Default::default() };
    world.call::<StartLifecyclePolicyPreview>(&start).await.unwrap();
}

#[tokio::test]
async fn the_pages_of_a_replaced_preview_are_refused() {
    let world = with_images().await;
    start_preview(&world, REPOSITORY, 1).await;
    let mut input = GetLifecyclePolicyPreviewInput { repository_name: REPOSITORY.into(), ..Default::default() };
    input.max_results = Some(1);
    input.next_token = world.call::<GetLifecyclePolicyPreview>(&input).await.unwrap().next_token;
    start_preview(&world, REPOSITORY, 4).await;
    assert!(failure::<GetLifecyclePolicyPreview>(&world, &input).await.message.contains("replaced"));
}

#[tokio::test]
async fn the_oldest_preview_gives_way_to_a_new_one() {
    let world = World::new(false).await;
    for name in (0..=1000).map(|number| format!("app{number:04}")) {
        world.json(Service::Ecr, "CreateRepository", json!({"repositoryName": name})).await;
        start_preview(&world, &name, 1).await;
    }
    let of = |name: &str| GetLifecyclePolicyPreviewInput { repository_name: name.into(), ..Default::default() };
    world.call::<GetLifecyclePolicyPreview>(&of("app0100")).await.unwrap();
    world.call::<GetLifecyclePolicyPreview>(&of("app0000")).await.unwrap_err();

    let simultaneous = Vec::from_iter((0..20).map(|number| format!("other{number}")));
    for name in &simultaneous {
        world.json(Service::Ecr, "CreateRepository", json!({"repositoryName": name})).await;
    }
    join_all(simultaneous.iter().map(|name| start_preview(&world, name, 1))).await;
}

#[tokio::test]
async fn a_few_images_with_thousands_of_tags_are_deleted_in_steps() {
    let world = World::for_pushes().await;
    for number in 0..6u8 {
        world.push_blob("own/app", &[number]).await;
        let image = manifest(&[&[number]], json!({}));
        let tags = Vec::from_iter((0..816).map(|tag| format!("tag=v{number}.{tag}")));
        for tags in tags.chunks(16) {
            let reference = format!("{}?{}", sha256(&image), tags.join("&"));
            assert_eq!(world.push_manifest("own/app", &reference, &image).await.status, 201);
        }
    }
    let before = world.consensus.view().load().applied.0;
    world.json(Service::Ecr, "DeleteRepository", json!({ "repositoryName": "own/app", "force": true })).await;
    assert!(world.consensus.view().load().applied.0 >= before + 3, "one log entry must not remove all tags");
}

#[tokio::test]
async fn a_large_repository_is_expired_and_deleted_in_steps() {
    let (world, named) = (World::for_pushes().await, json!({ "repositoryName": "own/app" }));
    let blobs = Vec::from_iter((0..300u32).map(u32::to_be_bytes));
    for blobs in blobs.chunks(10) {
        join_all(blobs.iter().map(|blob| world.push_blob("own/app", blob))).await;
    }
    for (number, blob) in blobs.iter().enumerate().take(60) {
        let image = manifest(&[blob], json!({}));
        assert_eq!(world.push_manifest("own/app", &format!("v{number}"), &image).await.status, 201);
    }
    let policy = PutLifecyclePolicyInput { repository_name: "own/app".into(), ..put(&keep(3)) };
    world.call::<PutLifecyclePolicy>(&policy).await.unwrap();
    assert_eq!(world.services.lifecycle.run_all().await.unwrap().expired, 57);
    assert_eq!(world.json(Service::Ecr, "ListImages", named).await["imageIds"].as_array().unwrap().len(), 3);

    let before = world.consensus.view().load().applied.0;
    world.json(Service::Ecr, "DeleteRepository", json!({ "repositoryName": "own/app", "force": true })).await;
    assert!(world.consensus.view().load().applied.0 >= before + 3, "one log entry must not remove all links");
    assert!(world.consensus.view().load().tables().links_page(None, 1).unwrap().is_empty());
}
