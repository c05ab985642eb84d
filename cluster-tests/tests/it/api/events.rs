//! Tests event delivery to a webhook, to files and to `events list`, and the audit log, on a cluster of two nodes.

use std::fs;

use cluster_tests::{Image, wait_for, wait_for_some};
use serde_json::{Value, json};

use crate::support::{
    cluster::{cluster_with_hub, start_with_image},
    common::{APP, WAIT_TIMEOUT, manifest_path},
    webhook::{SECRET, WebhookReceiver},
};

#[test]
fn events_reach_every_target_and_the_audit_log_covers_all_nodes() {
    let image = Image::oci(550, &[1000]);
    let receiver = WebhookReceiver::start();
    let config = format!("[upstream]\nallow_hosts = [\"{}\"]\n[events]\nfile = \"told.jsonl\"\n", receiver.address);
    let (_hub, cluster) = start_with_image(&image, |hub| cluster_with_hub(hub, 2).config(&config));
    let secret = cluster.node(0).folder().join("hook-secret");
    fs::write(&secret, SECRET).unwrap();
    let second = |line: &[&str]| {
        let credentials = cluster.node(0).credentials();
        let output = cluster.node(1).command(line).env("AWS_SHARED_CREDENTIALS_FILE", credentials).output().unwrap();
        assert!(output.status.success(), "{line:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    let url = receiver.url();
    second(&["events", "rule", "add", "ops", "--url", &url, "--secret-file", secret.to_str().unwrap()]);
    assert!(second(&["events", "rule", "test", "ops"]).contains("accepted the event"));

    let latest = json!({"repositoryName": APP, "imageIds": [{"imageTag": "latest"}]});
    // Retry, because on a busy machine a pull may pass the image through without recording it.
    wait_for("the image to be kept", WAIT_TIMEOUT, || {
        cluster.client(0).get(&manifest_path(APP, "latest")).status == 200
            && cluster.aws(1).try_ecr("DescribeImages", &latest).is_ok()
    });
    cluster.aws(1).ecr("BatchDeleteImage", &latest);
    wait_for("the webhook to have three events", WAIT_TIMEOUT, || receiver.details().len() >= 3);
    let details = receiver.details();
    assert_eq!(details[0]["rule-name"], "ops");
    assert_eq!((&details[1]["sync-status"], &details[1]["image-tag"]), (&json!("SUCCESS"), &json!("latest")));
    assert_eq!(details[2]["action-type"], "DELETE");

    let id = |event: &Value| event["id"].as_str().unwrap().to_owned();
    let event_ids: Vec<String> = receiver.events()[1..3].iter().map(id).collect();
    let ids = |text: &str| text.lines().map(|line| id(&serde_json::from_str(line).unwrap())).collect::<Vec<_>>();
    for node in 0..2 {
        let file = cluster.node(node).folder().join("told.jsonl");
        wait_for("the file to have both events", WAIT_TIMEOUT, || {
            ids(&fs::read_to_string(&file).unwrap_or_default()) == event_ids
        });
    }
    assert_eq!(ids(&second(&["events", "tail", "--json"])), event_ids);

    let audit = wait_for_some("the other node's lines", WAIT_TIMEOUT, || {
        Some(cluster.node(0).run(&["audit", "--since", "1h", "--resource", APP])).filter(|audit| audit.contains(" n2 "))
    });
    let lines: Vec<_> = audit.lines().skip(1).collect();
    assert!(lines.len() > 1 && lines[1..].iter().all(|line| line.contains("system")), "{audit}");
    assert!(
        lines[0].contains("ecr:BatchDeleteImage") && lines[0].contains(" n2 "),
        "the audit log must include the deletion on n2: {audit}"
    );
}
