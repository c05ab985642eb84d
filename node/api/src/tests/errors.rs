//! Checks every error that AWS documents for an ECR operation. Each error is either provoked by the test or listed in a
//! table below with the reason why it cannot occur.

use std::collections::BTreeSet;

use flotilla_aws::{
    flotilla::{PutQuota, PutQuotaInput},
    secretsmanager::{CreateSecret, CreateSecretInput, Sensitive},
};
use flotilla_registry::access::PrincipalArn;
use flotilla_state::Op;
use serde_json::{Value, json};

use super::{
    push::{manifest, sha256},
    world::{ACCOUNT, SECRET, World},
};

const MODEL: &str = include_str!("../../../aws/src/ecr/model.json");

/// Errors that need not be provoked for any operation: internal failures, and `ValidationException`, whose cases
/// `InvalidParameterException` covers.
const GENERIC_ERRORS: [&str; 2] = ["ServerException", "ValidationException"];

const IMPOSSIBLE_ERRORS: [(&str, &str); 5] = [
    ("BlockedByOrganizationPolicyException", "there are no organizations"),
    ("KmsException", "keys are kept and returned, and seal nothing"),
    ("LayerInaccessibleException", "a layer can be had before an image names it"),
    ("LifecyclePolicyPreviewInProgressException", "a preview is made when it is looked at"),
    ("UnsupportedImageTypeException", "nothing is scanned"),
];

const IMPOSSIBLE_FOR_OPERATION: [(&str, &str, &str); 15] = [
    ("BatchGetImage", "LimitExceededException", "told of the image that finds no room"),
    ("BatchGetImage", "UnableToGetUpstreamImageException", "told of the image"),
    ("BatchGetRepositoryScanningConfiguration", "RepositoryNotFoundException", "told of the repository"),
    ("DeleteRegistryPolicy", "InvalidParameterException", "it takes nothing"),
    ("DeregisterPullTimeUpdateExclusion", "LimitExceededException", "nothing becomes more"),
    ("DescribeRegistry", "InvalidParameterException", "it takes nothing"),
    ("GetRegistryPolicy", "InvalidParameterException", "it takes nothing"),
    ("GetRegistryScanningConfiguration", "InvalidParameterException", "it takes nothing"),
    ("GetSigningConfiguration", "InvalidParameterException", "it takes nothing"),
    ("ListPullTimeUpdateExclusions", "LimitExceededException", "nothing becomes more"),
    ("PutAccountSetting", "LimitExceededException", "settings are as many as there are"),
    ("StartImageScan", "LimitExceededException", "nothing is scanned"),
    ("StartReplicationBackfill", "LimitExceededException", "each region has one at a time"),
    ("UntagResource", "InvalidTagParameterException", "any name may be taken away"),
    ("UploadLayerPart", "LimitExceededException", "it takes 4,200 parts, which the service's own test counts"),
];

/// Returns input that every operation rejects. An operation ignores the members that it does not have.
fn invalid_input() -> Value {
    json!({ "maxResults": 0, "registryIds": [], "scanType": "NONE" })
}

/// Returns input with every member that operations need to name `repository` and an image in it. The image's tag,
/// `none`, does not exist.
fn input_for(repository: &str) -> Value {
    let digest = sha256(b"nothing");
    let statement = r#"{"Effect":"Allow","Principal":"*","Action":"ecr:BatchGetImage"}"#;
    let lifecycle = r#"{"rules":[{"rulePriority":1,"selection":{"tagStatus":"any","countType":"imageCountMoreThan","countNumber":9},"action":{"type":"expire"}}]}"#;
    json!({
        "repositoryName": repository, "repositoryNames": [repository],
        "resourceArn": format!("arn:aws:ecr:us-east-1:{ACCOUNT}:repository/{repository}"),
        "imageId": {"imageTag": "none"}, "imageIds": [{"imageTag": "none"}], "subjectId": {"imageDigest": digest},
        "layerDigest": digest, "layerDigests": [digest], "uploadId": "none",
        "partFirstByte": 0, "partLastByte": 0, "layerPartBlob": "eA==", "imageManifest": "{}",
        "imageTagMutability": "MUTABLE", "imageScanningConfiguration": {"scanOnPush": false},
        "policyText": format!(r#"{{"Version":"2012-10-17","Statement":[{statement}]}}"#),
        "lifecyclePolicyText": lifecycle, "targetStorageClass": "ARCHIVE",
        "tags": [{"Key": "a", "Value": "b"}], "tagKeys": ["a"],
    })
}

struct ErrorRecorder<'a> {
    world: &'a World,
    /// The pairs of operation and error code seen so far.
    seen: BTreeSet<(String, String)>,
}

impl ErrorRecorder<'_> {
    /// Calls an operation and returns its response. On failure, records the error code and returns null.
    async fn call(&mut self, operation: &str, input: Value) -> Value {
        let target = format!("AmazonEC2ContainerRegistry_V20150921.{operation}");
        let headers = [("content-type", "application/x-amz-json-1.1"), ("x-amz-target", target.as_str())];
        let reply = self.world.post(input.to_string().as_bytes(), SECRET, "ecr", &headers).await;
        let answer: Value = serde_json::from_slice(&reply.body).unwrap();
        if reply.status == 200 {
            return answer;
        }
        self.seen.insert((operation.to_owned(), answer["__type"].as_str().unwrap().to_owned()));
        Value::Null
    }

    /// Starts an upload, sends `parts` (one base64-encoded byte each) and returns the upload id.
    async fn upload(&mut self, parts: &[&str]) -> Value {
        let begun = self.call("InitiateLayerUpload", json!({"repositoryName": "own/app"})).await;
        for (at, blob) in parts.iter().enumerate() {
            let part = json!({
                "repositoryName": "own/app", "uploadId": begun["uploadId"], "partFirstByte": at, "partLastByte": at,
                "layerPartBlob": blob,
            });
            self.call("UploadLayerPart", part).await;
        }
        begun["uploadId"].clone()
    }

    async fn complete(&mut self, upload: &Value, layer: &[u8]) {
        let input = json!({"repositoryName": "own/app", "uploadId": upload, "layerDigests": [sha256(layer)]});
        self.call("CompleteLayerUpload", input).await;
    }

    async fn put_image(&mut self, manifest: &[u8], more: Value) -> Value {
        let text = std::str::from_utf8(manifest).unwrap();
        let mut input = json!({"repositoryName": "own/app", "imageManifest": text});
        input.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        self.call("PutImage", input).await
    }

    async fn quota(&self, name: &str) {
        self.world.call::<PutQuota>(&PutQuotaInput { name: name.into(), value: Some(1), prefix: None }).await.unwrap();
    }

    async fn provoke_layer_errors(&mut self) {
        let empty = self.upload(&[]).await;
        self.complete(&empty, b"x").await;
        let gap = json!({
            "repositoryName": "own/app", "uploadId": empty, "partFirstByte": 5, "partLastByte": 5, "layerPartBlob": "eA==",
        });
        self.call("UploadLayerPart", gap).await;
        let other = self.upload(&["eA=="]).await;
        self.complete(&other, b"another layer").await;
        let small = self.upload(&["eA==", "eA=="]).await;
        self.complete(&small, b"xx").await;
        for _ in 0..2 {
            let same = self.upload(&["eA=="]).await;
            self.complete(&same, b"x").await;
        }
    }

    async fn provoke_image_errors(&mut self) {
        self.world.push_blob("own/app", b"{}").await;
        let image = manifest(&[b"{}"], json!({}));
        let list = |digest: String| {
            let media_type = "application/vnd.oci.image.index.v1+json";
            let child = json!({"mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": digest, "size": 1});
            json!({"schemaVersion": 2, "mediaType": media_type, "manifests": [child]}).to_string().into_bytes()
        };
        self.put_image(&manifest(&[b"{}", b"missing"], json!({})), json!({})).await;
        self.put_image(&list(sha256(b"missing")), json!({})).await;
        self.put_image(&image, json!({"imageDigest": sha256(b"other")})).await;
        for _ in 0..2 {
            self.put_image(&image, json!({"imageTag": "v1"})).await;
        }
        self.put_image(&list(sha256(&image)), json!({"imageTag": "list"})).await;
        self.call("DeleteRepository", json!({"repositoryName": "own/app"})).await;
        let tagged = |tag: &str| json!({"repositoryName": "own/app", "imageId": {"imageTag": tag}, "targetStorageClass": "ARCHIVE"});
        self.call("DescribeImageScanFindings", tagged("v1")).await;
        // Archive a child of the index, which fails, and then the index itself.
        self.call("UpdateImageStorageClass", tagged("v1")).await;
        self.call("UpdateImageStorageClass", tagged("list")).await;
        self.call("StartImageScan", tagged("list")).await;
        let frozen = json!({"repositoryName": "own/app", "imageTagMutability": "IMMUTABLE"});
        self.call("PutImageTagMutability", frozen).await;
        let other = manifest(&[b"{}"], json!({"annotations": {"is": "another"}}));
        self.put_image(&other, json!({"imageTag": "v1"})).await;
        self.quota("images-per-repository").await;
        self.put_image(&other, json!({})).await;
    }

    /// Returns the ARN of a secret whose value cannot be decrypted, as after a restore without the keys.
    async fn undecryptable_secret(&self) -> String {
        let name = "ecr-pullthroughcache/sealed";
        let secret_string = Some(Sensitive("value".to_owned()));
        let input = CreateSecretInput { name: name.into(), secret_string, ..CreateSecretInput::default() };
        let arn = self.world.call::<CreateSecret>(&input).await.unwrap().arn;
        let mut secret = self.world.consensus.view().load().tables().secret_by_id(name).unwrap().unwrap();
        secret.versions[0].value.bytes.reverse();
        let op = Op::PutSecret { expect_revision: secret.revision, secret: Box::new(secret) };
        self.world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
        arn
    }

    async fn provoke_rule_errors(&mut self) {
        let rule = |prefix: &str, host: &str| json!({"ecrRepositoryPrefix": prefix, "upstreamRegistryUrl": host});
        let with = |mut input: Value, arn: &str| {
            input["credentialArn"] = arn.into();
            input
        };
        let name = "ecr-pullthroughcache/hub";
        let secret = CreateSecretInput { name: name.into(), ..CreateSecretInput::default() };
        let secret = self.world.call::<CreateSecret>(&secret).await.unwrap().arn;
        let absent = format!("arn:aws:secretsmanager:us-east-1:{ACCOUNT}:secret:ecr-pullthroughcache/none-AbCdEf");
        for operation in ["DeletePullThroughCacheRule", "UpdatePullThroughCacheRule", "ValidatePullThroughCacheRule"] {
            self.call(operation, json!({"ecrRepositoryPrefix": "none"})).await;
        }
        self.call("DescribePullThroughCacheRules", json!({"ecrRepositoryPrefixes": ["none"]})).await;
        self.call("CreatePullThroughCacheRule", rule("quay", "quay.io")).await;
        self.call("CreatePullThroughCacheRule", rule("evil", "evil.example")).await;
        self.call("CreatePullThroughCacheRule", with(rule("hub", "registry-1.docker.io"), &absent)).await;
        // A secret is pinned to the first host that uses it.
        self.call("CreatePullThroughCacheRule", with(rule("hub", "registry-1.docker.io"), &secret)).await;
        self.call("CreatePullThroughCacheRule", with(rule("github", "ghcr.io"), &secret)).await;
        for arn in [&absent, &secret] {
            self.call("UpdatePullThroughCacheRule", with(json!({"ecrRepositoryPrefix": "quay"}), arn)).await;
        }
        let sealed = self.undecryptable_secret().await;
        self.call("CreatePullThroughCacheRule", with(rule("github", "ghcr.io"), &sealed)).await;
        self.call("UpdatePullThroughCacheRule", with(json!({"ecrRepositoryPrefix": "quay"}), &sealed)).await;
        self.quota("cache-rules").await;
        self.call("CreatePullThroughCacheRule", rule("github", "ghcr.io")).await;

        let template = |prefix: &str| json!({"prefix": prefix, "appliedFor": ["PULL_THROUGH_CACHE"]});
        for operation in ["DeleteRepositoryCreationTemplate", "UpdateRepositoryCreationTemplate"] {
            self.call(operation, json!({"prefix": "none"})).await;
        }
        for _ in 0..2 {
            self.call("CreateRepositoryCreationTemplate", template("a")).await;
        }
        self.quota("templates").await;
        self.call("CreateRepositoryCreationTemplate", template("b")).await;
    }

    async fn provoke_registry_errors(&mut self) {
        let of = |name: &str| json!({"principalArn": format!("arn:aws:iam::{ACCOUNT}:user/{name}")});
        self.call("DeregisterPullTimeUpdateExclusion", of("none")).await;
        for number in 0..=100 {
            self.call("RegisterPullTimeUpdateExclusion", of(&number.to_string())).await;
        }
        self.call("RegisterPullTimeUpdateExclusion", of("0")).await;

        // The destination is the node's region. The calls are signed for a different region.
        let destination = json!({"region": "eu-central-1", "registryId": ACCOUNT});
        let rules = json!({"replicationConfiguration": {"rules": [{"destinations": [destination]}]}});
        self.call("PutReplicationConfiguration", rules).await;
        let unknown = json!({"replicationBackfillId": "01234567-89ab-cdef-0123-456789abcdef"});
        self.call("DescribeReplicationBackfillResults", unknown.clone()).await;
        self.call("StopReplicationBackfill", unknown).await;
        let start = json!({ "destination": destination });
        let begun = self.call("StartReplicationBackfill", start.clone()).await;
        self.call("StartReplicationBackfill", start).await;
        for _ in 0..2 {
            let stop = json!({"replicationBackfillId": begun["replicationBackfillId"]});
            self.call("StopReplicationBackfill", stop).await;
        }
    }

    async fn provoke_upstream_errors(&mut self) {
        self.world.upstream.put_image("x/y", "v1", b"layer");
        assert_eq!(self.world.pull("/v2/quay/x/y/manifests/v1", &[]).await.status, 200);
        self.world.upstream.fail();
        let layer = json!({"repositoryName": "quay/x/y", "layerDigest": sha256(b"layer")});
        self.call("GetDownloadUrlForLayer", layer).await;
        let subject = json!({"repositoryName": "quay/x/y", "subjectId": {"imageDigest": sha256(b"subject")}});
        self.call("ListImageReferrers", subject).await;
    }
}

#[tokio::test]
async fn every_documented_error_is_provoked_or_listed_as_impossible() {
    let world = World::new(false).await;
    let mut calls = ErrorRecorder { world: &world, seen: BTreeSet::new() };
    let model: Value = serde_json::from_str(MODEL).unwrap();
    let documented: Vec<(&str, &str)> = model["operations"]
        .as_object()
        .unwrap()
        .iter()
        .flat_map(|(name, operation)| {
            let errors = operation["errors"].as_array().unwrap().iter();
            errors.map(move |error| (name.as_str(), error.as_str().unwrap()))
        })
        .collect();
    assert!(documented.len() > 200, "{}", documented.len());
    let with = |wanted: &str| -> Vec<&str> {
        documented.iter().filter(|(_, error)| *error == wanted).map(|(operation, _)| *operation).collect()
    };

    for operation in with("ServerException") {
        calls.call(operation, invalid_input()).await;
    }
    for operation in with("RepositoryNotFoundException") {
        calls.call(operation, input_for("no/where")).await;
    }
    for _ in 0..2 {
        calls.call("CreateRepository", json!({"repositoryName": "own/app"})).await;
    }
    for operation in with("ImageNotFoundException") {
        calls.call(operation, input_for("own/app")).await;
    }
    for operation in ["UploadLayerPart", "CompleteLayerUpload", "GetDownloadUrlForLayer"] {
        calls.call(operation, input_for("own/app")).await;
    }
    let named = [with("LifecyclePolicyNotFoundException"), with("RepositoryPolicyNotFoundException")].concat();
    for operation in named.into_iter().chain(["GetLifecyclePolicyPreview"]) {
        calls.call(operation, json!({"repositoryName": "own/app"})).await;
    }
    let many: Vec<Value> = (0..51).map(|n| json!({"Key": n.to_string(), "Value": ""})).collect();
    for tags in [json!([{"Key": "aws:x", "Value": ""}]), many.into()] {
        calls.call("CreateRepository", json!({"repositoryName": "own/new", "tags": tags})).await;
        let arn = input_for("own/app")["resourceArn"].clone();
        calls.call("TagResource", json!({"resourceArn": arn, "tags": tags})).await;
        let keys: Vec<String> = (0..201).map(|n| n.to_string()).collect();
        calls.call("UntagResource", json!({"resourceArn": arn, "tagKeys": keys})).await;
    }
    calls.provoke_layer_errors().await;
    calls.provoke_image_errors().await;
    calls.provoke_rule_errors().await;
    calls.provoke_registry_errors().await;
    calls.quota("repositories").await;
    calls.call("CreateRepository", json!({"repositoryName": "own/more"})).await;
    calls.provoke_upstream_errors().await;

    let is_seen = |operation: &str, error: &str| calls.seen.contains(&(operation.to_owned(), error.to_owned()));
    let is_explained = |operation: &str, error: &str| {
        GENERIC_ERRORS.contains(&error)
            || IMPOSSIBLE_ERRORS.iter().any(|(name, _)| *name == error)
            || IMPOSSIBLE_FOR_OPERATION.iter().any(|(of, name, _)| (*of, *name) == (operation, error))
    };
    let open: Vec<_> = documented
        .iter()
        .filter(|(operation, error)| !is_seen(operation, error) && !is_explained(operation, error))
        .collect();
    assert!(open.is_empty(), "{open:#?}");
    let wrong: Vec<_> =
        IMPOSSIBLE_FOR_OPERATION.iter().filter(|(operation, error, _)| is_seen(operation, error)).collect();
    assert!(wrong.is_empty(), "errors listed as impossible occurred: {wrong:#?}");
}
