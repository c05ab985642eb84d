//! Tests of gates that demand a signature. The node runs no jobs, so the tests write the signatures themselves.

use std::time::Duration;

use flotilla_aws::Service::{Ecr, Flotilla};
use flotilla_base::{ByteLen, Timestamp};
use flotilla_oci::{Descriptor, MediaType};
use flotilla_registry::{
    Encrypted,
    access::PrincipalArn,
    document::{DocumentId, ProfileStatus, Revocation, SigningProfile},
};
use flotilla_signature::{Artifact, NewKey, pem, sign};
use flotilla_state::Op;
use serde_json::{Value, json};

use super::{
    push::{manifest, sha256},
    upstream::digest_of,
    world::{ACCOUNT, World},
};

const APP: &str = "own/app";
const UNSIGNED: &str = "refuses images without a signature by profile release: it has no signature";

/// A node whose gate on `ROOT` trusts the profile `release`, and that profile's key.
struct Gated {
    world: World,
    key: NewKey,
}

impl Gated {
    async fn new() -> Self {
        let world = World::for_pushes().await;
        let gated = Self { key: new_key(&world, "release"), world };
        gated.put_profile(ProfileStatus::Active(Encrypted { key_id: 0, bytes: Vec::new() })).await;
        gated.demand(json!({"signers": [{"profileName": "release"}]})).await;
        gated.world.push_blob(APP, b"{}").await;
        gated
    }

    async fn put_profile(&self, status: ProfileStatus) {
        let view = self.world.consensus.view().load();
        let stored = view.documents.record(&DocumentId::of::<SigningProfile>("release"));
        let (name, certificates) = ("release".to_owned(), self.key.certificates.clone());
        let profile = SigningProfile { name, version: "v".into(), status, certificates, ..Default::default() };
        let expect_revision = stored.map_or(0, |record| record.revision);
        let op = Op::PutDocument { expect_revision, document: Box::new(profile.into()) };
        self.world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    }

    async fn demand(&self, signatures: Value) {
        let gate = json!({"repositoryName": "ROOT", "severity": "NONE", "signatures": signatures});
        self.world.json(Flotilla, "PutScanGate", gate).await;
    }

    /// Pushes a manifest under `tag`, or by its digest if that is empty. Returns the digest.
    async fn push(&self, tag: &str, bytes: &[u8]) -> String {
        let (digest, kind) = (sha256(bytes), serde_json::from_slice::<Value>(bytes).unwrap()["mediaType"].take());
        let target = format!("/v2/{APP}/manifests/{}", if tag.is_empty() { &digest } else { tag });
        let kind = format!("Content-Type: {}", kind.as_str().unwrap());
        let pushed = self.world.push("PUT", &target, &[&kind], bytes).await;
        assert_eq!(pushed.status, 201, "{}", pushed.text());
        digest
    }

    async fn push_artifact(&self, tag: &str, artifact: &Artifact) -> String {
        for (_, blob) in &artifact.blobs {
            self.world.push_blob(APP, blob).await;
        }
        self.push(tag, &artifact.manifest).await
    }

    /// Returns a signature in Notation's format.
    fn signature(&self, key: &NewKey, image: &[u8]) -> Artifact {
        let media_type = MediaType(MediaType::OCI_MANIFEST.into());
        let subject = Descriptor { media_type, digest: digest_of(image), size: ByteLen(image.len() as u64) };
        let [notation, _] = sign(&key.private_key, &key.certificates, &subject, self.world.host.clock.now()).unwrap();
        notation
    }

    async fn sign(&self, image: &[u8]) -> String {
        self.push_artifact("", &self.signature(&self.key, image)).await
    }

    async fn assert_pull(&self, reference: &str, status: u16, text: &str) {
        let reply = self.world.pull(&format!("/v2/{APP}/manifests/{reference}"), &[]).await;
        assert!(reply.status == status && reply.text().contains(text), "{}: {}", reply.status, reply.text());
    }

    async fn delete(&self, reference: &str) {
        assert_eq!(self.world.push("DELETE", &format!("/v2/{APP}/manifests/{reference}"), &[], b"").await.status, 202);
    }

    async fn statuses(&self, digest: &str) -> Vec<String> {
        let input = json!({"repositoryName": APP, "imageDigest": digest});
        let found = self.world.json(Flotilla, "DescribeImageSignatures", input).await;
        let statuses = found["signatures"].as_array().unwrap().iter().map(|it| it["status"].as_str().unwrap().into());
        let mut statuses: Vec<String> = statuses.collect();
        statuses.sort();
        statuses
    }
}

fn new_key(world: &World, name: &str) -> NewKey {
    NewKey::generate(name, world.host.clock.now(), Duration::from_hours(24)).unwrap()
}

fn image(seed: &str) -> Vec<u8> {
    manifest(&[b"{}"], json!({"annotations": {"seed": seed}}))
}

fn descriptor(bytes: &[u8]) -> Value {
    let kind = serde_json::from_slice::<Value>(bytes).unwrap()["mediaType"].take();
    json!({"mediaType": kind, "digest": sha256(bytes), "size": bytes.len()})
}

fn index(children: &[&[u8]]) -> Vec<u8> {
    let manifests: Vec<_> = children.iter().map(|child| descriptor(child)).collect();
    json!({"schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": manifests}).to_string().into_bytes()
}

fn changed(artifact: &Artifact, change: impl FnOnce(&mut Value)) -> Artifact {
    let mut manifest: Value = serde_json::from_slice(&artifact.manifest).unwrap();
    change(&mut manifest);
    Artifact { manifest: manifest.to_string().into_bytes(), blobs: artifact.blobs.clone() }
}

#[tokio::test]
async fn only_a_trusted_signature_of_the_digest_counts_and_the_refusal_says_why() {
    let gated = Gated::new().await;
    let (app, other) = (image("app"), image("other"));
    let digest = gated.push("v1", &app).await;
    gated.assert_pull("v1", 403, UNSIGNED).await;
    let stranger = new_key(&gated.world, "stranger");
    gated.push_artifact("", &gated.signature(&stranger, &app)).await;
    gated.assert_pull("v1", 403, "stranger").await;
    let moved = changed(&gated.signature(&gated.key, &other), |manifest| manifest["subject"] = descriptor(&app));
    gated.push_artifact("", &moved).await;
    gated.assert_pull(&digest, 403, "which the gate does not trust; its signature is for another digest").await;
    let got = gated.world.json(Ecr, "BatchGetImage", json!({"repositoryName": APP, "imageIds": [{"imageTag": "v1"}]}));
    assert!(got.await["failures"][0]["failureReason"].as_str().unwrap().contains("no trusted signature"));
    let explain = async || gated.world.json(Flotilla, "ExplainImage", json!({"image": "own/app:v1"})).await;
    assert_eq!(explain().await["failedStep"], "DECISION");

    gated.sign(&app).await;
    gated.assert_pull("v1", 200, "").await;
    assert_eq!(gated.statuses(&digest).await, ["INVALID", "TRUSTED", "UNTRUSTED"]);
    let explained = explain().await;
    assert!(explained["failedStep"].is_null() && explained["signatures"].to_string().contains("profile release"));
    assert!(gated.world.consensus.view().load().tables().image_scans(None, 1).unwrap().is_empty(), "no scan is needed");

    let off = json!({"repositoryName": "ROOT", "includingSignatures": true});
    gated.world.json(Flotilla, "DeleteScanGate", off).await;
    assert_eq!(gated.statuses(&digest).await, ["INVALID", "UNTRUSTED", "VALID"]);
}

#[tokio::test]
async fn a_pass_outlasts_pushes_but_ends_at_once_with_its_signature_or_its_trust() {
    let gated = Gated::new().await;
    let (app, world) = (image("app"), &gated.world);
    gated.push("v1", &app).await;
    let signature = gated.sign(&app).await;
    gated.assert_pull("v1", 200, "").await;
    let since = world.consensus.view().load().trust_since;
    for seed in ["a", "b"] {
        gated.push("moving", &image(seed)).await;
    }
    assert_eq!(world.consensus.view().load().trust_since, since);

    let named = json!({"repositoryName": APP, "imageDigest": signature, "reason": "test"});
    world.json(Flotilla, "BlockImage", named.clone()).await;
    gated.assert_pull("v1", 403, "archived or blocked").await;
    world.json(Flotilla, "UnblockImage", json!({"repositoryName": APP, "imageDigest": signature})).await;
    gated.assert_pull("v1", 200, "").await;
    gated.delete(&signature).await;
    gated.assert_pull("v1", 403, UNSIGNED).await;

    let signature = gated.sign(&app).await;
    gated.assert_pull("v1", 200, "").await;
    let archive =
        json!({"repositoryName": APP, "imageId": {"imageDigest": signature}, "targetStorageClass": "ARCHIVE"});
    world.json(Ecr, "UpdateImageStorageClass", archive).await;
    gated.assert_pull("v1", 403, "archived or blocked").await;

    gated.sign(&app).await;
    gated.assert_pull("v1", 200, "").await;
    let trust = |key: &NewKey| json!({"signers": [{"publicKey": pem::public_key_of(&key.certificates[0]).unwrap()}]});
    gated.demand(trust(&new_key(world, "stranger"))).await;
    gated.assert_pull("v1", 403, "which the gate does not trust").await;
    gated.demand(trust(&gated.key)).await;
    gated.assert_pull("v1", 200, "").await;
    let (reason, revoked_by, at) = (String::new(), String::new(), Timestamp(0));
    gated
        .put_profile(ProfileStatus::Revoked(Revocation { reason, effective_from: at, revoked_at: at, revoked_by }))
        .await;
    gated.assert_pull("v1", 403, "the signing profile release is revoked").await;
}

#[tokio::test]
async fn children_inherit_from_an_index_but_an_index_not_from_its_children() {
    let gated = Gated::new().await;
    let (child, signed) = (image("child"), image("signed"));
    let (inner, unsigned) = (index(&[&child]), index(&[&signed]));
    let outer = index(&[&inner]);
    for manifest in [&child, &signed, &inner, &unsigned, &outer] {
        gated.push("", manifest).await;
    }
    gated.sign(&signed).await;
    gated.assert_pull(&sha256(&unsigned), 403, UNSIGNED).await;
    gated.assert_pull(&sha256(&child), 403, UNSIGNED).await;
    gated.sign(&outer).await;
    for manifest in [&outer, &inner, &child] {
        gated.assert_pull(&sha256(manifest), 200, "").await;
    }
    assert_eq!(gated.statuses(&sha256(&child)).await, ["TRUSTED"]);
    gated.delete(&sha256(&outer)).await;
    gated.assert_pull(&sha256(&child), 403, UNSIGNED).await;
}

#[tokio::test]
async fn only_attachments_are_exempt_and_signatures_are_found_under_their_tags() {
    let gated = Gated::new().await;
    let app = image("app");
    let tag = gated.push("v1", &app).await.replace(':', "-");
    gated.world.push_blob("own/app", b"\x1f\x8b gzip").await;
    let attached = manifest(&[b"{}", b"\x1f\x8b gzip"], json!({"subject": descriptor(&app)}));
    gated.push(&format!("{tag}.sig"), &attached).await;
    gated.assert_pull(&format!("{tag}.sig"), 403, "an engine could run it").await;
    // An index of referrers is served, and each of them is judged by itself.
    gated.push(&tag, &index(&[&attached])).await;
    gated.assert_pull(&tag, 200, "").await;

    let loose = changed(&gated.signature(&gated.key, &app), |it| drop(it.as_object_mut().unwrap().remove("subject")));
    let digest = gated.push_artifact("", &loose).await;
    gated.assert_pull(&digest, 200, "").await;
    gated.assert_pull("v1", 403, UNSIGNED).await;
    for (tag, manifest) in [(format!("{tag}.sig"), loose.manifest.clone()), (tag, index(&[&loose.manifest]))] {
        gated.push(&tag, &manifest).await;
        gated.assert_pull(&tag, 200, "").await;
        gated.assert_pull("v1", 200, "").await;
        gated.push(&tag, &attached).await;
        gated.assert_pull("v1", 403, UNSIGNED).await;
    }

    // A client may unpack a layer whatever its type is.
    gated.assert_pull(&digest, 200, "").await;
    gated.push("latest", &loose.manifest).await;
    gated.assert_pull("latest", 403, UNSIGNED).await;
}

#[tokio::test]
async fn a_pull_waits_for_managed_signing_unless_the_gate_only_reports() {
    let gated = Gated::new().await;
    let arn = format!("arn:aws:signer:eu-central-1:{ACCOUNT}:/signing-profiles/release");
    let rules = json!({"signingConfiguration": {"rules": [{"signingProfileArn": arn}]}});
    gated.world.json(Ecr, "PutSigningConfiguration", rules).await;
    let (app, later) = (image("app"), image("later"));
    gated.push("v1", &app).await;
    let explained = gated.world.json(Flotilla, "ExplainImage", json!({"image": "own/app:v1"})).await;
    assert!(explained.to_string().contains("it is being signed"), "{explained}");
    tokio::join!(gated.assert_pull("v1", 200, ""), gated.sign(&app));

    gated.push("v2", &later).await;
    gated.demand(json!({"signers": [{"profileName": "release"}], "reportOnly": true})).await;
    tokio::time::timeout(Duration::from_secs(20), gated.assert_pull("v2", 200, "")).await.unwrap();
    gated.demand(json!({"signers": [{"profileName": "release"}], "reportOnly": false})).await;

    gated.put_profile(ProfileStatus::Canceled).await;
    gated.push("v3", &image("last")).await;
    gated.assert_pull("v3", 403, "managed signing with the profile release failed (PROFILE_CANCELED)").await;
}

#[tokio::test]
async fn a_signature_that_cannot_be_read_or_fetched_is_neither_trusted_nor_absent() {
    let gated = Gated::new().await;
    let (app, world) = (image("app"), &gated.world);
    let digest = gated.push("v1", &app).await;
    let signature = gated.signature(&gated.key, &app);
    gated.push_artifact("", &signature).await;
    world.truncate_blob(signature.blobs[1].1.len());
    gated.assert_pull("v1", 429, "a signature cannot be read now").await;
    assert_eq!(gated.statuses(&digest).await, ["UNCHECKED"]);

    let (cached, _) = world.upstream.put_image("a/b", "v1", b"layer");
    world.upstream.put(format!("/v2/a/b/referrers/{cached}"), MediaType::OCI_INDEX, &index(&[&signature.manifest]));
    let unrelated = format!("/v2/a/b/manifests/{}", sha256(&signature.manifest));
    world.upstream.put(unrelated, MediaType::OCI_MANIFEST, b"not the manifest");
    let reply = world.pull("/v2/quay/a/b/manifests/v1", &[]).await;
    assert!(reply.status == 429 && reply.text().contains("have not been fetched"), "{}", reply.text());
}
