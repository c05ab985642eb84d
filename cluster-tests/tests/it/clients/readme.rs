//! Runs the README's shell example, and the manual's setup of a production node, verbatim.

use std::{fs, net::TcpListener, os::unix::fs::PermissionsExt, path::Path, process::Command};

use cluster_tests::{
    Image, Upstream,
    clients::{Daemon, Docker, Python, Registry, find, free_port, required, run},
    upstream::Auth,
};
use tempfile::TempDir;

use crate::support::common::{DOCKER_HUB, MIB, flotilla_wrapper_script};

/// Returns the shell block of `page` that follows the marker `<!-- ci: NAME -->`.
fn block(page: &str, name: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page);
    let text = fs::read_to_string(&file).unwrap();
    let mark = format!("<!-- ci: {name} -->\n```sh\n");
    let start = text.find(&mark).unwrap_or_else(|| panic!("{page} has no block '{name}'")) + mark.len();
    let len = text[start..].find("\n```").expect("the block ends");
    text[start..start + len].to_owned()
}

/// Runs the README's quick start with the three things that it assumes: Docker Hub, a running dockerd, and the tools in
/// `PATH`. Debian's registry replaces Docker Hub, through a `flotilla` wrapper that adds `--upstream` to `dev`.
#[test]
fn the_quick_start_works_verbatim() {
    let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") else { return };
    let Some(python) = required(Python::find(), "the aws command line") else { return };
    let Some(tool) = required(Registry::find(), "docker-registry") else { return };
    // The README's commands hard-code port 5000.
    let free = TcpListener::bind(("127.0.0.1", 5000)).ok();
    if required(free, "the free port 5000").is_none() {
        return;
    }
    let registry = Registry::start(&tool);
    let image = Image::index(vec![Image::oci(530, &[MIB]), Image::oci_for("arm64", 531, &[MIB])]);
    registry.push("library/nginx", "latest", &image);

    let home = TempDir::new().unwrap();
    let (programs, work) = (home.path().join("bin"), home.path().join("work"));
    fs::create_dir_all(&programs).unwrap();
    fs::create_dir_all(&work).unwrap();
    let wrapper = programs.join("flotilla");
    fs::write(&wrapper, format!("#!/bin/sh\n{}\n", flotilla_wrapper_script(&registry.url()))).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();

    // The trap stops the background node even if a command fails, which frees the port.
    let script =
        format!("set -euo pipefail\ntrap 'kill $(jobs -p) && wait' EXIT\n{}\n", block("README.md", "main-job"));
    let path = std::env::join_paths(
        [programs, python.programs()].into_iter().chain(std::env::split_paths(&std::env::var_os("PATH").unwrap())),
    );
    let mut command = Command::new("bash");
    command.arg("-c").arg(script).current_dir(&work).env("PATH", path.unwrap()).env("HOME", home.path());
    command.env("DOCKER_HOST", docker.address()).env("DOCKER_CONFIG", docker.config()).env("AWS_PAGER", "");
    command.env("AWS_EC2_METADATA_DISABLED", "true");
    for name in [
        "AWS_PROFILE",
        "AWS_ENDPOINT_URL",
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
        "AWS_CONFIG_FILE",
        "AWS_DEFAULT_REGION",
        "AWS_REGION",
        "AWS_SHARED_CREDENTIALS_FILE",
    ] {
        command.env_remove(name);
    }
    let printed = run(&mut command);
    assert!(printed.contains("Login Succeeded"), "{printed}");
    assert!(printed.contains(image.digest()), "{printed}");
    let digests = docker.run(&[
        "image",
        "inspect",
        "--format",
        "{{json .RepoDigests}}",
        "127.0.0.1:5000/my-docker-hub/library/nginx:latest",
    ]);
    assert!(digests.contains(image.digest()), "{digests}");
}

/// Runs the manual's production example with `deploy/flotilla.toml`, after substituting the test's own folders, host
/// names and ports. The real `ctr` then pulls with the hosts file that the example wrote.
#[test]
fn the_production_example_works_verbatim() {
    let Some(ctr) = required(find("ctr"), "ctr") else { return };
    let login = Some(("me".to_owned(), "hub-secret".to_owned()));
    let hub = Upstream::with_auth(Auth::Bearer { login, expires_in_seconds: 300, expired_status: 401 });
    let image = Image::oci(532, &[100]);
    hub.put("library/nginx", "latest", &image);
    let home = TempDir::new().unwrap();
    let at = |name: &str| home.path().join(name);
    let mut moves = vec![];
    moves.extend(["/etc/", "/var/lib/"].map(|folder| (folder, format!("{}{folder}", home.path().display()))));
    moves.extend([":5000", ":5001", ":5100", ":9100"].map(|port| (port, format!(":{}", free_port()))));
    moves.extend(["n1.cache.internal:", "0.0.0.0:"].map(|host| (host, "127.0.0.1:".to_owned())));
    moves.push(("cache.internal", "localhost".to_owned()));
    let moved = |text: &str| moves.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to));
    for folder in ["etc/flotilla", "var/lib/flotilla", "bin"] {
        fs::create_dir_all(at(folder)).unwrap();
    }
    let config = moved(include_str!("../../../../deploy/flotilla.toml"));
    let config = format!("{config}\n[upstream.hosts.\"{DOCKER_HUB}\"]\nbase_url = \"{}\"\n", hub.url());
    fs::write(at("etc/flotilla/flotilla.toml"), config).unwrap();
    fs::write(at("hub-token"), "hub-secret\n").unwrap();
    std::os::unix::fs::symlink(crate::FLOTILLA, at("bin/flotilla")).unwrap();
    let shell = |script: &str| {
        let mut command = Command::new("/bin/bash");
        command.args(["-euo", "pipefail", "-c", script]).current_dir(home.path());
        command.env_clear().env("HOME", home.path()).env("PATH", at("bin"));
        command
    };

    let block = moved(&block("docs/install.md", "production"));
    let (serve, rest) = block.split_once('\n').unwrap();
    let is_ready = || fs::read_to_string(at("bash.log")).unwrap().contains("ready https://");
    let _node = Daemon::start(&mut shell(&format!("exec {serve}")), home.path(), is_ready);
    let printed = run(&mut shell(rest));
    assert!(printed.contains(&format!("is served, {}", image.digest())), "{printed}");

    // Also test `--fail-closed`, which puts the certificate and the login in another section of the hosts file, and use
    // relative paths.
    let closed = "flotilla mirror containerd --endpoint https://cache.internal:5000 --fail-closed --output closed";
    let closed = format!("{} --ca etc/flotilla/ca.pem --authorization-file etc/flotilla/nodes.key", moved(closed));
    run(&mut shell(&closed));
    for hosts in ["closed", "etc/containerd/certs.d"] {
        let mut pull = Command::new(&ctr.0);
        pull.arg("--address").arg(at("unused.sock")).args(["content", "fetch-object", "--hosts-dir"]).arg(at(hosts));
        assert!(run(pull.arg("docker.io/library/nginx:latest")).as_bytes() == image.manifest.bytes(), "{hosts}");
    }
}

/// Checks that the test script that the README mentions exists and is executable.
#[test]
fn the_test_script_in_the_readme_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let text = fs::read_to_string(root.join("README.md")).unwrap();
    assert!(text.contains("./cluster-tests/run"));
    let mode = fs::metadata(root.join("cluster-tests/run")).unwrap().permissions().mode();
    assert_eq!(mode & 0o111, 0o111, "cluster-tests/run is executable");
}
