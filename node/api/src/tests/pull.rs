//! Tests of pulling manifests and blobs, from the client's point of view.

use flotilla_aws::ecr::{
    BatchGetImage, BatchGetImageInput, GetDownloadUrlForLayer, GetDownloadUrlForLayerInput, ImageIdentifier,
    ListImageReferrers, ListImageReferrersInput, SubjectIdentifier,
};
use flotilla_oci::MediaType;
use flotilla_server::test_client::send;
use serde_json::json;

use super::{upstream::digest_of, world::World};

const MIB: usize = 1 << 20;

fn layer() -> Vec<u8> {
    (0..3 * MIB + 17).map(|i| (i % 251) as u8).collect()
}

#[tokio::test]
async fn a_manifest_is_served_verbatim_by_tag_and_digest() {
    let world = World::new(true).await;
    let (digest, manifest) = world.upstream.put_image("library/app", "v1", &layer());
    let etag = format!("\"{digest}\"");
    let first = world.get("/v2/quay/library/app/manifests/v1", &["Accept: text/plain"]).await;
    assert_eq!((first.status, first.header("x-flotilla-cache")), (200, "miss"));
    for reference in ["v1", &digest.to_string()] {
        let reply = world.get(&format!("/v2/quay/library/app/manifests/{reference}"), &[]).await;
        assert_eq!((reply.status, &reply.body), (200, &manifest));
        assert_eq!(reply.header("content-type"), "application/vnd.oci.image.manifest.v1+json");
        assert_eq!(reply.header("docker-content-digest"), digest.to_string());
        assert_eq!(reply.header("etag"), etag);
        assert_eq!(reply.header("x-flotilla-cache"), "hit");
        assert_eq!(reply.header("docker-distribution-api-version"), "registry/2.0");
    }
    let head = send(world.to, "HEAD", "/v2/quay/library/app/manifests/v1", &[], b"").await;
    assert_eq!((head.header("content-length"), head.body.len()), (manifest.len().to_string().as_str(), 0));
    let unchanged = world.get("/v2/quay/library/app/manifests/v1", &[&format!("If-None-Match: {etag}")]).await;
    assert_eq!((unchanged.status, unchanged.body.len(), unchanged.header("etag")), (304, 0, etag.as_str()));
}

#[tokio::test]
async fn a_blob_is_served_in_full_and_by_range() {
    let world = World::new(true).await;
    let layer = layer();
    world.upstream.put_image("library/app", "v1", &layer);
    world.get("/v2/quay/library/app/manifests/v1", &[]).await;
    let path = format!("/v2/quay/library/app/blobs/{}", digest_of(&layer));
    // The first request is a cache miss; the second is served from disk.
    for _ in 0..2 {
        let reply = world.get(&path, &[]).await;
        assert_eq!((reply.status, reply.body == layer), (200, true));
        assert_eq!(reply.header("content-type"), "application/octet-stream");
        assert_eq!(reply.header("accept-ranges"), "bytes");
        assert_eq!(reply.header("location"), path, "the reply must have the location that Ollama follows");
    }
    let head = send(world.to, "HEAD", &path, &["Range: bytes=0-1"], b"").await;
    assert_eq!((head.status, head.header("content-length")), (200, layer.len().to_string().as_str()));

    let len = layer.len();
    for (range, start, end) in [
        ("bytes=0-0".to_owned(), 0, 1),
        (format!("bytes={}-{}", MIB - 1, MIB), MIB - 1, MIB + 1),
        ("bytes=2000000-".to_owned(), 2_000_000, len),
        ("bytes=-5".to_owned(), len - 5, len),
    ] {
        let reply = world.get(&path, &[&format!("Range: {range}")]).await;
        assert_eq!((reply.status, reply.body == layer[start..end]), (206, true), "{range}");
        assert_eq!(reply.header("content-range"), format!("bytes {start}-{}/{len}", end - 1));
    }
    let reply = world.get(&path, &["Range: bytes=9000000-"]).await;
    assert_eq!((reply.status, reply.header("content-range")), (416, format!("bytes */{len}").as_str()));
    let stale = world.get(&path, &["Range: bytes=0-0", "If-Range: \"sha256:00\""]).await;
    assert_eq!((stale.status, stale.body.len()), (200, len));
    let reply = world.get(&path, &["If-None-Match: *"]).await;
    assert_eq!(reply.status, 304);
}

#[tokio::test]
async fn several_ranges_are_served_as_multipart_in_request_order() {
    let world = World::new(true).await;
    let layer = layer();
    world.upstream.put_image("library/app", "v1", &layer);
    world.get("/v2/quay/library/app/manifests/v1", &[]).await;
    let path = format!("/v2/quay/library/app/blobs/{}", digest_of(&layer));
    let reply = world.get(&path, &["Range: bytes=2000000-2000003,0-1"]).await;
    assert_eq!(reply.status, 206);
    let boundary = reply.header("content-type").strip_prefix("multipart/byteranges; boundary=").unwrap().to_owned();
    let mut expected = Vec::new();
    for (start, end) in [(2_000_000, 2_000_004), (0, 2)] {
        let head = format!(
            "\r\n--{boundary}\r\nContent-Type: application/octet-stream\r\nContent-Range: bytes {start}-{}/{}\r\n\r\n",
            end - 1,
            layer.len()
        );
        expected.extend_from_slice(head.as_bytes());
        expected.extend_from_slice(&layer[start..end]);
    }
    expected.extend_from_slice(format!("\r\n--{boundary}--\r\n").as_bytes());
    assert_eq!(reply.body, expected);
    assert_eq!(reply.header("content-length"), expected.len().to_string());
}

#[tokio::test]
async fn a_blob_that_is_lost_is_fetched_again_for_one_range_and_for_several() {
    for range in ["bytes=2000000-2000003", "bytes=2000000-2000003,0-1"] {
        let world = World::new(true).await;
        let layer = layer();
        world.upstream.put_image("library/app", "v1", &layer);
        world.get("/v2/quay/library/app/manifests/v1", &[]).await;
        let path = format!("/v2/quay/library/app/blobs/{}", digest_of(&layer));
        world.get(&path, &[]).await;
        world.wait_for_fill(&layer).await;
        assert_eq!(world.get(&path, &[]).await.header("x-flotilla-cache"), "hit");
        world.truncate_blob(layer.len());
        let reply = world.get(&path, &[&format!("Range: {range}")]).await;
        let announced: usize = reply.header("content-length").parse().unwrap();
        assert_eq!((reply.status, reply.body.len() == announced), (206, true), "{range}");
    }
}

#[tokio::test]
async fn wrong_bytes_never_look_complete() {
    let world = World::new(true).await;
    let layer = layer();
    world.upstream.put_image("library/app", "v1", &layer);
    let mut wrong = layer.clone();
    wrong[42] ^= 1;
    world.upstream.put_blob("library/app", digest_of(&layer), &wrong);
    world.get("/v2/quay/library/app/manifests/v1", &[]).await;
    let reply = world.get(&format!("/v2/quay/library/app/blobs/{}", digest_of(&layer)), &[]).await;
    // Either the error is reported before the headers are sent, or the body is shorter than announced. In both cases
    // the connection closes without a reset.
    if reply.status == 200 {
        assert_eq!(reply.header("content-length"), layer.len().to_string());
        assert!(reply.body.len() < layer.len());
    } else {
        assert_eq!(reply.status, 502);
    }
}

#[tokio::test]
async fn when_the_upstream_fails_cached_images_are_served_and_misses_get_an_error() {
    let world = World::new(true).await;
    let layer = layer();
    let (_, manifest) = world.upstream.put_image("library/app", "v1", &layer);
    world.get("/v2/quay/library/app/manifests/v1", &[]).await;
    let blob = format!("/v2/quay/library/app/blobs/{}", digest_of(&layer));
    assert_eq!(world.get(&blob, &[]).await.body, layer);
    world.upstream.fail();
    assert_eq!(world.get("/v2/quay/library/app/manifests/v1", &[]).await.body, manifest);
    assert_eq!(world.get(&blob, &[]).await.body, layer);
    let absent = world.get("/v2/quay/library/other/manifests/v1", &[]).await;
    assert!(absent.status >= 500, "{}", absent.status);
    assert!(!absent.header("retry-after").is_empty());
    assert!(!absent.text().contains("detail"), "{}", absent.text());
    let absent = world.pull("/v2/quay/library/other/manifests/v1", &[]).await;
    let error: serde_json::Value = serde_json::from_slice(&absent.body).unwrap();
    assert_eq!(error["errors"][0]["detail"]["requestId"], absent.header("x-request-id"));
}

#[tokio::test]
async fn not_found_errors_use_ecr_wording() {
    let world = World::new(true).await;
    let reply = world.get("/v2/quay/library/app/manifests/v1", &[]).await;
    assert_eq!(reply.status, 404);
    assert_eq!(reply.text(), r#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"Requested image not found"}]}"#);
    let reply = world.get("/v2/own/app/manifests/v1", &[]).await;
    let text = r#"{"errors":[{"code":"NAME_UNKNOWN","message":"The repository with name 'own/app' does not exist in the registry with id '123456789012'"}]}"#;
    assert_eq!((reply.status, reply.text()), (404, text));
}

/// Some scripts and resolvers pull with ECR calls only and never use `/v2`. The layer is not cached beforehand.
#[tokio::test]
async fn an_image_is_pulled_through_a_rule_with_ecr_calls_only() {
    let world = World::new(false).await;
    let layer = layer();
    let (digest, manifest) = world.upstream.put_image("library/app", "v1", &layer);
    let name = || "quay/library/app".to_owned();
    let image_ids = vec![ImageIdentifier { image_tag: Some("v1".into()), image_digest: None }];
    let image = BatchGetImageInput { repository_name: name(), image_ids, ..Default::default() };
    let image = world.call::<BatchGetImage>(&image).await.unwrap().images.remove(0);
    assert_eq!(image.image_manifest.as_bytes(), manifest);
    let url = async |layer_digest: String| {
        let input = GetDownloadUrlForLayerInput { repository_name: name(), layer_digest, ..Default::default() };
        world.call::<GetDownloadUrlForLayer>(&input).await.map(|url| url.download_url).map_err(|error| error.code)
    };
    let there = url(digest_of(&layer).to_string()).await.unwrap();
    let target = there.strip_prefix(&format!("http://{}", world.to)).unwrap();
    assert!(world.get(target, &[]).await.body == layer, "the signed URL must work without a login");
    assert_eq!(url(digest_of(b"of nobody").to_string()).await, Err("LayersNotFoundException".to_owned()));

    // Referrers known to the upstream are listed too.
    let signature = digest_of(b"a signature").to_string();
    let entry = json!({
        "mediaType": MediaType::OCI_MANIFEST, "digest": signature, "size": 11, "artifactType": "a/signature",
    });
    let index = json!({"schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": [entry]});
    let path = format!("/v2/library/app/referrers/{digest}");
    world.upstream.put(path, MediaType::OCI_INDEX, index.to_string().as_bytes());
    let subject_id = SubjectIdentifier { image_digest: digest.to_string() };
    let referrers = ListImageReferrersInput { repository_name: name(), subject_id, ..Default::default() };
    let referrers = world.call::<ListImageReferrers>(&referrers).await.unwrap().referrers;
    let referrers: Vec<_> = referrers.iter().map(|one| (one.digest.as_str(), one.artifact_type.as_deref())).collect();
    assert_eq!(referrers, [(signature.as_str(), Some("a/signature"))]);
}
