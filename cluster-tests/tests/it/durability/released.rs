//! Checks that the current binary opens data written by each release: the data folders of a stopped node and of a
//! killed node, a backup, and from 0.3.0 on the objects of a bucket. A checked-in archive never changes.
//! [`write_the_archive`] shows the contents of the newest one, and can create an archive for a later release.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use cluster_tests::{
    Content, Flotilla, Image, Upstream,
    aws::Aws,
    clients::{ObjectServer, Trivy, required},
    image::ACCEPT_ALL,
    process::{ANY_DISK, Builder, files_below},
    scanning::{Advisories, DATABASE_HOST, DATABASE_NAME, FALLBACK_HOST, images},
    wait_for,
};
use serde_json::{Value, json};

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
const RELEASE_0_3: &str = "e48143eb";

const APP: &str = "team/app";
const ENCRYPTED: &str = "team/encrypted";
const SCANNED: &str = "team/scanned";
/// A repository of the team `shop`, whose images are signed, and whose gate demands that.
const SIGNED: &str = "shop/api";
const MIGRATED: &str = "old/library/moved";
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

fn signed() -> Image {
    Image::oci(1859, &[500])
}

fn migrated() -> Image {
    Image::index(vec![Image::oci(1860, &[500])])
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

/// Prepares a node. `scanning` is the content of its `[scanning]` table, which further tables may follow.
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

fn bucket_table(server: &ObjectServer) -> String {
    format!("[bucket]\n{}", server.section("registry"))
}

#[track_caller]
fn wait_until_in_bucket(node: &Flotilla) {
    wait_for("the bucket to have every blob", common::WAIT_TIMEOUT, || {
        let gauge = |name: &str| node.metrics().sum(name, &[]);
        gauge("flotilla_bucket_blobs") > Some(0.0) && gauge("flotilla_bucket_waiting_blobs") == Some(0.0)
    });
}

fn migration(aws: &Aws) -> Value {
    aws.flotilla("DescribeMigrations", &json!({}))["migrations"][0].take()
}

/// Adds a team with a signed image behind a gate, and a finished migration.
fn add_content_of_0_3(node: &Flotilla, hub: &Upstream) {
    let aws = Aws::root(node);
    node.run(&["team", "create", "shop", "--quota", "1GiB", "--robot"]);
    let client = push::signed_in(node.client(), &aws);
    push::image(&client, SIGNED, "unsigned", &Image::oci(1862, &[500]));
    aws.sign_pushes(&aws.create_signing_profile("release"), &["shop/*"]);
    push::image(&client, SIGNED, "v1", &signed());
    aws.wait_until_signed(SIGNED, signed().digest());
    node.run(&["repository", "gate", "shop/", "--signed-by-profile", "release"]);
    hub.put("library/moved", "v1", &migrated());
    aws.flotilla("StartMigration", &json!({"host": DOCKER_HUB, "prefix": "old/", "repositories": ["library/moved"]}));
    wait_for("the migration to end", common::WAIT_TIMEOUT, || migration(&aws)["status"] == "COMPLETE");
}

#[test]
#[ignore = "writes the archive; needs FLOTILLA_RELEASED"]
fn write_the_archive() {
    assert!(!archive(RELEASE_0_3).exists(), "the archive of a release must never be replaced");
    let (folder, hub) = (tempfile::tempdir().unwrap(), Upstream::start());
    let path = |name: &str| folder.path().join(name);
    hub.put("library/app", "latest", &cached());
    hub.put(DATABASE_NAME, "2", &Advisories::common().artifact(1));
    let (trivy, server) =
        (Trivy::find().expect("Trivy is installed"), ObjectServer::minio().expect("MinIO is installed"));
    let scanning = format!("trivy = '{}'\n{}", trivy.path().display(), bucket_table(&server));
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
    add_content_of_0_3(&node, &hub);
    wait_until_in_bucket(&node);
    fs::write(path("passphrase"), PASSPHRASE).unwrap();
    let mut backup = node.command(&["backup", "--blobs", "all", "--to", "backup", "--passphrase-file", "passphrase"]);
    run(backup.args(["--data", "stopped"]).current_dir(&folder));
    node.kill();
    run(Command::new("cp").args(["-a", "stopped", "killed"]).current_dir(&folder));
    node.start_again();
    assert!(node.terminate().success());
    for (key, _) in server.list("registry/") {
        let file = path("bucket").join(&key);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, server.get(&key)).unwrap();
    }
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--numeric-owner", "--sparse", "-czf"]).arg(archive(RELEASE_0_3));
    run(tar.args(["stopped", "killed", "backup", "bucket"]).current_dir(&folder));
}

#[test]
fn data_folders_and_backup_of_0_1_0_open_with_all_content() {
    open_archive(RELEASE_0_1, None, assert_has_content_of_0_1);
}

#[test]
fn data_folders_and_backup_of_0_2_0_open_with_all_content() {
    open_archive(RELEASE_0_2, None, assert_has_content_of_0_2);
}

#[test]
fn data_folders_backup_and_bucket_of_0_3_0_open_with_all_content() {
    let Some(server) = required(ObjectServer::minio(), "minio") else { return };
    open_archive(RELEASE_0_3, Some(&server), assert_has_content_of_0_3);
}

#[test]
fn a_scan_result_of_0_2_0_is_made_again_from_the_layers() {
    let Some(trivy) = required(Trivy::find(), "trivy") else { return };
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
fn open_archive(release: &str, bucket: Option<&ObjectServer>, assert_has_archived_content: fn(&Flotilla)) {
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
        bucket.into_iter().for_each(|server| fill_bucket(server, &path("bucket")));
        let tables = format!("enabled = false\n{}", bucket.map(bucket_table).unwrap_or_default());
        let mut node = serve(FLOTILLA, &path(name), &hub, &tables).start();
        assert_has_archived_content(&node);
        node.run(&["upgrade", "finalize"]);
        node.run(&["scrub", "--wait"]);
        assert_eq!(node.metrics().sum("flotilla_blobs_damaged_total", &[]), Some(0.0));
        assert!(node.terminate().success());
        if bucket.is_some() && name != "restored" {
            // The pulls of these layers must now read the release's objects.
            fs::remove_file(blob_file_in(node.folder(), &pushed().layers()[0])).unwrap();
            fs::remove_file(blob_file_in(node.folder(), &encrypted().layers()[0]).with_extension("enc")).unwrap();
        }
        node.start_again();
        assert_has_archived_content(&node);
    }
}

/// Leaves exactly the files below `folder` in the bucket.
fn fill_bucket(server: &ObjectServer, folder: &Path) {
    server.list("registry/").iter().for_each(|(key, _)| server.delete(key));
    for file in files_below(folder) {
        server.put(file.strip_prefix(folder).unwrap().to_str().unwrap(), &fs::read(&file).unwrap());
    }
}

fn assert_has_content_of_0_3(node: &Flotilla) {
    assert_has_content_of_0_2(node);
    let aws = Aws::root(node);
    let client = push::signed_in(node.client().with("Accept", ACCEPT_ALL), &aws);
    let team: Value = serde_json::from_str(&node.run(&["team", "show", "shop", "--json"])).unwrap();
    assert!(team["limitBytes"] == 1 << 30 && team["robots"][0].is_object(), "{team}");
    pull(&client, MIGRATED, "v1", &migrated());
    let migration = migration(&aws);
    assert!(migration["status"] == "COMPLETE" && migration["counts"]["copiedImages"] == 2, "{migration}");
    pull(&client, SIGNED, "v1", &signed());
    assert_eq!(client.get(&manifest_path(SIGNED, "unsigned")).status, 403, "the gate must demand a signature");
    // The gate trusts only the release's key, so this image passes only if that key still signs.
    let later = Image::oci(1861, &[500]);
    push::image(&client, SIGNED, "v2", &later);
    aws.wait_until_signed(SIGNED, later.digest());
    pull(&client, SIGNED, "v2", &later);
}

fn assert_has_content_of_0_2(node: &Flotilla) {
    assert_has_content_of_0_1(node);
    let aws = Aws::root(node);
    let client = push::signed_in(node.client().with("Accept", ACCEPT_ALL), &aws);
    pull(&client, ENCRYPTED, "v1", &encrypted());
    let file = blob_file_in(node.folder(), &encrypted().layers()[0]).with_extension("enc");
    // A layer from the bucket is served while it is still being stored.
    wait_for(&format!("{} to exist", file.display()), common::WAIT_TIMEOUT, || file.exists());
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
