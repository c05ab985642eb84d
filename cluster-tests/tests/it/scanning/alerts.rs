//! From a pull to an alert, with docker and the `aws` CLI.

use std::path::Path;

use cluster_tests::{
    Image,
    clients::{Daemon, Docker, Python, free_port, required, run},
    scanning::{Advisories, DATABASE_NAME, images},
    wait_for, wait_for_some,
};
use serde_json::{Value, json};

use super::fixture::{DATABASE, Fixture, assert_status, ended, ids, latest};
use crate::support::{
    common::{APP, WAIT_TIMEOUT, client, pull},
    webhook::{SECRET, WebhookReceiver},
};

#[test]
fn a_pull_leads_to_findings_and_an_alert_and_a_newer_database_adds_a_finding_without_reading_layers() {
    let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") else { return };
    let Some(python) = required(Python::find(), "the aws command line and boto3") else { return };
    let hook = WebhookReceiver::start();
    let Some(fixture) = Fixture::start(3, &format!("[upstream]\nallow_hosts = [\"{}\"]", hook.address)) else { return };
    let (cluster, node) = (&fixture.cluster, fixture.cluster.node(0));
    let image = Image::of_layers(1, vec![images::debian("12.1", &[images::OLD_GLIBC, images::ZLIB])]);
    fixture.hub.put("library/app", "latest", &Image::index(vec![image.clone(), Image::oci_for("s390x", 2, &[10])]));
    let first = Advisories::common().artifact(20);
    fixture.publisher.put(DATABASE_NAME, "2", &first);
    node.run(&["template", "add", "docker-hub", "--scan-on-push"]);
    let rule = json!({"ruleName": "critical", "url": hook.url(), "severities": ["CRITICAL"], "signingSecret": SECRET});
    fixture.aws().flotilla("PutEventRule", &rule);

    let reference = format!("{}/{APP}:latest", cluster.node(1).host());
    docker.run(&["pull", "--quiet", &reference]);
    let aws = |line: &str| {
        let line = format!("ecr {line} --repository-name {APP} --image-id imageTag=latest");
        run(&mut python.aws(node, &line.split(' ').collect::<Vec<_>>()))
    };
    aws("wait image-scan-complete");
    let found: Value = serde_json::from_str(&aws("describe-image-scan-findings --page-size 1")).unwrap();
    assert_eq!(ids(&found), ["CVE-2023-4911", "CVE-2023-45853"]);
    let counts = json!({"CRITICAL": 1, "MEDIUM": 1});
    let alert = wait_for_some("the alert", WAIT_TIMEOUT, || hook.events().pop());
    assert_eq!((&alert["detail-type"], &alert["source"]), (&json!("ECR Image Scan"), &json!("aws.ecr")));
    let detail = json!({
        "scan-status": "COMPLETE", "repository-name": APP, "image-digest": image.digest(), "image-tags": ["latest"],
        "finding-severity-counts": counts,
    });
    assert_eq!(alert["detail"], detail);
    let listed = cluster.aws(2).ecr("DescribeImages", &json!({"repositoryName": APP}));
    for image in listed["imageDetails"].as_array().unwrap() {
        assert_eq!(image["imageScanFindingsSummary"]["findingSeverityCounts"], counts, "{listed}");
    }

    fixture.use_enhanced("CONTINUOUS_SCAN");
    assert_status(&ended(&fixture.aws(), APP), "ACTIVE", "Continuous scan is selected for image.");
    let newer = Advisories::common().with("debian 12", "glibc", "CVE-2026-0001", "2.36-9+deb12u8", "CRITICAL");
    let newer = newer.artifact(1);
    fixture.publish(&newer);
    let titles = || hook.details().iter().filter_map(|it| it["title"].as_str().map(str::to_owned)).collect::<Vec<_>>();
    wait_for("the new alert", WAIT_TIMEOUT, || titles().len() == 2);
    assert_eq!(titles(), ["CVE-2023-4911 - libc6", "CVE-2026-0001 - libc6"]);
    wait_for("the new finding", WAIT_TIMEOUT, || ids(&ended(&cluster.aws(2), APP)).len() == 3);
    let found: Value = serde_json::from_str(&aws("describe-image-scan-findings")).unwrap();
    assert_eq!(ids(&found), ["CVE-2023-4911", "CVE-2026-0001", "CVE-2023-45853"]);
    assert_eq!(cluster.sum("flotilla_scan_sboms_total", &[]), 1.0, "the layers must be read only once");
    for database in [first, newer] {
        assert_eq!(
            fixture.publisher.blob_gets(database.layers()[0].digest()),
            1,
            "the cluster must fetch the database only once"
        );
    }
    let age = node.metrics().sum("flotilla_scan_database_age_seconds", &[]).unwrap();
    assert!((3600.0..7200.0).contains(&age), "{age}");
    assert!(node.run(&["status"]).contains("Trivy on 3 nodes, database 1h old"));
    wait_for("the old database to be deleted", WAIT_TIMEOUT, || {
        fixture.aws().ecr("ListImages", &json!({"repositoryName": DATABASE}))["imageIds"].as_array().unwrap().len() == 1
    });

    node.run(&["repository", "gate", APP, "--severity", "high", "--accept", "cve-2023-4911"]);
    // The daemon has the image's manifest, so it asks only for the index.
    let refusal = String::from_utf8(docker.command(&["pull", &reference]).output().unwrap().stderr).unwrap();
    assert!(
        refusal.contains("refuses images with vulnerabilities of severity HIGH or higher: CVE-2026-0001"),
        "{refusal}"
    );
    node.run(&["repository", "gate", APP, "--accept", "CVE-2026-0001"]);
    docker.run(&["pull", "--quiet", &reference]);
}

#[test]
fn an_eventbridge_rule_leads_imports_to_the_example_handler_which_starts_their_scans() {
    let Some(python) = required(Python::find(), "the aws command line and boto3") else { return };
    let address = format!("127.0.0.1:{}", free_port());
    let Some(fixture) = Fixture::start(1, &format!("[upstream]\nallow_hosts = [\"{address}\"]")) else { return };
    let node = fixture.cluster.node(0);
    let handler = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/examples/scan-on-import/handler.py");
    let mut command = python.script(node, &std::fs::read_to_string(handler).unwrap());
    command.env("HANDLER_KEY", SECRET).env("PORT", address.split_once(':').unwrap().1);
    let folder = tempfile::tempdir().unwrap();
    let _handler = Daemon::start(&mut command, folder.path(), || std::net::TcpStream::connect(&address).is_ok());

    let events = |arguments: &[&str]| {
        let output = run(&mut python.aws(node, &[&["events"], arguments, &["--output", "text"]].concat()));
        output.split_whitespace().next().unwrap().to_owned()
    };
    let key = json!({"ApiKeyAuthParameters": {"ApiKeyName": "X-Api-Key", "ApiKeyValue": SECRET}}).to_string();
    let connection =
        events(&["create-connection", "--name=handler", "--authorization-type=API_KEY", "--auth-parameters", &key]);
    // Version 1 of the CLI would download a URL that is the value of an option.
    let endpoint = json!({"InvocationEndpoint": format!("http://{address}/")}).to_string();
    let destination = events(&[
        "create-api-destination",
        "--name=handler",
        "--http-method=POST",
        "--cli-input-json",
        &endpoint,
        "--connection-arn",
        &connection,
    ]);
    let pattern =
        r#"{"detail-type": ["ECR Pull Through Cache Action"], "detail": {"image-tag": [{"prefix": "late"}]}}"#;
    events(&["put-rule", "--name=imports", "--event-pattern", pattern]);
    assert_eq!(events(&["put-targets", "--rule=imports", "--targets", &format!("Id=handler,Arn={destination}")]), "0");
    // The connection's key must still be readable after the cluster's key has been replaced.
    fixture.aws().flotilla("RotateClusterKey", &json!({}));

    let (unwanted, index) = (images::with_old_glibc(1), Image::index(vec![images::with_old_glibc(2)]));
    fixture.hub.put("library/app", "v1", &unwanted);
    fixture.hub.put("library/app", "latest", &index);
    pull(&client(node), APP, "v1", &unwanted);
    pull(&client(node), APP, "latest", &index);
    wait_for("the handler to start the scan", WAIT_TIMEOUT, || {
        fixture.aws().try_ecr("DescribeImageScanFindings", &latest(APP)).is_ok()
    });
    assert_eq!(ids(&ended(&fixture.aws(), APP)), ["CVE-2023-4911"]);
    let unwanted = json!({"repositoryName": APP, "imageId": {"imageTag": "v1"}});
    assert_eq!(fixture.aws().ecr_refusal("DescribeImageScanFindings", &unwanted), "ScanNotFoundException");
}
