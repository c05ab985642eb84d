//! Tests the names and errors that all commands share, against a real node.

use std::{
    fs::{self, File},
    process::Command,
};

use cluster_tests::{Flotilla, Image, wait_for};

use crate::support::common::{APP, WAIT_TIMEOUT, client, manifest_path, pull, with_image};

#[track_caller]
fn expect(node: &Flotilla, line: &str, code: i32, text: &str) {
    let output = node.command(&Vec::from_iter(line.split(' '))).output().unwrap();
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && said.contains(text), "{line}: {}: {said}", output.status);
}

#[test]
fn an_image_is_named_as_it_is_pulled_or_printed() {
    let image = Image::oci(7100, &[1000]);
    let (_hub, node) = with_image(&image);
    let (client, short) = (client(&node), &image.digest()[..19]);
    pull(&client, APP, "latest", &image);
    for name in ["app", "docker.io/library/app", "docker-hub/app", &format!("{}/{APP}", node.host())] {
        expect(&node, &format!("image list {name}"), 0, short);
        for image in [format!("{name}:latest"), format!("{name}@{short}")] {
            expect(&node, &format!("image block {image} --reason test"), 0, "blocked");
            assert_eq!(client.get(&manifest_path(APP, "latest")).status, 403, "{image}");
            expect(&node, &format!("image unblock {image}"), 0, "lifted");
        }
    }
    for name in ["app", "docker.io/library/app", "docker-hub/app"] {
        for tag in ["latest", "absent"] {
            expect(&node, &format!("image block {APP}:{tag} --reason test"), 0, "blocked");
            expect(&node, &format!("image unblock {name}:other"), 1, "does not exist");
            expect(&node, &format!("image unblock {name}:{tag}"), 0, "lifted");
        }
    }
    for other in [APP, "docker.io/library/app:latest", &format!("{APP}@{}", image.digest())] {
        for name in [other, &format!("{APP}:latest")] {
            expect(&node, &format!("image block {name} --reason test"), 0, "blocked");
        }
        expect(&node, &format!("image unblock {APP}:latest"), 0, &format!("because of the block of {other}"));
        assert_eq!(node.run(&["image", "unblock", other, "--json"]).trim(), "{}");
    }
    for command in ["explain", "pulls", "in-use list", "cache warm", "rule check", "image show"] {
        expect(&node, &format!("{command} app@{short}"), 0, APP);
    }
    for line in ["repository show app", "lifecycle update app --keep 1", "image delete library/app:latest"] {
        expect(&node, line, 1, &format!("did you mean {APP}?"));
    }
    expect(&node, "repository delete app --force", 1, "does not exist");
    expect(&node, &format!("image delete prod.example/{APP}:latest"), 1, "does not exist");
    expect(&node, "rule create twin/* registry-1.docker.io", 0, "twin");
    pull(&client, "twin/library/app", "latest", &image);
    expect(&node, "image block docker.io/library/app:old --reason test", 0, "blocked");
    expect(&node, "image unblock twin/app:old", 1, "similar blocks: docker.io/library/app:old");
    expect(&node, "image delete app:latest", 2, "ambiguous");
    expect(&node, &format!("image block {APP}@{short} --reason test"), 0, image.digest());
    expect(&node, &format!("image delete {APP}@{short}"), 0, image.digest());
    expect(&node, &format!("image unblock {APP}@{short}"), 0, "lifted");
    expect(&node, "repository create app", 0, "created");
    expect(&node, "image delete app:latest", 1, "ImageNotFound");
    expect(&node, "image list twin/library/app", 0, short);
}

#[test]
fn gates_and_robots_have_commands_and_errors_name_flags() {
    let (_hub, node) = with_image(&Image::oci(7101, &[1000]));
    let admin = format!("admin --data {}", node.folder().join("n1").display());
    for (line, code, text) in [
        ("gate create docker-hub --severity high", 0, "the prefix docker-hub/"),
        ("gate update docker-hub/* --ignore-unfixed", 0, "HIGH or higher that have a fix"),
        ("gate create docker-hub/ --severity low", 1, "already has a gate"),
        ("gate update docker-hub/ --accept unsupported --in team/app", 0, "outside 'docker-hub/'"),
        ("gate list", 0, "docker-hub/"),
        ("repository gate list", 0, "docker-hub/"),
        ("gate delete docker-hub/", 0, ""),
        ("gate delete docker-hub/", 1, "docker-hub/"),
        (&format!("gate create {}/new/ --severity high", node.host()), 0, "all repositories below new/"),
        ("gate delete new", 0, "deleted the gate of all repositories below new/"),
        ("robot create edge --repositories shop/", 0, "shop/*"),
        ("gate show docker-hub", 0, "no gate"),
        ("gate create mistyped --severity high", 1, "does not exist"),
        ("robot create ci --push --prefix shop/* --expires 14d", 0, "docker login"),
        ("robot list", 0, "push shop/*"),
        ("robot show ci", 0, "enabled"),
        ("robot delete ci", 0, "removed"),
        ("robot show ci", 1, "no robot"),
        ("team create web", 0, "web-read"),
        ("team create web", 0, "already existed"),
        ("repository show Bad", 1, "not a repository name"),
        ("repository show app:v1", 1, "not a repository name"),
        ("repository list --prefix Bad", 1, "--prefix: "),
        ("pulls --prefix Bad", 1, "--prefix: "),
        ("quota list --prefix=", 1, "--prefix: "),
        ("quota set bytes 1GiB --prefix Bad", 1, "--prefix: "),
        ("rule set Bad --mirror", 1, "<PREFIX>: "),
        ("rule set-secret Bad missing", 1, "no secret missing"),
        ("quota update bytes 10Gi", 1, "--prefix: "),
        (&format!("{admin} robot create ci --repositories UP"), 2, "--repositories: must be"),
        (&format!("{admin} image export app -o /dev/null"), 1, "run it without `admin`"),
        (&format!("{admin} backup"), 2, "add --data DIR"),
    ] {
        expect(&node, line, code, text);
    }
}

#[test]
fn dev_prints_no_routine_log_line_before_its_banner() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("output");
    let file = File::create(&path).unwrap();
    let mut dev = Command::new(crate::FLOTILLA);
    dev.args(["dev", "--port", "0", "--no-default-rules"]).current_dir(&folder).env_remove("FLOTILLA_LOG");
    let mut dev = dev.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
    let output = || fs::read_to_string(&path).unwrap();
    wait_for("the banner", WAIT_TIMEOUT, || output().contains("\nready ") || dev.try_wait().unwrap().is_some());
    dev.kill().and_then(|()| dev.wait()).unwrap();
    assert!(output().split_once("keeps up to").is_some_and(|(before, _)| !before.contains(" INFO ")), "{}", output());
}

#[test]
fn concurrent_changes_of_a_gate_or_a_webhook_all_take_effect() {
    let (_hub, node) = with_image(&Image::oci(1, &[10]));
    let count_successes = |command: &str, flags: &[&str]| {
        let start = |flag| node.command(&Vec::from_iter(command.split(' '))).arg(flag).spawn().unwrap();
        Vec::from_iter(flags.iter().map(start))
            .into_iter()
            .map(|mut it| u8::from(it.wait().unwrap().success()))
            .sum::<u8>()
    };
    assert_eq!(count_successes("gate create team/ --severity", &["low", "medium", "high", "critical"]), 1);
    let ids = ["CVE-2024-1001", "CVE-2024-1002", "CVE-2024-1003", "CVE-2024-1004"];
    assert_eq!(count_successes("gate update team/ --accept", &ids), 4);
    let gate = node.run(&["gate", "show", "team/"]);
    assert!(ids.iter().all(|id| gate.contains(id)), "{gate}");

    expect(&node, "events rule create ops --url https://hooks.example", 0, "ops");
    let flags = ["--disabled", "--severities=HIGH", "--repositories=shop/"];
    assert_eq!(count_successes("events rule update ops", &flags), 3);
    let rules = node.run(&["events", "rule", "list", "--json"]);
    assert!(["false", "HIGH", "shop/"].iter().all(|it| rules.contains(it)), "{rules}");
}

#[test]
fn a_default_rule_is_replaced_only_until_it_is_edited() {
    let (_hub, node) = with_image(&Image::oci(1, &[10]));
    expect(&node, "rule create k8s", 0, "added");
    for (rule, change) in [("quay", "--deny=other/*"), ("ghcr", "--prefetch=none"), ("docker-hub", "--allow-push")] {
        node.run(&["rule", "update", rule, change]);
        expect(&node, &format!("rule create {rule}"), 1, "AlreadyExists");
    }
}
