//! The clients that people push with, each through one node; another node serves what came.

use std::{fs, process::Command};

use cluster_tests::{
    Client, Cluster, Content, Image, Upstream,
    clients::{Containerd, Docker, Tool, find, required, run, wished},
};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{
    common::{MIB, manifest_path, pull},
    push,
};

struct Fleet {
    cluster: Cluster,
    /// What clients get their images from. They make none themselves.
    elsewhere: Upstream,
    password: String,
}

impl Fleet {
    /// `127.0.0.1:PORT/own/NAME:v1`
    fn reference(&self, node: usize, name: &str) -> String {
        format!("{}/own/{name}:v1", self.cluster.node(node).host())
    }

    /// For `--creds` and `--user`.
    fn login(&self) -> String {
        format!("AWS:{}", self.password)
    }
}

/// One cluster for all clients: to start one takes longer than most of them.
#[test]
fn what_every_client_pushes_through_one_node_another_one_serves() {
    let cluster = push::cluster();
    let password = cluster.node(0).run(&["login-password"]).trim().to_owned();
    let nodes = push::nodes(&cluster);
    let fleet = Fleet { cluster, elsewhere: Upstream::start(), password };
    docker(&fleet, &nodes[2]);
    podman(&fleet, &nodes[2]);
    buildah(&fleet, &nodes[2]);
    containerd(&fleet, &nodes[2]);
    skopeo(&fleet, &nodes[2]);
}

/// Docker and podman compress layers as they push: the image's config alone stays what it was. Its digest is what they call
/// the image's id.
#[track_caller]
fn whole(node: &Client, name: &str, id: &str) {
    let repository = format!("own/{name}");
    let manifest = node.get(&manifest_path(&repository, "v1"));
    assert_eq!(manifest.status, 200, "{}", manifest.text());
    let manifest: Value = manifest.json();
    let digest = |descriptor: &Value| descriptor["digest"].as_str().expect("a digest").to_owned();
    assert_eq!(digest(&manifest["config"]).trim_start_matches("sha256:"), id.trim().trim_start_matches("sha256:"));
    for blob in [&manifest["config"]].into_iter().chain(manifest["layers"].as_array().expect("layers")) {
        let got = node.get(&format!("/v2/{repository}/blobs/{}", digest(blob)));
        assert_eq!((got.status, Content::held(got.body).digest()), (200, digest(blob).as_str()), "{name}");
    }
}

fn docker(fleet: &Fleet, other: &Client) {
    let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") else { return };
    let layer = docker.folder().join("layer.tar");
    fs::write(&layer, Content::layer("data", 750, 3 * MIB).bytes()).unwrap();
    let (pushed, pulled) = (fleet.reference(0, "docker"), fleet.reference(1, "docker"));
    docker.run(&["import", &layer.display().to_string(), &pushed]);
    let id = |reference: &str| docker.run(&["image", "inspect", "--format", "{{.Id}}", reference]);
    let made = id(&pushed);
    let refused = docker.command(&["push", &pushed]).output().unwrap();
    assert!(!refused.status.success(), "docker pushed without a login");
    for node in 0..2 {
        let host = fleet.cluster.node(node).host();
        docker.run(&["login", "--username", "AWS", "--password", &fleet.password, host]);
    }
    docker.run(&["push", &pushed]);
    whole(other, "docker", &made);
    docker.run(&["rmi", "--force", &pushed]);
    docker.run(&["pull", "--quiet", &pulled]);
    assert_eq!(id(&pulled), made);
}

/// podman or buildah, which have most of their code and options in common, with a folder of its own for everything.
struct Containers {
    program: Tool,
    folder: TempDir,
}

impl Containers {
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

    fn push(&self, fleet: &Fleet, image: &str, to: &str) {
        let (policy, user) = (self.at("policy.json"), fleet.login());
        let secrets = ["--signature-policy", &policy, "--creds", &user];
        self.run(&[&["push", "--quiet", "--tls-verify=false"][..], &secrets, &[image, to]].concat());
    }
}

fn podman(fleet: &Fleet, other: &Client) {
    let Some(podman) = required(find("podman"), "podman") else { return };
    let podman = Containers::new(podman);
    fleet.elsewhere.put("own/podman", "v1", &Image::oci(751, &[70_000, 100]));
    let source = format!("{}/own/podman:v1", fleet.elsewhere.host());
    let policy = podman.at("policy.json");
    podman.run(&["pull", "--quiet", "--tls-verify=false", "--signature-policy", &policy, &source]);
    podman.push(fleet, &source, &fleet.reference(0, "podman"));
    whole(other, "podman", &podman.run(&["image", "inspect", "--format", "{{.Id}}", &source]));
}

/// An image that it has made.
fn buildah(fleet: &Fleet, other: &Client) {
    let Some(buildah) = wished(find("buildah"), "buildah") else { return };
    let buildah = Containers::new(buildah);
    let (policy, layer) = (buildah.at("policy.json"), buildah.at("layer.tar"));
    fs::write(&layer, Content::layer("data", 758, 70_000).bytes()).unwrap();
    buildah.run(&["from", "--name", "made", "scratch"]);
    buildah.run(&["add", "--quiet", "made", &layer, "/"]);
    let id = buildah.run(&["commit", "--quiet", "--signature-policy", &policy, "made", "made:v1"]);
    buildah.push(fleet, "made:v1", &fleet.reference(0, "buildah"));
    whole(other, "buildah", &id);
}

fn containerd(fleet: &Fleet, other: &Client) {
    let Some(containerd) = required(Containerd::start(), "containerd, as root") else { return };
    let image = Image::oci(752, &[70_000, 100]);
    fleet.elsewhere.put("own/containerd", "v1", &image);
    let source = format!("{}/own/containerd:v1", fleet.elsewhere.host());
    containerd.run(&["images", "pull", "--plain-http", "--snapshotter", "native", &source]);
    let pushed = fleet.reference(1, "containerd");
    containerd.run(&["images", "push", "--plain-http", "--user", &fleet.login(), &pushed, &source]);
    pull(other, "own/containerd", "v1", &image);
}

/// Byte for byte, with all platforms, and the signature beside them.
fn skopeo(fleet: &Fleet, other: &Client) {
    let Some(skopeo) = required(find("skopeo"), "skopeo") else { return };
    let platforms = Image::index(vec![Image::oci(753, &[9000]), Image::oci_for("arm64", 754, &[9000])]);
    let list = Image::docker_list(vec![Image::docker(755, &[500]), Image::docker(756, &[500])]);
    let signature = Image::referrer(757, &platforms);
    for (name, tag, image) in [("skopeo", "v1", &platforms), ("list", "v1", &list), ("skopeo", "signature", &signature)]
    {
        let repository = format!("own/{name}");
        fleet.elsewhere.put(&repository, tag, image);
        let from = format!("docker://{}/{repository}:{tag}", fleet.elsewhere.host());
        let to = format!("docker://{}/{repository}:{tag}", fleet.cluster.node(1).host());
        let mut command = Command::new(&skopeo.0);
        command.args(["copy", "--all", "--preserve-digests", "--src-tls-verify=false", "--dest-tls-verify=false"]);
        run(command.args(["--dest-creds", &fleet.login(), &from, &to]));
        pull(other, &repository, tag, image);
    }
    let referrers = other.get(&format!("/v2/own/skopeo/referrers/{}", platforms.digest())).json();
    assert_eq!(referrers["manifests"][0]["digest"], signature.digest(), "{referrers}");
}
