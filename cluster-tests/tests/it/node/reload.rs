//! Tests changes of the configuration while nodes run.

use std::{fs, os::unix::fs::symlink};

use cluster_tests::{Flotilla, Image, Upstream, wait_for};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::{
    node::serve::ServeFixture,
    support::{
        cluster::cluster_with_hub,
        common::{WAIT_TIMEOUT, client, manifest_path},
    },
};

/// Sends SIGHUP, and waits until the node has applied or refused its file.
pub(crate) fn reload(node: &Flotilla) {
    let is_outcome =
        |line: &&String| line.contains("reloaded the configuration") || line.contains("nothing was changed");
    let outcomes = || node.log().iter().filter(is_outcome).count();
    let before = outcomes();
    node.signal(Signal::HUP);
    wait_for("the reload", WAIT_TIMEOUT, || outcomes() > before);
}

#[test]
fn a_file_applies_wholly_or_not_at_all_and_every_node_reports_what_is_left() {
    let added = Upstream::start();
    for (seed, tag) in [(1, "1"), (2, "2"), (3, "3")] {
        added.put("team/app", tag, &Image::oci(seed, &[100]));
    }
    let cluster = cluster_with_hub(&added, 2).start();
    let original = [0, 1].map(|index| fs::read_to_string(cluster.config_file(index)).unwrap());
    let change = |more: &str| {
        for (index, original) in original.iter().enumerate() {
            fs::write(cluster.config_file(index), format!("{original}{more}")).unwrap();
            reload(cluster.node(index));
        }
    };
    let (node, url) = (cluster.node(0), added.url());
    let adds_rule = |prefix| node.command(&["rule", "add", prefix, &url]).output().unwrap().status.success();
    let pull = |tag| client(node).get(&manifest_path("added/team/app", tag)).status;
    let allowed = format!("[rules]\nallowed_upstreams = ['{url}']\n");

    for (mistake, reason) in [
        ("[backup]\nkeep = 0", "backup.keep"),
        ("[backup]\npassphrase_file = '/missing'", "backup.passphrase_file"),
        ("[upstream]\nrealm_allow = ['https://me:pa55word@a.example']", "realm_allow"),
    ] {
        change(&format!("{allowed}{mistake}"));
        let status = node.run(&["status"]);
        assert!(status.contains("node 'n2' cannot use its new configuration") && status.contains(reason), "{status}");
        assert!(!status.contains("pa55word") && !adds_rule("added"), "{status}");
    }
    let warnings = || node.metrics().sum("flotilla_config_warnings", &[]);
    assert_eq!(warnings(), Some(1.0));
    change(&allowed);
    assert_eq!(warnings(), Some(0.0));

    change(&format!("{allowed}[pull]\nnegative_seconds = 6"));
    reload(cluster.node(1));
    let status = node.run(&["status"]);
    assert!(status.contains("node 'n2' needs a restart to apply pull.negative_seconds"), "{status}");
    assert!(!status.contains("cannot use") && adds_rule("added"), "{status}");
    assert_eq!(pull("1"), 200);

    change(&format!("{allowed}[limits.anonymous]\nmisses_per_minute = 0"));
    assert!(!node.run(&["status"]).contains("needs a restart"));
    assert_eq!(pull("2"), 429);

    change("");
    assert!(!adds_rule("again"));
    assert!(pull("3") >= 500, "a removed host must no longer be reached without TLS");
}

#[test]
fn edits_that_no_restart_would_apply_are_warnings() {
    let site = ServeFixture::new("[rules]\nallowed_upstreams = []");
    let mut node = site.builder().arg("--init").env("FLOTILLA_RULES_ALLOWED_UPSTREAMS", "a.example").start();
    let says = |node: &Flotilla, text| node.run(&["status"]).contains(text);
    reload(&node);
    assert!(!says(&node, "overrides"));
    site.write("[log]\nlevel = 'wran'");
    reload(&node);
    assert!(says(&node, "log.level: 'wran' is not"));
    site.write("[rules]\nallowed_upstreams = ['b.example']");
    reload(&node);
    assert!(says(&node, "FLOTILLA_RULES_ALLOWED_UPSTREAMS overrides"));

    fs::write(site.config(), fs::read_to_string(site.config()).unwrap().replace("[node]", "[node]\nzone = 'b'"))
        .unwrap();
    node.terminate();
    node.start_again();
    assert!(says(&node, "joined with node.zone 'a', and ignores 'b'"));
    site.write("");
    reload(&node);
    assert!(!says(&node, "node.zone"));

    let passphrase = site.config().with_file_name("passphrase");
    fs::write(&passphrase, "a passphrase that is long enough").unwrap();
    site.write(&format!("[backup]\npassphrase_file = '{}'", passphrase.display()));
    reload(&node);
    assert!(!says(&node, "backup.passphrase_file"));
    fs::write(&passphrase, "").unwrap();
    reload(&node);
    assert!(says(&node, "backup.passphrase_file"));
}

#[test]
fn a_replaced_config_map_starts_backups_without_a_signal() {
    let (site, backups) = (ServeFixture::new(""), TempDir::new().unwrap());
    let (file, original) = (site.config(), fs::read_to_string(site.config()).unwrap());
    let deliver = |version: &str, more: &str| {
        fs::create_dir(file.with_file_name(version)).unwrap();
        fs::write(file.with_file_name(version).join("flotilla.toml"), format!("{original}{more}")).unwrap();
        symlink(version, file.with_file_name("..data_tmp")).unwrap();
        fs::rename(file.with_file_name("..data_tmp"), file.with_file_name("..data")).unwrap();
    };
    deliver("..1", "");
    fs::remove_file(&file).unwrap();
    symlink("..data/flotilla.toml", &file).unwrap();
    let node = site.builder().arg("--init").start();
    deliver("..2", &format!("[backup]\nto = '{}'", backups.path().display()));
    wait_for("a backup", WAIT_TIMEOUT, || node.log().iter().any(|line| line.contains("made a scheduled backup")));
    assert_eq!(fs::read_dir(backups.path()).unwrap().count(), 1);
}
