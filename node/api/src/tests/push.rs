//! Tests of the push workflows in the OCI distribution specification, and of invalid pushes.

use std::{collections::BTreeSet, time::Duration};

use aws_lc_rs::digest;
use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_aws::{
    ecr::{
        BatchCheckLayerAvailability, BatchCheckLayerAvailabilityInput, CompleteLayerUpload, CompleteLayerUploadInput,
        CreateRepository, CreateRepositoryCreationTemplate, CreateRepositoryCreationTemplateInput,
        CreateRepositoryInput, GetDownloadUrlForLayer, GetDownloadUrlForLayerInput, ImageIdentifier,
        InitiateLayerUpload, InitiateLayerUploadInput, ListImageReferrers, ListImageReferrersFilter,
        ListImageReferrersInput, PutAccountSetting, PutAccountSettingInput, PutImage, PutImageInput, SubjectIdentifier,
        UpdateImageStorageClass, UpdateImageStorageClassInput, UploadLayerPart, UploadLayerPartInput,
    },
    flotilla::{OptionsToSet, PutCacheRuleOptions, PutCacheRuleOptionsInput, RefreshImage, RefreshImageInput},
};
use flotilla_server::test_client::{Reply, send};
use serde_json::{Value, json};

use super::world::{ACCOUNT, KEY_ID, SECRET, World, basic};

pub(super) const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

pub(super) fn sha256(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(digest::digest(&digest::SHA256, bytes)))
}

impl World {
    pub(super) async fn push(&self, method: &str, target: &str, lines: &[&str], body: &[u8]) -> Reply {
        let root = basic(KEY_ID, SECRET);
        let lines: Vec<&str> = lines.iter().copied().chain([root.as_str()]).collect();
        send(self.to, method, target, &lines, body).await
    }

    /// Starts a node with a template that creates repositories on push.
    pub(super) async fn for_pushes() -> Self {
        let world = Self::new(true).await;
        let template = CreateRepositoryCreationTemplateInput {
            prefix: "ROOT".into(),
            applied_for: Some(vec!["CREATE_ON_PUSH".into()]),
            ..Default::default()
        };
        world.call::<CreateRepositoryCreationTemplate>(&template).await.unwrap();
        world
    }

    /// Uploads a blob with a POST followed by a PUT, and returns its digest.
    pub(super) async fn push_blob(&self, repository: &str, bytes: &[u8]) -> String {
        let begun = self.push("POST", &format!("/v2/{repository}/blobs/uploads/"), &[], b"").await;
        assert_eq!((begun.status, begun.header("range")), (202, "0-0"), "{}", begun.text());
        let digest = sha256(bytes);
        let target = format!("{}?digest={digest}", begun.header("location"));
        let put = self.push("PUT", &target, &["Content-Type: application/octet-stream"], bytes).await;
        assert_eq!(put.status, 201, "{}", put.text());
        assert_eq!(put.header("location"), format!("/v2/{repository}/blobs/{digest}"));
        assert_eq!(put.header("docker-content-digest"), digest);
        digest
    }

    pub(super) async fn push_manifest(&self, repository: &str, reference: &str, manifest: &[u8]) -> Reply {
        let target = format!("/v2/{repository}/manifests/{reference}");
        self.push("PUT", &target, &[&format!("Content-Type: {MANIFEST}")], manifest).await
    }
}

/// Builds an image manifest whose config is the first of `blobs` and whose layers are the rest. Adds the members of
/// `more`.
pub(super) fn manifest(blobs: &[&[u8]], more: Value) -> Vec<u8> {
    let descriptor = |bytes: &&[u8]| json!({ "mediaType": "a/b", "digest": sha256(bytes), "size": bytes.len() });
    let mut manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "config": descriptor(&blobs[0]),
        "layers": blobs[1..].iter().map(descriptor).collect::<Vec<_>>(),
    });
    manifest.as_object_mut().unwrap().extend(more.as_object().cloned().unwrap_or_default());
    serde_json::to_vec(&manifest).unwrap()
}

pub(super) fn codes(reply: &Reply) -> Vec<String> {
    let body: Value = serde_json::from_slice(&reply.body).unwrap_or_else(|_| panic!("{}", reply.text()));
    body["errors"].as_array().unwrap().iter().map(|error| error["code"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn an_image_is_pushed_in_every_way_and_pulled() {
    let world = World::for_pushes().await;
    let (config, layer, chunked, single) = (b"{}", &vec![7; 3 << 20], b"one two three", b"at once");
    world.push_blob("own/app", config).await;
    world.push_blob("own/app", layer).await;

    let begun = world.push("POST", "/v2/own/app/blobs/uploads/", &[], b"").await;
    assert_eq!(begun.header("oci-chunk-min-length"), "1048576");
    let mut at = 0;
    for chunk in [&chunked[..4], &chunked[4..8]] {
        let range = format!("Content-Range: {at}-{}", at + chunk.len() - 1);
        let sent = world.push("PATCH", begun.header("location"), &[&range], chunk).await;
        at += chunk.len();
        assert_eq!((sent.status, sent.header("range")), (202, format!("0-{}", at - 1).as_str()), "{}", sent.text());
    }
    let wrong = world.push("PATCH", begun.header("location"), &["Content-Range: 20-22"], b"xxx").await;
    assert_eq!((wrong.status, wrong.header("range")), (416, "0-7"), "{}", wrong.text());
    assert_eq!(wrong.header("location"), begun.header("location"));
    let progress = world.push("GET", begun.header("location"), &[], b"").await;
    assert_eq!((progress.status, progress.header("range")), (204, "0-7"));
    let target = format!("{}?digest={}", begun.header("location"), sha256(chunked));
    assert_eq!(world.push("PUT", &target, &["Content-Range: 8-12"], &chunked[8..]).await.status, 201);
    let target = format!("/v2/own/app/blobs/uploads/?digest={}", sha256(single));
    assert_eq!(world.push("POST", &target, &[], single).await.status, 201);

    let image = manifest(&[config, layer, chunked, single], json!({}));
    let pushed = world.push_manifest("own/app", "v1", &image).await;
    assert_eq!(pushed.status, 201, "{}", pushed.text());
    assert_eq!(pushed.header("docker-content-digest"), sha256(&image));
    for reference in ["v1", &sha256(&image)] {
        let pulled = world.pull(&format!("/v2/own/app/manifests/{reference}"), &[]).await;
        assert_eq!((pulled.status, &pulled.body), (200, &image));
        assert_eq!(pulled.header("content-type"), MANIFEST);
    }
    for blob in [&config[..], layer, chunked, single] {
        let pulled = world.pull(&format!("/v2/own/app/blobs/{}", sha256(blob)), &[]).await;
        assert!(pulled.status == 200 && pulled.body == blob);
    }
    assert_eq!(world.pull("/v2/own/app/tags/list", &[]).await.text(), r#"{"name":"own/app","tags":["v1"]}"#);

    let blob = format!("/v2/own/app/blobs/{}", sha256(config));
    assert_eq!(
        world.push("DELETE", &blob, &[], b"").await.status,
        409,
        "a blob that an image uses must not be deleted"
    );
    let target = format!("/v2/own/app/manifests/{}", sha256(&image));
    assert_eq!(world.push("DELETE", &target, &[], b"").await.status, 202);
    assert_eq!(world.push("DELETE", &target, &[], b"").await.status, 404);
    assert_eq!(world.pull("/v2/own/app/manifests/v1", &[]).await.status, 404);
    let left = world.push_blob("own/app", b"left").await;
    assert_eq!(world.push("DELETE", &format!("/v2/own/app/blobs/{left}"), &[], b"").await.status, 202);
    assert_eq!(world.pull(&format!("/v2/own/app/blobs/{left}"), &[]).await.status, 404);
    let cancelled = world.push("POST", "/v2/own/app/blobs/uploads/", &[], b"").await;
    for (method, status) in [("DELETE", 204), ("GET", 404)] {
        assert_eq!(world.push(method, cancelled.header("location"), &[], b"").await.status, status, "{method}");
    }
}

#[tokio::test]
async fn pushes_support_sha512_digests_and_several_tags() {
    let world = World::for_pushes().await;
    let sha512 = |bytes: &[u8]| format!("sha512:{}", hex::encode(digest::digest(&digest::SHA512, bytes)));
    let descriptor = |bytes: &[u8]| json!({ "mediaType": "a/b", "digest": sha512(bytes), "size": bytes.len() });
    for blob in [&b"{}"[..], b"layer"] {
        let target = format!("/v2/own/app/blobs/uploads/?digest={}", sha512(blob));
        let pushed = world.push("POST", &target, &[], blob).await;
        assert_eq!((pushed.status, pushed.header("docker-content-digest")), (201, sha512(blob).as_str()));
        assert_eq!(world.pull(&format!("/v2/own/app/blobs/{}", sha512(blob)), &[]).await.body, blob);
    }
    let image = json!({
        "schemaVersion": 2, "mediaType": MANIFEST, "config": descriptor(b"{}"), "layers": [descriptor(b"layer")],
    });
    let image = image.to_string().into_bytes();
    let pushed = world.push_manifest("own/app", &format!("{}?tag=v1&tag=v2", sha512(&image)), &image).await;
    assert_eq!((pushed.status, pushed.header("docker-content-digest")), (201, sha512(&image).as_str()));
    for reference in ["v1", "v2", &sha512(&image)] {
        let pulled = world.pull(&format!("/v2/own/app/manifests/{reference}"), &[]).await;
        assert_eq!((pulled.status, pulled.header("docker-content-digest")), (200, sha512(&image).as_str()));
        assert!(pulled.body == image, "{reference}");
    }
}

#[tokio::test]
async fn invalid_pushes_are_rejected_and_create_no_tag() {
    let world = World::for_pushes().await;
    let begun = world.push("POST", "/v2/own/app/blobs/uploads/", &[], b"").await;
    let location = begun.header("location");
    for (method, target, lines, status, code) in [
        ("PUT", location.to_owned(), vec![], 400, "DIGEST_INVALID"),
        ("PUT", format!("{location}?digest=sha256:abc"), vec![], 400, "DIGEST_INVALID"),
        ("PATCH", location.to_owned(), vec!["Content-Range: 0-9"], 400, "SIZE_INVALID"),
        ("PATCH", location.to_owned(), vec!["Content-Range: x"], 400, "BLOB_UPLOAD_INVALID"),
        ("PATCH", "/v2/own/app/blobs/uploads/forged".to_owned(), vec![], 404, "BLOB_UPLOAD_UNKNOWN"),
        ("PATCH", location.replace("own/app", "own/other"), vec![], 404, "BLOB_UPLOAD_UNKNOWN"),
        ("PUT", format!("{location}?digest={}", sha256(b"other")), vec![], 400, "DIGEST_INVALID"),
        ("PATCH", location.to_owned(), vec![], 404, "BLOB_UPLOAD_UNKNOWN"),
        ("POST", "/v2/quay/app/blobs/uploads/".to_owned(), vec![], 403, "DENIED"),
        ("POST", "/v2/own/app/blobs/uploads/?ns=quay.io".to_owned(), vec![], 405, "UNSUPPORTED"),
        ("PUT", "/v2/own/app/manifests/v1".to_owned(), vec![], 400, "MANIFEST_INVALID"),
    ] {
        let reply = world.push(method, &target, &lines, b"body").await;
        assert_eq!((reply.status, codes(&reply)), (status, vec![code.to_owned()]), "{method} {target}");
    }
    let config = world.push_blob("own/app", b"{}").await;
    let image = manifest(&[b"{}", b"one", b"two"], json!({}));
    let missing = world.push_manifest("own/app", "v1", &image).await;
    assert_eq!((missing.status, codes(&missing)), (404, vec!["MANIFEST_BLOB_UNKNOWN".to_owned(); 2]));
    for (blob, named) in [(sha256(b"one"), true), (sha256(b"two"), true), (config, false)] {
        assert_eq!(missing.text().contains(&blob), named, "{}", missing.text());
    }
    let named = world.push_manifest("own/app", &sha256(b"other"), &image).await;
    assert_eq!((named.status, codes(&named)), (400, vec!["DIGEST_INVALID".to_owned()]));
    let long = world.push_manifest("own/app", "v1", &vec![b' '; (4 << 20) + 1]).await;
    assert_eq!((long.status, codes(&long)), (413, vec!["SIZE_INVALID".to_owned()]));
    assert_eq!(world.pull("/v2/own/app/tags/list", &[]).await.text(), r#"{"name":"own/app","tags":[]}"#);
}

#[tokio::test]
async fn a_rejected_single_request_upload_leaves_no_file() {
    let world = World::for_pushes().await;
    let target = format!("/v2/own/app/blobs/uploads/?digest={}", sha256(b"body"));
    for (range, code) in [("Content-Range: x", "BLOB_UPLOAD_INVALID"), ("Content-Range: 0-9", "SIZE_INVALID")] {
        let refused = world.push("POST", &target, &[range], b"body").await;
        assert_eq!((refused.status, codes(&refused)), (400, vec![code.to_owned()]));
    }
    assert_eq!(std::fs::read_dir(world.dir().join("blobs/uploads")).unwrap().count(), 0);
}

#[tokio::test]
async fn a_push_to_a_missing_repository_gets_the_ecr_error() {
    let world = World::new(true).await;
    let refused = world.push("POST", "/v2/own/app/blobs/uploads/", &[], b"").await;
    assert_eq!((refused.status, codes(&refused)), (404, vec!["NAME_UNKNOWN".to_owned()]));
    let text = format!("The repository with name 'own/app' does not exist in the registry with id '{ACCOUNT}'");
    assert!(refused.text().contains(&text), "{}", refused.text());
}

#[tokio::test]
async fn only_one_concurrent_push_wins_an_immutable_tag() {
    let world = World::new(true).await;
    let input = CreateRepositoryInput {
        repository_name: "own/app".into(),
        image_tag_mutability: Some("IMMUTABLE".into()),
        ..Default::default()
    };
    world.call::<CreateRepository>(&input).await.unwrap();
    world.push_blob("own/app", b"{}").await;
    let images: Vec<Vec<u8>> =
        (0..10).map(|n| manifest(&[b"{}"], json!({ "annotations": { "n": n.to_string() } }))).collect();
    let replies =
        futures_util::future::join_all(images.iter().map(|image| world.push_manifest("own/app", "v1", image)));
    let replies = replies.await;
    let won: Vec<usize> = (0..10).filter(|n| replies[*n].status == 201).collect();
    let [won] = won.as_slice() else { panic!("{won:?}") };
    for reply in replies.iter().filter(|reply| reply.status != 201) {
        assert_eq!((reply.status, codes(reply)), (400, vec!["TAG_INVALID".to_owned()]));
    }
    assert_eq!(world.pull("/v2/own/app/manifests/v1", &[]).await.body, images[*won]);
    assert_eq!(
        world.push_manifest("own/app", "v1", &images[*won]).await.status,
        201,
        "pushing the same image to an immutable tag must succeed"
    );
}

#[tokio::test]
async fn a_blob_is_mounted_where_the_account_allows_it() {
    let world = World::for_pushes().await;
    let digest = world.push_blob("own/base", b"layer").await;
    let mount = format!("/v2/own/app/blobs/uploads/?mount={digest}&from=own/base");
    assert_eq!(world.push("POST", &mount, &[], b"").await.status, 202, "blob mounting must be off by default");
    let setting = PutAccountSettingInput { name: "BLOB_MOUNTING".into(), value: "ENABLED".into() };
    world.call::<PutAccountSetting>(&setting).await.unwrap();
    let elsewhere = format!("/v2/own/app/blobs/uploads/?mount={digest}&from=own/none");
    let nowhere = format!("/v2/own/app/blobs/uploads/?mount={digest}");
    for target in [&elsewhere, &nowhere] {
        assert_eq!(world.push("POST", target, &[], b"").await.status, 202);
    }
    let mounted = world.push("POST", &mount, &[], b"").await;
    assert_eq!((mounted.status, mounted.header("docker-content-digest")), (201, digest.as_str()));
    assert_eq!(world.pull(&format!("/v2/own/app/blobs/{digest}"), &[]).await.body, b"layer");
    assert_eq!(
        world.push("POST", &nowhere, &[], b"").await.status,
        201,
        "mounting a linked blob must succeed from any source"
    );
}

#[tokio::test]
async fn a_cache_rule_accepts_pushes_only_with_allow_push() {
    let world = World::for_pushes().await;
    let begin = "/v2/quay/own/blobs/uploads/";
    assert_eq!(codes(&world.push("POST", begin, &[], b"").await), ["DENIED"]);
    let input = PutCacheRuleOptionsInput {
        ecr_repository_prefix: "quay".into(),
        options: OptionsToSet { allow_push: Some(true), ..Default::default() },
    };
    assert!(world.call::<PutCacheRuleOptions>(&input).await.unwrap().allow_push);
    world.push_blob("quay/own", b"{}").await;
    let image = manifest(&[b"{}"], json!({}));
    assert_eq!(world.push_manifest("quay/own", "v1", &image).await.status, 201);
    // The upstream has a different image under this name, which must not replace the pushed one.
    world.upstream.put_image("own", "v1", b"layer");
    let refresh = RefreshImageInput { repository_name: "quay/own".into(), image_tag: Some("v1".into()) };
    world.call::<RefreshImage>(&refresh).await.unwrap();
    assert_eq!(world.pull("/v2/quay/own/manifests/v1", &[]).await.body, image);
}

#[tokio::test]
async fn an_image_is_pushed_layer_by_layer_through_the_aws_api() {
    let world = World::new(false).await;
    let name = || "own/app".to_owned();
    let input = CreateRepositoryInput { repository_name: name(), ..Default::default() };
    world.call::<CreateRepository>(&input).await.unwrap();
    let begin = InitiateLayerUploadInput { repository_name: name(), ..Default::default() };
    let layer = [vec![1; 5 << 20], b"end".to_vec()].concat();
    let send = async |upload_id: &str, from: usize, upto: usize| {
        let input = UploadLayerPartInput {
            repository_name: name(),
            upload_id: upload_id.to_owned(),
            part_first_byte: from as i64,
            part_last_byte: upto as i64 - 1,
            layer_part_blob: BASE64_STANDARD.encode(&layer[from..upto]),
            ..Default::default()
        };
        world.call::<UploadLayerPart>(&input).await
    };
    let try_to_complete = async |upload_id: &str| {
        let layer_digests = vec![sha256(&layer)];
        let upload_id = upload_id.to_owned();
        let input =
            CompleteLayerUploadInput { repository_name: name(), upload_id, layer_digests, ..Default::default() };
        world.call::<CompleteLayerUpload>(&input).await
    };
    let complete = async |upload_id: &str| try_to_complete(upload_id).await.map_err(|error| error.code);
    let upload = world.call::<InitiateLayerUpload>(&begin).await.unwrap().upload_id;
    assert_eq!(complete(&upload).await.unwrap_err(), "EmptyUploadException");
    send(&upload, 0, 10).await.unwrap();
    let ahead = UploadLayerPartInput {
        repository_name: name(),
        upload_id: upload.clone(),
        part_first_byte: 11,
        part_last_byte: 11,
        layer_part_blob: BASE64_STANDARD.encode("x"),
        ..Default::default()
    };
    for wrong in [UploadLayerPartInput { part_first_byte: 10, ..ahead.clone() }, ahead] {
        let refused = world.signed::<UploadLayerPart>(&flotilla_aws::json::encode(&wrong), SECRET, "ecr", &[]).await;
        let refused: Value = serde_json::from_slice(&refused.body).unwrap();
        assert_eq!(refused["__type"], "InvalidLayerPartException");
        assert_eq!((refused["uploadId"].as_str(), &refused["lastValidByteReceived"]), (Some(&*upload), &json!(9)));
    }
    send(&upload, 10, layer.len()).await.unwrap();
    assert_eq!(complete(&upload).await.unwrap_err(), "LayerPartTooSmallException");
    let upload = world.call::<InitiateLayerUpload>(&begin).await.unwrap().upload_id;
    for (from, upto) in [(0, 5 << 20), (5 << 20, layer.len())] {
        assert_eq!(send(&upload, from, upto).await.unwrap().last_byte_received, upto as u64 - 1);
    }
    assert_eq!(complete(&upload).await.unwrap().layer_digest, sha256(&layer));
    assert_eq!(
        complete(&upload).await.unwrap().layer_digest,
        sha256(&layer),
        "completing an upload again must return the same digest"
    );
    let unknown = try_to_complete("none").await.unwrap_err();
    let text = format!(
        "Upload with id 'none' could not be found for the repository with name 'own/app' in the registry with id \
         '{ACCOUNT}'"
    );
    assert_eq!((unknown.code.as_str(), unknown.message), ("UploadNotFoundException", text));
    // Unlink the layer to simulate an earlier attempt that completed the blob but failed to record it.
    let blob = format!("/v2/own/app/blobs/{}", sha256(&layer));
    assert_eq!(world.push("DELETE", &blob, &[], b"").await.status, 202);
    assert_eq!(complete(&upload).await.unwrap().layer_digest, sha256(&layer));

    let layer_digests = vec![sha256(&layer), sha256(b"none"), "x".into()];
    let check = BatchCheckLayerAvailabilityInput { repository_name: name(), layer_digests, ..Default::default() };
    let checked = world.call::<BatchCheckLayerAvailability>(&check).await.unwrap();
    let layers: Vec<_> = checked.layers.iter().map(|layer| layer.layer_availability.as_str()).collect();
    assert_eq!(
        (layers, checked.failures[0].failure_code.as_str()),
        (vec!["AVAILABLE", "UNAVAILABLE"], "InvalidLayerDigest")
    );
    let url =
        GetDownloadUrlForLayerInput { repository_name: name(), layer_digest: sha256(&layer), ..Default::default() };
    let url = world.call::<GetDownloadUrlForLayer>(&url).await.unwrap().download_url;
    let target = url.strip_prefix(&format!("http://{}", world.to)).unwrap();
    assert!(world.get(target, &[]).await.body == layer, "the signed URL must work without a login");
    assert_eq!(world.get(&format!("{target}x"), &[]).await.status, 401);

    world.push_blob("own/app", b"{}").await;
    let image = manifest(&[b"{}", &layer], json!({}));
    let image_manifest = String::from_utf8(image.clone()).unwrap();
    let put =
        PutImageInput { repository_name: name(), image_manifest, image_tag: Some("v1".into()), ..Default::default() };
    let pushed = world.call::<PutImage>(&put).await.unwrap().image;
    assert_eq!(pushed.image_id.image_digest, Some(sha256(&image)));
    let again = world.call::<PutImage>(&put).await.unwrap_err();
    let text = format!(
        "Image with digest '{}' and tag 'v1' already exists in the repository with name 'own/app' in registry with id \
         '{ACCOUNT}'",
        sha256(&image)
    );
    assert_eq!((again.code.as_str(), again.message), ("ImageAlreadyExistsException", text));
    assert_eq!(world.pull("/v2/own/app/manifests/v1", &[]).await.body, image);
}

#[tokio::test]
async fn referrers_are_filtered_by_type_and_include_the_fallback_tag() {
    let world = World::for_pushes().await;
    world.push_blob("own/app", b"{}").await;
    let subject = manifest(&[b"{}"], json!({}));
    world.push_manifest("own/app", "v1", &subject).await;
    let refers = json!({ "mediaType": MANIFEST, "digest": sha256(&subject), "size": subject.len() });
    let signature = |kind: &str| {
        manifest(&[b"{}"], json!({ "subject": refers, "artifactType": kind, "annotations": { "made": "here" } }))
    };
    for kind in ["a/signature", "a/sbom"] {
        let image = signature(kind);
        let pushed = world.push_manifest("own/app", &sha256(&image), &image).await;
        assert_eq!((pushed.status, pushed.header("oci-subject")), (201, sha256(&subject).as_str()));
    }
    let old = manifest(&[b"{}"], json!({ "artifactType": "a/old" }));
    world.push_manifest("own/app", &sha256(&old), &old).await;
    let index = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": [{ "mediaType": MANIFEST, "digest": sha256(&old), "size": old.len(), "artifactType": "a/old" }],
    });
    let target = format!("/v2/own/app/manifests/{}", sha256(&subject).replace(':', "-"));
    let lines = ["Content-Type: application/vnd.oci.image.index.v1+json"];
    assert_eq!(world.push("PUT", &target, &lines, index.to_string().as_bytes()).await.status, 201);

    let listed = async |query: &str| {
        let reply = world.pull(&format!("/v2/own/app/referrers/{}{query}", sha256(&subject)), &[]).await;
        let index: Value = serde_json::from_slice(&reply.body).unwrap();
        let mut kinds: Vec<String> = index["manifests"]
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["artifactType"].as_str().unwrap().to_owned())
            .collect();
        kinds.sort_unstable();
        (kinds, index)
    };
    assert_eq!(listed("").await.0, ["a/old", "a/sbom", "a/signature"]);
    let (kinds, index) = listed("?artifactType=a/sbom").await;
    assert_eq!(kinds, ["a/sbom"]);
    assert_eq!(index["manifests"][0]["digest"], sha256(&signature("a/sbom")));
    assert_eq!(index["manifests"][0]["annotations"]["made"], "here");

    // An archived referrer cannot be pulled, so it is listed only if the caller filters for archived ones.
    let image_id = ImageIdentifier { image_digest: Some(sha256(&signature("a/sbom"))), image_tag: None };
    let archive = UpdateImageStorageClassInput {
        repository_name: "own/app".into(),
        target_storage_class: "ARCHIVE".into(),
        image_id: Some(image_id),
        registry_id: None,
    };
    world.call::<UpdateImageStorageClass>(&archive).await.unwrap();
    assert_eq!(listed("").await.0, ["a/old", "a/signature"]);
    for (status, kinds) in [("ARCHIVED", vec!["a/sbom"]), ("ACTIVE", vec!["a/old", "a/signature"])] {
        let input = ListImageReferrersInput {
            repository_name: "own/app".into(),
            subject_id: SubjectIdentifier { image_digest: sha256(&subject) },
            filter: Some(ListImageReferrersFilter { artifact_status: Some(status.into()), artifact_types: None }),
            ..ListImageReferrersInput::default()
        };
        let found = world.call::<ListImageReferrers>(&input).await.unwrap().referrers;
        assert!(found.iter().all(|one| one.artifact_status.as_deref() == Some(status)), "{found:?}");
        let mut found: Vec<_> = found.into_iter().filter_map(|one| one.artifact_type).collect();
        found.sort_unstable();
        assert_eq!(found, kinds);
    }
}

/// Otherwise fast pushes would use up the open files. A blob that is never recorded stays open for 10 s.
#[tokio::test]
async fn a_pushed_blob_is_released_once_it_is_recorded() {
    let world = World::for_pushes().await;
    world.push_blob("own/app", b"a layer").await;
    let digest = sha256(b"a layer").parse().unwrap();
    let released = async {
        // A blob cannot be hidden while it is held open.
        while world.blobs.hide(&digest, Duration::ZERO).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(5), released).await.expect("the node must release a recorded blob");
}

/// cosign reads only the first page.
#[tokio::test]
async fn referrers_come_in_pages_only_beyond_the_size_of_a_manifest() {
    assert_eq!(pages_of_referrers(101, 0).await, [101]);
    assert_eq!(pages_of_referrers(5, 1 << 20).await, [3, 2]);
}

/// Pushes `count` referrers with an annotation of `annotation_bytes` each, and returns how many each page lists.
async fn pages_of_referrers(count: usize, annotation_bytes: usize) -> Vec<usize> {
    let world = World::for_pushes().await;
    world.push_blob("own/app", b"{}").await;
    // A referrer may be pushed before its subject.
    let subject = sha256(b"an image");
    let refers = json!({ "mediaType": MANIFEST, "digest": subject, "size": 8 });
    for n in 0..count {
        let annotations = json!({ "n": n.to_string(), "text": "x".repeat(annotation_bytes) });
        let image = manifest(&[b"{}"], json!({ "subject": refers, "artifactType": "a/b", "annotations": annotations }));
        assert_eq!(world.push_manifest("own/app", &sha256(&image), &image).await.status, 201);
    }
    let (mut next, mut pages, mut seen) =
        (format!("/v2/own/app/referrers/{subject}?artifactType=a%2Fb"), Vec::new(), BTreeSet::new());
    while !next.is_empty() {
        let reply = world.pull(&next, &[]).await;
        assert_eq!((reply.status, reply.header("oci-filters-applied")), (200, "artifactType"), "{}", reply.text());
        let index: Value = serde_json::from_slice(&reply.body).unwrap();
        let found = index["manifests"].as_array().unwrap();
        pages.push(found.len());
        seen.extend(found.iter().map(|entry| entry["digest"].as_str().unwrap().to_owned()));
        // The header has the form `<PATH>; rel="next"`.
        let link = reply.header("link").strip_prefix('<').and_then(|link| link.split_once('>'));
        next = link.map_or_else(String::new, |(path, _)| path.to_owned());
    }
    assert_eq!(seen.len(), count);
    pages
}
