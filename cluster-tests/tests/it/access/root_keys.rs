//! Tests the procedures of `docs/security.md#replace-roots-keys`.

use std::{fs, path::Path};

use cluster_tests::Flotilla;
use serde_json::Value;

use crate::node::serve::ServeFixture;

fn key_ids(listed: &str) -> Vec<String> {
    let listed: Value = serde_json::from_str(listed).unwrap();
    listed["accessKeys"].as_array().unwrap().iter().map(|key| key["accessKeyId"].as_str().unwrap().into()).collect()
}

fn is_accepted(node: &Flotilla, keys: &Path) -> bool {
    node.command(&["key", "list"]).env("AWS_SHARED_CREDENTIALS_FILE", keys).output().unwrap().status.success()
}

#[test]
fn replaced_keys_of_root_stay_invalid_after_a_restart() {
    let fixture = ServeFixture::new("");
    let mut node = fixture.builder().arg_once("--init").start();
    let (file, data) = (node.credentials(), node.folder().display().to_string());
    let [old, new] = ["old", "new"].map(|ending| file.with_extension(ending));
    fs::copy(&file, &old).unwrap();
    let first = key_ids(&node.run(&["key", "list", "--json"])).remove(0);

    node.run(&["key", "rotate", &first, "--write", new.to_str().unwrap()]);
    assert!(is_accepted(&node, &old) && is_accepted(&node, &new));
    fs::rename(&new, &file).unwrap();
    node.run(&["key", "disable", &first]);
    assert!(!is_accepted(&node, &old));
    node.run(&["key", "remove", &first]);

    // A node whose file still has the old key must not bring that key back.
    fs::rename(&file, &new).unwrap();
    fs::copy(&old, &file).unwrap();
    assert!(node.terminate().success());
    node.start_again();
    assert!(!is_accepted(&node, &old) && is_accepted(&node, &new));

    // The socket replaces a key that was lost.
    fs::remove_file(&file).unwrap();
    let admin = |line: &[&str]| node.run(&[&["admin", "--data", &data, "key"], line].concat());
    let second = key_ids(&admin(&["list", "--json"])).remove(0);
    admin(&["rotate", &second, "--write", file.to_str().unwrap()]);
    admin(&["remove", &second]);
    assert!(is_accepted(&node, &file) && !is_accepted(&node, &new));
}
