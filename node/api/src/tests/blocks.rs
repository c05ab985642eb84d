//! Tests of blocked images through the OCI and AWS APIs.

use flotilla_aws::{
    Service::Flotilla,
    ecr::{
        BatchGetImage, BatchGetImageInput, CreateRepository, GetDownloadUrlForLayer, GetDownloadUrlForLayerInput,
        ImageIdentifier, PutImage, PutImageInput,
    },
    flotilla::{
        BlockImage, BlockImageInput, CreateCacheRule, CreateRobot, CreateRobotInput, ExplainImage, ExplainImageInput,
        ListAuditRecords, ListAuditRecordsInput, ListBlockedImages, ListBlockedImagesInput, ListEvents,
        ListEventsInput, PullStep, PutScanGate, UnblockImage, UnblockImageInput,
    },
};
use serde_json::json;

use super::{
    push::{MANIFEST, codes, manifest, sha256},
    world::{KEY_ID, World},
};

#[tokio::test]
async fn a_blocked_image_is_denied_by_every_api_until_it_is_unblocked() {
    let world = World::for_pushes().await;
    let image = manifest(&[b"{}", b"layer"], json!({}));
    let digest = sha256(&image);
    for repository in ["own/app", "own/copy"] {
        for blob in [&b"{}"[..], b"layer"] {
            world.push_blob(repository, blob).await;
        }
        assert_eq!(world.push_manifest(repository, "v1", &image).await.status, 201);
    }
    let layer = GetDownloadUrlForLayerInput {
        repository_name: "own/app".into(),
        layer_digest: sha256(b"layer"),
        ..GetDownloadUrlForLayerInput::default()
    };
    let url = world.call::<GetDownloadUrlForLayer>(&layer).await.unwrap().download_url;
    let block = BlockImageInput {
        repository_name: "own/app".into(),
        image_digest: Some(digest.clone()),
        reason: "CVE-2026-1".into(),
        ..BlockImageInput::default()
    };
    let blocked = world.call::<BlockImage>(&block).await.unwrap().blocked_image;
    assert_eq!(blocked.image, format!("own/app@{digest}"));
    assert!(blocked.blocked_by.ends_with(":root") && blocked.blocked_at > 0.0);

    let paths = |repository: &str| {
        let of = |kind: &str, reference: &str| format!("/v2/{repository}/{kind}/{reference}");
        [of("manifests", "v1"), of("manifests", &digest), of("blobs", &sha256(b"layer"))]
    };
    for path in paths("own/app").into_iter().chain(paths("own/copy")) {
        let denied = world.pull(&path, &[]).await;
        assert_eq!((denied.status, codes(&denied)), (403, vec!["DENIED".to_owned()]), "{path}");
        assert!(denied.text().contains("CVE-2026-1"), "{}", denied.text());
    }
    let again = world.push_manifest("own/new", "v1", &image).await;
    assert_eq!(again.status, 403, "{}", again.text());
    let id = ImageIdentifier { image_tag: Some("v1".into()), image_digest: None };
    let get =
        BatchGetImageInput { repository_name: "own/app".into(), image_ids: vec![id], ..BatchGetImageInput::default() };
    let got = world.call::<BatchGetImage>(&get).await.unwrap();
    assert_eq!((got.images.len(), got.failures[0].failure_code.as_str()), (0, "ImageInaccessible"));
    let put = PutImageInput {
        repository_name: "own/app".into(),
        image_manifest: String::from_utf8(image.clone()).unwrap(),
        image_tag: Some("v2".into()),
        ..PutImageInput::default()
    };
    assert_eq!(world.call::<PutImage>(&put).await.unwrap_err().code, "AccessDeniedException");
    assert_eq!(world.call::<GetDownloadUrlForLayer>(&layer).await.unwrap_err().code, "AccessDeniedException");
    let target = &url[url.find("/v2/").unwrap()..];
    assert_eq!(world.get(target, &[]).await.status, 403, "a signed URL must not serve a blocked image's layer");
    let question = ExplainImageInput { image: "own/copy:v1".into(), ..ExplainImageInput::default() };
    let explained = world.call::<ExplainImage>(&question).await.unwrap();
    assert_eq!(explained.failed_step, Some(PullStep::Decision));

    let listed = world.call::<ListBlockedImages>(&ListBlockedImagesInput::default()).await.unwrap();
    assert_eq!(listed.blocked_images, [blocked]);
    let unblock = UnblockImageInput {
        repository_name: "own/app".into(),
        image_digest: Some(digest.clone()),
        ..UnblockImageInput::default()
    };
    world.call::<UnblockImage>(&unblock).await.unwrap();
    for path in paths("own/app").into_iter().chain(paths("own/copy")) {
        assert_eq!(world.pull(&path, &[]).await.status, 200, "{path}");
    }
    assert_eq!(world.call::<UnblockImage>(&unblock).await.unwrap_err().code, "ResourceNotFoundException");

    let events = world.call::<ListEvents>(&ListEventsInput::default()).await.unwrap().events;
    let block_events = events.iter().filter(|event| event.event["detail-type"] == "Flotilla Image Block");
    let block_events: Vec<_> = block_events.map(|event| event.event["detail"]["action-type"].clone()).collect();
    assert_eq!(block_events, ["BLOCK", "UNBLOCK"]);
    let audited = world.call::<ListAuditRecords>(&ListAuditRecordsInput::default()).await.unwrap().audit_records;
    let audited = audited.iter().filter(|record| record.access_key_id.as_deref() == Some(KEY_ID));
    let audited: Vec<_> = audited.filter_map(|record| record.action.as_deref()).take(2).collect();
    assert_eq!(audited, ["flotilla:UnblockImage", "flotilla:BlockImage"]);
}

#[tokio::test]
async fn a_blocked_digest_covers_its_parts_after_its_deletion() {
    const INDEX: &str = "application/vnd.oci.image.index.v1+json";
    let world = World::for_pushes().await;
    for blob in [&b"{}"[..], b"layer"] {
        world.push_blob("own/app", blob).await;
    }
    let image = manifest(&[b"{}", b"layer"], json!({}));
    assert_eq!(world.push_manifest("own/app", &sha256(&image), &image).await.status, 201);
    let child = json!({"mediaType": MANIFEST, "digest": sha256(&image), "size": image.len()});
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [child]}).to_string().into_bytes();
    let path = |kind: &str, bytes: &[u8]| format!("/v2/own/app/{kind}/{}", sha256(bytes));
    let content_type = format!("Content-Type: {INDEX}");
    assert_eq!(world.push("PUT", &path("manifests", &index), &[&content_type], &index).await.status, 201);
    let block = json!({"repositoryName": "own/other", "imageDigest": sha256(&index), "reason": "r"});
    world.json(Flotilla, "BlockImage", block).await;

    for (deleted, part) in [(&index, path("manifests", &image)), (&image, path("blobs", b"layer"))] {
        assert_eq!(world.push("DELETE", &path("manifests", deleted), &[], b"").await.status, 202);
        // Any new block makes the node derive the blocked parts at once.
        let other = json!({"repositoryName": "own/app", "imageTag": &sha256(deleted)[7..], "reason": "r"});
        world.json(Flotilla, "BlockImage", other).await;
        assert_eq!(world.pull(&part, &[]).await.status, 403, "{part}");
    }
    // A repaired index may keep the platform, which clients push first.
    assert_eq!(world.push_manifest("own/app", &sha256(&image), &image).await.status, 201);
    assert_eq!(world.pull(&path("manifests", &image), &[]).await.status, 403);
    world.json(Flotilla, "UnblockImage", json!({"repositoryName": "own/other", "imageDigest": sha256(&index)})).await;
    assert_eq!(world.pull(&path("blobs", b"layer"), &[]).await.status, 200);
}

#[tokio::test]
async fn tags_and_repositories_can_be_blocked_but_not_by_robots() {
    let world = World::for_pushes().await;
    world.push_blob("own/app", b"{}").await;
    let image = |n: u32| manifest(&[b"{}"], json!({ "annotations": { "n": n.to_string() } }));
    for (n, tag) in [(1, "v1"), (2, "v2")] {
        assert_eq!(world.push_manifest("own/app", tag, &image(n)).await.status, 201);
    }
    let robot = CreateRobotInput { robot_name: "ci".into(), ..CreateRobotInput::default() };
    let made = world.call::<CreateRobot>(&robot).await.unwrap().access_key;
    let key = (made.access_key_id.as_str(), made.secret_access_key.as_str());
    let block = |tag: Option<&str>| BlockImageInput {
        repository_name: "own/app".into(),
        image_tag: tag.map(str::to_owned),
        reason: "r".into(),
        ..BlockImageInput::default()
    };
    assert_eq!(world.call_as::<BlockImage>(key, &block(None)).await.unwrap_err().code, "AccessDeniedException");

    let status = async |reference: &str| world.pull(&format!("/v2/own/app/manifests/{reference}"), &[]).await.status;
    world.call::<BlockImage>(&block(Some("v1"))).await.unwrap();
    assert_eq!((status("v1").await, status(&sha256(&image(1))).await, status("v2").await), (403, 403, 200));
    assert_eq!(world.push_manifest("own/app", "v1", &image(3)).await.status, 403, "a push must not move a blocked tag");
    world.call::<BlockImage>(&block(None)).await.unwrap();
    assert_eq!(status("v2").await, 403);
}

#[tokio::test]
async fn a_block_or_gate_takes_the_name_that_clients_pull_and_warns_if_it_matches_nothing() {
    let world = World::new(false).await;
    let rule = json!({"ecrRepositoryPrefix": "hub", "upstreamRegistryUrl": "registry-1.docker.io"});
    let input = serde_json::from_value(rule).unwrap();
    world.call::<CreateCacheRule>(&input).await.unwrap();
    world
        .call::<CreateRepository>(&serde_json::from_value(json!({"repositoryName": "hub/redis"})).unwrap())
        .await
        .unwrap();
    for (named, matches) in [
        ("docker.io/library/redis", true),
        ("docker.io/bitnami", false),
        ("other.example/app", false),
        ("redis", false),
    ] {
        let input = BlockImageInput { repository_name: named.into(), reason: "test".into(), ..Default::default() };
        assert_eq!(world.call::<BlockImage>(&input).await.unwrap().warning.is_none(), matches, "{named}");
    }
    let rule = json!({"ecrRepositoryPrefix": "later", "upstreamRegistryUrl": "registry-1.docker.io"});
    world.call::<CreateCacheRule>(&serde_json::from_value(rule).unwrap()).await.unwrap();
    assert_eq!(world.pull("/v2/later/library/redis/manifests/7", &[]).await.status, 403);
    assert_eq!(world.pull("/v2/hub/redis/manifests/7", &[]).await.status, 403);
    let input = UnblockImageInput { repository_name: "docker.io/library/redis".into(), ..Default::default() };
    world.call::<UnblockImage>(&input).await.unwrap();
    assert_eq!(world.pull("/v2/hub/redis/manifests/7", &[]).await.status, 404);
    let gate = serde_json::from_value(json!({"repositoryName": "docker.io/", "severity": "HIGH"})).unwrap();
    world.call::<PutScanGate>(&gate).await.unwrap();
    assert!(world.consensus.view().load().is_gated(&"hub/redis".parse().unwrap()));
}
