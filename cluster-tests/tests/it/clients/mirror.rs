//! Tests that real container engines, configured only by `flotilla mirror`, pull unprefixed image names through the
//! node. When the node is down, they must fall back or fail, as configured.

mod agent;

use std::{fs, path::Path, process::Command};

use cluster_tests::{
    Flotilla, Image, Upstream,
    clients::{Containerd, Docker, find, free_port, required, run},
};
use tempfile::TempDir;

use crate::support::common::{flotilla_wrapper_script, server_with_hub};

struct MirrorFixture {
    hub: Upstream,
    flotilla: Flotilla,
    image: Image,
}

impl MirrorFixture {
    fn start() -> Self {
        let hub = Upstream::start();
        let image = Image::index(vec![Image::oci(720, &[70_000, 100]), Image::oci_for("arm64", 721, &[9000])]);
        hub.put("library/bb", "latest", &image);
        let flotilla = server_with_hub(&hub).arg("--mirror-port").arg("0").start();
        Self { hub, flotilla, image }
    }

    /// Returns the URL of the node's Docker Hub mirror listener.
    fn mirror(&self) -> String {
        let line = self.flotilla.log().into_iter().find_map(|line| Some(line.strip_prefix("mirror ")?.to_owned()));
        line.expect("a mirror listener")
    }

    /// Runs `flotilla mirror ENGINE … --write FOLDER` and returns its output.
    fn write(&self, engine: &str, folder: &Path, endpoints: &[&str], more: &[&str]) -> String {
        let folder = folder.display().to_string();
        let endpoints = endpoints.iter().flat_map(|endpoint| ["--endpoint", endpoint]);
        let arguments: Vec<&str> = ["mirror", engine, "--write", &folder].into_iter().chain(endpoints).collect();
        self.flotilla.run(&[&arguments, more].concat())
    }

    fn upstream_manifest_requests(&self) -> usize {
        self.hub.requests_besides_signatures().iter().filter(|request| request.path.contains("/manifests/")).count()
    }
}

/// Returns the URL of an unused port, to simulate a node that is down.
fn unreachable_endpoint() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

#[test]
fn docker_pulls_plain_names_through_its_registry_mirrors() {
    let fixture = MirrorFixture::start();
    let (down, mirror) = (unreachable_endpoint(), fixture.mirror());
    let docker = Docker::start_with(|folder| {
        let printed = fixture.write("docker", folder, &[&down, &mirror], &[]);
        assert!(printed.starts_with("replaced "), "{printed}");
    });
    let Some(docker) = required(docker, "docker with its dockerd, as root") else { return };
    docker.run(&["pull", "--quiet", "bb"]);
    let digests = docker.run(&["image", "inspect", "--format", "{{json .RepoDigests}}", "bb"]);
    assert!(digests.contains(&format!("bb@{}", fixture.image.digest())), "{digests}");
    assert!(fixture.upstream_manifest_requests() > 0);
    fixture.hub.forget_requests();
    docker.run(&["rmi", "--force", "bb"]);
    docker.run(&["pull", "--quiet", "docker.io/library/bb:latest"]);
    assert_eq!(fixture.upstream_manifest_requests(), 0, "a cached manifest must not be fetched again");
    let repositories = fixture.flotilla.run(&["repository", "list"]);
    assert!(repositories.contains("docker-hub/library/bb"), "{repositories}");
    fixture.write("docker", docker.folder(), &[&mirror], &["--remove"]);
    let restored = fs::read_to_string(docker.folder().join("daemon.json")).unwrap();
    assert!(!restored.contains("registry-mirrors") && restored.contains("storage-driver"), "{restored}");
}

fn ctr<'a>(hosts: &'a str, image: &'a str) -> [&'a str; 7] {
    ["images", "pull", "--hosts-dir", hosts, "--snapshotter", "native", image]
}

#[test]
fn containerd_pulls_plain_names_and_falls_back_when_the_node_is_down() {
    let Some(containerd) = required(Containerd::start(), "containerd, as root") else { return };
    let mut fixture = MirrorFixture::start();
    let folder = TempDir::new().unwrap();
    let hosts = folder.path().display().to_string();
    let endpoint = fixture.flotilla.endpoint().to_owned();
    fixture.write("containerd", folder.path(), &[&unreachable_endpoint(), &endpoint], &[]);
    let bb = "docker.io/library/bb:latest";
    containerd.run(&ctr(&hosts, bb));
    let listed = containerd.run(&["images", "list"]);
    assert!(listed.lines().any(|line| line.starts_with(bb) && line.contains(fixture.image.digest())), "{listed}");
    let repositories = fixture.flotilla.run(&["repository", "list"]);
    assert!(repositories.contains("docker-hub/library/bb"), "{repositories}");
    assert!(
        fixture.hub.requests().iter().all(|request| !request.query.contains("ns=")),
        "only the node may ask the upstream"
    );
    // If no rule mirrors a registry, the node rejects the request and containerd falls back to the registry itself.
    let elsewhere = Upstream::start();
    elsewhere.put("org/app", "latest", &fixture.image);
    let foreign = format!("{}/org/app:latest", elsewhere.host());
    containerd.run(&ctr(&hosts, &foreign));
    assert!(!elsewhere.requests().is_empty());

    // The configuration recommended for ECR also works: it puts the rule's prefix in the host's URL path.
    let third = Image::oci(726, &[1000]);
    fixture.hub.put("library/third", "latest", &third);
    let prefixed = folder.path().join("prefixed");
    fs::create_dir_all(prefixed.join("docker.io")).unwrap();
    let text = format!(
        "server = \"{}\"\n[host.\"{endpoint}/v2/docker-hub\"]\ncapabilities = [\"pull\", \"resolve\"]\noverride_path = true\n",
        unreachable_endpoint()
    );
    fs::write(prefixed.join("docker.io/hosts.toml"), text).unwrap();
    containerd.run(&ctr(&prefixed.display().to_string(), "docker.io/library/third:latest"));

    // When the node is down, containerd falls back to the next endpoint, which is the mock Docker Hub.
    let second = Image::oci(722, &[1000]);
    fixture.hub.put("library/second", "latest", &second);
    fixture.write("containerd", folder.path(), &[&endpoint, &fixture.hub.url()], &["--registry", "docker.io"]);
    fixture.flotilla.kill();
    fixture.hub.forget_requests();
    containerd.run(&ctr(&hosts, "docker.io/library/second:latest"));
    assert!(
        fixture.hub.requests().iter().any(|request| request.query.contains("ns=docker.io")),
        "containerd must fall back to the upstream"
    );
}

#[test]
fn containerd_does_not_fall_back_with_fail_closed() {
    let Some(containerd) = required(Containerd::start(), "containerd, as root") else { return };
    let mut fixture = MirrorFixture::start();
    let folder = TempDir::new().unwrap();
    let hosts = folder.path().display().to_string();
    let endpoint = fixture.flotilla.endpoint().to_owned();
    let login = folder.path().join("login");
    fs::write(&login, format!("AWS:{}", fixture.flotilla.run(&["login-password"]).trim())).unwrap();
    let certs = folder.path().join("certs.d");
    let more = ["--fail-closed", "--authorization-file", &login.display().to_string()];
    fixture.write("containerd", &certs, &[&unreachable_endpoint(), &endpoint], &more);
    let hosts = format!("{hosts}/certs.d");
    containerd.run(&ctr(&hosts, "docker.io/library/bb:latest"));
    let printed = fixture.flotilla.run(&["repository", "list"]);
    assert!(printed.contains("docker-hub/library/bb"), "{printed}");
    // This registry has the image, so a pull would succeed if containerd fell back to it.
    let elsewhere = Upstream::start();
    elsewhere.put("org/app", "latest", &fixture.image);
    let foreign = format!("{}/org/app:latest", elsewhere.host());
    let refused = containerd.command(&ctr(&hosts, &foreign)).output().unwrap();
    assert!(!refused.status.success());
    fixture.flotilla.kill();
    let refused = containerd.command(&ctr(&hosts, "docker.io/library/bb:other")).output().unwrap();
    assert!(!refused.status.success());
    assert_eq!(elsewhere.requests().len(), 0);
}

#[test]
fn podman_pulls_plain_names_through_the_rules_that_mirror() {
    let Some(podman) = required(find("podman"), "podman") else { return };
    let mut fixture = MirrorFixture::start();
    let folder = TempDir::new().unwrap();
    let at = |name: &str| folder.path().join(name).display().to_string();
    fs::write(at("policy.json"), r#"{"default": [{"type": "insecureAcceptAnything"}]}"#).unwrap();
    fs::write(at("auth.json"), "{}").unwrap();
    fs::write(at("containers.conf"), "[engine]\nevents_logger = \"file\"\ncgroup_manager = \"cgroupfs\"\n").unwrap();
    let pull = |image: &str| {
        let mut command = Command::new(&podman.0);
        let stores = [("--root", "root"), ("--runroot", "run"), ("--tmpdir", "tmp")];
        for (flag, name) in stores {
            command.arg(flag).arg(at(name));
        }
        command.args(["--storage-driver", "vfs", "pull", "--quiet", "--signature-policy", &at("policy.json"), image]);
        command.env("CONTAINERS_CONF", at("containers.conf")).env("REGISTRY_AUTH_FILE", at("auth.json"));
        command.env("CONTAINERS_REGISTRIES_CONF", at("90-flotilla-mirror.conf"));
        command
    };
    let endpoint = fixture.flotilla.endpoint().to_owned();
    // Without `--registry`, the command asks the node which rule mirrors which registry.
    fixture.write("podman", folder.path(), &[&endpoint], &[]);
    run(&mut pull("docker.io/library/bb:latest"));
    let repositories = fixture.flotilla.run(&["repository", "list"]);
    assert!(repositories.contains("docker-hub/library/bb"), "{repositories}");
    // With `--registry`, the command does not need to ask a node. The first endpoint is down.
    let given = ["--registry", "docker.io=docker-hub", "--fail-closed"];
    fixture.write("podman", folder.path(), &[&unreachable_endpoint(), &endpoint], &given);
    fixture.hub.put("library/second", "latest", &Image::oci(723, &[1000]));
    run(&mut pull("docker.io/library/second:latest"));
    assert!(fixture.flotilla.run(&["repository", "list"]).contains("docker-hub/library/second"));
    fixture.flotilla.kill();
    assert!(
        !pull("docker.io/library/bb:latest").output().unwrap().status.success(),
        "podman must not fall back to another registry"
    );
}

#[test]
fn mirror_check_reports_configuration_problems_and_successful_pulls() {
    let fixture = MirrorFixture::start();
    let folder = TempDir::new().unwrap();
    let (config, certs) = (folder.path().join("config.toml"), folder.path().join("certs.d"));
    let check = |more: &[&str]| {
        let config = config.display().to_string();
        let line = [&["mirror", "check", "--containerd-config", &config, "--image", "bb"], more].concat();
        let output = fixture.flotilla.command(&line).output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    fs::write(&config, "version = 2\n").unwrap();
    let (code, printed) = check(&[]);
    assert_eq!(code, Some(1));
    assert!(printed.contains("FAILED") && printed.contains("config_path"), "{printed}");
    let plugin = "plugins.\"io.containerd.grpc.v1.cri\".registry";
    fs::write(&config, format!("version = 2\n[{plugin}]\nconfig_path = \"{}\"\n", certs.display())).unwrap();
    let (code, printed) = check(&[]);
    assert!(code == Some(1) && printed.contains("_default/hosts.toml"), "{printed}");
    let endpoint = fixture.flotilla.endpoint().to_owned();
    fixture.write("containerd", &certs, &[&endpoint], &[]);
    let (code, printed) = check(&[]);
    assert_eq!(code, Some(0), "{printed}");
    assert!(printed.contains(fixture.image.digest()) && printed.contains("request "), "{printed}");
    let (code, printed) = check(&["--endpoint", &unreachable_endpoint()]);
    assert!(code == Some(1) && printed.contains("is not among containerd's hosts"), "{printed}");
    fixture.flotilla.run(&["rule", "set", "docker-hub", "--mirror=false"]);
    let (code, printed) = check(&[]);
    assert!(code == Some(1) && printed.contains("no cache rule of this registry mirrors"), "{printed}");
}

#[test]
fn mirror_check_reads_the_same_config_path_as_containerd() {
    let Some(containerd) = required(find("containerd"), "containerd") else { return };
    let folder = TempDir::new().unwrap();
    let (config, import) = (folder.path().join("config.toml"), folder.path().join("more.toml"));
    let table = |plugin: &str| format!("[plugins.\"{plugin}\".registry]\nconfig_path = \"/wanted\"\n");
    let (old, new) = (table("io.containerd.grpc.v1.cri"), table("io.containerd.cri.v1.images"));
    let runtime = "[plugins.\"io.containerd.grpc.v1.cri\".containerd]\nsnapshotter = \"native\"\n";
    let imports = format!("version = 2\nimports = [\"{}/m*.toml\"]\n", folder.path().display());
    for (text, imported) in [
        (table("cri"), ""),
        (old.clone(), ""),
        (format!("version = 2\n{old}"), ""),
        (format!("version = 2\n{new}"), ""),
        (imports.clone(), &old),
        (format!("{imports}{old}"), runtime),
    ] {
        fs::write(&config, &text).unwrap();
        fs::write(&import, format!("version = 2\n{imported}")).unwrap();
        let dump = run(Command::new(&containerd.0).arg("--config").arg(&config).args(["config", "dump"]));
        let mut check = Command::new(crate::FLOTILLA);
        let output = check.args(["mirror", "check", "--containerd-config"]).arg(&config).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert_eq!(printed.contains("config_path is '/wanted'"), dump.contains("/wanted"), "{text}{imported}{printed}");
    }
}

/// Returns the shell block that follows the marker `<!-- ci: NAME -->` in `docs/clients.md`.
fn block(name: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/clients.md");
    let text = fs::read_to_string(&file).unwrap();
    let mark = format!("<!-- ci: {name} -->\n```sh\n");
    let start = text.find(&mark).unwrap_or_else(|| panic!("docs/clients.md has no block '{name}'")) + mark.len();
    let len = text[start..].find("\n```").expect("the block ends");
    text[start..start + len].to_owned()
}

/// Runs the shell blocks of `docs/clients.md` verbatim, in a mount namespace with a private copy of `/etc`.
#[test]
fn the_shell_blocks_of_the_client_guide_work_verbatim() {
    let Some(containerd) = required(Containerd::start(), "containerd, as root") else { return };
    let Some(podman) = required(find("podman"), "podman") else { return };
    let Some(unshare) = required(find("unshare"), "unshare") else { return };
    let free = [5002, 5010].map(|port| std::net::TcpListener::bind(("127.0.0.1", port)).ok());
    if required(free.iter().all(Option::is_some).then_some(()), "the free ports 5002 and 5010").is_none() {
        return;
    }
    drop(free);
    let hub = Upstream::start();
    hub.put(
        "library/nginx",
        "latest",
        &Image::index(vec![Image::oci(724, &[9000]), Image::oci_for("arm64", 725, &[9])]),
    );
    let home = TempDir::new().unwrap();
    let at = |name: &str| home.path().join(name).display().to_string();
    for name in ["bin", "work", "etc"] {
        fs::create_dir_all(at(name)).unwrap();
    }
    let program = |name: &str, line: String| {
        use std::os::unix::fs::PermissionsExt;
        let file = home.path().join("bin").join(name);
        fs::write(&file, format!("#!/bin/sh\n{line}\n")).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
    };
    fs::write(at("auth.json"), "{}").unwrap();
    // Wrapper scripts provide what the guide assumes: Docker Hub (a mock), a running containerd, and podman with its
    // own store.
    program("flotilla", flotilla_wrapper_script(&hub.url()));
    let ctr = containerd.command(&["images", "pull", "--snapshotter", "native"]);
    let ctr: Vec<_> =
        [ctr.get_program()].into_iter().chain(ctr.get_args()).map(std::ffi::OsStr::to_string_lossy).collect();
    program("ctr", format!("shift 2\nexec {} \"$@\"", ctr.join(" ")));
    let store = format!("--root {} --runroot {} --tmpdir {} --storage-driver vfs", at("root"), at("run"), at("tmp"));
    program("podman", format!("exec {} {store} \"$@\"", podman.0.display()));
    let blocks = ["node", "containerd", "docker", "podman", "k3s", "robot"].map(block).join("\n");
    let after =
        "cat /etc/containerd/certs.d/_default/hosts.toml /etc/docker/daemon.json /etc/rancher/k3s/registries.yaml";
    let script = format!(
        "set -euo pipefail\ntrap 'kill $(jobs -p) && wait' EXIT\ncp -a /etc/. {etc}\nmkdir -p {etc}/containers\n\
         echo '{policy}' > {etc}/containers/policy.json\nmount --bind {etc} /etc\n{blocks}\n{after}\n{}\n\
         find /etc -name '*.before-flotilla' -o -name hosts.toml -o -name registries.yaml -o -name '90-flotilla*'\n",
        block("remove"),
        etc = at("etc"),
        policy = r#"{"default": [{"type": "insecureAcceptAnything"}]}"#,
    );
    let path = std::env::join_paths(
        [home.path().join("bin")].into_iter().chain(std::env::split_paths(&std::env::var_os("PATH").unwrap())),
    );
    let mut command = Command::new(&unshare.0);
    command.args(["-m", "--propagation", "private", "bash", "-c", &script]).current_dir(at("work"));
    command.env("PATH", path.unwrap()).env("HOME", home.path());
    command.env("REGISTRY_AUTH_FILE", at("auth.json"));
    for name in ["AWS_PROFILE", "AWS_ENDPOINT_URL", "FLOTILLA_ENDPOINT", "CONTAINERS_REGISTRIES_CONF"] {
        command.env_remove(name);
    }
    let printed = run(&mut command);
    for word in [
        "http://127.0.0.1:5002",
        "registry-mirrors",
        "endpoint:",
        "ok ",
        "is served",
        "Login Succeeded",
        "authorization = \"Basic ",
    ] {
        assert!(printed.contains(word), "{word}: {printed}");
    }
    let left = printed
        .lines()
        .skip_while(|line| !line.starts_with("removed "))
        .filter(|line| line.starts_with("/etc"))
        .count();
    assert_eq!(left, 0, "the removal must leave no file in /etc: {printed}");
    let listed = containerd.run(&["images", "list"]);
    assert!(listed.contains("docker.io/library/nginx:latest"), "{listed}");
}
