//! Scans that cannot check an image end with a reason, and never look clean.

use std::{
    fs,
    net::{TcpListener, UdpSocket},
    os::unix::fs::PermissionsExt,
};

use cluster_tests::{
    Content, Image,
    clients::{Trivy, required},
    image::OCI_MANIFEST,
    scanning::images::{self, NEW_GLIBC, OLD_GLIBC},
    wait_for, wait_for_some,
};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use super::fixture::{Fixture, assert_status, ended, ids, latest};
use crate::support::common::{WAIT_TIMEOUT, client, pull};

#[track_caller]
fn assert_not_clean(found: &Value, status: &str, reason: &str) {
    assert_status(found, status, reason);
    assert!(found["imageScanFindings"].is_null(), "{found}");
}

#[test]
fn an_image_that_trivy_cannot_check_is_reported_as_unsupported() {
    let Some(fixture) = Fixture::start(1, "") else { return };
    let of = |layer: Content| Image::of_layers(1, vec![layer]);
    let config = Content::from_bytes(r#"{"name": "chart"}"#);
    let chart = json!({"schemaVersion": 2, "layers": [], "config": {
        "mediaType": "application/vnd.cncf.helm.config.v1+json", "digest": config.digest(), "size": config.len(),
    }});
    let chart = Image::from_parts(OCI_MANIFEST, Content::from_bytes(chart.to_string()), vec![config], Vec::new());
    let fedora = of(images::layer(&[("etc/fedora-release", "Fedora release 39 (Thirty Nine)\n")]));
    let mixed = Image::index(vec![of(images::debian("12.1", &[NEW_GLIBC])), fedora.clone()]);
    for (repository, image, reason) in [
        ("team/scratch", &Image::docker(1, &[100]), "neither an operating system nor any package"),
        ("team/fedora", &fedora, "no list of packages that it supports in fedora 39"),
        ("team/no-packages", &of(images::debian("12.1", &[])), "no list of packages that it supports in debian 12.1"),
        ("team/future", &of(images::debian("19.0", &[OLD_GLIBC])), "database has no advisories for debian 19.0"),
        ("team/python", &of(images::python()), "The image has no operating system."),
        ("team/chart", &chart, "not a container image, but 'application/vnd.cncf.helm.config.v1+json'"),
        ("team/mixed", &mixed, &format!("This concerns the index's image {}", fedora.digest())),
    ] {
        let found = fixture.scan(repository, image);
        assert_not_clean(&found, "FAILED", reason);
        assert_status(&found, "FAILED", "UnsupportedImageError");
    }
    assert_eq!(fixture.aws().ecr_refusal("StartImageScan", &latest("team/chart")), "UnsupportedImageTypeException");
    assert_eq!(fixture.run("image scan team/scratch --fail-on critical").0, 1);
    assert_not_clean(&fixture.scan("team/garbage", &of(Content::from_bytes("no tar file"))), "FAILED", "Trivy failed");

    fixture.use_enhanced("CONTINUOUS_SCAN");
    assert_not_clean(&ended(&fixture.aws(), "team/scratch"), "UNSUPPORTED_IMAGE", "UnsupportedImageError");
    let found = ended(&fixture.aws(), "team/python");
    assert_status(&found, "ACTIVE", "only language packages were checked");
    assert_eq!(ids(&found), ["CVE-2020-14343"]);

    // Trivy says nothing about a system that it does not know.
    let arch = images::layer(&[("usr/lib/os-release", "ID=arch\n")]);
    let found = fixture.scan("team/arch", &Image::of_layers(1, vec![arch, images::python()]));
    assert_status(&found, "ACTIVE", "Trivy does not know the operating system");
    let event = fixture.must("events list --json --limit 5");
    assert!(event.contains("Its operating system's packages went unchecked"), "{event}");
    let found = fixture.scan("team/unknown", &Image::of_layers(1, vec![fedora.layers()[0].clone(), images::npm()]));
    assert_status(&found, "ACTIVE", "Its operating system's packages went unchecked.");
    assert_eq!(ids(&found), ["CVE-2021-23337"]);
    assert_eq!(fixture.run("image scan team/unknown --fail-on critical").0, 1);
}

#[test]
fn a_scan_that_exceeds_a_limit_or_crashes_says_so_and_pulls_go_on() {
    let limits = "max_memory = \"400 MiB\"\nmax_disk = \"64 MiB\"";
    let Some(fixture) = Fixture::start(1, limits) else { return };
    let debian = || images::debian("12.1", &[OLD_GLIBC]);
    let plain = images::with_old_glibc(1);
    assert_eq!(ids(&fixture.scan("team/plain", &plain)), ["CVE-2023-4911"]);

    let bomb = Image::of_layers(2, vec![debian(), images::bomb("usr/bin/large", 0, 4_000)]);
    assert_not_clean(&fixture.scan("team/bomb", &bomb), "FAILED", "more than 64 MiB of disk space");
    // Trivy copies every JAR of a layer to disk. Each of these is below the limit, and only their sum exceeds it.
    let jars: Vec<_> = (0..100).map(|number| format!("app/{number}.jar")).collect();
    let jars = Image::of_layers(6, vec![debian(), images::repeated_bomb(&jars, 0, 20)]);
    assert_not_clean(&fixture.scan("team/jars", &jars), "FAILED", "more than 64 MiB of disk space");
    let one_word = |number| images::bomb(&format!("app/node_modules/{number}/package.json"), b' ', 90);
    let greedy = Image::of_layers(3, (0..5).map(one_word).collect());
    assert_not_clean(&fixture.scan("team/greedy", &greedy), "FAILED", "more than 400 MiB of memory");

    let many = Image::of_layers(4, vec![debian(), images::million_files()]);
    fixture.push("team/many", &many);
    let (_, trivy) = fixture.running_trivy();
    kill_process(trivy, Signal::STOP).unwrap();
    pull(&client(fixture.cluster.node(0)), "team/plain", "latest", &plain);
    kill_process(trivy, Signal::KILL).unwrap();
    assert_not_clean(
        &ended(&fixture.aws(), "team/many"),
        "FAILED",
        "something else has killed Trivy (signal: 9 (SIGKILL))",
    );

    assert_eq!(ids(&fixture.scan("team/after", &images::with_old_glibc(5))), ["CVE-2023-4911"]);
    // A failed scan does not count for the daily limit.
    fixture.aws().ecr("StartImageScan", &latest("team/many"));
}

/// Runs a script in Trivy's place, because a busy machine could make the real one miss any short limit.
#[test]
fn a_scanner_that_hangs_is_stopped_at_its_time_limit() {
    let Some(trivy) = required(Trivy::find(), "trivy") else { return };
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("trivy");
    fs::write(&script, "#!/bin/bash\nexec sleep 3600\n").unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    let config = format!("[scanning]\ntrivy = \"{}\"\ntimeout_seconds = 1", script.display());
    let fixture = Fixture::start_with(trivy, 1, |builder| builder.config(&config));
    wait_for("the node to give up", WAIT_TIMEOUT, || fixture.scanning(0)["scanners"][0]["problem"].is_string());
    assert_not_clean(&fixture.scan("team/app", &images::with_old_glibc(1)), "FAILED", "did not finish within 1 s");
}

#[test]
fn a_million_files_are_scanned_within_the_memory_limit() {
    let Some(fixture) = Fixture::start(1, "max_memory = \"400 MiB\"") else { return };
    let many = Image::of_layers(1, vec![images::debian("12.1", &[OLD_GLIBC]), images::million_files()]);
    assert_eq!(ids(&fixture.scan("team/many", &many)), ["CVE-2023-4911"]);
}

/// Runs a script in Trivy's place, which reports what it can do.
#[test]
fn the_scanner_reaches_no_network_and_none_of_the_nodes_files() {
    let Some(trivy) = required(Trivy::find(), "trivy") else { return };
    let (tcp, udp) = (TcpListener::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let (tcp, udp) = (tcp.local_addr().unwrap().port(), udp.local_addr().unwrap().port());
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("trivy");
    let text = format!(
        r#"#!/bin/bash
try() {{ if (eval "$2") &>/dev/null; then echo "$1"; fi; }}
{{
try keys 'ls ../../../keyring'; try blobs 'ls ../../../blobs'; try credentials 'cat ../../../credentials'
try input 'echo > .trivyignore'; try node "cat /proc/$PPID/environ"; try temp 'echo > "$TMPDIR/file"'
try tcp 'echo > /dev/tcp/127.0.0.1/{tcp}'; try udp 'echo > /dev/udp/127.0.0.1/{udp}'
echo "secret=${{NODE_SECRET-none}} nice=$(nice) memory=$(ulimit -d)"
}} >&2
exit 1
"#
    );
    // Linux refuses to write to a program while it starts, so replace the file as a package manager does.
    let install = |text: &str| {
        let file = tempfile::NamedTempFile::new_in(&folder).unwrap().into_temp_path();
        fs::write(&file, text).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        file.persist(&script).unwrap();
    };
    install("#!/bin/bash\n[[ $1 == --version ]] || echo > \"$TMPDIR/checked\"\n");
    let config = format!("[scanning]\ntrivy = \"{}\"", script.display());
    let fixture = Fixture::start_with(trivy, 1, |builder| builder.config(&config).env("NODE_SECRET", "x"));
    // The status lists a scanner before its check, so only the script can tell that the check has happened.
    let checked = fixture.cluster.node(0).folder().join("scanner/work/temp/checked");
    wait_for("the node to check the first script", WAIT_TIMEOUT, || checked.exists());
    // The node notices that the program was replaced, as in an upgrade, and checks it again.
    install(&text);
    let problem = wait_for_some("the script's report", WAIT_TIMEOUT, || {
        fixture.scanning(0)["scanners"][0]["problem"].as_str().map(str::to_owned)
    });
    let abilities = if problem.contains("does not enforce Landlock") { "temp " } else { "exit status: 1; temp " };
    assert!(problem.contains(&format!("{abilities}secret=none nice=")), "{problem}");
    assert!(!problem.contains("nice=0") && problem.contains("memory=2097152"), "{problem}");
    assert_not_clean(&fixture.scan("team/app", &images::with_old_glibc(1)), "FAILED", "Trivy does not run");
}
