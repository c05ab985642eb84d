//! Signs and gates images on three nodes, with the `aws` CLI, docker and cosign.

use std::fs;

use cluster_tests::{
    Image,
    clients::{Cosign, Docker, Python, Registry, required, run},
    cluster::Builder,
    wait_for,
};
use serde_json::json;
use tempfile::TempDir;

use crate::support::{
    cluster::change_and_wait,
    common::{DOCKER_HUB, WAIT_TIMEOUT, create_rule},
    push,
};

const UNSIGNED: &str = "no signature";
const UNTRUSTED: &str = "not trust";

#[track_caller]
fn assert_refused(docker: &Docker, image: &str, reason: &str) {
    let output = docker.command(&["pull", image]).output().unwrap();
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
}

#[test]
fn docker_pulls_only_what_a_trusted_signer_has_signed_even_while_the_upstream_is_down() {
    let Some(python) = required(Python::find(), "the aws CLI") else { return };
    let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") else { return };
    let Some(vendor) = required(Cosign::with_new_key(), "cosign") else { return };
    let Some(registry) = required(Registry::find(), "docker-registry") else { return };
    let (stranger, hub) = (Cosign::with_new_key().unwrap(), Registry::start(&registry));
    let mut cluster = Builder::new(crate::FLOTILLA, 3).upstream_url(DOCKER_HUB, &hub.url()).start();
    let [first, second, third] = [0, 1, 2].map(|node| cluster.node(node).host().to_owned());
    let root = cluster.aws(0);
    create_rule(&root, "docker-hub", DOCKER_HUB);

    // The upstream's images are cached before a gate exists, and no client asks for their signatures.
    let index = Image::index(vec![Image::oci(1, &[1000]), Image::oci_for("arm64", 2, &[1000])]);
    let [by_tag, unsigned, foreign] = [3, 4, 5].map(|seed| Image::oci(seed, &[1000]));
    let cached = [("bundle", &index), ("tag", &by_tag), ("unsigned", &unsigned), ("foreign", &foreign)];
    for (tag, image) in cached {
        hub.push("vendor/app", tag, image);
    }
    let at_hub = |image: &Image| [format!("{}/vendor/app@{}", hub.host(), image.digest())];
    vendor.sign_as_referrer(&at_hub(&index));
    vendor.sign_as_tag(&at_hub(&by_tag));
    stranger.sign_as_referrer(&at_hub(&foreign));
    for (tag, _) in cached {
        docker.run(&["pull", "--quiet", &format!("{first}/docker-hub/vendor/app:{tag}")]);
    }

    let aws = |line: &str| run(&mut python.aws(cluster.node(0), &line.split(' ').collect::<Vec<_>>()));
    let platform = "--platform-id Notation-OCI-SHA384-ECDSA";
    let arn = aws(&format!("signer put-signing-profile --profile-name release {platform} --query arn --output text"));
    let filters = json!([{"filter": "team/app", "filterType": "WILDCARD_MATCH"}]);
    let rules = json!({"rules": [{"signingProfileArn": arn.trim(), "repositoryFilters": filters}]});
    aws(&format!("ecr put-signing-configuration --signing-configuration {rules}"));
    for name in ["team/app", "team/other"] {
        root.ecr("CreateRepository", &json!({"repositoryName": name}));
    }
    change_and_wait(&cluster, 0, |_| {
        cluster.node(0).run(&["repository", "gate", "team/", "--signed-by-profile", "release"])
    });
    let app = format!("{second}/team/app:v1");
    docker.run(&["login", "--username", &root.access_key_id, "--password", &root.secret, &second]);
    docker.run(&["tag", &format!("{first}/docker-hub/vendor/app:unsigned"), &app]);
    docker.run(&["push", &app]);
    // This pull may arrive before the signature, and then waits for it.
    docker.run(&["pull", "--quiet", &app]);
    wait_for("the signing to complete", WAIT_TIMEOUT, || {
        let status = aws("ecr describe-image-signing-status --repository-name team/app --image-id imageTag=v1");
        assert!(!status.contains("FAILED"), "{status}");
        status.contains("COMPLETE")
    });
    let folder = TempDir::new().unwrap();
    let key = folder.path().join("release.pub");
    fs::write(&key, cluster.node(0).run(&["signing", "export", "release"])).unwrap();
    stranger.log_in(&second, &root.access_key_id, &root.secret);
    run(&mut stranger.verify_with(&key, &app));
    assert!(!stranger.verify(&app).output().unwrap().status.success(), "another key must not verify the image");

    let other = format!("{second}/team/other:v1");
    push::image(&push::root(&cluster, 1), "team/other", "v1", &foreign);
    assert_refused(&docker, &other, UNSIGNED);
    stranger.sign_as_referrer(std::slice::from_ref(&other));
    assert_refused(&docker, &other, UNTRUSTED);

    for image in [&index, &by_tag, &foreign] {
        let input = json!({"repositoryName": "docker-hub/vendor/app", "imageDigest": image.digest()});
        wait_for("the signature to be cached", WAIT_TIMEOUT, || {
            root.flotilla("DescribeImageSignatures", &input)["signatures"][0]["status"] == "UNTRUSTED"
        });
    }
    drop(hub);
    let vendor_key = vendor.public_key();
    let gate = ["repository", "gate", "docker-hub/", "--signed-by-key", vendor_key.to_str().unwrap()];
    change_and_wait(&cluster, 0, |_| cluster.node(0).run(&gate));
    cluster.kill(0);
    let cached = |tag: &str| format!("{third}/docker-hub/vendor/app:{tag}");
    for tag in ["bundle", "tag"] {
        wait_for("the pull to succeed", WAIT_TIMEOUT, || {
            docker.command(&["pull", &cached(tag)]).output().unwrap().status.success()
        });
        run(&mut vendor.verify(&cached(tag)));
    }
    assert_refused(&docker, &cached("unsigned"), UNSIGNED);
    assert_refused(&docker, &cached("foreign"), UNTRUSTED);
}
