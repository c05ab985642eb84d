//! Tests pushes with real clients. Each client pushes through one node, and another node must serve the image.

use std::{fs, process::Command};

use cluster_tests::{
    Client, Cluster, Content, Image, Upstream,
    clients::{Containerd, Docker, Tool, find, required, run},
};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{
    common::{MIB, manifest_path, pull},
    push,
};

struct PushFixture {
    cluster: Cluster,
    /// A mock registry from which clients pull the images that they then push.
    source_registry: Upstream,
    password: String,
}

impl PushFixture {
    /// Returns the image reference `127.0.0.1:PORT/own/NAME:v1` on `node`.
    fn reference(&self, node: usize, name: &str) -> String {
        format!("{}/own/{name}:v1", self.cluster.node(node).host())
    }

    /// Returns `USER:PASSWORD` for the `--creds` and `--user` flags.
    fn login(&self) -> String {
        format!("AWS:{}", self.password)
    }
}

/// All clients share one cluster, because starting a cluster takes longer than most of the pushes.
#[test]
fn images_pushed_by_real_clients_are_served_by_another_node() {
    let cluster = push::cluster();
    let password = cluster.node(0).run(&["login-password"]).trim().to_owned();
    let nodes = push::nodes(&cluster);
    let fixture = PushFixture { cluster, source_registry: Upstream::start(), password };
    docker(&fixture, &nodes[2]);
    podman(&fixture, &nodes[2]);
    buildah(&fixture, &nodes[2]);
    containerd(&fixture, &nodes[2]);
    skopeo(&fixture, &nodes[2]);
}

/// Asserts that `node` serves the pushed image with the expected id and intact blobs. Docker and podman compress layers
/// while pushing, so only the config's digest (the image id) is known in advance.
#[track_caller]
fn assert_image_served(node: &Client, name: &str, id: &str) {
    let repository = format!("own/{name}");
    let manifest = node.get(&manifest_path(&repository, "v1"));
    assert_eq!(manifest.status, 200, "{}", manifest.text());
    let manifest: Value = manifest.json();
    let digest = |descriptor: &Value| descriptor["digest"].as_str().expect("a digest").to_owned();
    assert_eq!(digest(&manifest["config"]).trim_start_matches("sha256:"), id.trim().trim_start_matches("sha256:"));
    for blob in [&manifest["config"]].into_iter().chain(manifest["layers"].as_array().expect("layers")) {
        let got = node.get(&format!("/v2/{repository}/blobs/{}", digest(blob)));
        assert_eq!((got.status, Content::from_bytes(got.body).digest()), (200, digest(blob).as_str()), "{name}");
    }
}

fn docker(fixture: &PushFixture, other: &Client) {
    let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") else { return };
    let layer = docker.folder().join("layer.tar");
    fs::write(&layer, Content::layer("data", 750, 3 * MIB).bytes()).unwrap();
    let (pushed, pulled) = (fixture.reference(0, "docker"), fixture.reference(1, "docker"));
    docker.run(&["import", &layer.display().to_string(), &pushed]);
    let id = |reference: &str| docker.run(&["image", "inspect", "--format", "{{.Id}}", reference]);
    let made = id(&pushed);
    let refused = docker.command(&["push", &pushed]).output().unwrap();
    assert!(!refused.status.success(), "docker pushed without a login");
    for node in 0..2 {
        let host = fixture.cluster.node(node).host();
        docker.run(&["login", "--username", "AWS", "--password", &fixture.password, host]);
    }
    docker.run(&["push", &pushed]);
    assert_image_served(other, "docker", &made);
    docker.run(&["rmi", "--force", &pushed]);
    docker.run(&["pull", "--quiet", &pulled]);
    assert_eq!(id(&pulled), made);
}

/// Runs podman or buildah, which share most of their options, with all state in a temporary folder.
struct ContainersTool {
    program: Tool,
    folder: TempDir,
}

impl ContainersTool {
    fn new(program: Tool) -> Self {
        let new = Self { program, folder: TempDir::new().unwrap() };
        let engine = format!(
            "[engine]\nevents_logger = \"file\"\ncgroup_manager = \"cgroupfs\"\ntmp_dir = \"{}\"\n",
            new.at("tmp")
        );
        fs::write(new.at("containers.conf"), engine).unwrap();
        fs::write(new.at("policy.json"), r#"{"default": [{"type": "insecureAcceptAnything"}]}"#).unwrap();
        fs::write(new.at("auth.json"), "{}").unwrap();
        new
    }

    fn at(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    fn run(&self, arguments: &[&str]) -> String {
        let mut command = Command::new(&self.program.0);
        command.env("CONTAINERS_CONF", self.at("containers.conf")).env("REGISTRY_AUTH_FILE", self.at("auth.json"));
        command.args(["--root", &self.at("root"), "--runroot", &self.at("run"), "--storage-driver", "vfs"]);
        run(command.args(arguments))
    }

    fn push(&self, fixture: &PushFixture, image: &str, to: &str) {
        let (policy, user) = (self.at("policy.json"), fixture.login());
        let secrets = ["--signature-policy", &policy, "--creds", &user];
        self.run(&[&["push", "--quiet", "--tls-verify=false"][..], &secrets, &[image, to]].concat());
    }
}

fn podman(fixture: &PushFixture, other: &Client) {
    let Some(podman) = required(find("podman"), "podman") else { return };
    let podman = ContainersTool::new(podman);
    fixture.source_registry.put("own/podman", "v1", &Image::oci(751, &[70_000, 100]));
    let source = format!("{}/own/podman:v1", fixture.source_registry.host());
    let policy = podman.at("policy.json");
    podman.run(&["pull", "--quiet", "--tls-verify=false", "--signature-policy", &policy, &source]);
    podman.push(fixture, &source, &fixture.reference(0, "podman"));
    assert_image_served(other, "podman", &podman.run(&["image", "inspect", "--format", "{{.Id}}", &source]));
}

/// Builds an image with buildah and pushes it.
fn buildah(fixture: &PushFixture, other: &Client) {
    let Some(buildah) = required(find("buildah"), "buildah") else { return };
    let buildah = ContainersTool::new(buildah);
    let (policy, layer) = (buildah.at("policy.json"), buildah.at("layer.tar"));
    fs::write(&layer, Content::layer("data", 758, 70_000).bytes()).unwrap();
    buildah.run(&["from", "--name", "made", "scratch"]);
    buildah.run(&["add", "--quiet", "made", &layer, "/"]);
    let id = buildah.run(&["commit", "--quiet", "--signature-policy", &policy, "made", "made:v1"]);
    buildah.push(fixture, "made:v1", &fixture.reference(0, "buildah"));
    assert_image_served(other, "buildah", &id);
}

fn containerd(fixture: &PushFixture, other: &Client) {
    let Some(containerd) = required(Containerd::start(), "containerd, as root") else { return };
    let image = Image::oci(752, &[70_000, 100]);
    fixture.source_registry.put("own/containerd", "v1", &image);
    let source = format!("{}/own/containerd:v1", fixture.source_registry.host());
    containerd.run(&["images", "pull", "--plain-http", "--snapshotter", "native", &source]);
    let pushed = fixture.reference(1, "containerd");
    containerd.run(&["images", "push", "--plain-http", "--user", &fixture.login(), &pushed, &source]);
    pull(other, "own/containerd", "v1", &image);

    // containerd asks for the tag with HEAD, both before it pulls and before it pushes.
    let blocked = format!("own/containerd@{}", image.digest());
    fixture.cluster.node(0).run(&["image", "block", &blocked, "--reason", "compromised"]);
    let mut fetch = containerd.command(&["content", "fetch", "--plain-http", "--user", &fixture.login(), &pushed]);
    assert!(!fetch.output().unwrap().status.success(), "containerd pulled a blocked image that it already had");
    let fixed = Image::oci(759, &[100]);
    fixture.source_registry.put("own/containerd", "v1", &fixed);
    containerd.run(&["content", "fetch", "--plain-http", &source]);
    containerd.run(&["images", "push", "--plain-http", "--user", &fixture.login(), &pushed, &source]);
    pull(other, "own/containerd", "v1", &fixed);
}

/// Copies multi-platform images and a signature with skopeo, and checks that they arrive byte for byte.
fn skopeo(fixture: &PushFixture, other: &Client) {
    let Some(skopeo) = required(find("skopeo"), "skopeo") else { return };
    let platforms = Image::index(vec![Image::oci(753, &[9000]), Image::oci_for("arm64", 754, &[9000])]);
    let list = Image::docker_list(vec![Image::docker(755, &[500]), Image::docker(756, &[500])]);
    let signature = Image::referrer(757, &platforms);
    for (name, tag, image) in [("skopeo", "v1", &platforms), ("list", "v1", &list), ("skopeo", "signature", &signature)]
    {
        let repository = format!("own/{name}");
        fixture.source_registry.put(&repository, tag, image);
        let from = format!("docker://{}/{repository}:{tag}", fixture.source_registry.host());
        let to = format!("docker://{}/{repository}:{tag}", fixture.cluster.node(1).host());
        let mut command = Command::new(&skopeo.0);
        command.args(["copy", "--all", "--preserve-digests", "--src-tls-verify=false", "--dest-tls-verify=false"]);
        run(command.args(["--dest-creds", &fixture.login(), &from, &to]));
        pull(other, &repository, tag, image);
    }
    let referrers = other.get(&format!("/v2/own/skopeo/referrers/{}", platforms.digest())).json();
    assert_eq!(referrers["manifests"][0]["digest"], signature.digest(), "{referrers}");
}
