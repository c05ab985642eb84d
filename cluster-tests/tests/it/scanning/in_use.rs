//! Findings say where the affected images run.

use cluster_tests::{Image, scanning::images};
use serde_json::json;

use super::fixture::Fixture;
use crate::console::sessions::{cookie, sign_in};

#[test]
fn a_finding_in_a_child_runs_where_its_index_runs() {
    let Some(fixture) = Fixture::start(1, "") else { return };
    let (aws, node) = (fixture.aws(), fixture.cluster.node(0).client());
    fixture.use_enhanced("SCAN_ON_PUSH");
    let child = Image::of_layers(1, vec![images::debian("12.1", &[images::OLD_GLIBC])]);
    let details = || {
        let found = fixture.scan("team/app", &Image::index(vec![child.clone()]));
        found["imageScanFindings"]["enhancedFindings"][0]["resources"][0]["details"]["awsEcrContainerImage"].clone()
    };
    let unreported = details();
    assert!(unreported.is_object() && unreported["inUseCount"].is_null(), "without a reporter the count is unknown");

    let workloads = json!([{"namespace": "shop", "kind": "Deployment", "name": "web", "running": true}]);
    let images = json!([{"image": "localhost/team/app", "workloads": workloads}]);
    aws.flotilla("ReportImagesInUse", &json!({"clusterName": "prod", "complete": true, "images": images}));

    let reported = details();
    assert!(reported["inUseCount"] == 1 && reported["lastInUseAt"].is_number(), "{reported}");
    let cookie = cookie(&sign_in(&node, &aws));
    let browser = node.with("Cookie", &cookie);
    let pages = ["?id=CVE-2023-4911", "/packages?package=libc6"].map(|rest| format!("/console/findings{rest}"));
    let commands = ["image show team/app", "image affected CVE-2023-4911", "image affected --package glibc --wait"];
    assert!(fixture.must("image affected --package glibc --exact --wait").contains("libc6"), "a source's whole name");
    assert!(!fixture.must("image affected --package glib --exact").contains("libc6"));
    let texts = commands.map(|line| fixture.must(line));
    for text in texts.into_iter().chain(pages.map(|path| browser.get(&path).text())) {
        assert!(text.contains("prod: shop/Deployment/web"), "{text}");
    }
}
