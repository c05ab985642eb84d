//! Tests that real engines obey every variant of the configuration files that `flotilla mirror` writes. Both the node
//! and the registry are mocks that record the requests they receive.

use std::{fs, path::Path, process::Command};

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{
    Image, Upstream,
    clients::{Docker, find, free_port, required, run},
    upstream::Auth,
};
use tempfile::TempDir;

const LOGIN: &str = "robot:secret";

fn mirror(engine: &str, flags: &str, folder: &Path) {
    let mut command = Command::new(crate::FLOTILLA);
    run(command.args(["mirror", engine]).args(flags.split_whitespace()).arg("--write").arg(folder));
}

fn sent_login(upstream: &Upstream, login: &str) -> bool {
    let header = format!("Basic {}", BASE64_STANDARD.encode(login));
    upstream.requests().iter().any(|request| request.header("authorization") == Some(&header))
}

/// A node that has `team/app:cached`, and a registry that also has `team/app:other`.
struct Hosts {
    node: Upstream,
    registry: Upstream,
}

impl Hosts {
    fn start() -> Self {
        let (node, registry, image) = (Upstream::start(), Upstream::start(), Image::oci(730, &[100]));
        node.put("team/app", "cached", &image);
        registry.put("team/app", "cached", &image);
        registry.put("team/app", "other", &image);
        Self { node, registry }
    }

    /// Returns three sets of `--endpoint` flags: the node after an unreachable endpoint, the node before one, and the
    /// node alone.
    fn endpoints(&self) -> [String; 3] {
        let node = format!("--endpoint {}", self.node.url());
        let down = format!("--endpoint http://127.0.0.1:{}", free_port());
        [format!("{down} {node}"), format!("{node} {down}"), node]
    }

    /// Checks that the node is asked first, and the registry only if the node lacks the image and `flags` allow it.
    fn check(&self, flags: &str, pull: impl Fn(&str) -> Command) {
        let is_closed = flags.contains("--fail-closed") || flags.contains("--ecr-hosts");
        self.node.forget_requests();
        self.registry.forget_requests();
        run(&mut pull(&format!("{}/team/app:cached", self.registry.host())));
        assert!(self.registry.requests().is_empty(), "{flags}: the registry was asked before the node");
        let other = pull(&format!("{}/team/app:other", self.registry.host())).output().unwrap();
        let log = String::from_utf8_lossy(&other.stderr);
        // With a file for a single registry, containerd falls back over TLS, which the mock does not support. Count
        // that attempt as a fallback.
        let tried_tls = log.contains(&format!("https://{}/v2/team/app", self.registry.host()));
        assert_eq!(other.status.success() || tried_tls, !is_closed, "{flags}: {log}");
        assert!(!is_closed || self.registry.requests().is_empty(), "{flags}: the registry was asked");
    }
}

/// `ctr` resolves hosts by itself, with containerd's own code, so this needs neither a daemon nor root.
#[test]
fn containerd_obeys_every_variant_of_the_hosts_file() {
    let Some(ctr) = required(find("ctr"), "ctr") else { return };
    let hosts = Hosts::start();
    let secrets = TempDir::new().unwrap();
    let login = secrets.path().join("login");
    fs::write(&login, LOGIN).unwrap();
    let registry = hosts.registry.host();
    let scopes = [
        String::new(),
        "--fail-closed".to_owned(),
        format!("--registry {registry}"),
        format!("--registry {registry} --fail-closed"),
        format!("--ecr-hosts {registry}"),
    ];
    for endpoints in hosts.endpoints() {
        for scope in &scopes {
            for sign_in in [String::new(), format!("--authorization-file {}", login.display())] {
                let (folder, flags) = (TempDir::new().unwrap(), format!("{endpoints} {scope} {sign_in}"));
                mirror("containerd", &flags, folder.path());
                hosts.check(&flags, |image| {
                    let mut command = Command::new(&ctr.0);
                    command.arg("--address").arg(folder.path().join("unused.sock"));
                    command.args(["content", "fetch-object", "--plain-http", "--hosts-dir"]);
                    command.arg(folder.path()).arg(image);
                    command
                });
                assert_eq!(sent_login(&hosts.node, LOGIN), !sign_in.is_empty(), "{flags}");
                assert!(!sent_login(&hosts.registry, LOGIN), "{flags}: the node's login reached the registry");
            }
        }
    }
}

/// skopeo reads `registries.conf` with the same library as podman, buildah and CRI-O, and needs no image store.
#[test]
fn skopeo_obeys_every_variant_of_the_registries_file() {
    let Some(skopeo) = required(find("skopeo"), "skopeo") else { return };
    let hosts = Hosts::start();
    let registry = hosts.registry.host();
    let scopes = [
        ("podman", format!("--registry {registry}=ROOT")),
        ("crio", format!("--registry {registry}=ROOT --fail-closed")),
        ("podman", format!("--registry {registry}/team=team --fail-closed")),
        ("podman", format!("--registry {registry}=ecr --ecr-hosts {registry}")),
    ];
    for endpoints in hosts.endpoints() {
        for (engine, scope) in &scopes {
            let (folder, flags) = (TempDir::new().unwrap(), format!("{endpoints} {scope}"));
            mirror(engine, &flags, folder.path());
            hosts.check(&flags, |image| {
                let mut command = Command::new(&skopeo.0);
                command.arg("--registries-conf").arg(folder.path().join("90-flotilla-mirror.conf"));
                command.args(["inspect", "--raw", "--no-creds", "--tls-verify=false", &format!("docker://{image}")]);
                command
            });
        }
    }
}

/// This behaviour is the reason why `flotilla mirror docker` and `docs/clients.md` warn about plain HTTP.
#[test]
fn docker_sends_its_docker_hub_login_to_a_mirror() {
    let node = Upstream::with_auth(Auth::Basic { user: "hub-user".into(), password: "hub-password".into() });
    node.put("library/app", "latest", &Image::oci(731, &[100]));
    let docker = Docker::start_with(|folder| mirror("docker", &format!("--endpoint {}", node.url()), folder));
    let Some(docker) = required(docker, "docker with its dockerd, as root") else { return };
    let login = "hub-user:hub-password";
    let config = serde_json::json!({"auths": {"https://index.docker.io/v1/": {"auth": BASE64_STANDARD.encode(login)}}});
    fs::create_dir_all(docker.config()).unwrap();
    fs::write(docker.config().join("config.json"), config.to_string()).unwrap();
    docker.run(&["pull", "--quiet", "app"]);
    assert!(sent_login(&node, login));
}
