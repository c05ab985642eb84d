//! Tests of the lists of packages, the search across images, and the scans that it offers.

use flotilla_aws::Service::{Ecr, Flotilla};
use flotilla_base::Timestamp;
use flotilla_oci::MediaType;
use flotilla_state::{Op, ScanResult, ScannerRecord};
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};

use super::{
    browse::{allowed, each},
    findings::{propose, push, result, scan, start},
    push::sha256,
    world::{KEY_ID, SECRET, World},
};

const ROOT: (&str, &str) = (KEY_ID, SECRET);
const LOG4J: &str = "org.apache:log4j-core";

/// Pushes and scans an image with this version of log4j, `libc6`, and 100 packages `@web/<number>`.
async fn scanned(world: &World, repository: &str, log4j: &str) -> Value {
    let library = |kind: &str, group: &str, name: &str, version: &str| {
        let purl = format!("pkg:{kind}/{group}/{name}");
        json!({ "type": "library", "group": group, "name": name, "version": version, "purl": purl })
    };
    let mut all = vec![library("deb", "", "libc6", "2.36-9"), library("maven", "org.apache", "log4j-core", log4j)];
    all[0]["properties"] = json!([
        { "name": "aquasecurity:trivy:SrcName", "value": "glibc" },
        { "name": "aquasecurity:trivy:SrcVersion", "value": "7.1" },
    ]);
    all.push(json!({ "type": "operating-system", "name": "debian" }));
    all.extend((0..100).map(|n| library("npm", "@web", &n.to_string(), "1")));
    let sbom = json!({ "components": all }).to_string().into_bytes();
    let (sbom, _) = world.services.scan_inputs.blobs.write(sbom, Vec::new()).await.unwrap();
    let image = push(world, repository, log4j).await;
    scan(world, repository, &image, ScanResult { sbom, ..result(world, 0).await }).await;
    image
}

/// Follows a search to its end. Returns the sorted tags, the coverage and the number of pages.
async fn search(world: &World, key: (&str, &str), mut input: Value) -> (String, Value, u32) {
    let mut tags = Vec::new();
    for pages in 1..10 {
        let mut page = world.json_as(key, Flotilla, "FindImages", input.clone()).await.unwrap();
        tags.extend(
            page["images"].as_array().unwrap().iter().map(|it| it["imageTags"][0].as_str().unwrap().to_owned()),
        );
        input["nextToken"] = page["nextToken"].take();
        if input["nextToken"].is_null() {
            tags.sort();
            return (tags.join(" "), page["coverage"].take(), pages);
        }
    }
    panic!("the search does not end");
}

fn numbers<const N: usize>(object: &Value, names: [&str; N]) -> [u64; N] {
    names.map(|name| object[name].as_u64().unwrap())
}

#[tokio::test]
async fn an_index_lists_the_packages_of_its_images_and_names_its_gaps() {
    let world = start().await;
    let (old, new) = (scanned(&world, "team/app", "2.14.1").await, scanned(&world, "team/app", "2.17.1").await);
    let children = [old.clone(), new, push(&world, "team/app", "unscanned").await];
    let index = json!({ "schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": children }).to_string();
    assert_eq!(world.push("PUT", "/v2/team/app/manifests/all", &[], index.as_bytes()).await.status, 201);
    let mut input = json!({ "repositoryName": "team/app", "imageDigest": sha256(index.as_bytes()) });
    let first = world.json(Flotilla, "ListImagePackages", input.clone()).await;
    assert_eq!((&first["matching"], &first["packages"][0]["name"]), (&json!(103), &json!("@web/0")));
    assert!(first["gaps"][0].as_str().unwrap().contains("has not been scanned"), "{first}");
    let puller = allowed(&world, "puller", &["ecr:BatchGetImage"], "*").await;
    let denied = world.json_as(puller.pair(), Flotilla, "ListImagePackages", input.clone()).await;
    assert_eq!(denied.unwrap_err(), "AccessDeniedException");
    input["nextToken"] = first["nextToken"].clone();
    let last = world.json(Flotilla, "ListImagePackages", input).await;
    assert_eq!((each(&last["packages"], "name"), last.get("nextToken")), (json!(["libc6", LOG4J, LOG4J]), None));

    assert_eq!(push(&world, "own/db", "2.14.1").await, old);
    let copy = json!({ "repositoryName": "own/db", "imageDigest": old["digest"] });
    let copy = world.json(Flotilla, "ListImagePackages", copy).await;
    assert_eq!(copy["matching"], 0, "a copied manifest must not reveal another repository's packages");
}

#[tokio::test]
async fn a_search_finds_packages_and_counts_only_the_callers_images() {
    let world = start().await;
    scanned(&world, "team/app", "2.14.1").await;
    scanned(&world, "own/db", "2.17.1").await;
    push(&world, "own/db", "unscanned").await;
    scan(&world, "team/app", &push(&world, "team/app", "no-sbom").await, result(&world, 4).await).await;
    let (both, figures) = ("2.14.1 2.17.1", ["total", "searched", "incomplete"]);
    for (input, tags, expected) in [
        (json!({ "package": "LOG4J" }), both, [4, 2, 1]),
        (json!({ "package": "glibc", "version": "2.36" }), both, [4, 2, 1]),
        (json!({ "package": "log4j", "exact": true }), "", [4, 2, 1]),
        (json!({ "package": LOG4J, "exact": true, "version": "<2.17" }), "2.14.1", [4, 2, 1]),
        (json!({ "package": "log4j", "prefix": "own" }), "2.17.1", [2, 1, 0]),
        (json!({ "package": "log4j", "prefix": "own/db" }), "2.17.1", [2, 1, 0]),
        (json!({ "package": "log4j", "prefix": "ow" }), "", [0, 0, 0]),
        (json!({ "package": "glibc", "version": "7.1" }), both, [4, 2, 1]),
        (json!({ "package": "log4j.core", "exact": true }), both, [4, 2, 1]),
        (json!({ "vulnerabilityId": "ghsa-x" }), both, [4, 3, 0]),
        (json!({ "vulnerabilityId": "CVE-2" }), both, [4, 3, 0]),
    ] {
        let (found, coverage, _) = search(&world, ROOT, input.clone()).await;
        assert_eq!((found.as_str(), numbers(&coverage, figures)), (tags, expected), "{input}");
    }
    let (found, coverage, pages) = search(&world, ROOT, json!({ "package": "@web/", "quick": true })).await;
    assert_eq!((found.as_str(), numbers(&coverage, figures), pages > 1), (both, [4, 2, 1], true));
    let member = allowed(&world, "member", &["ecr:DescribeImageScanFindings"], "team/*").await;
    let (found, coverage, _) = search(&world, member.pair(), json!({ "package": "log4j" })).await;
    assert_eq!((found.as_str(), numbers(&coverage, figures)), ("2.14.1", [2, 1, 1]));
    for input in [
        json!({}),
        json!({ "package": "lodash@4" }),
        json!({ "package": "a", "version": "^1" }),
        json!({ "vulnerabilityId": "CVE-2", "version": "1" }),
    ] {
        assert_eq!(world.refusal(Flotilla, "FindImages", input).await, "InvalidParameterException");
    }
}

#[tokio::test]
async fn unsearched_and_outdated_images_are_queued_once_where_the_caller_may_scan() {
    let world = start().await;
    scanned(&world, "team/app", "2.14.1").await;
    push(&world, "own/db", "unscanned").await;
    // These are more than the service reads at a time.
    let add = async |n: u32| drop(push(&world, "team/app", &n.to_string()).await);
    stream::iter(0..260).for_each_concurrent(16, add).await;
    let scanner = Some(ScannerRecord { database: Some(Timestamp(2_000)), ..ScannerRecord::default() });
    propose(&world, Op::PutScanner { node: world.admin.local.node().node, scanner }).await;
    let coverage = async || {
        numbers(&search(&world, ROOT, json!({ "vulnerabilityId": "CVE-9" })).await.1, ["total", "outdated", "pending"])
    };
    assert_eq!(coverage().await, [262, 1, 0]);

    world.json(Ecr, "PutRegistryScanningConfiguration", json!({ "scanType": "ENHANCED" })).await;
    let reader = allowed(&world, "reader", &["ecr:DescribeImageScanFindings"], "team/*").await;
    let member = allowed(&world, "member", &["ecr:StartImageScan"], "team/*").await;
    for (key, mut input, expected) in [
        (reader.pair(), json!({}), [0, 1]),
        (member.pair(), json!({}), [260, 0]),
        (ROOT, json!({ "prefix": "team" }), [0, 0]),
        (ROOT, json!({ "outdated": true }), [2, 0]),
    ] {
        let mut sums = [0, 0];
        while !input.get("nextToken").is_some_and(Value::is_null) {
            let mut done = world.json_as(key, Flotilla, "ScanImages", input.clone()).await.unwrap();
            let [queued, denied] = numbers(&done, ["queued", "deniedRepositories"]);
            (sums, input["nextToken"]) = ([sums[0] + queued, sums[1] + denied], done["nextToken"].take());
        }
        assert_eq!(sums, expected, "{input}");
    }
    assert_eq!(coverage().await, [262, 1, 262]);
}
