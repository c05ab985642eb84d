use std::fs;

use serde_json::{Value, json};

use crate::{
    fake_node::FakeNode,
    run::tests::{calls, execute_line},
};

fn migration(status: &str, started_at: u64, counts: &Value) -> Value {
    json!({"migrationId": "m1", "host": "old.example", "status": status, "startedAt": started_at, "counts": counts})
}

fn described(migration: &Value) -> String {
    json!({"migrations": [migration]}).to_string()
}

#[tokio::test]
async fn a_run_is_followed_past_a_lost_connection_and_a_node_that_lags() {
    let started = json!({"migration": migration("IN_PROGRESS", 20, &json!({}))}).to_string();
    let previous = described(&migration("COMPLETE", 10, &json!({})));
    let ended = described(&migration("INCOMPLETE", 20, &json!({"copiedImages": 7, "failures": 3})));
    let notes = json!({"notes": [{"kind": "FAILURE", "subject": "app:1", "reason": "gone\n\u{1b}[2J"}]}).to_string();
    let replies = [(200, &*started), (FakeNode::DISCONNECT, ""), (200, &previous), (200, &ended), (200, &notes)];
    let node = FakeNode::start(&replies).await;
    let report = execute_line(&node, &["migrate", "old.example", "--prefix", "old", "--every", "10m"]).await.unwrap();
    assert!(report.text.starts_with("failed: app:1: gone\u{fffd}\u{fffd}[2J\n… and 2 more"), "{}", report.text);
    assert!(report.text.contains("7 images"), "{}", report.text);
    assert_eq!(report.outcome.unwrap_err().code(), 1);
    let sent: Value = serde_json::from_str(&calls(&node)[0].1).unwrap();
    assert_eq!((&sent["prefix"], &sent["intervalSeconds"]), (&json!("old"), &json!(600)));
}

#[tokio::test]
async fn only_a_complete_comparison_says_that_nothing_differs() {
    for (status, failures) in [("COMPLETE", 0), ("INCOMPLETE", 1), ("FAILED", 0)] {
        let mut ended = migration(status, 1, &json!({"failures": failures, "images": 1}));
        ended["mode"] = "COMPARE".into();
        let node = FakeNode::start(&[(200, &json!({"migration": ended}).to_string()), (200, "{}")]).await;
        let report = execute_line(&node, &["migrate", "old.example", "--compare"]).await.unwrap();
        let is_complete = status == "COMPLETE";
        assert_eq!((report.text.contains("none"), report.outcome.is_ok()), (is_complete, is_complete), "{status}");
    }
}

#[tokio::test]
async fn each_migration_stores_its_password_in_a_secret_of_its_own() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("token");
    fs::write(&file, "token").unwrap();
    let line = ["migrate", "old.example", "--background", "--username", "u", "--password-file", file.to_str().unwrap()];
    for (options, name) in [
        (&[][..], "/migration/old.example"),
        (&["--prefix", "team/"], "/migration/team/old.example"),
        (&["--dry-run"], "/migration-dry-run/old.example"),
    ] {
        let arn = json!({"ARN": "arn:aws:secretsmanager:us-east-1:000000000000:secret:ecr-pullthroughcache/x-abcdef"});
        let node = FakeNode::start(&[(200, &arn.to_string()), (200, "{}")]).await;
        execute_line(&node, &[&line, options].concat()).await.unwrap();
        assert!(calls(&node)[0].1.contains(name), "{:?}", calls(&node));
    }
}

#[tokio::test]
async fn a_list_is_read_as_people_save_it_and_must_name_repositories() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("list.txt");
    let line = ["migrate", "old.example", "--background", "-f", file.to_str().unwrap()];
    let text = "\u{feff}# from the wiki\r\nteam/app # the shop\r\n\r\n  base\r\n";
    for bytes in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        fs::write(&file, bytes).unwrap();
        let node = FakeNode::start(&[(200, "{}")]).await;
        execute_line(&node, &line).await.unwrap();
        assert!(calls(&node)[0].1.contains(r#""repositories":["team/app","base"]"#), "{:?}", calls(&node));
    }
    for (text, cause) in [("# nothing\n", "lists no repository"), ("app:1.0\n", "'app:1.0'"), ("a b\n", "'a b'")] {
        fs::write(&file, text).unwrap();
        let node = FakeNode::start(&[]).await;
        let error = execute_line(&node, &line).await.unwrap_err();
        assert!(error.to_string().contains(cause) && error.code() == 2, "{error}");
        assert_eq!(calls(&node), []);
    }
}
