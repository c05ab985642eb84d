//! The ways to let a vulnerable image pass its gate.

use std::fs;

use cluster_tests::{Image, aws::Aws, scanning::images, wait_for};
use serde_json::{Value, json};

use super::{
    fixture::{Fixture, ended},
    gates::assert_pull,
};
use crate::support::{
    common::{WAIT_TIMEOUT, client, manifest_path},
    push,
};

const APP: &str = "team/app";

/// Pushes an image with the critical CVE-2023-4911 and the medium CVE-2023-45853, which has no fix.
fn start() -> Option<(Fixture, Image)> {
    let fixture = Fixture::start(1, "")?;
    let image = Image::of_layers(1, vec![images::debian("12.1", &[images::OLD_GLIBC, images::ZLIB])]);
    fixture.scan(APP, &image);
    Some((fixture, image))
}

/// Asserts that a pull, `explain`, the console's operation and `--fail-on` all refuse the image because of exactly
/// `ids`, or that all pass it.
#[track_caller]
fn assert_refused_for(fixture: &Fixture, image: &Image, ids: Option<&str>) {
    let reason = format!("or higher: {} (gate", ids.unwrap_or_default());
    assert_pull(fixture, APP, "latest", if ids.is_some() { 403 } else { 200 }, ids.map_or("", |_| &reason));
    let input = json!({"repositoryName": APP, "imageId": {"imageDigest": image.digest()}});
    for text in [fixture.run("explain team/app").1, fixture.aws().flotilla("DescribeImageContent", &input).to_string()]
    {
        assert!(if ids.is_some() { text.contains(&reason) } else { !text.contains("refuses") }, "{text}");
    }
    assert_eq!(fixture.run("image scan team/app --fail-on medium").0, i32::from(ids.is_some()));
}

#[test]
fn acceptances_and_switches_change_every_decision_alike() {
    let Some((fixture, image)) = start() else { return };
    fixture.must("repository gate team/ --severity medium --report-only");
    assert_pull(&fixture, APP, "latest", 200, "");
    assert!(fixture.must("explain team/app").contains("would refuse images with vulnerabilities"));
    assert_eq!(fixture.cluster.sum("flotilla_gate_objections_total", &[r#"result="reported""#]), 1.0);
    for (change, ids) in [
        ("team/ --report-only=false", Some("CVE-2023-4911, CVE-2023-45853")),
        ("team/ --ignore-unfixed", Some("CVE-2023-4911")),
        ("team/app --severity high --accept CVE-2023-4911", Some("CVE-2023-4911")),
        ("team/ --accept CVE-2023-4911 --in team/other", Some("CVE-2023-4911")),
        ("team/ --accept cve-2023-4911 --reason unreachable --expires 2099-01-01T00:00:00Z", None),
    ] {
        fixture.must(&format!("repository gate {change}"));
        assert_refused_for(&fixture, &image, ids);
    }
    let before = fixture.must("repository gate team/");
    let as_in_0_2 =
        json!({"repositoryName": "team/", "severity": "MEDIUM", "acceptedVulnerabilities": ["CVE-2023-4911"]});
    fixture.aws().flotilla("PutScanGate", &as_in_0_2);
    assert_eq!(fixture.must("repository gate team/"), before);
    let is_marked =
        || fixture.must("image scan team/app --wait").contains("Accepted until 2099-01-01T00:00:00Z: unreachable");
    assert!(is_marked());
    fixture.use_enhanced("CONTINUOUS_SCAN");
    assert!(is_marked());

    fixture.must("repository gate team/ --accept CVE-2023-4911 --expires 2s");
    let pull_as =
        |aws: &Aws| push::signed_in(client(fixture.cluster.node(0)), aws).get(&manifest_path(APP, "latest")).status;
    wait_for("the acceptance to expire", WAIT_TIMEOUT, || pull_as(&fixture.aws()) == 403);
    assert_refused_for(&fixture, &image, Some("CVE-2023-4911"));

    fixture.must("user create scanner");
    let key: Value = serde_json::from_str(&fixture.must("key create --user scanner --json")).unwrap();
    let text = |member: &str| key["accessKey"][member].as_str().unwrap().to_owned();
    let scanner = Aws { access_key_id: text("accessKeyId"), secret: text("secretAccessKey"), ..fixture.aws() };
    let file = fixture.cluster.node(0).folder().with_file_name("policy.json");
    for (action, status) in [("flotilla:*", 403), ("flotilla:BypassGate", 200)] {
        let statement = json!({"Effect": "Allow", "Action": ["*", action], "Resource": "*"});
        let document = json!({"Version": "2012-10-17", "Statement": [statement]});
        let policy = json!({"PolicyName": "p", "Users": ["scanner"], "PolicyDocument": document});
        fs::write(&file, json!({"Resources": {"P": {"Type": "AWS::IAM::Policy", "Properties": policy}}}).to_string())
            .unwrap();
        fixture.must(&format!("apply -f {}", file.display()));
        assert_eq!(pull_as(&scanner), status, "{action}");
    }
}

#[test]
fn a_template_declares_a_gate() {
    let Some((fixture, image)) = start() else { return };
    let file = fixture.cluster.node(0).folder().with_file_name("gates.yaml");
    let apply = |options: &str| fixture.run(&format!("apply -f {} {options}", file.display()));
    let template = "Resources:\n  Team:\n    Type: Flotilla::Registry::Gate\n    Properties:\n      \
        Scope: team/\n      Severity: MEDIUM\n      \
        Acceptances: [{Id: cve-2023-4911, Reason: r, ExpiresAt: 2099-01-01T01:00:00+01:00}]\n";
    fs::write(&file, template).unwrap();
    for _ in 0..2 {
        assert_eq!([apply("--dry-run --exit-code").0, apply("--prune").0, apply("--dry-run --exit-code").0], [2, 0, 0]);
        assert_refused_for(&fixture, &image, Some("CVE-2023-45853"));
        fixture.must("repository gate team/ --accept CVE-2023-45853 --report-only");
    }
    let rule = "  Rule: {Type: AWS::ECR::PullThroughCacheRule, \
        Properties: {EcrRepositoryPrefix: other, UpstreamRegistryUrl: registry-1.docker.io}}";
    fs::write(&file, template.replace("team/", "other/app") + rule).unwrap();
    apply("--prune");
    let gates = fixture.must("repository gate");
    assert!(gates.contains("other/") && !gates.contains("team/"), "{gates}");
}

#[test]
fn vex_statements_about_a_package_or_an_image_suppress_findings_until_they_are_withdrawn() {
    let Some((fixture, image)) = start() else { return };
    fixture.use_enhanced("SCAN_ON_PUSH");
    fixture.must("repository gate team/ --severity medium");
    let file = fixture.cluster.node(0).folder().with_file_name("vex.json");
    let add = |name: &str, id: &str, product: Value, status: &str, year: u32| {
        let statement = json!({"vulnerability": {"name": id}, "products": [product], "status": status});
        let (context, at) = ("https://openvex.dev/ns/v0.2.0", format!("{year}-01-01T00:00:00Z"));
        let document = json!({"@context": context, "timestamp": at, "statements": [statement]});
        fs::write(&file, format!("\u{feff}{document}\r\n")).unwrap();
        fixture.must(&format!("image vex add {name} {}", file.display()));
    };
    let expect = |counts: Value, ids| {
        wait_for(&format!("the counts {counts}"), WAIT_TIMEOUT, || {
            ended(&fixture.aws(), APP)["imageScanFindings"]["findingSeverityCounts"] == counts
        });
        assert_refused_for(&fixture, &image, ids);
    };
    let zlib = json!({"@id": "pkg:deb/debian/zlib1g"});
    add("other", "CVE-2023-4911", json!({"@id": "pkg:oci/other"}), "not_affected", 2020);
    add("part", "CVE-2023-4911", json!({"@id": "pkg:oci/app", "subcomponents": [zlib]}), "not_affected", 2020);
    add("package", "CVE-2023-45853", zlib.clone(), "not_affected", 2020);
    expect(json!({"CRITICAL": 1}), Some("CVE-2023-4911"));
    add("image", "CVE-2023-4911", json!({"@id": format!("pkg:oci/app@{}", image.digest())}), "fixed", 2020);
    expect(json!({}), None);
    assert!(fixture.must("image scan team/app").contains("Suppressed by a VEX statement: fixed"));
    add("later", "CVE-2023-45853", zlib, "affected", 2021);
    expect(json!({"MEDIUM": 1}), Some("CVE-2023-45853"));
    fixture.must("image vex delete image");
    expect(json!({"CRITICAL": 1, "MEDIUM": 1}), Some("CVE-2023-4911, CVE-2023-45853"));
    assert_eq!(fixture.cluster.sum("flotilla_scan_sboms_total", &[]), 1.0, "the layers must be read only once");
}

/// Stores a document with one statement about CVE-2023-4911.
fn state(fixture: &Fixture, status: &str, product: &Value, year: u32) {
    let statement = json!({"vulnerability": {"name": "CVE-2023-4911"}, "products": [product], "status": status});
    let (context, at) = ("https://openvex.dev/ns/v0.2.0", format!("{year}-01-01T00:00:00Z"));
    let file = fixture.cluster.node(0).folder().with_file_name("vex.json");
    fs::write(&file, json!({"@context": context, "timestamp": at, "statements": [statement]}).to_string()).unwrap();
    fixture.must(&format!("image vex create of-{year} {}", file.display()));
}

fn await_pull(fixture: &Fixture, repository: &str, status: u16) {
    wait_for(&format!("{repository} to answer {status}"), WAIT_TIMEOUT, || {
        push::root(&fixture.cluster, 0).get(&manifest_path(repository, "latest")).status == status
    });
}

#[test]
fn a_vex_statement_follows_later_indexes_gates_and_statements() {
    let Some(fixture) = Fixture::start(1, "") else { return };
    let (image, child) = (images::with_old_glibc(1), images::with_old_glibc(2));
    let index = Image::index(vec![child.clone()]);
    state(&fixture, "not_affected", &json!({"@id": "pkg:oci/app"}), 2020);
    state(&fixture, "not_affected", &json!({"@id": format!("pkg:oci/multi@{}", index.digest())}), 2021);
    for (repository, image) in [(APP, &image), ("team/copy", &image), ("team/multi", &child)] {
        fixture.scan(repository, image);
    }
    fixture.must("gate create team/multi --severity high");
    await_pull(&fixture, "team/multi", 403);
    fixture.push("team/multi", &index);
    await_pull(&fixture, "team/multi", 200);

    fixture.must("gate create team/copy --severity high");
    await_pull(&fixture, "team/copy", 403);
    state(&fixture, "not_affected", &json!({"@id": "pkg:deb/debian/libc6"}), 2022);
    await_pull(&fixture, "team/copy", 200);
    state(&fixture, "affected", &json!({"@id": "pkg:oci/app?tag=latest"}), 2023);
    await_pull(&fixture, "team/copy", 403);
}

#[test]
fn a_vex_statement_about_a_package_of_an_image_leaves_out_its_dependencies() {
    let Some(fixture) = Fixture::start(1, "") else { return };
    let package = |name: &str, more: &str| {
        format!(
            "Package: {name}\nStatus: install ok installed\nVersion: 2.36-9\nArchitecture: amd64\n\
                 Maintainer: Debian <packages@lists.debian.org>\nSource: glibc\n{more}\n"
        )
    };
    let status = package("libc6", "") + &package("libc-bin", "Depends: libc6\n");
    let layer = images::layer(&[("etc/debian_version", "12.1"), ("var/lib/dpkg/status", &status)]);
    let product = json!({"@id": "pkg:oci/app", "subcomponents": [{"@id": "pkg:deb/debian/libc-bin"}]});
    state(&fixture, "not_affected", &product, 2020);
    let found = fixture.scan(APP, &Image::of_layers(1, vec![layer]));
    let listed = found["imageScanFindings"]["findings"].to_string();
    assert!(listed.contains("libc6") && !listed.contains("libc-bin"), "{found}");

    fixture.must("gate create team/ --severity high");
    let dependent = json!({"@id": "pkg:deb/debian/libc-bin", "subcomponents": [{"@id": "pkg:deb/debian/libc6"}]});
    state(&fixture, "not_affected", &dependent, 2021);
    await_pull(&fixture, APP, 200);
    let libc = json!({"@id": "pkg:deb/debian/libc6"});
    for (product, year) in [(libc.clone(), 2022), (json!({"@id": "pkg:oci/app", "subcomponents": [libc]}), 2024)] {
        state(&fixture, "affected", &product, year);
        await_pull(&fixture, APP, 403);
        assert_eq!(ended(&fixture.aws(), APP)["imageScanFindings"]["findingSeverityCounts"], json!({"CRITICAL": 1}));
        state(&fixture, "not_affected", &dependent, year + 1);
        await_pull(&fixture, APP, 200);
    }
    state(&fixture, "affected", &json!({"@id": "pkg:oci/app"}), 2026);
    wait_for("both findings", WAIT_TIMEOUT, || {
        ended(&fixture.aws(), APP)["imageScanFindings"]["findingSeverityCounts"] == json!({"CRITICAL": 2})
    });
}
