//! Tests of the listings of findings and of scanned images. They record the results of scans themselves, without Trivy.

use flotilla_aws::Service::{Ecr, Flotilla};
use flotilla_base::Timestamp;
use flotilla_oci::{MediaType, Name};
use flotilla_registry::{
    access::PrincipalArn,
    document::{ScanGate, ScanType},
    scan::{Coverage, Cvss, Finding, Package, Report, Severity, SeverityCounts},
};
use flotilla_state::{FinishScan, Op, ScanResult, ScannerRecord};
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};

use super::{
    browse::{allowed, each},
    push::{manifest, sha256},
    world::World,
    writers::assert_only_writers_find,
};

fn finding(id: &str, severity: Severity, name: &str, fixed_version: Option<&str>) -> Finding {
    let manager = if name == "PyYAML" { "PYTHONPKG" } else { "OS" }.to_owned();
    let (name, version, fixed_version) = (name.to_owned(), "1".to_owned(), fixed_version.map(str::to_owned));
    let package = Package { name, version, fixed_version, manager, ..Package::default() };
    let cvss = vec![Cvss { tenths: 78, ..Cvss::default() }];
    Finding { id: id.into(), severity, description: "A flaw.".into(), cvss, package, ..Finding::default() }
}

pub(super) async fn propose(world: &World, op: Op) {
    world.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
}

/// Starts a node that counts as a scanner, and whose repositories `team/app` and `own/db` have the blob `{}`.
pub(super) async fn start() -> World {
    let world = World::for_pushes().await;
    for repository in ["team/app", "own/db"] {
        world.push_blob(repository, b"{}").await;
    }
    let node = world.admin.local.node().node;
    propose(&world, Op::PutScanner { node, scanner: Some(ScannerRecord::default()) }).await;
    world
}

/// Pushes an image that differs for each `tag`, and returns its descriptor.
pub(super) async fn push(world: &World, repository: &str, tag: &str) -> Value {
    let config = json!({ "mediaType": "application/vnd.oci.image.config.v1+json", "digest": sha256(b"{}"), "size": 2 });
    let image = manifest(&[b"{}"], json!({ "config": config, "annotations": { "tag": tag } }));
    assert_eq!(world.push_manifest(repository, tag, &image).await.status, 201);
    json!({ "mediaType": MediaType::OCI_MANIFEST, "digest": sha256(&image), "size": image.len() })
}

/// Stores a report of the [`findings`], without the first `skipped`.
pub(super) async fn result(world: &World, skipped: usize) -> ScanResult {
    let aliases = [("CVE-2".to_owned(), ["GHSA-x".to_owned()].into())].into();
    let report = Report { findings: findings().split_off(skipped), aliases, ..Report::default() };
    let json = serde_json::to_vec(&report).unwrap();
    let (blob, _) = world.services.scan_inputs.blobs.write(json, Vec::new()).await.unwrap();
    ScanResult {
        sbom: blob,
        sbom_maker: String::new(),
        report: blob,
        completed_at: Timestamp(5_000),
        database: Timestamp(1_000),
        coverage: Coverage::Full,
        os_counts: SeverityCounts::of(report.findings(ScanType::Basic), ScanType::Basic),
        all_counts: SeverityCounts::of(&report.findings, ScanType::Enhanced),
        details: None,
    }
}

/// Requests the scan of an image, and ends it with `result`.
pub(super) async fn scan(world: &World, repository: &str, image: &Value, result: ScanResult) {
    let (repository, digest): (Name, _) =
        (repository.parse().unwrap(), image["digest"].as_str().unwrap().parse().unwrap());
    propose(world, Op::StartScan { repository: repository.clone(), digest }).await;
    let node = world.admin.local.node();
    let (home, copies) =
        (node.region.clone(), [result.report, result.sbom].map(|it| (it.digest, vec![node.node])).into());
    let (result, repositories) = (Some(result), vec![(repository, None)]);
    let finish = FinishScan { digest, attempts: 0, database: None, result, home, copies, repositories };
    propose(world, Op::FinishScanWithDetails(Box::new(finish), Box::default())).await;
}

fn findings() -> Vec<Finding> {
    vec![
        finding("CVE-1", Severity::Critical, "PyYAML", Some("2")),
        finding("CVE-2", Severity::High, "glibc", Some("2")),
        finding("CVE-3", Severity::High, "zlib", None),
        finding("CVE-4", Severity::Undefined, "zlib", Some("2")),
    ]
}

#[tokio::test]
async fn a_gate_refuses_pullers_but_not_the_lookups_of_writers() {
    let world = start().await;
    let image = push(&world, "team/app", "v1").await;
    scan(&world, "team/app", &image, result(&world, 0).await).await;
    world.json(Flotilla, "PutScanGate", json!({ "repositoryName": "team/app", "severity": "HIGH" })).await;
    assert_only_writers_find(&world, "team/app", "v1", image["digest"].as_str().unwrap(), 200).await;
}

#[tokio::test]
async fn a_gate_from_below_level_12_stays_in_effect_until_it_is_replaced() {
    let world = start().await;
    let image = push(&world, "team/app", "v1").await;
    scan(&world, "team/app", &image, result(&world, 0).await).await;
    let gate = ScanGate { repository: "team/app".parse().unwrap(), severity: Severity::High, accepted: [].into() };
    propose(&world, Op::PutDocument { expect_revision: 0, document: Box::new(gate.into()) }).await;
    push(&world, "team/app", "unscanned").await;
    let is_served = async |tag: &str| {
        let input = json!({ "repositoryName": "team/app", "imageIds": [{ "imageTag": tag }] });
        world.json(Ecr, "BatchGetImage", input).await["images"][0].is_object()
    };
    assert_eq!([is_served("v1").await, is_served("unscanned").await], [false, true]);
    let input = json!({ "repositoryName": "team/app", "severity": "LOW" });
    assert_eq!(world.json(Flotilla, "PutScanGate", input).await["refuseUnchecked"], false);
    world.json(Flotilla, "DeleteScanGate", json!({ "repositoryName": "team/app" })).await;
    assert!(is_served("v1").await, "the replaced gate must not return");
}

#[tokio::test]
async fn findings_are_filtered_and_paged() {
    let world = start().await;
    let image = push(&world, "team/app", "v1").await;
    let input = |mut more: Value| {
        (more["repositoryName"], more["imageDigest"]) = ("team/app".into(), image["digest"].clone());
        more
    };
    let list = async |more| world.json(Flotilla, "ListFindings", input(more)).await;
    assert_eq!(world.refusal(Flotilla, "ListFindings", input(json!({}))).await, "ScanNotFoundException");
    scan(&world, "team/app", &image, result(&world, 0).await).await;
    for (filter, ids) in [
        (json!({}), &["CVE-2", "CVE-3", "CVE-4"][..]),
        (json!({ "severity": "UNDEFINED" }), &["CVE-4"]),
        (json!({ "severity": "INFORMATIONAL" }), &[]),
        (json!({ "text": "cve-3" }), &["CVE-3"]),
        (json!({ "text": "ZL", "fixableOnly": true }), &["CVE-4"]),
    ] {
        let listed = list(filter.clone()).await;
        assert_eq!(
            (each(&listed["findings"], "vulnerabilityId"), &listed["matching"]),
            (json!(ids), &json!(ids.len()))
        );
        assert_eq!(listed["severityCounts"], json!({ "HIGH": 2, "UNDEFINED": 1 }), "{filter}");
    }
    let first = list(json!({ "fixableOnly": true, "maxResults": 1 })).await;
    let expected = json!({
        "vulnerabilityId": "CVE-2", "severity": "HIGH", "description": "A flaw.", "packageName": "glibc",
        "packageVersion": "1", "fixedInVersion": "2", "score": 7.8,
    });
    assert_eq!((&first["findings"], &first["completedAt"].as_f64()), (&json!([expected]), &Some(5.0)));
    let last = list(json!({ "fixableOnly": true, "maxResults": 1, "nextToken": first["nextToken"] })).await;
    assert_eq!((each(&last["findings"], "vulnerabilityId"), &last["matching"]), (json!(["CVE-4"]), &json!(2)));
    assert_eq!(last.get("nextToken"), None);
    for more in [json!({ "severity": "high" }), json!({ "maxResults": 1_001 }), json!({ "nextToken": "x" })] {
        assert_eq!(world.refusal(Flotilla, "ListFindings", input(more)).await, "InvalidParameterException");
    }
    let stranger = allowed(&world, "stranger", &["ecr:*"], "other/*").await;
    let denied = world.json_as(stranger.pair(), Flotilla, "ListFindings", input(json!({}))).await;
    assert_eq!(denied.unwrap_err(), "AccessDeniedException");

    world.json(Ecr, "PutRegistryScanningConfiguration", json!({ "scanType": "ENHANCED" })).await;
    scan(&world, "team/app", &image, result(&world, 0).await).await;
    assert_eq!(list(json!({})).await["severityCounts"], json!({ "CRITICAL": 1, "HIGH": 2, "UNDEFINED": 1 }));
}

#[tokio::test]
async fn scanned_images_are_listed_with_the_tags_of_their_indexes() {
    let world = start().await;
    let mut images = Vec::new();
    for (repository, tag, skipped) in
        [("team/app", "clean", 4), ("team/app", "mild", 3), ("team/app", "bad", 2), ("own/db", "worst", 0)]
    {
        images.push(push(&world, repository, tag).await);
        scan(&world, repository, images.last().unwrap(), result(&world, skipped).await).await;
    }
    let index = json!({ "schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": images[1..3] }).to_string();
    assert_eq!(world.push("PUT", "/v2/team/app/manifests/all", &[], index.as_bytes()).await.status, 201);
    world.json(Ecr, "StartImageScan", json!({ "repositoryName": "team/app", "imageId": { "imageTag": "all" } })).await;
    let input = json!({ "repositoryName": "team/app", "imageDigest": sha256(index.as_bytes()) });
    let of_index = world.json(Flotilla, "ListFindings", input).await;
    assert_eq!(each(&of_index["findings"], "vulnerabilityId"), json!(["CVE-3", "CVE-4"]));

    let listed = world.json(Flotilla, "ListScannedImages", json!({})).await;
    assert_eq!(each(&listed["images"], "imageTags"), json!([["worst"], ["all", "bad"], ["all", "mild"]]));
    assert_eq!((&listed["scanned"], listed.get("nextToken")), (&json!(4), None));
    assert_eq!(listed["images"][0]["severityCounts"], json!({ "HIGH": 2, "UNDEFINED": 1 }));
    let member = allowed(&world, "member", &["ecr:DescribeImageScanFindings"], "team/*").await;
    let high = json!({ "severity": "HIGH" });
    let listed = world.json_as(member.pair(), Flotilla, "ListScannedImages", high).await.unwrap();
    assert_eq!((each(&listed["images"], "imageTags"), &listed["scanned"]), (json!([["all", "bad"]]), &json!(3)));
}

#[tokio::test]
async fn a_long_list_of_scanned_images_continues_on_the_next_page() {
    let world = start().await;
    let result = result(&world, 0).await;
    let add =
        async |n: u32| scan(&world, "team/app", &push(&world, "team/app", &n.to_string()).await, result.clone()).await;
    stream::iter(0..201).for_each_concurrent(16, add).await;
    let first = world.json(Flotilla, "ListScannedImages", json!({})).await;
    let last = world.json(Flotilla, "ListScannedImages", json!({ "nextToken": first["nextToken"] })).await;
    assert_eq!((&first["scanned"], &last["scanned"], last.get("nextToken")), (&json!(200), &json!(1), None));
    assert!(!first["images"].as_array().unwrap().contains(&last["images"][0]));
}

#[tokio::test]
async fn the_pages_of_a_search_by_cve_have_each_image_once() {
    let world = start().await;
    let (affected, other) = (result(&world, 0).await, result(&world, 1).await);
    let add = async |n: u32| {
        let result = if n < 501 { &affected } else { &other };
        scan(&world, "team/app", &push(&world, "team/app", &n.to_string()).await, result.clone()).await;
    };
    stream::iter(0..510).for_each_concurrent(16, add).await;
    let (mut input, mut found, mut searched) = (json!({ "vulnerabilityId": "CVE-1" }), Vec::<u32>::new(), 0);
    loop {
        let page = world.json(Flotilla, "FindVulnerableImages", input.clone()).await;
        let images = page["images"].as_array().unwrap();
        found.extend(images.iter().map(|image| image["imageTags"][0].as_str().unwrap().parse::<u32>().unwrap()));
        searched += page["searched"].as_u64().unwrap();
        assert!(images.len() <= 500 && searched <= 510, "{} found, {searched} searched", images.len());
        let Some(token) = page.get("nextToken") else { break };
        input["nextToken"] = token.clone();
    }
    found.sort_unstable();
    assert_eq!((found, searched), (Vec::from_iter(0..501), 510));
}
