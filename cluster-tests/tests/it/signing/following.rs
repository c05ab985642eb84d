//! Managed signatures follow their image into an archive file, to a remote and to another region.

use cluster_tests::{Image, Relay, cluster::Builder, wait_for};
use serde_json::{Value, json};

use crate::{
    registries::sending::fixture::{FIRST, SECOND, Site, rule},
    support::{
        cluster::assert_served,
        common::{WAIT_TIMEOUT, manifest_path, pull},
        push,
    },
};

const APP: &str = "team/app";

fn gate(scope: &str, signer: &Value) -> Value {
    json!({"repositoryName": scope, "severity": "NONE", "signatures": {"signers": [signer]}})
}

#[test]
fn another_cluster_trusts_a_sent_or_imported_image_and_loses_the_signatures_with_it() {
    let relay = Relay::start();
    let (first, second) = (Site::start(FIRST, 1, &[("second", relay.url())]), Site::start(SECOND, 1, &[]));
    relay.open(second.host());
    first.add_remote("second", SECOND, &second.admit(FIRST, &["ecr:BatchDeleteImage"]));
    first.set_rules(&[rule(SECOND, true)]);
    first.aws().sign_pushes(&first.aws().create_signing_profile("release"), &["team/*"]);
    let exported = first.aws().flotilla("ExportSigningProfile", &json!({"profileName": "release"}));
    second.aws().flotilla("PutScanGate", &gate("ROOT", &json!({"publicKey": exported["publicKey"]})));
    let image = Image::oci(1, &[100]);
    first.push(APP, "v1", &image);
    first.wait_for_status(APP, "v1", "COMPLETE");
    pull(&second.client(), APP, "v1", &image);

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("images.tar").display().to_string();
    first.cluster.node(0).run(&["image", "export", "team/app:v1", "-o", &file]);
    second.cluster.node(0).run(&["image", "import", &file, "--to", "carried/app"]);
    pull(&second.client(), "carried/app", "v1", &image);
    second.push("unsigned/app", "v1", &image);
    assert_eq!(second.client().get(&manifest_path("unsigned/app", "v1")).status, 403);

    let count = |site: &Site| {
        site.aws().ecr("ListImages", &json!({"repositoryName": APP}))["imageIds"].as_array().map_or(0, Vec::len)
    };
    assert_eq!((count(&first), count(&second)), (3, 3));
    first.delete(APP, image.digest());
    first.wait_until_sent();
    assert_eq!((count(&first), count(&second)), (0, 0));
}

#[test]
fn another_region_serves_a_gated_image_after_the_first_is_lost() {
    let mut cluster = Builder::new(crate::FLOTILLA, 3).regions(&["us-east-1", "eu-west-1"]).start();
    let (aws, image) = (cluster.aws(0), Image::oci(2, &[100]));
    aws.ecr("CreateRepository", &json!({"repositoryName": APP}));
    let rules = json!([{"destinations": [{"region": "eu-west-1", "registryId": FIRST}]}]);
    aws.ecr("PutReplicationConfiguration", &json!({"replicationConfiguration": {"rules": rules}}));
    aws.sign_pushes(&aws.create_signing_profile("release"), &["team/*"]);
    aws.flotilla("PutScanGate", &gate("team/", &json!({"profileName": "release"})));
    push::image(&push::root(&cluster, 0), APP, "v1", &image);
    let (input, far) = (json!({"repositoryName": APP, "imageId": {"imageTag": "v1"}}), cluster.aws(1));
    wait_for("the image to be replicated", WAIT_TIMEOUT, || {
        let replication = far.try_ecr("DescribeImageReplicationStatus", &input).unwrap_or_default();
        replication["replicationStatuses"][0]["status"] == "COMPLETE"
    });
    let reader = push::root(&cluster, 1);
    cluster.in_region("us-east-1").into_iter().for_each(|node| cluster.kill(node));
    assert_served(&reader, APP, "v1", &image);
}
