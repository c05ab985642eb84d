//! Builds the container image with a real dockerd, and runs single nodes from it.

use std::{fs, path::Path, process::Command};

use cluster_tests::{
    Image,
    clients::{Trivy, required, run},
    container::{BUILD, DockerHost, IMAGE},
    scanning::{Advisories, DATABASE_NAME, images},
    wait_for,
};
use serde_json::{Value, json};

use crate::support::common::WAIT_TIMEOUT;

const CONFINED: &str = "--read-only --cap-drop ALL --security-opt no-new-privileges";

pub fn docker_host() -> Option<DockerHost> {
    required(DockerHost::start(Path::new(crate::FLOTILLA)), "docker with dockerd, Compose and buildx, as root")
}

fn wait_until_healthy(host: &DockerHost, container: &str) {
    wait_for("the health check to pass", WAIT_TIMEOUT, || {
        let state =
            host.sh(&format!("docker inspect -f '{{{{.State.Status}}}} {{{{.State.Health.Status}}}}' {container}"));
        assert!(state.starts_with("running"), "{state}");
        state == "running healthy"
    });
}

#[test]
fn the_builder_gets_a_complete_workspace_and_the_commit() {
    let Some(host) = docker_host() else { return };
    host.sh("mkdir -p cluster-tests/browser/node_modules");
    host.sh(&format!("{BUILD} --target source --build-arg FLOTILLA_COMMIT=0123abc -t source"));
    let call = host.sh("docker run --rm --entrypoint cat source /cargo-call");
    assert_eq!(
        call,
        "FLOTILLA_COMMIT=0123abc cargo build --release --locked -p flotilla --config deploy/fast-build.toml"
    );
    let licenses = host.sh("docker run --rm --entrypoint cat source /THIRD-PARTY-LICENSES");
    assert!(licenses.contains("== example v1.0.0: MIT") && licenses.ends_with("An example licence."), "{licenses}");

    host.sh("docker cp $(docker create source):/src ../src; diff -r node ../src/node");
    assert_eq!(
        host.sh("cd ../src; echo * cluster-tests/b*"),
        "Cargo.lock Cargo.toml cluster-tests deploy node cluster-tests/b*"
    );
    // This fails if the settings or a member of the workspace are missing, or if the lock file does not fit.
    let resolve =
        ["tree", "--locked", "--offline", "--depth=0", "--package=flotilla", "--config=deploy/fast-build.toml"];
    let package = run(Command::new(env!("CARGO")).args(resolve).current_dir(host.checkout().join("../src")));
    assert!(package.starts_with(concat!("flotilla v", env!("CARGO_PKG_VERSION"))), "{package}");
}

#[test]
fn the_image_of_a_prebuilt_binary_serves_unprivileged_and_with_a_read_only_root() {
    let Some(host) = docker_host() else { return };
    host.sh("echo notices >deploy/container/THIRD-PARTY-LICENSES");
    // A file loses its mode on the way through a CI system's artifacts.
    run(host.command(r#"strip -o deploy/container/flotilla "$1"; chmod 600 deploy/container/*"#).arg(crate::FLOTILLA));
    host.sh("docker rmi stand-in/builder");
    host.sh(&format!("{BUILD} --build-arg BINARY=prebuilt --build-arg FLOTILLA_COMMIT=0123abc -t {IMAGE}"));
    let labels = host.sh(&format!("docker inspect -f '{{{{json .Config.Labels}}}}' {IMAGE}"));
    let labels: Value = serde_json::from_str(&labels).unwrap();
    assert_eq!(labels["org.opencontainers.image.version"], json!(env!("CARGO_PKG_VERSION")));
    assert_eq!(labels["org.opencontainers.image.revision"], json!("0123abc"));

    let run_node = format!("docker run {CONFINED} -v data:/var/lib/flotilla");
    let without_cluster = host.command(&format!("{run_node} {IMAGE}")).output().unwrap();
    assert!(String::from_utf8_lossy(&without_cluster.stderr).contains("contains no cluster"), "{without_cluster:?}");
    host.sh(&format!("{run_node} {IMAGE} cluster init"));
    host.sh(&format!("{run_node} -d --name node -p 127.0.0.1:8443:5000 --health-interval 2s {IMAGE}"));
    wait_until_healthy(&host, "node");
    assert_eq!(
        host.sh("docker exec node /bin/sh -c id"),
        "uid=10001(flotilla) gid=10001(flotilla) groups=10001(flotilla)"
    );
    assert!(!host.succeeds("docker exec node /bin/sh -c 'command -v trivy'"));
    assert_eq!(host.sh("docker exec node cat /usr/share/doc/flotilla/THIRD-PARTY-LICENSES"), "notices");
    // Clients are sent to the published port for their tokens, and not to the container's address.
    let challenge = host.sh("curl -si http://127.0.0.1:8443/v2/");
    assert!(challenge.contains(r#"realm="http://127.0.0.1:8443/"#), "{challenge}");
}

#[test]
fn the_quick_start_of_the_trivy_variant_caches_and_scans_an_image_and_survives_a_restart() {
    let Some(trivy) = required(Trivy::find(), "trivy") else { return };
    let Some(host) = docker_host() else { return };
    host.add_stand_in("trivy", "stand-in/trivy", trivy.path());
    host.sh(&format!("{BUILD} --target trivy -t {IMAGE}-trivy"));
    let (upstream, variables) = host.upstream();
    upstream.put("library/debian", "12", &images::with_old_glibc(1));
    let other_layer = images::debian("12.2", &[images::OLD_GLIBC]);
    upstream.put("library/encrypted", "12", &Image::of_layers(2, vec![other_layer]));
    upstream.put(DATABASE_NAME, "2", &Advisories::common().artifact(20));
    fs::write(host.checkout().join("node.env"), variables + "FLOTILLA_HTTP_DRAIN_DELAY_SECONDS=0\n").unwrap();
    // A start without the script fails, and leaves files but no cluster in the volume.
    let options = format!("{CONFINED} --shm-size 2g -v data:/var/lib/flotilla");
    assert!(!host.succeeds(&format!("docker run {options} {IMAGE}-trivy")));
    host.sh(&format!(
        "docker run -d --name node {options} --env-file node.env -p 127.0.0.1:5000:5000 --health-interval 2s \
         --entrypoint flotilla-quickstart {IMAGE}-trivy"
    ));
    wait_for("the rules", WAIT_TIMEOUT, || host.sh("docker logs node 2>&1").contains("the node is set up"));
    let pull_and_scan = |name: &str| {
        host.sh(&format!("docker pull 127.0.0.1:5000/docker-hub/library/{name}:12"));
        let findings =
            host.sh(&format!("docker exec node flotilla admin image scan docker-hub/library/{name}:12 --wait"));
        assert!(findings.contains("CVE-2023-4911"), "{findings}");
    };
    pull_and_scan("debian");
    // Mode 2 is a filter, which is Docker's default profile here.
    assert_eq!(host.sh("docker exec node grep Seccomp: /proc/1/status"), "Seccomp:\t2");

    host.sh("docker stop -t 60 node");
    assert_eq!(host.sh("docker inspect -f '{{.State.ExitCode}}' node"), "0");
    host.sh("docker start node");
    wait_until_healthy(&host, "node");
    // The files of an encrypted image's scan go to /dev/shm instead of the volume.
    host.sh("docker exec node flotilla admin template create docker-hub --encryption KMS");
    pull_and_scan("encrypted");
}

#[test]
fn the_dockerfile_pins_the_versions_that_the_tests_use() {
    let read = |file: &str| fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap();
    let (dockerfile, installer) = (read("../deploy/container/Dockerfile"), read("install-tools"));
    assert!(dockerfile.contains(concat!("/rust:", env!("CARGO_PKG_RUST_VERSION"), "-")));
    let (_, trivy) = installer.split_once("trivy=").unwrap();
    let version: String = trivy.chars().take_while(|c| c.is_ascii_digit() || *c == '.').collect();
    assert!(dockerfile.contains(&format!("/trivy:{version}.")), "the tests use Trivy {version}");
}
