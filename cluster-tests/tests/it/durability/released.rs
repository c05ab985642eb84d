//! Checks that the current binary opens data written by the release `31b2020`: the data folders of a stopped node and
//! of a killed node, and a backup. The checked-in archive never changes. [`write_the_archive`] shows its contents, and
//! can create an archive for a later release.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::{
    Content, Flotilla, Image, Upstream,
    aws::Aws,
    image::ACCEPT_ALL,
    process::{ANY_DISK, Builder},
};
use serde_json::json;

use crate::{
    FLOTILLA,
    support::{
        cluster::wait_until_recorded,
        common,
        common::{DOCKER_HUB, MIB, create_rule, manifest_path, pull},
        push,
    },
};

const APP: &str = "team/app";
const PASSPHRASE: &str = "correct horse battery staple\n";
const POLICY: &str = r#"{"rules":[{"rulePriority":1,"selection":{"tagStatus":"any","countType":"imageCountMoreThan","countNumber":99},"action":{"type":"expire"}}]}"#;

fn archive() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/released/31b2020.tar.gz")
}

/// Returns the path of the released binary, which `cluster-tests/upgrade-from-release` builds.
pub fn program() -> String {
    std::env::var("FLOTILLA_RELEASED").expect("FLOTILLA_RELEASED names the binary of the release")
}

/// Returns the pushed image. Its layer spans several pieces and compresses well. Its manifest is so large that sled
/// stores it in a separate file.
fn pushed() -> Image {
    let layer: Vec<u8> = (0..2 * MIB + 100).map(|at| (at / 4_099) as u8).collect();
    Image::of_layers(1850, vec![Content::from_bytes(layer)]).padded(100_000)
}

fn blocked() -> Image {
    Image::oci(1851, &[500])
}

fn cached() -> Image {
    Image::oci(1852, &[700])
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().expect("the program runs");
    assert!(output.status.success(), "{command:?}: {output:?}");
}

fn serve(program: &str, data: &Path, hub: &Upstream) -> Builder {
    let config = data.with_extension("toml");
    let text = format!(
        "[node]\ndata_dir = '{}'\n{ANY_DISK}[upstream.hosts.'{DOCKER_HUB}']\nbase_url = '{}'\n\
         [http]\nlisten = ['127.0.0.1:0']\ndrain_delay_seconds = 0\n",
        data.display(),
        hub.url()
    );
    fs::write(&config, text).unwrap();
    Builder::new(program).data(data).serve(&config)
}

#[test]
#[ignore = "writes the archive; needs FLOTILLA_RELEASED"]
fn write_the_archive() {
    assert!(!archive().exists(), "the archive of a release must never be replaced");
    let (folder, hub) = (tempfile::tempdir().unwrap(), Upstream::start());
    let path = |name: &str| folder.path().join(name);
    hub.put("library/app", "latest", &cached());
    let mut node = serve(&program(), &path("stopped"), &hub).arg_once("--init").start();
    let aws = Aws::root(&node);
    let client = push::signed_in(node.client().with("Accept", ACCEPT_ALL), &aws);
    create_rule(&aws, "docker-hub", DOCKER_HUB);
    pull(&client, common::APP, "latest", &cached());
    wait_until_recorded(&[node.client()]);
    aws.ecr("CreateRepository", &json!({"repositoryName": APP, "imageTagMutability": "IMMUTABLE"}));
    aws.ecr("PutLifecyclePolicy", &json!({"repositoryName": APP, "lifecyclePolicyText": POLICY}));
    aws.secrets(
        "CreateSecret",
        &json!({"Name": "ecr-pullthroughcache/hub", "SecretString": r#"{"username":"u","accessToken":"t"}"#}),
    );
    push::image(&client, APP, "v1", &pushed());
    push::image(&client, APP, "bad", &blocked());
    aws.flotilla("BlockImage", &json!({"repositoryName": APP, "imageTag": "bad", "reason": "CVE-2026-1"}));
    fs::write(path("passphrase"), PASSPHRASE).unwrap();
    let mut backup = node.command(&["backup", "--blobs", "all", "--to", "backup", "--passphrase-file", "passphrase"]);
    run(backup.args(["--data", "stopped"]).current_dir(&folder));
    node.kill();
    run(Command::new("cp").args(["-a", "stopped", "killed"]).current_dir(&folder));
    node.start_again();
    assert!(node.terminate().success());
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--numeric-owner", "--sparse", "-czf"]).arg(archive());
    run(tar.args(["stopped", "killed", "backup"]).current_dir(&folder));
}

#[test]
#[expect(clippy::print_stdout, reason = "a failed test shows which folder it opened")]
fn data_folders_and_backup_of_the_release_open_with_all_content() {
    let (folder, mut hub) = (tempfile::tempdir().unwrap(), Upstream::start());
    hub.off();
    let path = |name: &str| folder.path().join(name);
    run(Command::new("tar").args(["--no-same-owner", "-xzf"]).arg(archive()).current_dir(&folder));
    fs::write(path("passphrase"), PASSPHRASE).unwrap();
    run(Command::new(FLOTILLA).args(["backup", "verify", "backup"]).current_dir(&folder));
    let restore = ["restore", "--from", "backup", "--passphrase-file", "passphrase", "--data", "restored"];
    run(Command::new(FLOTILLA).args(restore).current_dir(&folder));
    fs::copy(path("stopped/credentials"), path("restored/credentials")).unwrap();

    for name in ["stopped", "killed", "restored"] {
        println!("opening {name}");
        let mut node = serve(FLOTILLA, &path(name), &hub).start();
        assert_has_archived_content(&node);
        node.run(&["upgrade", "finalize"]);
        node.run(&["scrub", "--wait"]);
        assert_eq!(node.metrics().sum("flotilla_blobs_damaged_total", &[]), Some(0.0));
        assert!(node.terminate().success());
        node.start_again();
        assert_has_archived_content(&node);
    }
}

#[track_caller]
fn assert_has_archived_content(node: &Flotilla) {
    let aws = Aws::root(node);
    let client = push::signed_in(node.client().with("Accept", ACCEPT_ALL), &aws);
    pull(&client, APP, "v1", &pushed());
    pull(&client, common::APP, "latest", &cached());
    assert_eq!(client.get(&manifest_path(APP, blocked().digest())).status, 403);
    let repositories = aws.ecr("DescribeRepositories", &json!({"repositoryNames": [APP]}));
    assert_eq!(repositories["repositories"][0]["imageTagMutability"], "IMMUTABLE");
    let policy = aws.ecr("GetLifecyclePolicy", &json!({"repositoryName": APP}));
    assert!(policy["lifecyclePolicyText"].as_str().is_some_and(|text| text.contains("imageCountMoreThan")), "{policy}");
    aws.secrets("DescribeSecret", &json!({"SecretId": "ecr-pullthroughcache/hub"}));
}
