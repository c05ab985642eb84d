//! Vulnerability scans on one node. The database is generated, and has advisories for a fifth of the packages.

use std::{
    cell::Cell,
    fmt::Write,
    path::Path,
    time::{Duration, Instant},
};

use cluster_tests::{
    Cluster, Content, Image, Upstream,
    clients::Trivy,
    cluster::Builder,
    scanning::{Advisories, DATABASE_HOST, DATABASE_NAME, FALLBACK_HOST, gzip, images},
};
use serde_json::{Value, json};

use crate::{
    Case, Effort,
    access::REPOSITORY,
    load, machine,
    table::{Bound, Row, Table, median},
};

pub const CASES: &[(&str, Case)] = &[("scan", scan), ("pulls", pulls), ("rematch", rematch)];

pub const PACKAGES: usize = 300;
const CONNECTIONS: usize = 64;
/// This is enough for Trivy and the node.
const WARM_BYTES: u64 = 1 << 30;
const TIMEOUT: Duration = Duration::from_secs(3600);

/// A node that has Trivy and a database, and its upstreams.
pub struct Node {
    pub cluster: Cluster,
    hub: Upstream,
    publisher: Upstream,
    trivy: Trivy,
}

impl Node {
    fn start(flotilla: &Path) -> Self {
        Self::with(flotilla, &advisories(0))
    }

    /// Starts a node whose database has `advisories`, and scans an image of [`packages`] on it.
    pub fn with(flotilla: &Path, advisories: &Advisories) -> Self {
        let trivy = Trivy::find().expect("Trivy, which cluster-tests/install-tools installs");
        let (hub, publisher) = (Upstream::start(), Upstream::start());
        publisher.put(DATABASE_NAME, "2", &advisories.artifact(20));
        let builder = Builder::new(flotilla, 1).upstream("registry-1.docker.io", &hub);
        let config = format!("[scanning]\ntrivy = \"{}\"", trivy.path().display());
        let cluster =
            builder.upstream(DATABASE_HOST, &publisher).upstream(FALLBACK_HOST, &publisher).config(&config).start();
        let rule = json!({"ecrRepositoryPrefix": "docker-hub", "upstreamRegistryUrl": "registry-1.docker.io"});
        cluster.aws(0).ecr("CreatePullThroughCacheRule", &rule);
        let node = Self { cluster, hub, publisher, trivy };
        wait("the scanner", || {
            node.cluster.aws(0).flotilla("GetStatus", &json!({}))["scanning"]["scanners"][0].is_object()
        });
        // The first scan installs the database.
        let first = node.cache(&Image::of_layers(0, vec![packages()]));
        node.scan(&first);
        node.cluster.aws(0).flotilla("GetImageSbom", &first);
        node
    }

    /// Pulls an image into the cache, and returns the input that names it.
    fn cache(&self, image: &Image) -> Value {
        let (tag, client) = (&image.digest()[7..], self.cluster.client(0));
        self.hub.put("library/app", tag, image);
        assert_eq!(client.get(&format!("/v2/{REPOSITORY}/manifests/{tag}")).status, 200);
        for blob in &image.blobs {
            let path = format!("/v2/{REPOSITORY}/blobs/{}", blob.digest());
            load::download(client.address(), &path, &mut load::buffer()).expect("a blob");
        }
        json!({"repositoryName": REPOSITORY, "imageId": {"imageTag": tag}, "maxResults": 1})
    }

    /// Scans a cached image, and returns the number of its findings.
    fn scan(&self, image: &Value) -> u64 {
        self.cluster.aws(0).ecr("StartImageScan", image);
        wait("the scan", || self.describe(image)["imageScanStatus"]["status"] != "IN_PROGRESS");
        self.findings(image)
    }

    fn describe(&self, image: &Value) -> Value {
        self.cluster.aws(0).ecr("DescribeImageScanFindings", image)
    }

    fn findings(&self, image: &Value) -> u64 {
        let found = self.describe(image);
        found["imageScanFindings"]["findingSeverityCounts"]["HIGH"].as_u64().unwrap_or_else(|| panic!("{found}"))
    }

    fn queued(&self) -> f64 {
        self.cluster.sum("flotilla_scans_queued", &[])
    }

    fn scans(&self) -> f64 {
        self.cluster.sum("flotilla_scans_total", &[])
    }
}

fn wait(what: &str, is_done: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        // Short waits are measured precisely, and long ones are not slowed down by the polling.
        std::thread::sleep((start.elapsed() / 100).clamp(Duration::from_millis(5), Duration::from_millis(200)));
    }
}

/// Returns a database in which `extra` more packages have an advisory than in the first.
fn advisories(extra: usize) -> Advisories {
    (0..PACKAGES / 5 + extra).fold(Advisories::common(), |advisories, number| {
        advisories.with("debian 12", &format!("package{number}"), &format!("CVE-2026-1{number:04}"), "2", "HIGH")
    })
}

pub fn packages() -> Content {
    let names: Vec<_> = (0..PACKAGES).map(|number| format!("package{number}")).collect();
    images::debian("12.1", &names.iter().map(|name| (name.as_str(), name.as_str(), "1")).collect::<Vec<_>>())
}

/// Returns the package list and `count` gzip layers, each with 5,000 text files of about 12 KB.
fn layers(count: u64) -> Vec<Content> {
    let layer = |layer: u64| {
        let file = |file: u64| {
            let words =
                (0..1000).map(|word: u64| (layer << 40 | file << 10 | word).wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let text = words.fold(String::new(), |mut text, word| {
                writeln!(text, "value {}", word >> 48).expect("writing to memory");
                text
            });
            (format!("usr/share/{layer}/{file}.txt"), text)
        };
        let files: Vec<_> = (0..5000).map(file).collect();
        let tar = images::layer(&files.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect::<Vec<_>>());
        Content::from_bytes(gzip(&tar.bytes()))
    };
    [packages()].into_iter().chain((0..count).map(layer)).collect()
}

/// Measures the time from `StartImageScan` to readable findings, relative to `trivy image` on the same image.
fn scan(flotilla: &Path, effort: Effort, table: &mut Table) {
    let node = Node::start(flotilla);
    for layers in [0, 3, 20].map(layers) {
        let megabytes = layers.iter().map(Content::len).sum::<u64>() as f64 / 1e6;
        let (mut own, mut with_sbom, mut alone) = (Vec::new(), Vec::new(), Vec::new());
        for round in 0..effort.rounds as u64 {
            let image = Image::of_layers(round + 1, layers.clone());
            node.trivy.prepare(&advisories(0), &image);
            let input = node.cache(&image);
            machine::sync_disks();
            machine::warm_free_memory(WARM_BYTES);
            let start = Instant::now();
            let report = node.trivy.scan();
            alone.push(start.elapsed().as_secs_f64());
            machine::warm_free_memory(WARM_BYTES);
            let start = Instant::now();
            let findings = node.scan(&input);
            own.push(start.elapsed().as_secs_f64());
            node.cluster.aws(0).flotilla("GetImageSbom", &input);
            with_sbom.push(start.elapsed().as_secs_f64());
            assert_eq!(report["Results"][0]["Vulnerabilities"].as_array().map(|all| all.len() as u64), Some(findings));
        }
        let mut row = Row::new(format!("scan of an image of {megabytes:.0} MB with {PACKAGES} packages"), "s");
        row.figure("flotilla", median(&own), 2, format!("SBOM after {:.2} s", median(&with_sbom)));
        row.figure("Trivy alone", median(&alone), 2, String::new());
        if megabytes >= 50.0 {
            row.check_relative("flotilla", "Trivy alone", Bound::MaxRatio(1.2));
        } else {
            row.compare("flotilla", "Trivy alone");
        }
        table.add(row);
    }
}

/// Measures the rate of manifest requests while the node scans without a pause, relative to the idle node.
fn pulls(flotilla: &Path, effort: Effort, table: &mut Table) {
    let (node, layers) = (Node::start(flotilla), layers(4));
    let (address, duration) = (node.cluster.client(0).address(), Duration::from_secs(effort.manifest_seconds));
    let (mut idle, mut scanning) = (Vec::new(), Vec::new());
    for round in 1..=effort.rounds as u64 {
        let images: Vec<_> = (0..4).map(|at| node.cache(&Image::of_layers(round * 10 + at, layers.clone()))).collect();
        let path = format!("/v2/{REPOSITORY}/manifests/{}", images[0]["imageId"]["imageTag"].as_str().expect("a tag"));
        let rate = || load::requests(address, "GET", &path, CONNECTIONS, duration).per_second;
        idle.push(rate());
        images.iter().for_each(|image| _ = node.cluster.aws(0).ecr("StartImageScan", image));
        scanning.push(rate());
        let last = &images[images.len() - 1];
        assert_eq!(node.describe(last)["imageScanStatus"]["status"], "IN_PROGRESS", "the scans must outlast the load");
        wait("the scans", || node.describe(last)["imageScanStatus"]["status"] == "COMPLETE");
    }
    let mut row = Row::new(format!("manifest GET by tag, {CONNECTIONS} connections"), "requests/s");
    row.figure("during scans", median(&scanning), 0, String::new());
    row.figure("idle", median(&idle), 0, String::new());
    row.check_relative("during scans", "idle", Bound::MinRatio(0.7));
    table.add(row);
}

/// Measures how long a new database takes to reach all images, each of which gets a new finding from it.
fn rematch(flotilla: &Path, effort: Effort, table: &mut Table) {
    let node = Node::start(flotilla);
    let aws = node.cluster.aws(0);
    let filters = json!([{"filter": "docker-hub/*", "filterType": "WILDCARD"}]);
    let rule = json!({"scanFrequency": "CONTINUOUS_SCAN", "repositoryFilters": filters});
    aws.ecr("PutRegistryScanningConfiguration", &json!({"scanType": "ENHANCED", "rules": [rule]}));
    let mut time = Row::new("matching all images against a new database".to_owned(), "ms per image");
    let mut memory = Row::new("the node's peak anonymous memory meanwhile".to_owned(), "MiB");
    let counts = [effort.images / 10, effort.images];
    let mut cached = vec![node.cache(&Image::of_layers(0, vec![packages()]))];
    for (extra, count) in (1..).zip(counts) {
        cached.extend((cached.len()..count).map(|seed| node.cache(&Image::of_layers(seed as u64, vec![packages()]))));
        wait("the first scans", || node.cluster.sum("flotilla_scan_sboms_total", &[]) >= count as f64);
        wait("an empty queue", || {
            node.queued() == 0.0 && node.describe(&cached[count - 1])["imageScanFindings"].is_object()
        });
        let before = node.scans();
        node.publisher.put(DATABASE_NAME, "2", &advisories(extra).artifact(20 - extra as u64));
        let start = Instant::now();
        aws.flotilla("RefreshImage", &json!({"repositoryName": "flotilla-scanning/trivy-db", "imageTag": "2"}));
        let peak = Cell::new(0);
        wait("the new findings", || {
            peak.set(peak.get().max(node.cluster.node(0).memory().anonymous));
            node.scans() >= before + count as f64
        });
        let (seconds, label) = (start.elapsed().as_secs_f64(), format!("{count} images"));
        time.figure(&label, seconds * 1000.0 / count as f64, 0, format!("{seconds:.0} s"));
        memory.figure(&label, peak.get() as f64 / f64::from(1 << 20), 0, String::new());
        assert!(cached.iter().all(|image| node.findings(image) == (PACKAGES / 5 + extra) as u64));
        assert_eq!(node.cluster.sum("flotilla_scan_sboms_total", &[]), count as f64, "no layer may be read again");
    }
    let [few, many] = counts.map(|count| format!("{count} images"));
    time.check_relative(&many, &few, Bound::MaxRatio(1.2));
    memory.check_relative(&many, &few, Bound::MaxRatio(10.0));
    table.add(time);
    table.add(memory);
}
