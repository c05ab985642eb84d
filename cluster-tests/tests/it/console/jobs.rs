//! Tests over plain HTTP, and with the CLI, how backups are started and listed, and a prefix's lifecycle policy.

use std::fs;

use cluster_tests::{Image, cluster::Builder, wait_for};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::opened::{Opened, page, session, words};
use crate::support::{common::WAIT_TIMEOUT, push};

#[test]
fn any_node_starts_and_lists_backups_and_reports_a_failure() {
    let folder = tempfile::tempdir().unwrap();
    let to = folder.path().join("backups");
    let cluster = Builder::new(crate::FLOTILLA, 2).config(&format!("[backup]\nto = {to:?}")).start();
    let backup = |node: usize, words: &[&str]| {
        let node = cluster.node(node);
        node.command(&["backup"]).args(words).arg("--data").arg(node.folder()).output().unwrap()
    };
    let wait_for_count = |count: u64| {
        wait_for("the end of a backup", WAIT_TIMEOUT, || {
            let listed = cluster.aws(0).flotilla("ListBackups", &json!({}));
            listed["backupCount"] == count && listed["schedule"]["isDue"] == false
        });
    };
    wait_for_count(1);
    let session = session(&cluster, &cluster.aws(0));
    Opened::new(&session, "/cluster/backups?start=now").save(&[]);
    wait_for_count(2);
    assert!(backup(1, &["create", "--wait"]).status.success());
    for node in [0, 1] {
        let listed: Value = serde_json::from_slice(&backup(node, &["list", "--json"]).stdout).unwrap();
        assert_eq!(listed["backupCount"], 3, "{listed}");
    }
    let shown = words(&page(&session, "/cluster/backups"));
    assert!(shown.contains("3 backups") && shown.matches("Good Not included").count() == 3, "{shown}");

    // The volume is unmounted for one backup, which goes into the bare mount point.
    let volume = folder.path().join("volume");
    fs::rename(&to, &volume).unwrap();
    assert!(words(&page(&session, "/cluster/backups")).contains("although one was made there"));
    assert!(cluster.node(0).run(&["status"]).contains("although one was made there"));
    assert!(backup(1, &["create", "--wait"]).stderr.ends_with(b"check that its volume or bucket is the right one\n"));
    assert!(cluster.node(0).run(&["status"]).contains("the earlier backups are gone"));
    fs::remove_dir_all(&to).unwrap();
    fs::rename(&volume, &to).unwrap();
    assert!(cluster.node(0).run(&["status"]).contains("although one was made there"));
    assert!(backup(1, &["create", "--wait"]).status.success());
    let subfolder = fs::read_dir(&to).unwrap().next().unwrap().unwrap().path();
    for entry in fs::read_dir(subfolder).unwrap() {
        let _is_no_backup = fs::remove_file(entry.unwrap().path().join("state"));
    }
    assert!(cluster.node(0).run(&["status"]).contains("although one was made there"), "only the index is left");
    fs::remove_dir_all(&to).unwrap();
    let back_up_elsewhere = || assert!(backup(0, &["create", "--to", volume.to_str().unwrap()]).status.success());
    back_up_elsewhere();
    assert!(cluster.node(0).run(&["status"]).contains("although one was made there"), "a command must hide no loss");
    fs::write(&to, "no folder").unwrap();
    for (line, reason) in [(&["create", "--wait"][..], "the backup failed"), (&["list"], "cannot list")] {
        let output = backup(1, line);
        assert!(
            output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains(reason),
            "{output:?}"
        );
    }

    back_up_elsewhere();
    assert!(cluster.node(0).run(&["status"]).contains("the last scheduled backup failed"));
    fs::remove_file(&to).unwrap();
    wait_for("a good scheduled backup", WAIT_TIMEOUT, || backup(1, &["create", "--wait"]).status.success());

    let reload = |node: usize, old: &str, new: &str| {
        let file = cluster.config_file(node);
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(old, new)).unwrap();
        cluster.node(node).signal(Signal::HUP);
    };
    let warns = |text: &str| cluster.node(0).run(&["status"]).contains(text);
    // A registry without repositories needs no backup.
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": "app"}));
    assert!(!warns("differs from"));
    reload(1, "[backup]", "[backup]\nkeep = 2");
    wait_for("a warning about the difference", WAIT_TIMEOUT, || warns("differs from") && warns("`backup.keep`"));
    for node in [0, 1] {
        reload(node, &format!("to = {to:?}"), "");
    }
    wait_for("a warning about the schedule's end", WAIT_TIMEOUT, || warns("the scheduled backups have ended"));
}

#[test]
fn a_prefix_gets_a_lifecycle_policy_after_its_preview() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (root, session) = (cluster.aws(0), session(&cluster, &cluster.aws(0)));
    let run = |line: &str| cluster.node(0).run(&Vec::from_iter(line.split(' ')));
    for name in ["shop/app", "shop/own"] {
        root.ecr("CreateRepository", &json!({"repositoryName": name}));
    }
    for seed in [1, 2] {
        push::image(&push::root(&cluster, 0), "shop/app", &format!("v{seed}"), &Image::oci(seed, &[1 << 20]));
    }
    run("lifecycle update shop/own --keep 9");
    let open = || Opened::new(&session, "/repositories/lifecycle/edit?prefix=shop%2F*");
    let (outdated, one, keeps_own) = (open(), ("keptImages", "1"), ("ownPolicies", "--keep-own"));
    let mut shown = String::new();
    wait_for("the end of the preview", WAIT_TIMEOUT, || {
        shown = words(&open().submit(&[one, ("intent", "preview"), ("previewId", "1")]).text());
        !shown.contains("not finished")
    });
    assert!(shown.contains("Would free 1") && shown.contains("MiB Would expire 1 image"), "{shown}");
    open().refused(&[("keptImages", "many")], 400, "whole number");
    open().refused(&[one], 400, "their own lifecycle policy: shop/own");
    assert!(words(&open().submit(&[one, keeps_own]).text()).contains("1 of 2 repositories Own policy kept shop/own"));
    outdated.refused(&[("untaggedDays", "5"), keeps_own], 409, "somebody changed this");
    assert!(words(&page(&session, "/repositories/lifecycle")).contains("Beyond the newest 1 image"));

    assert_eq!(run("lifecycle show --prefix shop"), run("lifecycle show shop/app"));
    assert!(run("lifecycle preview shop/*").contains("1 image"));
    assert_eq!(run("lifecycle run shop/*").trim(), "expired 1, archived 0 in 2 repositories");
    run("lifecycle update --prefix shop/ --keep 3 --replace-own");
    assert_eq!(run("lifecycle show shop/"), run("lifecycle show shop/own"));
    Opened::new(&session, "/repositories/lifecycle/delete?prefix=shop").save(&[]);
    assert!(words(&page(&session, "/repositories/lifecycle")).contains("No template has"));
}

#[test]
fn removing_a_team_says_that_its_images_still_expire() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    cluster.node(0).run(&["team", "create", "shop"]);
    cluster.node(0).run(&["lifecycle", "update", "--prefix", "shop", "--keep", "1"]);
    let removed = cluster.node(0).command(&["team", "delete", "shop"]).output().unwrap();
    assert!(String::from_utf8_lossy(&removed.stderr).contains("lifecycle delete --prefix shop"), "{removed:?}");
}
