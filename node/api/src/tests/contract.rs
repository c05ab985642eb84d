//! Details of ECR's contract: limits, shapes and error codes.

use serde_json::{Value, json};

use super::{
    push::{codes, manifest, sha256},
    world::{ACCOUNT, SECRET, World},
};

const APP: &str = "own/app";
const INVALID: &str = "InvalidParameterException";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// Returns the body of the reply, which may be an error.
async fn call_raw(world: &World, target: &str, service: &str, input: &Value, more: &[(&str, &str)]) -> Value {
    let headers = [&[("content-type", "application/x-amz-json-1.1"), ("x-amz-target", target)], more].concat();
    serde_json::from_slice(&world.post(input.to_string().as_bytes(), SECRET, service, &headers).await.body).unwrap()
}

/// Calls an operation of ECR, on [`APP`] unless the input names another repository.
async fn try_ecr(world: &World, operation: &str, mut input: Value) -> Value {
    input.as_object_mut().unwrap().entry("repositoryName").or_insert(APP.into());
    call_raw(world, &format!("AmazonEC2ContainerRegistry_V20150921.{operation}"), "ecr", &input, &[]).await
}

async fn ecr(world: &World, operation: &str, input: Value) -> Value {
    let reply = try_ecr(world, operation, input).await;
    assert_eq!(reply.get("__type"), None, "{operation}: {reply}");
    reply
}

async fn secrets(world: &World, operation: &str, input: Value) -> Value {
    call_raw(world, &format!("secretsmanager.{operation}"), "secretsmanager", &input, &[]).await
}

#[track_caller]
fn assert_refused(reply: &Value, code: &str, names: &str) {
    assert_eq!(reply["__type"], code, "{reply}");
    assert!(reply["message"].as_str().unwrap().contains(names), "{names}: {reply}");
}

/// Pushes an image with the shared configuration `{}` and one layer, which consists of its tag.
async fn push_image(world: &World, tag: &str) -> String {
    world.push_blob(APP, b"{}").await;
    world.push_blob(APP, tag.as_bytes()).await;
    let image = manifest(&[b"{}", tag.as_bytes()], json!({}));
    assert_eq!(world.push_manifest(APP, tag, &image).await.status, 201);
    String::from_utf8(image).unwrap()
}

#[tokio::test]
async fn the_tag_of_a_child_of_an_index_is_deleted_and_the_child_stays() {
    let world = World::for_pushes().await;
    let child = push_image(&world, "amd64").await;
    let digest = sha256(child.as_bytes());
    let index = json!({
        "schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": [{"mediaType": MANIFEST, "digest": digest, "size": child.len()}],
    });
    ecr(&world, "PutImage", json!({"imageManifest": index.to_string(), "imageTag": "v1"})).await;
    let (by_tag, by_digest) = (format!("/v2/{APP}/manifests/amd64"), format!("/v2/{APP}/manifests/{digest}"));
    assert_eq!(world.push("DELETE", &by_tag, &[], b"").await.status, 202);
    assert_eq!(world.pull(&by_tag, &[]).await.status, 404);
    assert_eq!(world.push("DELETE", &by_digest, &[], b"").await.status, 409);
    assert_eq!(world.pull(&by_digest, &[]).await.status, 200);
}

#[tokio::test]
async fn deleting_a_repository_invalidates_its_uploads() {
    for is_created_again in [false, true] {
        let world = World::for_pushes().await;
        let mut requests = Vec::new();
        for method in ["GET", "PATCH", "PUT", "DELETE"] {
            let begun = world.push("POST", &format!("/v2/{APP}/blobs/uploads/"), &[], b"").await;
            requests.push((method, format!("{}?digest={}", begun.header("location"), sha256(b""))));
        }
        let mut calls = Vec::new();
        for operation in ["UploadLayerPart", "CompleteLayerUpload"] {
            let input = json!({
                "uploadId": ecr(&world, "InitiateLayerUpload", json!({})).await["uploadId"],
                "partFirstByte": 0, "partLastByte": 0, "layerPartBlob": "eA==", "layerDigests": [sha256(b"x")],
            });
            ecr(&world, "UploadLayerPart", input.clone()).await;
            calls.push((operation, input));
        }
        ecr(&world, "DeleteRepository", json!({})).await;
        if is_created_again {
            ecr(&world, "CreateRepository", json!({})).await;
        }
        for (method, target) in requests {
            let reply = world.push(method, &target, &[], b"").await;
            assert_eq!((reply.status, codes(&reply)), (404, vec!["BLOB_UPLOAD_UNKNOWN".to_owned()]), "{method}");
        }
        // Also shows that no request above has created the repository from the template.
        let code = if is_created_again { "UploadNotFoundException" } else { "RepositoryNotFoundException" };
        for (operation, input) in calls {
            assert_refused(&try_ecr(&world, operation, input).await, code, APP);
        }
    }
}

#[tokio::test]
async fn a_rule_takes_only_a_well_formed_secret_of_its_own_account() {
    let world = World::new(false).await;
    let create = async |name: &str, value: &str| {
        let input = json!({"Name": format!("ecr-pullthroughcache/{name}"), "SecretString": value});
        secrets(&world, "CreateSecret", input).await["ARN"].as_str().unwrap().to_owned()
    };
    let good = create("good", r#"{"username": "u", "accessToken": "t"}"#).await;
    let foreign = good.replace(ACCOUNT, "999999999999");
    let bad = [
        (foreign.clone(), "999999999999"),
        (create("text", "hunter2").await, "JSON"),
        (create("half", r#"{"username": "hunter2"}"#).await, "accessToken"),
    ];
    for (operation, prefix) in [("CreatePullThroughCacheRule", "new"), ("UpdatePullThroughCacheRule", "quay")] {
        let rule =
            |arn: &str| json!({"ecrRepositoryPrefix": prefix, "upstreamRegistryUrl": "quay.io", "credentialArn": arn});
        for (arn, cause) in &bad {
            let reply = try_ecr(&world, operation, rule(arn)).await;
            assert_refused(&reply, INVALID, cause);
            assert!(!reply.to_string().contains("hunter2"), "{reply}");
        }
        ecr(&world, operation, rule(&good)).await;
    }
    let read = secrets(&world, "GetSecretValue", json!({"SecretId": foreign})).await;
    assert_eq!(read["__type"], "ResourceNotFoundException");
}

#[tokio::test]
async fn duplicate_ids_in_a_request_are_returned_once() {
    let world = World::for_pushes().await;
    let digest = sha256(push_image(&world, "v1").await.as_bytes());
    let (by_tag, layer) = (json!({"imageTag": "v1"}), sha256(b"v1"));
    for (operation, input, list) in [
        ("DescribeImages", json!({"imageIds": [by_tag, {"imageDigest": digest}, by_tag]}), "imageDetails"),
        ("BatchGetImage", json!({"imageIds": [by_tag, by_tag]}), "images"),
        ("BatchCheckLayerAvailability", json!({"layerDigests": [layer, layer]}), "layers"),
        ("DescribeRepositories", json!({"repositoryNames": [APP, APP]}), "repositories"),
        ("BatchGetRepositoryScanningConfiguration", json!({"repositoryNames": [APP, APP]}), "scanningConfigurations"),
        ("DescribePullThroughCacheRules", json!({"ecrRepositoryPrefixes": ["quay", "quay/"]}), "pullThroughCacheRules"),
        ("DescribeRepositoryCreationTemplates", json!({"prefixes": ["ROOT", "ROOT"]}), "repositoryCreationTemplates"),
    ] {
        assert_eq!(ecr(&world, operation, input).await[list].as_array().unwrap().len(), 1, "{operation}");
    }
}

#[tokio::test]
async fn a_full_last_page_has_no_token() {
    let world = World::for_pushes().await;
    let subject = sha256(b"subject");
    world.push_blob(APP, b"{}").await;
    for size in [1, 2] {
        let referrer = manifest(&[b"{}"], json!({"subject": {"mediaType": MANIFEST, "digest": subject, "size": size}}));
        assert_eq!(world.push_manifest(APP, &sha256(&referrer), &referrer).await.status, 201);
    }
    for prefix in ["aa", "zz"] {
        let rule = json!({"ecrRepositoryPrefix": prefix, "upstreamRegistryUrl": "quay.io"});
        ecr(&world, "CreatePullThroughCacheRule", rule).await;
    }
    for (operation, mut input, list) in [
        ("DescribeImages", json!({}), "imageDetails"),
        ("ListImages", json!({}), "imageIds"),
        ("ListImageReferrers", json!({"subjectId": {"imageDigest": subject}}), "referrers"),
        ("DescribePullThroughCacheRules", json!({"ecrRepositoryPrefixes": ["zz", "aa"]}), "pullThroughCacheRules"),
    ] {
        input["maxResults"] = 1.into();
        let first = ecr(&world, operation, input.clone()).await;
        input["nextToken"] = first["nextToken"].clone();
        let last = ecr(&world, operation, input).await;
        assert_eq!([&first, &last].map(|page| page[list].as_array().unwrap().len()), [1, 1], "{operation}");
        assert_ne!(first[list], last[list], "{operation}");
        assert_eq!(last.get("nextToken"), None, "{operation}");
    }
    let activating = json!({
        "filter": {"imageStatus": "ACTIVATING", "artifactStatus": "ACTIVATING"}, "subjectId": {"imageDigest": subject},
    });
    for (operation, list) in
        [("DescribeImages", "imageDetails"), ("ListImages", "imageIds"), ("ListImageReferrers", "referrers")]
    {
        assert_eq!(ecr(&world, operation, activating.clone()).await[list], json!([]), "{operation}");
    }
}

#[tokio::test]
async fn a_manifest_needs_a_media_type_in_itself_or_in_the_request() {
    let world = World::for_pushes().await;
    world.push_blob(APP, b"{}").await;
    let untyped = String::from_utf8(manifest(&[b"{}"], json!({"mediaType": null}))).unwrap();
    let put = |media_type: Option<&str>| json!({"imageManifest": untyped, "imageManifestMediaType": media_type});
    for media_type in [None, Some("")] {
        assert_refused(&try_ecr(&world, "PutImage", put(media_type)).await, INVALID, "imageManifestMediaType");
    }
    assert_eq!(ecr(&world, "PutImage", put(Some(MANIFEST))).await["image"]["imageManifestMediaType"], MANIFEST);
}

#[tokio::test]
async fn a_signed_content_hash_must_be_that_of_the_body() {
    let world = World::new(false).await;
    let with_hash = async |hash: &str| {
        let target = "AmazonEC2ContainerRegistry_V20150921.DescribeRegistry";
        call_raw(&world, target, "ecr", &json!({}), &[("x-amz-content-sha256", hash)]).await
    };
    assert_eq!(with_hash(&sha256(b"{}")["sha256:".len()..]).await["registryId"], ACCOUNT);
    for wrong in [&sha256(b"other")["sha256:".len()..], "UNSIGNED-PAYLOAD"] {
        assert_refused(&with_hash(wrong).await, "InvalidSignatureException", "x-amz-content-sha256");
    }
}

#[tokio::test]
async fn a_layer_is_archived_only_while_all_its_images_are_archived() {
    let world = World::for_pushes().await;
    let old = push_image(&world, "old").await;
    push_image(&world, "new").await;
    world.push_blob(APP, b"loose").await;
    let layers = async || {
        let digests = ["old", "{}", "new", "loose"].map(|layer| sha256(layer.as_bytes()));
        let reply = ecr(&world, "BatchCheckLayerAvailability", json!({"layerDigests": digests})).await;
        assert_eq!((&reply["layers"][0]["mediaType"], &reply["layers"][0]["layerSize"]), (&json!("a/b"), &json!(3)));
        [0, 1, 2, 3].map(|at| reply["layers"][at]["layerAvailability"].as_str().unwrap().to_owned())
    };
    let archive = |tag: &str| json!({"imageId": {"imageTag": tag}, "targetStorageClass": "ARCHIVE"});
    assert_eq!(layers().await, ["AVAILABLE"; 4]);
    ecr(&world, "UpdateImageStorageClass", archive("old")).await;
    assert_eq!(layers().await, ["ARCHIVED", "AVAILABLE", "AVAILABLE", "AVAILABLE"]);
    ecr(&world, "UpdateImageStorageClass", archive("new")).await;
    assert_eq!(layers().await, ["ARCHIVED", "ARCHIVED", "ARCHIVED", "AVAILABLE"]);
    ecr(&world, "PutImage", json!({"imageManifest": old, "imageTag": "old"})).await;
    assert_eq!(layers().await, ["AVAILABLE", "AVAILABLE", "ARCHIVED", "AVAILABLE"]);
}

/// The two images that matter come after 1,000 others in the order of their digests.
#[tokio::test]
async fn the_layers_of_a_large_repository_have_their_media_types_and_storage_classes() {
    let world = World::for_pushes().await;
    let blobs = ["{}", "archived", "shared", "active"].map(str::as_bytes);
    for blob in blobs {
        world.push_blob(APP, blob).await;
    }
    let images = |chosen: &'static [usize], is_last: bool| {
        let all = (0..10_000).map(move |n: u32| {
            manifest(&Vec::from_iter(chosen.iter().map(|at| blobs[*at])), json!({"annotations": {"n": n.to_string()}}))
        });
        all.filter(move |image| sha256(image).starts_with("sha256:f") == is_last)
    };
    let last = images(&[0, 1, 2, 2], true).take(1).chain(images(&[0, 2, 3], true).take(1));
    for (n, image) in last.chain(images(&[0], false).take(1_000)).enumerate() {
        assert_eq!(world.push_manifest(APP, &n.to_string(), &image).await.status, 201);
    }
    let availability = async || {
        let reply = ecr(&world, "BatchCheckLayerAvailability", json!({"layerDigests": blobs.map(sha256)})).await;
        let member = |name| [0, 1, 2, 3].map(|at| reply["layers"][at][name].as_str().unwrap_or_default().to_owned());
        assert_eq!(member("mediaType"), ["a/b"; 4]);
        member("layerAvailability")
    };
    assert_eq!(availability().await, ["AVAILABLE"; 4]);
    ecr(&world, "UpdateImageStorageClass", json!({"imageId": {"imageTag": "0"}, "targetStorageClass": "ARCHIVE"}))
        .await;
    assert_eq!(availability().await, ["AVAILABLE", "ARCHIVED", "AVAILABLE", "AVAILABLE"]);

    // Without their latest image, the layers need a search.
    assert_eq!(world.push_manifest(APP, "all", &manifest(&blobs, json!({}))).await.status, 201);
    ecr(&world, "BatchDeleteImage", json!({"imageIds": [{"imageTag": "all"}]})).await;
    assert_eq!(availability().await, ["AVAILABLE", "ARCHIVED", "AVAILABLE", "AVAILABLE"]);
}

#[tokio::test]
async fn an_empty_text_removes_the_role_of_a_template() {
    let world = World::for_pushes().await;
    let role = format!("arn:aws:iam::{ACCOUNT}:role/cache");
    for (sent, stored) in [(role.as_str(), json!(role)), ("", Value::Null)] {
        let input = json!({"prefix": "ROOT", "customRoleArn": sent});
        let reply = ecr(&world, "UpdateRepositoryCreationTemplate", input).await;
        assert_eq!(reply["repositoryCreationTemplate"]["customRoleArn"], stored);
    }
}

#[tokio::test]
async fn invalid_input_is_rejected_and_the_error_names_the_member() {
    let world = World::for_pushes().await;
    let subject = json!({"imageDigest": sha256(push_image(&world, "v1").await.as_bytes())});
    let long_tag = json!({"imageIds": [{"imageTag": "a".repeat(301)}]});
    let replication = |rules: Value| json!({"replicationConfiguration": {"rules": rules}});
    let filters = vec![json!({"filter": "a".repeat(250), "filterType": "PREFIX_MATCH"}); 100];
    // The part decodes to one byte more than 20 MiB, but its base64 text is no longer than that of 20 MiB.
    let part = "A".repeat((20 << 20) / 3 * 4 + 4);
    for (operation, input, names) in [
        ("BatchGetImage", long_tag.clone(), "imageTag"),
        ("BatchDeleteImage", long_tag, "imageTag"),
        ("BatchCheckLayerAvailability", json!({"layerDigests": ["a".repeat(1001)]}), "layerDigests"),
        ("ListImageReferrers", json!({"subjectId": subject, "filter": {"artifactTypes": [""]}}), "artifactTypes"),
        ("UploadLayerPart", json!({"uploadId": "u", "partLastByte": 0, "layerPartBlob": "eA=="}), "partFirstByte"),
        (
            "UploadLayerPart",
            json!({"uploadId": "u", "partFirstByte": 0, "partLastByte": 0, "layerPartBlob": part}),
            "20971520",
        ),
        ("CreateRepository", json!({"tags": [{"Key": "a"}]}), "tags.Value"),
        ("PutSigningConfiguration", json!({"signingConfiguration": {}}), "rules"),
        ("PutReplicationConfiguration", replication(Value::Null), "rules"),
        ("PutReplicationConfiguration", replication(json!([{}])), "destinations"),
        (
            "PutReplicationConfiguration",
            replication(vec![json!({"destinations": [], "repositoryFilters": filters}); 3].into()),
            "too large",
        ),
    ] {
        assert_refused(&try_ecr(&world, operation, input).await, INVALID, names);
    }
}

#[tokio::test]
async fn an_impossible_digest_gets_the_operation_specific_error() {
    let world = World::for_pushes().await;
    let image = push_image(&world, "v1").await;
    let short = "sha256:aa";
    for (operation, input, code) in [
        ("GetDownloadUrlForLayer", json!({"layerDigest": short}), "LayersNotFoundException"),
        ("GetDownloadUrlForLayer", json!({"layerDigest": "junk"}), INVALID),
        ("CompleteLayerUpload", json!({"uploadId": "u", "layerDigests": [short]}), "InvalidLayerException"),
        ("PutImage", json!({"imageManifest": image, "imageDigest": short}), "ImageDigestDoesNotMatchException"),
        (
            "BatchGetImage",
            json!({"repositoryName": "none", "imageIds": [{"imageDigest": short}]}),
            "RepositoryNotFoundException",
        ),
        (
            "DescribeImageReplicationStatus",
            json!({"repositoryName": "none", "imageId": {"imageDigest": short}}),
            "RepositoryNotFoundException",
        ),
    ] {
        assert_eq!(try_ecr(&world, operation, input).await["__type"], code, "{operation}");
    }
}
