//! The signatures of cached images, through outages, kills, lifecycle policies and exports.

use std::time::Duration;

use cluster_tests::{
    Content, Image, Upstream,
    aws::Aws,
    image::{OCI_INDEX, OCI_MANIFEST},
    upstream::{Fault, On, Times},
    wait_for,
};
use flotilla_base::{ByteLen, Timestamp};
use flotilla_oci::{Descriptor, MediaType};
use flotilla_signature::{NewKey, pem, sign};
use serde_json::{Value, json};

use crate::support::{
    cluster::{allowed_refetches, cluster_with_hub, holders},
    common::{APP, DOCKER_HUB, WAIT_TIMEOUT, client, create_rule, manifest_path, pull, server_with_hub},
    signatures::wait_for_signature_fetch,
};

const UPSTREAM: &str = "library/app";

fn now() -> Timestamp {
    Timestamp(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap())
}

fn new_key() -> NewKey {
    NewKey::generate("vendor", now(), Duration::from_hours(24)).unwrap()
}

fn describe(media_type: &str, content: &Content) -> Value {
    json!({"mediaType": media_type, "digest": content.digest(), "size": content.len()})
}

/// Signs an image at an upstream without a referrers API. Returns Notation's signature and cosign's bundle.
fn sign_at(hub: &Upstream, key: &NewKey, image: &Image) -> [Image; 2] {
    let (media_type, digest) = (MediaType(image.media_type.into()), image.digest().parse().unwrap());
    let subject = Descriptor { media_type, digest, size: ByteLen(image.manifest.len()) };
    let signatures = sign(&key.private_key, &key.certificates, &subject, now()).unwrap().map(|artifact| {
        let blobs = artifact.blobs.into_iter().map(|(_, bytes)| Content::from_bytes(bytes)).collect();
        Image::from_parts(OCI_MANIFEST, Content::from_bytes(artifact.manifest), blobs, vec![])
    });
    let entries = signatures.each_ref().map(|signature| describe(OCI_MANIFEST, &signature.manifest));
    let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).to_string();
    let index = Image::from_parts(OCI_INDEX, Content::from_bytes(index), vec![], signatures.to_vec());
    hub.put(UPSTREAM, &image.digest().replace(':', "-"), &index);
    signatures
}

/// Puts a manifest in the shape of a signature under cosign's tag for the image. Returns the tag and the manifest.
fn tag_at(hub: &Upstream, image: &Image) -> (String, Image) {
    let blobs = vec![Content::from_bytes("{ }"), Content::from_bytes(image.digest().to_owned())];
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": OCI_MANIFEST,
        "config": describe("application/vnd.oci.image.config.v1+json", &blobs[0]),
        "layers": [describe("application/vnd.dev.cosign.simplesigning.v1+json", &blobs[1])],
    });
    let signature = Image::from_parts(OCI_MANIFEST, Content::from_bytes(manifest.to_string()), blobs, vec![]);
    let tag = format!("{}.sig", image.digest().replace(':', "-"));
    hub.put(UPSTREAM, &tag, &signature);
    (tag, signature)
}

fn demand_signature(aws: &Aws, key: &NewKey) {
    let signatures = json!({"signers": [{"publicKey": pem::public_key_of(&key.certificates[0]).unwrap()}]});
    let gate = json!({"repositoryName": "docker-hub/", "severity": "NONE", "signatures": signatures});
    aws.flotilla("PutScanGate", &gate);
}

fn count_images(aws: &Aws, repository: &str) -> usize {
    aws.ecr("DescribeImages", &json!({"repositoryName": repository}))["imageDetails"].as_array().unwrap().len()
}

#[test]
#[ignore = "takes about five seconds; cluster-tests/run-slow runs it"]
fn signatures_are_fetched_once_and_outlive_the_upstream_and_the_node_that_fetched_them() {
    let (mut hub, key) = (Upstream::start(), new_key());
    let image = Image::index(vec![Image::oci(1, &[100]), Image::oci_for("arm64", 2, &[100])]);
    hub.put(UPSTREAM, "v1", &image);
    let (signatures, (tag, tagged)) = (sign_at(&hub, &key, &image), tag_at(&hub, &image));
    let mut cluster = cluster_with_hub(&hub, 3).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    let fetching = if cluster.leader(0) == 1 { 2 } else { 1 };
    pull(&cluster.client(fetching), APP, "v1", &image);
    wait_for_signature_fetch(cluster.node(fetching));
    pull(&cluster.client(0), APP, "v1", &image);
    let lookups = hub.requests().into_iter().filter(|request| request.path.contains("/referrers/")).count();
    assert!(lookups <= 1 + allowed_refetches(&cluster), "only the index is asked about: {:?}", hub.requests());
    for blob in signatures.iter().chain([&tagged]).flat_map(|signature| &signature.blobs) {
        assert!(holders(&cluster, blob).len() >= 2, "{}", blob.digest());
    }

    hub.off();
    demand_signature(&cluster.aws(0), &key);
    cluster.kill(fetching);
    for node in [0, 3 - fetching].map(|node| cluster.client(node)) {
        let referrers = || node.get(&format!("/v2/{APP}/referrers/{}", image.digest()));
        wait_for("the referrers", WAIT_TIMEOUT, || referrers().json()["manifests"].as_array().map(Vec::len) == Some(2));
        signatures.iter().for_each(|signature| pull(&node, APP, signature.digest(), signature));
        pull(&node, APP, &tag, &tagged);
        for reference in ["v1", image.children[1].digest()] {
            wait_for("the gated image", WAIT_TIMEOUT, || node.get(&manifest_path(APP, reference)).status == 200);
        }
    }
}

#[test]
fn an_interrupted_fetch_is_resumed_and_its_signatures_follow_their_image() {
    let (hub, key, image) = (Upstream::start(), new_key(), Image::oci(3, &[100]));
    hub.put_untagged(UPSTREAM, &image);
    let (signatures, (tag, tagged)) = (sign_at(&hub, &key, &image), tag_at(&hub, &image));
    let held = signatures[1].blobs.last().unwrap().digest();
    hub.fault(On::blob(held), Times::Always, Fault::HoldHead);
    let mut node = server_with_hub(&hub).start();
    pull(&client(&node), APP, image.digest(), &image);
    wait_for("the fetch to be under way", WAIT_TIMEOUT, || hub.blob_gets(held) > 0);
    node.kill();
    hub.heal();
    node.start_again();
    wait_for_signature_fetch(&node);
    let aws = Aws::root(&node);
    assert_eq!(count_images(&aws, APP), 4);

    let preview = |selection: Value| {
        let policy = json!({"rules": [{"rulePriority": 1, "selection": selection, "action": {"type": "expire"}}]});
        let input = json!({"repositoryName": APP, "lifecyclePolicyText": policy.to_string()});
        aws.ecr("StartLifecyclePolicyPreview", &input);
        let preview = aws.ecr("GetLifecyclePolicyPreview", &json!({"repositoryName": APP}));
        assert_eq!(preview["status"], "COMPLETE");
        preview["previewResults"].as_array().unwrap().len()
    };
    let keep_one = |status: &str| json!({"tagStatus": status, "countType": "imageCountMoreThan", "countNumber": 1});
    assert_eq!([preview(keep_one("any")), preview(keep_one("untagged"))], [0, 0]);
    hub.put(UPSTREAM, "newer", &Image::oci(4, &[100]));
    assert_eq!(client(&node).get(&manifest_path(APP, "newer")).status, 200);
    let mut tagged_only = keep_one("tagged");
    tagged_only["tagPatternList"] = json!(["*"]);
    assert_eq!([preview(tagged_only), preview(keep_one("any"))], [0, 4]);

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("images.tar").display().to_string();
    node.run(&["image", "export", &format!("{APP}@{}", image.digest()), "-o", &file]);
    aws.ecr("CreateRepository", &json!({"repositoryName": "team/app"}));
    node.run(&["image", "import", &file, "--to", "team/app:v1"]);
    let imported = aws.ecr("DescribeImages", &json!({"repositoryName": "team/app", "imageIds": [{"imageTag": tag}]}));
    assert_eq!(
        (&imported["imageDetails"][0]["imageDigest"], count_images(&aws, "team/app")),
        (&tagged.digest().into(), 5)
    );

    // The export has also pulled the upstream's index of referrers, which keeps the signatures that it lists.
    aws.ecr("BatchDeleteImage", &json!({"repositoryName": APP, "imageIds": [{"imageTag": image.attachment_tag("")}]}));

    aws.ecr("BatchDeleteImage", &json!({"repositoryName": APP, "imageIds": [{"imageDigest": image.digest()}]}));
    assert_eq!(count_images(&aws, APP), 1);
}

#[test]
fn a_gate_tells_an_unsigned_image_from_one_whose_upstream_cannot_be_asked() {
    let (hub, key, image) = (Upstream::start(), new_key(), Image::oci(5, &[100]));
    hub.put(UPSTREAM, "v1", &image);
    let cluster = cluster_with_hub(&hub, 1).config("[pull]\nnegative_seconds = 0").start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    cluster.node(0).run(&["rule", "set", "docker-hub", "--prefetch", "none"]);
    let get = || cluster.client(0).get(&manifest_path(APP, "v1"));
    assert_eq!(get().status, 200);
    demand_signature(&cluster.aws(0), &key);
    assert_eq!(hub.requests().len(), 1, "a rule without prefetching must not look for signatures by itself");

    let refuse_lookups = || hub.fault(On::referrers(), Times::Always, Fault::status(403));
    refuse_lookups();
    assert_eq!(get().status, 429, "{}", get().text());
    hub.heal();
    assert_eq!(get().status, 403, "{}", get().text());
    refuse_lookups();
    assert_eq!(get().status, 403, "the earlier answer must count: {}", get().text());
    hub.heal();
    sign_at(&hub, &key, &image);
    wait_for("the later signature to be found", WAIT_TIMEOUT, || get().status == 200);
}
