//! Tests of the command's refusals and warnings. `clients::mirror_files` gives the files to the real engines.

use std::{fs, path::Path};

use clap::Parser;

use super::*;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    options: ClientOptions,
    #[command(subcommand)]
    command: MirrorCommand,
}

/// Runs `flotilla mirror LINE` in `folder`, and returns its warnings or its error.
async fn mirror(folder: &Path, line: &str) -> Result<String, String> {
    let Line { options, command } = Line::parse_from(["mirror"].into_iter().chain(line.split(' ')));
    let environment = Environment { working_directory: folder.to_owned(), ..Environment::default() };
    let report = run(&command, &options, &environment).await.map_err(|error| error.chain())?;
    Ok(report.notes.into_iter().filter(|note| note.starts_with(WARNING)).collect())
}

#[tokio::test]
async fn plain_http_to_another_machine_is_warned_of() {
    let folder = tempfile::tempdir().unwrap();
    for engine in ["docker", "containerd", "k3s", "podman --registry docker.io=hub", "crio --registry docker.io=hub"] {
        for safe in ["http://127.0.0.1:5001", "http://localhost:5001", "https://cache.example"] {
            assert_eq!(mirror(folder.path(), &format!("{engine} --endpoint {safe}")).await.unwrap(), "");
        }
        let line = format!("{engine} --endpoint https://a.example --endpoint http://b.example:5001");
        let warning = mirror(folder.path(), &line).await.unwrap();
        assert!(warning.contains("http://b.example:5001") && !warning.contains("a.example"), "{warning}");
        assert_eq!(warning.contains("Docker Hub login"), engine == "docker", "{warning}");
    }
}

#[tokio::test]
async fn nothing_is_written_for_a_ca_file_that_engines_cannot_use() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("text"), "not a certificate\n").unwrap();
    fs::write(folder.path().join("garbled"), "-----BEGIN CERTIFICATE-----\neA==\n-----END CERTIFICATE-----\n").unwrap();
    fs::create_dir(folder.path().join("folder")).unwrap();
    for engine in ["docker", "containerd", "k3s", "podman --registry docker.io=hub"] {
        for file in ["missing", "text", "garbled", "folder"] {
            let line = format!("{engine} --endpoint https://a.example --ca {file}");
            let path = folder.path().join(file).display().to_string();
            let error = mirror(folder.path(), &format!("{line} --output out")).await.unwrap_err();
            assert!(error.contains(&path) && !folder.path().join("out").exists(), "{error}");
            // The printed file may be meant for another machine.
            assert!(mirror(folder.path(), &line).await.unwrap().contains(&path));
        }
    }
}

#[tokio::test]
async fn files_that_would_make_containerd_fail_open_are_refused_or_named() {
    let folder = tempfile::tempdir().unwrap();
    let containerd = async |flags: &str| mirror(folder.path(), &format!("containerd --output out {flags}")).await;
    let two = "--endpoint https://[fd00::1]:5000 --endpoint https://[fd00::2]:5000";
    for closed in ["--fail-closed", "--ecr-hosts 1.example"] {
        assert!(containerd(&format!("{two} {closed}")).await.unwrap_err().contains("IPv6"));
    }
    assert!(containerd(two).await.unwrap().contains("IPv6"));

    containerd("--endpoint https://a.example --registry quay.io --ecr-hosts 1.example").await.unwrap();
    let warning = containerd("--endpoint https://a.example --fail-closed").await.unwrap();
    assert!(warning.contains("quay.io") && !warning.contains("1.example"), "{warning}");
}

#[tokio::test]
async fn a_registry_that_is_named_twice_is_configured_once() {
    let folder = tempfile::tempdir().unwrap();
    for (engine, registry, file) in [("k3s", "1.example", k3s::FILE), ("podman", "1.example=ecr", podman::FILE)] {
        let flags = format!("--registry {registry} --registry {registry} --ecr-hosts 1.example,1.example");
        mirror(folder.path(), &format!("{engine} --endpoint https://a.example {flags} --output .")).await.unwrap();
        let text = fs::read_to_string(folder.path().join(file)).unwrap();
        assert_eq!(text.matches("\"1.example\"").count(), 1, "{text}");

        let line = format!("{engine} --endpoint https://1.example --registry {registry} --agent --output .");
        mirror(folder.path(), &line).await.unwrap();
        let text = fs::read_to_string(folder.path().join(file)).unwrap();
        assert_eq!(text.matches("\"1.example\":").count() + text.matches("prefix = ").count(), 1, "{text}");
    }
}

#[tokio::test]
async fn the_agent_has_a_default_address_and_needs_a_node_to_fall_back_to() {
    let folder = tempfile::tempdir().unwrap();
    for (engine, file, agent) in [
        ("docker --agent", docker::FILE, "127.0.0.1:5001"),
        ("containerd --agent", "_default/hosts.toml", "127.0.0.1:5000"),
        ("k3s --agent http://localhost:7000", k3s::FILE, "localhost:7000"),
        ("crio --agent --registry docker.io=hub", podman::FILE, "127.0.0.1:5000"),
    ] {
        let line = format!("{engine} --endpoint https://a.example --output .");
        assert_eq!(mirror(folder.path(), &line).await.unwrap(), "");
        let text = fs::read_to_string(folder.path().join(file)).unwrap();
        assert!(text.find(agent).unwrap() < text.find("a.example").unwrap(), "{text}");
        mirror(folder.path(), &format!("{line} --remove")).await.unwrap();
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0, "{engine}: --remove must leave no file");
    }
    assert!(mirror(folder.path(), "containerd --agent").await.unwrap_err().contains("--endpoint"));
}

#[tokio::test]
async fn removing_dockers_mirror_asks_for_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    mirror(folder.path(), "docker --endpoint http://127.0.0.1:5001 --output .").await.unwrap();
    assert!(mirror(folder.path(), "docker --output . --remove").await.unwrap().contains("restart docker"));
}

#[tokio::test]
async fn the_host_of_docker_hubs_api_also_covers_the_names_of_its_images() {
    let folder = tempfile::tempdir().unwrap();
    let line = "containerd --endpoint https://a.example --registry registry-1.docker.io --output out";
    mirror(folder.path(), line).await.unwrap();
    assert!(folder.path().join("out/docker.io/hosts.toml").exists());
}

#[tokio::test]
async fn every_engine_takes_the_other_names_of_docker_hub() {
    let folder = tempfile::tempdir().unwrap();
    let run = async |engine: &str, registries: &str| {
        mirror(folder.path(), &format!("{engine} --endpoint https://a.example {registries} --output .")).await.unwrap()
    };
    run("docker", "--registry index.docker.io").await;
    for (registries, location) in [
        ("--registry registry-1.docker.io=hub", "a.example/hub"),
        ("--registry registry-1.docker.io=hub --registry docker.io=own", "a.example/own"),
    ] {
        run("podman", registries).await;
        let text = fs::read_to_string(folder.path().join(podman::FILE)).unwrap();
        let entries = Vec::from_iter(text.split("[[registry]]").filter(|it| it.contains("prefix = \"docker.io\"")));
        assert!(matches!(entries[..], [entry] if entry.contains(location)), "{text}");
    }
}

#[tokio::test]
async fn containerd_falls_back_with_the_settings_of_the_operators_own_file() {
    let own = "ca = 'corp.crt'\n[host.'https://old.example']\nskip_verify = true\n\
        [host.'https://corp.example']\nclient = 'me.pem'\nheader = {x = 'y'}\n";
    for name in ["hosts.toml", "hosts.toml.before-claim"] {
        let folder = tempfile::tempdir().unwrap();
        let registry = folder.path().join("out/corp.example");
        fs::create_dir_all(&registry).unwrap();
        fs::write(registry.join(name), own).unwrap();
        for _ in 0..2 {
            let line = "containerd --output out --endpoint https://a.example --registry corp.example";
            mirror(folder.path(), line).await.unwrap();
            let expected = toml::toml! {
                server = "https://corp.example"
                ca = "corp.crt"
                client = "me.pem"
                header = { x = "y" }
                [host."https://a.example"]
                capabilities = ["pull", "resolve"]
            };
            assert_eq!(fs::read_to_string(registry.join("hosts.toml")).unwrap().parse(), Ok(expected), "{name}");
        }
    }
}

#[tokio::test]
async fn containerd_falls_back_to_the_registry_and_not_to_a_former_mirror() {
    let kubespray = "server = 'https://docker.io'\n[host.'https://registry-1.docker.io']\nskip_verify = false";
    for (name, own, expected) in [
        ("docker.io", kubespray, "server = 'https://registry-1.docker.io'\nskip_verify = false"),
        ("quay.io", "server = 'https://old.example'\nca = 'old.crt'", "server = 'https://quay.io'"),
        ("_default", "server = 'https://old.example'\nca = 'old.crt'", ""),
        ("corp.example", "[host.'corp.example:443/v2']\nca = 'a.crt'", "server = 'corp.example:443/v2'\nca = 'a.crt'"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(name).join("hosts.toml");
        fs::create_dir(folder.path().join(name)).unwrap();
        fs::write(&file, own).unwrap();
        let line = format!("containerd --output . --endpoint https://a.example --registry {name}");
        mirror(folder.path(), line.trim_end_matches(" --registry _default")).await.unwrap();
        let mut written: toml::Table = fs::read_to_string(file).unwrap().parse().unwrap();
        written.remove("host");
        assert_eq!(Ok(written), expected.parse(), "{name}");
    }
}
