//! The findings of scans, in both of ECR's shapes and on the command line.

use std::collections::BTreeSet;

use cluster_tests::{
    Content, Image,
    aws::Aws,
    clients::{find, required},
    scanning::{Advisories, DATABASE_NAME, images},
    wait_for,
};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use super::fixture::{DATABASE, Fixture, assert_status, ended, ids, latest};
use crate::support::common::{WAIT_TIMEOUT, client, manifest_path};

/// Returns each finding of Trivy's report as its id, package, version, fix and severity.
fn trivys_findings(report: &Value, classes: &[&str]) -> BTreeSet<String> {
    let targets = report["Results"].as_array().unwrap().iter();
    let targets = targets.filter(|target| classes.contains(&target["Class"].as_str().unwrap()));
    let members = ["VulnerabilityID", "PkgName", "InstalledVersion", "FixedVersion", "Severity"];
    let line = |found: &Value| members.map(|member| found[member].as_str().unwrap_or("-")).join(" ");
    targets.flat_map(|target| target["Vulnerabilities"].as_array().into_iter().flatten().map(line)).collect()
}

/// Returns the rows of `flotilla image scan` in the form of [`trivys_findings`].
fn our_findings(fixture: &Fixture, repository: &str) -> BTreeSet<String> {
    let (code, text) = fixture.run(&format!("image scan {repository} --wait"));
    assert_eq!(code, 0, "{text}");
    let line = |row: &str| {
        let mut cells: Vec<&str> = row.split_whitespace().take(5).collect();
        cells.rotate_left(1);
        cells.join(" ").replace("UNDEFINED", "UNKNOWN").replace("UNTRIAGED", "UNKNOWN")
    };
    text.lines().skip(1).take_while(|row| !row.is_empty()).map(line).collect()
}

#[test]
fn findings_equal_trivys_own_for_dpkg_apk_rpm_python_and_npm() {
    let Some(rpmbuild) = required(find("rpmbuild"), "rpm") else { return };
    let Some(fixture) = Fixture::start(1, "") else { return };
    let debian = images::debian("12.1", &[images::OLD_GLIBC, ("libc-bin", "glibc", "2.36-9+deb12u1"), images::ZLIB]);
    let cases: [(&str, Vec<Content>, usize); 3] = [
        ("team/dpkg-and-python", vec![debian, images::python()], 4),
        ("team/apk-and-npm", vec![images::alpine(), images::npm()], 2),
        ("team/rpm", vec![images::amazon_linux(&rpmbuild)], 1),
    ];
    let mut expected = Vec::new();
    for (repository, layers, count) in cases {
        let image = Image::of_layers(1, layers);
        fixture.trivy.prepare(&Advisories::common(), &image);
        let report = fixture.trivy.scan();
        fixture.push(repository, &image);
        assert_eq!(our_findings(&fixture, repository), trivys_findings(&report, &["os-pkgs"]), "{repository}");
        let all = trivys_findings(&report, &["os-pkgs", "lang-pkgs"]);
        assert_eq!(all.len(), count, "{all:?}");
        expected.push((repository, all));
    }
    fixture.use_enhanced("CONTINUOUS_SCAN");
    for (repository, all) in expected {
        assert_eq!(our_findings(&fixture, repository), all, "{repository}");
    }

    let found = ended(&fixture.aws(), "team/dpkg-and-python");
    let findings = found["imageScanFindings"]["enhancedFindings"].as_array().unwrap();
    let python = findings.iter().find(|finding| finding["title"] == "CVE-2020-14343 - PyYAML").unwrap();
    let details = &python["packageVulnerabilityDetails"];
    assert_eq!(details["vulnerablePackages"][0]["packageManager"], "PYTHONPKG");
    assert_eq!(details["vulnerablePackages"][0]["sourceLayerHash"], images::python().digest());
    assert_eq!(details["referenceUrls"], json!(["https://advisories.example/CVE-2020-14343"]));
    assert_eq!((&python["score"], &python["fixAvailable"]), (&json!(7.8), &json!("YES")));
    let arns: BTreeSet<_> = findings.iter().map(|finding| finding["findingArn"].as_str().unwrap()).collect();
    assert_eq!(arns.len(), findings.len());
    let glibc = findings.iter().find(|finding| finding["title"] == "CVE-2023-4911 - libc-bin, libc6").unwrap();
    assert_eq!(glibc["resources"][0]["details"]["awsEcrContainerImage"]["platform"], "DEBIAN_12");
    assert_eq!(found["imageScanFindings"]["findingSeverityCounts"], json!({"CRITICAL": 2, "MEDIUM": 1}));
    let events = fixture.aws().flotilla("ListEvents", &json!({})).to_string();
    assert!(
        events.contains("CVE-2023-4911 - libc-bin, libc6") && events.contains(glibc["findingArn"].as_str().unwrap())
    );
    assert_eq!(fixture.aws().ecr_refusal("StartImageScan", &latest("team/rpm")), "ValidationException");
}

#[test]
fn a_requested_scan_follows_ecrs_rules_and_its_findings_need_the_permission() {
    let Some(fixture) = Fixture::start(1, "") else { return };
    let aws = fixture.aws();
    let image = Image::of_layers(1, vec![images::debian("12.1", &[images::OLD_GLIBC, images::ZLIB]), images::python()]);
    aws.ecr("CreateRepository", &json!({"repositoryName": "manual"}));
    fixture.push("manual", &image);
    let missing = aws.try_ecr("DescribeImageScanFindings", &latest("manual")).unwrap_err().to_string();
    let expected = "ScanNotFoundException: Image scan does not exist for the image with '{imageDigest:'null', \
                    imageTag:'latest'}' in the repository with name 'manual' in the registry with id '000000000000'";
    assert_eq!(missing, expected);
    assert!(fixture.publisher.requests().is_empty(), "no database is fetched before the first scan");

    assert_status(&aws.ecr("StartImageScan", &latest("manual")), "IN_PROGRESS", "");
    let found = ended(&aws, "manual");
    assert_status(&found, "COMPLETE", "The scan was completed successfully.");
    let attributes = &found["imageScanFindings"]["findings"][0]["attributes"];
    assert!(attributes.as_array().unwrap().contains(&json!({"key": "package_name", "value": "glibc"})), "{attributes}");
    assert_eq!(aws.ecr_refusal("StartImageScan", &latest("manual")), "LimitExceededException");
    let mut input = latest("manual");
    input["maxResults"] = 1.into();
    let first = aws.ecr("DescribeImageScanFindings", &input);
    input["nextToken"] = first["nextToken"].clone();
    let second = aws.ecr("DescribeImageScanFindings", &input);
    assert_eq!([ids(&first), ids(&second)], [["CVE-2023-4911"], ["CVE-2023-45853"]]);
    assert_eq!(second["imageScanFindings"]["findingSeverityCounts"], json!({"CRITICAL": 1, "MEDIUM": 1}));
    assert!(second["nextToken"].is_null());

    assert_eq!(ids(&fixture.scan("team/copy", &image)), ids(&found));
    assert_eq!(fixture.cluster.sum("flotilla_scan_sboms_total", &[]), 1.0, "one SBOM serves both repositories");
    let clean = Image::of_layers(2, vec![images::debian("12.1", &[images::NEW_GLIBC])]);
    fixture.push("team/clean", &clean);
    let (code, text) = fixture.run("image scan team/clean --fail-on low");
    assert!(code == 0 && text.contains("Findings: none."), "{text}");
    let (code, text) = fixture.run("image scan manual:latest --fail-on HIGH");
    assert!(code == 1 && text.contains("findings of severity HIGH or higher: 1"), "{text}");
    let sbom: Value = serde_json::from_str(&fixture.cluster.node(0).run(&["image", "sbom", "manual"])).unwrap();
    assert!(sbom["components"].as_array().unwrap().iter().any(|package| package["name"] == "PyYAML"), "{sbom}");
    let (_, text) = fixture.run("image affected cve-2020-14343");
    let repositories: Vec<_> = text.lines().filter(|row| row.contains("PyYAML 5.3")).map(|row| &row[..6]).collect();
    assert_eq!(repositories, ["manual", "team/c"], "{text}");
    assert!(text.contains("linux/") && text.contains("(debian 12.1)"), "{text}");

    // This user may read the findings of one repository only.
    fixture.run("user create auditor");
    let key: Value = serde_json::from_str(&fixture.run("key create --user auditor --json").1).unwrap();
    let text = |member: &str| key["accessKey"][member].as_str().unwrap_or_else(|| panic!("{key}")).to_owned();
    let auditor = Aws { access_key_id: text("accessKeyId"), secret: text("secretAccessKey"), ..fixture.aws() };
    let statement = json!({
        "Effect": "Allow", "Action": "ecr:DescribeImageScanFindings",
        "Principal": {"AWS": "arn:aws:iam::000000000000:user/auditor"},
    });
    let policy = json!({"Version": "2012-10-17", "Statement": [statement]}).to_string();
    aws.ecr("SetRepositoryPolicy", &json!({"repositoryName": "manual", "policyText": policy}));
    auditor.flotilla("GetImageSbom", &latest("manual"));
    assert_eq!(auditor.ecr_refusal("DescribeImageScanFindings", &latest("team/copy")), "AccessDeniedException");
    assert_eq!(auditor.try_flotilla("GetImageSbom", &latest("team/copy")).unwrap_err().code(), "AccessDeniedException");
    let affected = auditor.flotilla("FindVulnerableImages", &json!({"vulnerabilityId": "CVE-2023-4911"}));
    assert_eq!((&affected["images"][0]["repositoryName"], &affected["searched"]), (&json!("manual"), &json!(1)));

    // A user who can push everywhere may not replace the database.
    fixture.run("user policy attach auditor arn:aws:iam::aws:policy/AmazonEC2ContainerRegistryFullAccess");
    let refusal = auditor.try_ecr("InitiateLayerUpload", &json!({"repositoryName": DATABASE})).unwrap_err();
    assert!(refusal.to_string().contains("flotilla:PushScanDatabase"), "{refusal}");

    // An upstream that has the manifest but not the layers learns nothing about the image.
    let only_manifest = Image::from_parts(image.media_type, image.manifest.clone(), Vec::new(), Vec::new());
    fixture.hub.put("library/thief", "latest", &only_manifest);
    let thief = "docker-hub/library/thief";
    assert_eq!(client(fixture.cluster.node(0)).get(&manifest_path(thief, "latest")).status, 200);
    aws.ecr("StartImageScan", &latest(thief));
    let found = ended(&aws, thief);
    assert_status(&found, "FAILED", "could not be read");
    assert!(found["imageScanFindings"].is_null(), "{found}");

    // Under basic scanning, the gate ignores the critical finding in a Python package.
    let pull = || client(fixture.cluster.node(0)).get(&manifest_path("manual", "latest"));
    fixture.run("repository gate manual --severity critical");
    assert_eq!((pull().status, pull().error_code()), (403, "DENIED".to_owned()));
    assert!(fixture.run("explain manual").1.contains("or higher: CVE-2023-4911"));
    fixture.run("repository gate manual --accept CVE-2023-4911");
    assert_eq!(pull().status, 200);
    fixture.use_enhanced("SCAN_ON_PUSH");
    assert_eq!(aws.ecr_refusal("DescribeImageScanFindings", &latest("team/copy")), "ScanNotFoundException");
    assert!(pull().text().contains("or higher: CVE-2020-14343"), "{}", pull().text());
    fixture.run("repository gate manual --off");
    assert_eq!(pull().status, 200);
}

#[test]
fn a_clean_image_is_complete_although_none_of_its_packages_has_an_advisory() {
    let Some(fixture) = Fixture::start(1, "") else { return };
    let advise = |advisories: Advisories, source| advisories.with(source, "openssl", "CVE-2023-5363", "3-r0", "HIGH");
    let advisories = ["wolfi", "alpine edge"].into_iter().fold(Advisories::common(), advise);
    fixture.publisher.put(DATABASE_NAME, "2", &advisories.artifact(1));
    let apk = ("lib/apk/db/installed", "P:tzdata\nV:2024a-r3\nA:x86_64\no:tzdata\n\n");
    let edge = ("etc/apk/repositories", "https://packages.example/alpine/edge/main\n");
    for (repository, layer) in [
        ("team/distroless", images::debian("12.5", &[("tzdata", "tzdata", "1.0")])),
        ("team/wolfi", images::layer(&[("etc/os-release", "ID=wolfi\nVERSION_ID=20230201\n"), apk])),
        ("team/edge", images::layer(&[("etc/alpine-release", "3.99.0_alpha1\n"), edge, apk])),
    ] {
        let found = fixture.scan(repository, &Image::of_layers(1, vec![layer]));
        assert_status(&found, "COMPLETE", "");
        assert!(ids(&found).is_empty(), "{found}");
    }
}

#[test]
fn large_layers_reach_trivy_without_a_copy_unless_they_occur_twice() {
    let Some(fixture) = Fixture::start(1, "") else { return };
    let padding = "x".repeat(3 << 20);
    let status = "Package: glibc\nStatus: install ok installed\nVersion: 2.36-1\n\n";
    let once = images::layer(&[("padding", &padding), ("var/lib/dpkg/status", status)]);
    let twice = images::layer(&[("padding", &padding), ("etc/debian_version", "12.1")]);
    let layers = vec![twice.clone(), once.clone(), twice.clone(), images::bomb("slow", 0, 300)];
    fixture.push("team/app", &Image::of_layers(1, layers));
    let trivy = fixture.running_trivy().1;
    kill_process(trivy, Signal::STOP).unwrap();
    let folder = fixture.cluster.node(0).folder().join("scanner/work/input/image/blobs");
    assert_eq!([once, twice].map(|layer| folder.join(layer.digest().replace(':', "/")).is_file()), [false, true]);
    kill_process(trivy, Signal::CONT).unwrap();
    assert_eq!(ids(&ended(&fixture.aws(), "team/app")), ["CVE-2023-4911"]);
}

#[test]
fn fifty_thousand_findings_with_long_texts_are_reported_in_bounded_memory() {
    let Some(fixture) = Fixture::start(1, "") else { return };
    let description = "In the kernel, a fault was resolved. ".repeat(50);
    let details = json!({"Description": description, "Severity": "HIGH"});
    let advisories = (10_000..15_000).fold(Advisories::common(), |advisories, number| {
        let id = format!("CVE-2025-{number}");
        advisories.with("debian 12", "linux", &id, "7", "HIGH").with_details(&id, &details)
    });
    fixture.publisher.put(DATABASE_NAME, "2", &advisories.artifact(1));
    let names: Vec<_> = (0..10).map(|number| format!("linux-headers-{number}")).collect();
    let packages: Vec<_> = names.iter().map(|name| (name.as_str(), "linux", "6")).collect();
    fixture.must("repository gate team/ --severity high");
    fixture.push("team/app", &Image::of_layers(1, vec![images::debian("12.1", &packages)]));
    let (node, mut peak) = (fixture.cluster.node(0), 0);
    wait_for("the scan to end", WAIT_TIMEOUT, || {
        peak = peak.max(node.memory().anonymous);
        fixture.scanning(0)["queued"] == 0
    });
    let found = ended(&fixture.aws(), "team/app");
    assert_eq!(found["imageScanStatus"]["description"], "The scan was completed successfully.");
    assert_eq!(found["imageScanFindings"]["findingSeverityCounts"], json!({"HIGH": 50_000}));
    assert_eq!(found["imageScanFindings"]["findings"][99]["description"], description);
    assert!(client(node).get(&manifest_path("team/app", "latest")).text().contains("and 4995 more"));
    assert!(peak < 120 << 20, "the node must not hold Trivy's report in memory, but needed {peak} bytes");
}
