//! Gates: the ways to an image, and images that no scan has checked.

use base64::{Engine, engine::general_purpose::STANDARD};
use cluster_tests::{
    Content, Image,
    clients::{Containerd, Cosign, Docker, required, run},
    scanning::images::{self, NEW_GLIBC},
    upstream::{Fault, On, Times},
    wait_for,
};
use serde_json::json;

use super::fixture::Fixture;
use crate::support::{
    common::{APP, DOCKER_HUB, WAIT_TIMEOUT, client, create_rule, manifest_path},
    push,
};

const SHORT_NAME: &str = "docker-hub/app";
const REFUSAL: &str = "vulnerabilities of severity HIGH or higher: CVE-2023-4911";

fn clean(seed: u64) -> Image {
    Image::of_layers(seed, vec![images::debian("12.1", &[NEW_GLIBC])])
}

/// Asserts the answer to an anonymous request for a manifest.
#[track_caller]
pub(super) fn assert_pull(fixture: &Fixture, repository: &str, reference: &str, status: u16, text: &str) {
    let answer = client(fixture.cluster.node(0)).get(&manifest_path(repository, reference));
    assert!(answer.status == status && answer.text().contains(text), "{}: {}", answer.status, answer.text());
}

#[test]
fn a_gate_on_a_prefix_refuses_the_first_pull_serves_a_clean_image_and_lets_the_fix_be_pushed_and_signed() {
    let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") else { return };
    let Some(cosign) = required(Cosign::with_new_key(), "cosign") else { return };
    let Some(mut fixture) = Fixture::start(3, "") else { return };
    let vulnerable = images::with_old_glibc(1);
    let index = Image::index(vec![vulnerable.clone(), Image::oci_for("s390x", 2, &[10])]);
    fixture.hub.put("library/app", "latest", &index);
    fixture.hub.put("library/clean", "latest", &clean(3));
    fixture.must("repository gate docker-hub/ --severity high");
    fixture.must("rule set docker-hub --mirror");

    let host = fixture.cluster.node(1).host().to_owned();
    for name in [APP, SHORT_NAME, &format!("{APP}@{}", vulnerable.digest())] {
        // On a busy machine the scan outlasts the gate's wait, and docker does not try again by itself.
        wait_for("the gate's verdict", WAIT_TIMEOUT, || {
            let output = docker.command(&["pull", &format!("{host}/{name}")]).output().unwrap();
            let says = |text| String::from_utf8_lossy(&output.stderr).contains(text);
            assert!(!output.status.success() && (says(REFUSAL) || says("The scan has not ended yet")), "{output:?}");
            says(REFUSAL)
        });
    }
    for name in ["app", "library/app"] {
        assert_pull(&fixture, name, "latest?ns=docker.io", 403, "(gate 'docker-hub/')");
    }
    assert!(fixture.run(&format!("explain {APP}")).1.contains(REFUSAL));
    assert_eq!(fixture.run(&format!("image scan {APP} --fail-on high")).0, 1);
    let got = fixture.aws().ecr("BatchGetImage", &json!({"repositoryName": APP, "imageIds": [{"imageTag": "latest"}]}));
    assert_eq!(got["failures"][0]["failureCode"], "ImageInaccessible", "{got}");
    let (served, fixed) = (format!("{host}/docker-hub/library/clean"), format!("{host}/{APP}:latest"));
    docker.run(&["pull", "--quiet", &served]);

    fixture.must("rule set docker-hub --allow-push");
    let login = STANDARD.decode(&push::authorization(&fixture.aws())["Basic ".len()..]).unwrap();
    let (user, password) = str::from_utf8(&login).unwrap().split_once(':').unwrap();
    docker.run(&["login", "--username", user, "--password", password, &host]);
    cosign.log_in(&host, user, password);
    docker.run(&["tag", &served, &fixed]);
    docker.run(&["push", &fixed]);
    cosign.sign_as_tag(std::slice::from_ref(&fixed));
    cosign.sign_as_referrer(std::slice::from_ref(&fixed));
    run(&mut cosign.verify(&fixed));
    docker.run(&["pull", "--quiet", &fixed]);

    fixture.hub.off();
    fixture.cluster.kill(1);
    fixture.cluster.kill(2);
    assert_pull(&fixture, "docker-hub/clean", "latest", 200, "");
    assert_pull(&fixture, SHORT_NAME, vulnerable.digest(), 403, "vulnerabilities");
}

#[test]
fn a_gate_on_a_repository_scans_its_images_and_holds_for_its_short_name_and_after_a_deletion() {
    let Some(fixture) = Fixture::start(1, "") else { return };
    let image = images::with_old_glibc(1);
    fixture.hub.put("library/app", "latest", &image);
    assert_pull(&fixture, APP, "latest", 200, "");
    create_rule(&fixture.aws(), "second", DOCKER_HUB);
    let said = fixture.must(&format!("repository gate {APP} --severity high"));
    wait_for("the gate to cause the scan", WAIT_TIMEOUT, || fixture.run(&format!("explain {APP}")).1.contains(REFUSAL));
    assert!(said.contains("The cache rule 'second' also pulls from"), "{said}");
    assert_pull(&fixture, SHORT_NAME, "latest", 403, REFUSAL);
    for name in [SHORT_NAME, APP] {
        fixture.must(&format!("image delete {name}@{}", image.digest()));
    }
    assert_pull(&fixture, APP, "latest", 403, REFUSAL);
    fixture.must(&format!("repository delete {APP} --force"));
    assert_pull(&fixture, SHORT_NAME, "latest", 403, REFUSAL);

    fixture.hub.put("library/app", "new", &images::with_old_glibc(2));
    fixture.hub.fault(On::blobs(), Times::Always, Fault::HoldHead);
    assert_pull(&fixture, APP, "new", 200, "");
    assert!(fixture.run("repository gate docker-hub --severity high").1.contains("does not exist"));
}

#[test]
fn an_unchecked_image_is_refused_and_containerd_outlasts_a_slow_scan() {
    let Some(containerd) = required(Containerd::start(), "containerd, as root") else { return };
    let Some(fixture) = Fixture::start(1, "") else { return };
    fixture.must("repository gate ROOT --severity high");
    let scratch = Image::docker(1, &[100]);
    fixture.push("team/scratch", &scratch);
    fixture.push("team/mixed", &Image::index(vec![scratch.clone(), clean(2)]));
    assert_pull(&fixture, "team/scratch", "latest", 403, "refuses unchecked images: UnsupportedImageError");
    fixture.must("repository gate ROOT --accept unsupported --in team/scratch");
    assert_pull(&fixture, "team/scratch", "latest", 200, "");
    for (reference, status) in [(scratch.digest(), 403), (clean(2).digest(), 200), ("latest", 200)] {
        assert_pull(&fixture, "team/mixed", reference, status, "");
    }
    assert!(fixture.run("explain team/mixed").1.contains(&format!("the index's image {}", scratch.digest())));
    fixture.push("team/artifact", &Image::artifact(3));
    assert_pull(&fixture, "team/artifact", "latest", 200, "");
    fixture.push("team/garbage", &Image::of_layers(4, vec![Content::from_bytes("no tar file")]));
    assert_pull(&fixture, "team/garbage", "latest", 429, "Trivy failed");
    fixture.push("team/single", &Image::index(vec![scratch]));
    assert_pull(&fixture, "team/single", "latest", 403, "refuses unchecked images");
    let image = images::with_old_glibc(5).with_layer_urls();
    let manifest =
        String::from_utf8_lossy(&image.manifest.bytes()).replace("vnd.oci.image.config.v1+json", "octet-stream");
    fixture
        .push("team/hidden", &Image::from_parts(image.media_type, Content::from_bytes(manifest), image.blobs, vec![]));
    assert_pull(&fixture, "team/hidden", "latest", 403, "cannot be scanned");

    // The node of a drill cannot scan, which must not make the backup look incomplete.
    let scratch = tempfile::tempdir().unwrap();
    assert!(fixture.must(&format!("dr drill --scratch {}", scratch.path().display())).contains("withheld"));

    let postponed = || fixture.cluster.sum("flotilla_gate_objections_total", &[r#"result="postponed""#]);
    let (before, reference) = (postponed(), format!("{}/{APP}:latest", fixture.cluster.node(0).host()));
    fixture.hub.put("library/app", "latest", &clean(6));
    fixture.hub.fault(On::blobs().by("GET"), Times::Always, Fault::HoldBody);
    std::thread::scope(|scope| {
        scope.spawn(|| containerd.run(&["content", "fetch", "--plain-http", &reference]));
        wait_for("the pull to get 429", WAIT_TIMEOUT, || postponed() > before);
        fixture.hub.heal();
    });
}
