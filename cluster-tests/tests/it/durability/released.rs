//! Checks that the current binary opens data written by each release: the data folders of a stopped node and of a
//! killed node, and a backup. A checked-in archive never changes. [`write_the_archive`] shows the contents of the
//! newest one, and can create an archive for a later release.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::{
    Content, Flotilla, Image, Upstream,
    aws::Aws,
    clients::Trivy,
    image::ACCEPT_ALL,
    process::{ANY_DISK, Builder},
    scanning::{Advisories, DATABASE_HOST, DATABASE_NAME, FALLBACK_HOST, images},
    wait_for,
};
use serde_json::json;

use crate::{
    FLOTILLA,
    scanning::fixture::{ended, ids},
    support::{
        cluster::wait_until_recorded,
        common,
        common::{DOCKER_HUB, MIB, blob_path, create_rule, manifest_path, pull},
        damage::blob_file_in,
        push,
    },
};

/// The commits of the releases.
const RELEASE_0_1: &str = "31b2020";
const RELEASE_0_2: &str = "5c32839e";

const APP: &str = "team/app";
const ENCRYPTED: &str = "team/encrypted";
const SCANNED: &str = "team/scanned";
const PASSPHRASE: &str = "correct horse battery staple\n";
const POLICY: &str = r#"{"rules":[{"rulePriority":1,"selection":{"tagStatus":"any","countType":"imageCountMoreThan","countNumber":99},"action":{"type":"expire"}}]}"#;

fn archive(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/it/released/{release}.tar.gz"))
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

fn encrypted() -> Image {
    Image::oci(1853, &[900])
}

/// Returns an image whose first layer is uploaded although its descriptor has `urls`.
fn with_uploaded_foreign_layer(seed: u64) -> Image {
    Image::oci(seed, &[600, 300]).with_layer_urls()
}

/// Returns an image whose only layer has `urls` and is never uploaded.
fn with_absent_foreign_layer() -> Image {
    let mut image = Image::oci(1856, &[400]).with_layer_urls();
    image.blobs.pop();
    image
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().expect("the program runs");
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// Prepares a node. `scanning` is the content of its `[scanning]` table.
fn serve(program: &str, data: &Path, hub: &Upstream, scanning: &str) -> Builder {
    let config = data.with_extension("toml");
    let text = format!(
        "[node]\ndata_dir = '{}'\n{ANY_DISK}[upstream.hosts.'{DOCKER_HUB}']\nbase_url = '{hub}'\n\
         [upstream.hosts.'{FALLBACK_HOST}']\nbase_url = '{hub}'\n\
         [upstream.hosts.'{DATABASE_HOST}']\nbase_url = '{hub}'\n[scanning]\n{scanning}\n\
         [http]\nlisten = ['127.0.0.1:0']\ndrain_delay_seconds = 0\n",
        data.display(),
        hub = hub.url()
    );
    fs::write(&config, text).unwrap();
    Builder::new(program).data(data).serve(&config)
}

#[test]
#[ignore = "writes the archive; needs FLOTILLA_RELEASED"]
fn write_the_archive() {
    assert!(!archive(RELEASE_0_2).exists(), "the archive of a release must never be replaced");
    let (folder, hub) = (tempfile::tempdir().unwrap(), Upstream::start());
    let path = |name: &str| folder.path().join(name);
    hub.put("library/app", "latest", &cached());
    hub.put(DATABASE_NAME, "2", &Advisories::common().artifact(1));
    let scanning = format!("trivy = '{}'", Trivy::find().expect("Trivy is installed").path().display());
    let mut node = serve(&program(), &path("stopped"), &hub, &scanning).arg_once("--init").start();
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
    let encryption = json!({"encryptionType": "KMS", "kmsKey": aws.create_key()});
    aws.ecr("CreateRepository", &json!({"repositoryName": ENCRYPTED, "encryptionConfiguration": encryption}));
    push::image(&client, ENCRYPTED, "v1", &encrypted());
    push::image(&client, APP, "uploaded", &with_uploaded_foreign_layer(1854));
    push::image(&client, ENCRYPTED, "uploaded", &with_uploaded_foreign_layer(1855));
    push::image(&client, APP, "absent", &with_absent_foreign_layer());
    push::image(&client, APP, "signature", &Image::referrer(1857, &pushed()));
    aws.ecr(
        "CreateRepository",
        &json!({"repositoryName": SCANNED, "imageScanningConfiguration": {"scanOnPush": true}}),
    );
    wait_for("the scanner to report", common::WAIT_TIMEOUT, || {
        aws.flotilla("GetStatus", &json!({}))["scanning"]["scanners"][0].is_object()
    });
    push::image(&client, SCANNED, "latest", &images::with_old_glibc(1858));
    assert_eq!(ids(&ended(&aws, SCANNED)), ["CVE-2023-4911"]);
    fs::write(path("passphrase"), PASSPHRASE).unwrap();
    let mut backup = node.command(&["backup", "--blobs", "all", "--to", "backup", "--passphrase-file", "passphrase"]);
    run(backup.args(["--data", "stopped"]).current_dir(&folder));
    node.kill();
    run(Command::new("cp").args(["-a", "stopped", "killed"]).current_dir(&folder));
    node.start_again();
    assert!(node.terminate().success());
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--numeric-owner", "--sparse", "-czf"]).arg(archive(RELEASE_0_2));
    run(tar.args(["stopped", "killed", "backup"]).current_dir(&folder));
}

#[test]
fn data_folders_and_backup_of_0_1_0_open_with_all_content() {
    open_archive(RELEASE_0_1, assert_has_content_of_0_1);
}

#[test]
fn data_folders_and_backup_of_0_2_0_open_with_all_content() {
    open_archive(RELEASE_0_2, assert_has_content_of_0_2);
}

#[test]
fn a_scan_result_of_0_2_0_is_made_again_from_the_layers() {
    let Some(trivy) = cluster_tests::clients::required(Trivy::find(), "trivy") else { return };
    let (folder, hub) = (tempfile::tempdir().unwrap(), Upstream::start());
    hub.put(DATABASE_NAME, "2", &Advisories::common().artifact(0));
    run(Command::new("tar").args(["--no-same-owner", "-xzf"]).arg(archive(RELEASE_0_2)).current_dir(&folder));
    let scanning = format!("trivy = '{}'", trivy.path().display());
    let node = serve(FLOTILLA, &folder.path().join("stopped"), &hub, &scanning).start();
    node.run(&["upgrade", "finalize"]);
    let found = || ended(&Aws::root(&node), SCANNED);
    wait_for("the new result", common::WAIT_TIMEOUT, || {
        found()["imageScanStatus"]["description"] == "The scan was completed successfully."
    });
    assert_eq!(node.metrics().sum("flotilla_scan_sboms_total", &[]), Some(1.0));
    assert_eq!(ids(&found()), ["CVE-2023-4911"]);
}

#[expect(clippy::print_stdout, reason = "a failed test shows which folder it opened")]
fn open_archive(release: &str, assert_has_archived_content: fn(&Flotilla)) {
    let (folder, mut hub) = (tempfile::tempdir().unwrap(), Upstream::start());
    hub.off();
    let path = |name: &str| folder.path().join(name);
    run(Command::new("tar").args(["--no-same-owner", "-xzf"]).arg(archive(release)).current_dir(&folder));
    fs::write(path("passphrase"), PASSPHRASE).unwrap();
    run(Command::new(FLOTILLA).args(["backup", "verify", "backup"]).current_dir(&folder));
    let restore = ["restore", "--from", "backup", "--passphrase-file", "passphrase", "--data", "restored"];
    run(Command::new(FLOTILLA).args(restore).current_dir(&folder));
    fs::copy(path("stopped/credentials"), path("restored/credentials")).unwrap();

    for name in ["stopped", "killed", "restored"] {
        println!("opening {name}");
        let mut node = serve(FLOTILLA, &path(name), &hub, "enabled = false").start();
        assert_has_archived_content(&node);
        node.run(&["upgrade", "finalize"]);
        node.run(&["scrub", "--wait"]);
        assert_eq!(node.metrics().sum("flotilla_blobs_damaged_total", &[]), Some(0.0));
        assert!(node.terminate().success());
        node.start_again();
        assert_has_archived_content(&node);
    }
}

fn assert_has_content_of_0_2(node: &Flotilla) {
    assert_has_content_of_0_1(node);
    let aws = Aws::root(node);
    let client = push::signed_in(node.client().with("Accept", ACCEPT_ALL), &aws);
    pull(&client, ENCRYPTED, "v1", &encrypted());
    let file = blob_file_in(node.folder(), &encrypted().layers()[0]).with_extension("enc");
    assert!(file.exists(), "{} is missing", file.display());
    for (repository, image) in [(APP, 1854), (ENCRYPTED, 1855)] {
        let image = with_uploaded_foreign_layer(image);
        pull(&client, repository, "uploaded", &image);
        let deleted = client.request("DELETE", &blob_path(repository, &image.layers()[0]), &[], b"");
        assert_eq!(deleted.status, 409, "the image in {repository} does not count as a reference to its layer");
    }
    pull(&client, APP, "absent", &with_absent_foreign_layer());
    let referrers = client.get(&format!("/v2/{APP}/referrers/{}", pushed().digest())).text();
    assert!(referrers.contains(Image::referrer(1857, &pushed()).digest()), "{referrers}");
    assert_eq!(ids(&ended(&aws, SCANNED)), ["CVE-2023-4911"]);
}

fn assert_has_content_of_0_1(node: &Flotilla) {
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
