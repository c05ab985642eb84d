//! Tests exporting an image to an archive through one node, importing it through another, and blocking it.

use std::process::Command;

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{
    Image,
    clients::{find, required, run},
    wait_for,
};
use serde_json::json;
use tempfile::TempDir;

use crate::support::{
    cluster::with_image,
    common::{APP, WAIT_TIMEOUT, blob_path, manifest_path, pull},
};

#[test]
fn an_image_is_exported_imported_and_blocked_on_all_nodes() {
    let image = Image::index(vec![Image::oci(560, &[70_000]), Image::oci_for("arm64", 561, &[9_000])]);
    let (_hub, cluster) = with_image(&image, 2);
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("images.tar").display().to_string();
    // Root's keys are stored on the first node, so run the command there and point it at the second node.
    let run_on_second_node = |arguments: &[&str]| {
        let endpoint = cluster.node(1).endpoint();
        cluster.node(0).run(&[arguments, &["--endpoint", endpoint]].concat())
    };
    cluster.node(0).run(&["image", "export", &format!("{APP}:latest"), "-o", &file]);
    if let Some(skopeo) = required(find("skopeo"), "skopeo") {
        let into = folder.path().join("copied");
        let (from, to) = (format!("oci-archive:{file}"), format!("dir:{}", into.display()));
        run(Command::new(&skopeo.0).args(["copy", "--all", "--preserve-digests", &from, &to]));
        assert!(std::fs::read(into.join("manifest.json")).unwrap() == image.manifest.bytes());
    }
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": "team/app"}));
    let imported = run_on_second_node(&["image", "import", &file, "--to", "team/app:v1"]);
    assert!(imported.contains(image.digest()), "{imported}");
    let password = run_on_second_node(&["login-password"]);
    let basic = format!("Basic {}", BASE64_STANDARD.encode(format!("AWS:{}", password.trim())));
    let readers = [0, 1].map(|node| cluster.client(node).with("Authorization", &basic));
    for reader in &readers {
        pull(reader, "team/app", image.digest(), &image);
    }
    run_on_second_node(&["image", "block", &format!("team/app@{}", image.digest()), "--reason", "CVE-2026-1"]);
    let own_layer = &image.children[0].layers()[0];
    for path in [
        manifest_path("team/app", "v1"),
        manifest_path("team/app", image.children[1].digest()),
        blob_path("team/app", own_layer),
        manifest_path(APP, "latest"),
    ] {
        for reader in &readers {
            // A block normally applies immediately. Poll anyway, because the change waits at most one second for a slow
            // node.
            wait_for("the block to be obeyed", WAIT_TIMEOUT, || reader.get(&path).status == 403);
        }
    }
}
