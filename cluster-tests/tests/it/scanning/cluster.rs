//! Scans in a cluster: nodes without Trivy, lost nodes, and the blobs of the results.

use std::{collections::BTreeSet, fs, os::unix::fs::PermissionsExt, path::Path};

use cluster_tests::{
    Image,
    clients::{Trivy, required},
    process::files_below,
    scanning::images,
    wait_for,
};
use rustix::process::{Signal, kill_process, test_kill_process};
use serde_json::json;

use super::fixture::{Fixture, assert_status, ended, ids, latest, status};
use crate::support::common::WAIT_TIMEOUT;

#[test]
fn without_trivy_everything_says_how_to_install_it_and_then_one_node_is_enough() {
    let Some(trivy) = required(Trivy::find(), "trivy") else { return };
    let (folder, program) = (tempfile::tempdir().unwrap(), trivy.path().to_owned());
    let config = format!("[scanning]\ntrivy = \"{}/trivy\"", folder.path().display());
    let mut fixture = Fixture::start_with(trivy, 3, |builder| builder.config(&config));
    let hint = "Install Trivy (https://trivy.dev) on the PATH of one node";
    assert_status(&fixture.scan("team/app", &images::with_old_glibc(1)), "FAILED", hint);
    assert!(fixture.aws().try_ecr("StartImageScan", &latest("team/app")).unwrap_err().to_string().contains(hint));
    for command in ["status", &format!("doctor --data {}", folder.path().display()), "image scan team/app"] {
        assert!(fixture.run(command).1.contains(hint), "{command}");
    }

    let file = fixture.cluster.node(2).folder().with_extension("toml");
    let on_path = fs::read_to_string(&file).unwrap().replace(&config, "");
    fs::write(file, on_path).unwrap();
    fixture.cluster.node_mut(2).set_env("PATH", &program.parent().unwrap().to_string_lossy());
    fixture.cluster.kill(2);
    fixture.cluster.restart(2);
    wait_for("the scan to succeed", WAIT_TIMEOUT, || status(&ended(&fixture.aws(), "team/app")) == "COMPLETE");
    assert_eq!(ids(&fixture.scan("team/other", &images::with_old_glibc(2))), ["CVE-2023-4911"]);
    assert!(fixture.run("status").1.contains("Trivy on n3, database 20h old"));
}

/// Makes a script in Trivy's place delay the node's check of it, and then fail as Trivy 0.65 does.
#[test]
fn a_scan_waits_for_a_starting_trivy_and_an_old_one_is_named() {
    let Some(trivy) = required(Trivy::find(), "trivy") else { return };
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("trivy");
    let text = "#!/bin/bash\nwhile [[ $1 == --version && ! -e $0.go ]]; do sleep 0.1; done\n\
                [[ $1 == --version ]] || { echo 'FATAL open cache/db/trivy.db: permission denied' >&2; exit 1; }\n";
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    let config = format!("[scanning]\ntrivy = \"{}\"", script.display());
    let fixture = Fixture::start_with(trivy, 1, |builder| builder.config(&config));
    fixture.push("team/app", &images::with_old_glibc(1));
    assert_eq!(status(&fixture.aws().ecr("DescribeImageScanFindings", &latest("team/app"))), "IN_PROGRESS");
    fs::write(script.with_extension("go"), "").unwrap();
    assert_status(&ended(&fixture.aws(), "team/app"), "FAILED", "install Trivy 0.69 or later");
}

/// Returns the names of the complete blobs in a node's data folder.
fn blobs(folder: &Path) -> BTreeSet<String> {
    let names = files_below(&folder.join("blobs/sealed")).into_iter().filter(|file| file.extension().is_none());
    names.map(|file| file.file_name().unwrap().to_string_lossy().replace('-', ":")).collect()
}

#[test]
fn another_node_finishes_the_scan_of_a_killed_one_and_results_live_as_long_as_their_image() {
    let Some(mut fixture) = Fixture::start(3, "[collection]\ngrace_seconds = 10\nevery_seconds = 1") else { return };
    let slow = Image::of_layers(1, vec![images::debian("12.1", &[images::OLD_GLIBC]), images::bomb("large", 0, 1_000)]);
    fixture.push("team/app", &slow);
    let (scanner, trivy) = fixture.running_trivy();
    kill_process(trivy, Signal::STOP).unwrap();
    fixture.cluster.kill(scanner);
    wait_for("Trivy to die with its node", WAIT_TIMEOUT, || {
        test_kill_process(trivy).is_err() || fs::read_link(format!("/proc/{}/exe", trivy.as_raw_pid())).is_err()
    });
    let survivor = fixture.cluster.aws((scanner + 1) % 3);
    assert_eq!(ids(&ended(&survivor, "team/app")), ["CVE-2023-4911"]);

    fixture.cluster.restart(scanner);
    let database = fixture.aws().ecr(
        "BatchGetImage",
        &json!({
            "repositoryName": super::fixture::DATABASE, "imageIds": [{"imageTag": "2"}],
        }),
    );
    let known = format!("{database}{}", String::from_utf8_lossy(&slow.manifest.bytes()));
    let results =
        |node: usize| blobs(fixture.cluster.node(node).folder()).iter().filter(|it| !known.contains(*it)).count();
    wait_for("three copies of the SBOM, the analysis and the report", WAIT_TIMEOUT, || {
        (0..3).all(|node| results(node) == 3)
    });
    fixture.aws().ecr("DeleteRepository", &json!({"repositoryName": "team/app", "force": true}));
    wait_for("all to be deleted", WAIT_TIMEOUT, || {
        // The grace period is measured in the cluster's time, which advances with each write.
        fixture.aws().ecr("PutRegistryScanningConfiguration", &json!({"scanType": "BASIC"}));
        (0..3).all(|node| results(node) == 0)
    });
}

#[test]
fn lost_results_are_reported_as_unavailable_and_made_again() {
    let Some(mut fixture) = Fixture::start(1, "") else { return };
    let image = images::with_old_glibc(1);
    fixture.scan("team/app", &image);
    fixture.cluster.kill(0);
    for file in files_below(&fixture.cluster.node(0).folder().join("blobs/sealed")) {
        if image.blobs.iter().all(|blob| !file.to_string_lossy().contains(&blob.digest()[7..])) {
            fs::remove_file(file).unwrap();
        }
    }
    fixture.cluster.restart(0);
    let found = ended(&fixture.aws(), "team/app");
    assert_status(&found, "FINDINGS_UNAVAILABLE", "will be scanned again");
    wait_for("the findings to return", WAIT_TIMEOUT, || ids(&ended(&fixture.aws(), "team/app")) == ["CVE-2023-4911"]);
}
