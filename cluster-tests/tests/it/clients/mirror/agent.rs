//! Tests that real engines, configured by `flotilla mirror --agent`, pull through the agent, and from the node once the
//! agent is dead.

use std::{cell::Cell, fs, path::Path, process::Command, thread};

use cluster_tests::{
    Image,
    agent::Agent,
    aws::Aws,
    clients::{Containerd, Docker, find, required, run},
    upstream::{Fault, On, Times},
    wait_for,
};
use serde_json::json;
use tempfile::TempDir;

use super::{MirrorFixture, ctr};
use crate::support::common::{MIB, WAIT_TIMEOUT};

const LAYER_BYTES: u64 = 200_000;

/// A node with an agent in front of it.
struct Machine {
    fixture: MirrorFixture,
    agent: Agent,
    folder: TempDir,
    next_seed: Cell<u64>,
}

impl Machine {
    fn start() -> Self {
        let fixture = MirrorFixture::start();
        let endpoints = [fixture.flotilla.endpoint().to_owned()];
        let agent = Agent::start(Path::new(crate::FLOTILLA), &endpoints, &["--mirror-listen", "127.0.0.1:0"]);
        Self { fixture, agent, folder: TempDir::new().unwrap(), next_seed: Cell::new(4220) }
    }

    /// Writes the engine's files, and returns their folder. `--fail-closed` keeps a failing test off Docker Hub.
    fn write(&self, engine: &str, more: &[&str]) -> String {
        let flags = [&["--agent", self.agent.url(), "--fail-closed"], more].concat();
        self.fixture.write(engine, self.folder.path(), &[self.fixture.flotilla.endpoint()], &flags);
        self.folder.path().display().to_string()
    }

    /// Returns the prefixes of Docker Hub's images: the plain one, and that of the node's own name.
    fn prefixes(&self) -> [String; 2] {
        ["docker.io/library".to_owned(), format!("{}/docker-hub/library", self.fixture.flotilla.host())]
    }

    /// Puts a new image on the hub, and returns its name below `prefix`.
    fn new_image(&self, prefix: &str, layer_bytes: u64) -> (String, Image) {
        let seed = self.next_seed.replace(self.next_seed.get() + 1);
        let image = Image::oci(seed, &[layer_bytes]);
        self.fixture.hub.put(&format!("library/app{seed}"), "v1", &image);
        (format!("{prefix}/app{seed}:v1"), image)
    }

    fn received_bytes(&self) -> u64 {
        self.agent.metrics().sum("flotilla_agent_received_bytes_total", &[]).unwrap_or_default() as u64
    }

    /// Checks that `pull` uses the agent for each prefix, and still succeeds once the agent is dead.
    #[track_caller]
    fn check(&mut self, prefixes: &[String], pull: impl Fn(&str) -> String) {
        for prefix in prefixes {
            let before = self.received_bytes();
            pull(&self.new_image(prefix, LAYER_BYTES).0);
            assert!(self.received_bytes() >= before + LAYER_BYTES, "{prefix}: the pull bypassed the agent");
        }
        self.agent.kill();
        for prefix in prefixes {
            pull(&self.new_image(prefix, LAYER_BYTES).0);
        }
    }
}

#[test]
fn containerd_pulls_through_the_agent_and_pushes_to_the_node() {
    let Some(containerd) = required(Containerd::start(), "containerd, as root") else { return };
    let mut machine = Machine::start();
    let (node, prefixes) = (&machine.fixture.flotilla, machine.prefixes());
    let hosts = machine.write("containerd", &[]);
    let checked = node.run(&["mirror", "check", "--certs-dir", &hosts, "--image", "bb"]);
    assert!(checked.contains(&format!("{}: docker.io/library/bb is served", machine.agent.url())), "{checked}");

    let (source, image) = machine.new_image(&prefixes[0], LAYER_BYTES);
    containerd.run(&ctr(&hosts, &source));
    node.run(&["repository", "create", "team/app"]);
    let (login, own) =
        (format!("AWS:{}", node.run(&["login-password"]).trim()), format!("{}/team/app:v1", node.host()));
    containerd.run(&["images", "push", "--hosts-dir", &hosts, "--user", &login, &own, &source]);
    assert!(node.run(&["image", "list", "team/app", "--json"]).contains(image.digest()));

    machine.check(&prefixes, |image| containerd.run(&ctr(&hosts, image)));
}

#[test]
fn containerd_continues_a_layer_from_the_node_when_the_agent_is_killed() {
    let Some(containerd) = required(Containerd::start(), "containerd, as root") else { return };
    let mut machine = Machine::start();
    let hosts = machine.write("containerd", &[]);
    let (name, image) = machine.new_image("docker.io/library", 16 * MIB);
    let layer = image.layers()[0].digest();
    machine.fixture.hub.fault(On::blob(layer), Times::Always, Fault::Pause { after_bytes: 12 * MIB });
    thread::scope(|scope| {
        scope.spawn(|| containerd.run(&ctr(&hosts, &name)));
        wait_for("containerd to have a part of the layer", WAIT_TIMEOUT, || {
            containerd.run(&["content", "active"]).lines().any(|line| line.contains(layer) && line.contains("MB"))
        });
        machine.agent.kill();
        machine.fixture.hub.heal();
    });
}

#[test]
fn containerd_signs_in_through_the_agent() {
    let Some(containerd) = required(Containerd::start(), "containerd, as root") else { return };
    let mut machine = Machine::start();
    let (node, prefixes) = (&machine.fixture.flotilla, machine.prefixes());
    // A rule with a credential is closed to anonymous callers.
    let (aws, value) = (Aws::root(node), json!({"username": "me", "accessToken": "secret"}).to_string());
    let secret = aws.secrets("CreateSecret", &json!({"Name": "ecr-pullthroughcache/hub", "SecretString": value}));
    let rule = json!({"ecrRepositoryPrefix": "docker-hub", "credentialArn": secret["ARN"]});
    aws.ecr("UpdatePullThroughCacheRule", &rule);
    let hosts = machine.write("containerd", &[]);
    assert!(!containerd.command(&ctr(&hosts, "docker.io/library/bb:latest")).output().unwrap().status.success());

    let login = machine.folder.path().join("login");
    fs::write(&login, format!("AWS:{}", node.run(&["login-password"]).trim())).unwrap();
    machine.write("containerd", &["--authorization-file", login.to_str().unwrap()]);
    machine.check(&prefixes, |image| containerd.run(&ctr(&hosts, image)));
}

#[test]
fn docker_pulls_through_the_agents_mirror_listener() {
    let mut machine = Machine::start();
    let (agent, node) = (machine.agent.mirror_url(), machine.fixture.mirror());
    let docker = Docker::start_with(|folder| {
        machine.fixture.write("docker", folder, &[&node], &["--agent", &agent]);
    });
    let Some(docker) = required(docker, "docker with its dockerd, as root") else { return };
    machine.check(&["docker.io/library".to_owned()], |image| docker.run(&["pull", "--quiet", image]));
}

/// skopeo pulls with the same library as podman, buildah and CRI-O, and needs no image store.
#[test]
fn skopeo_pulls_through_the_agent() {
    let Some(skopeo) = required(find("skopeo"), "skopeo") else { return };
    let mut machine = Machine::start();
    let folder = machine.write("podman", &[]);
    machine.check(&machine.prefixes(), |image| {
        let mut command = Command::new(&skopeo.0);
        command.args(["--insecure-policy", "--registries-conf", &format!("{folder}/90-flotilla-mirror.conf")]);
        run(command.args(["copy", "--src-no-creds", &format!("docker://{image}"), &format!("dir:{folder}/image")]))
    });
}
