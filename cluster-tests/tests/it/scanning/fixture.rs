//! A cluster that has Trivy, with scripted upstreams for images and for the vulnerability database.

use std::{fs, path::Path};

use cluster_tests::{
    Cluster, Image, Upstream,
    aws::Aws,
    clients::{Trivy, required},
    cluster::Builder,
    scanning::{Advisories, DATABASE_HOST, DATABASE_NAME, FALLBACK_HOST},
    wait_for, wait_for_some,
};
use rustix::process::Pid;
use serde_json::{Value, json};

use crate::support::{
    cluster::cluster_with_hub,
    common::{DOCKER_HUB, WAIT_TIMEOUT, create_rule},
    push,
};

/// The repository that holds the database.
pub const DATABASE: &str = "flotilla-scanning/trivy-db";

pub struct Fixture {
    pub cluster: Cluster,
    pub hub: Upstream,
    /// The upstream that publishes the database.
    pub publisher: Upstream,
    /// The second source of databases, which has none at first.
    pub fallback: Upstream,
    pub trivy: Trivy,
}

impl Fixture {
    /// Starts `nodes` nodes with the [common advisories](Advisories::common). `config` continues their `[scanning]`
    /// table. Pushes below `team/` create repositories that scan on push.
    pub fn start(nodes: usize, config: &str) -> Option<Self> {
        let trivy = required(Trivy::find(), "trivy")?;
        let config = format!("trivy = \"{}\"\n{config}", trivy.path().display());
        let fixture = Self::start_with(trivy, nodes, |builder| builder.config(&format!("[scanning]\n{config}")));
        wait_for("all scanners to report", WAIT_TIMEOUT, || {
            (0..nodes).all(|node| fixture.scanning(node)["scanners"].as_array().unwrap().len() == nodes)
        });
        Some(fixture)
    }

    pub fn start_with(trivy: Trivy, nodes: usize, configure: impl FnOnce(Builder) -> Builder) -> Self {
        let (hub, publisher, fallback) = (Upstream::start(), Upstream::start(), Upstream::start());
        publisher.put(DATABASE_NAME, "2", &Advisories::common().artifact(20));
        let cluster = configure(
            cluster_with_hub(&hub, nodes).upstream(DATABASE_HOST, &publisher).upstream(FALLBACK_HOST, &fallback),
        )
        .start();
        create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
        cluster.node(0).run(&["template", "add", "team", "--applied-for", "create-on-push", "--scan-on-push"]);
        Self { cluster, hub, publisher, fallback, trivy }
    }

    pub fn aws(&self) -> Aws {
        self.cluster.aws(0)
    }

    /// Returns the state of scanning, as one node reports it.
    pub fn scanning(&self, node: usize) -> Value {
        self.cluster.aws(node).flotilla("GetStatus", &json!({}))["scanning"].take()
    }

    /// Pushes an image, and its children if it has any, as `repository:latest`.
    pub fn push(&self, repository: &str, image: &Image) {
        let node = push::root(&self.cluster, 0);
        image.children.iter().for_each(|child| push::image(&node, repository, child.digest(), child));
        push::image(&node, repository, "latest", image);
    }

    /// Pushes an image, and returns its findings once its scan has ended.
    pub fn scan(&self, repository: &str, image: &Image) -> Value {
        self.push(repository, image);
        ended(&self.aws(), repository)
    }

    /// Publishes a database, and makes the cluster look for it now rather than within the hour.
    pub fn publish(&self, database: &Image) {
        self.publisher.put(DATABASE_NAME, "2", database);
        self.aws().flotilla("RefreshImage", &json!({"repositoryName": DATABASE, "imageTag": "2"}));
    }

    pub fn use_enhanced(&self, frequency: &str) {
        let rule =
            json!({"scanFrequency": frequency, "repositoryFilters": [{"filter": "*", "filterType": "WILDCARD"}]});
        self.aws().ecr("PutRegistryScanningConfiguration", &json!({"scanType": "ENHANCED", "rules": [rule]}));
    }

    /// Runs a command of `flotilla`, and returns its exit code and everything that it printed.
    pub fn run(&self, line: &str) -> (i32, String) {
        let output = self.cluster.node(0).command(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    /// Like [`Fixture::run`], for a command that must succeed.
    #[track_caller]
    pub fn must(&self, line: &str) -> String {
        let (code, text) = self.run(line);
        assert_eq!(code, 0, "{line}: {text}");
        text
    }

    /// Waits until Trivy reads an image's layers, and returns the node that runs it and its process.
    pub fn running_trivy(&self) -> (usize, Pid) {
        let on_node = |node: usize| {
            let scans = self.cluster.node(node).folder().join("scanner/work/input");
            let is_trivy = |process: &Path| {
                fs::read_link(process.join("cwd")).is_ok_and(|folder| folder == scans)
                    && fs::read_link(process.join("exe")).is_ok_and(|program| program.ends_with("trivy"))
                    && fs::read_to_string(process.join("cmdline")).is_ok_and(|line| line.contains("--scanners"))
                    && scans.join("image").exists()
            };
            let process = fs::read_dir("/proc").unwrap().flatten().find(|entry| is_trivy(&entry.path()))?;
            Some((node, Pid::from_raw(process.file_name().to_str()?.parse().ok()?)?))
        };
        wait_for_some("Trivy to read an image", WAIT_TIMEOUT, || (0..self.cluster.len()).find_map(on_node))
    }
}

/// Returns the input that names `repository:latest`.
pub fn latest(repository: &str) -> Value {
    json!({"repositoryName": repository, "imageId": {"imageTag": "latest"}})
}

/// Waits until the scan of `repository:latest` has ended, and returns its findings.
#[track_caller]
pub fn ended(aws: &Aws, repository: &str) -> Value {
    wait_for_some("the scan to end", WAIT_TIMEOUT, || {
        let found = aws.ecr("DescribeImageScanFindings", &latest(repository));
        Some(found).filter(|found| !["IN_PROGRESS", "PENDING"].contains(&status(found)))
    })
}

pub fn status(found: &Value) -> &str {
    found["imageScanStatus"]["status"].as_str().unwrap()
}

/// Asserts that a scan has the status `expected`, and a description that contains `reason`.
#[track_caller]
pub fn assert_status(found: &Value, expected: &str, reason: &str) {
    let description = found["imageScanStatus"]["description"].as_str().unwrap();
    assert!(status(found) == expected && description.contains(reason), "expected {expected}, {reason}: {found}");
}

/// Returns the ids of the findings in either shape, in the order listed.
pub fn ids(found: &Value) -> Vec<&str> {
    let listed = |shape: &str| found["imageScanFindings"][shape].as_array().into_iter().flatten();
    let enhanced = listed("enhancedFindings").map(|finding| &finding["packageVulnerabilityDetails"]["vulnerabilityId"]);
    listed("findings").map(|finding| &finding["name"]).chain(enhanced).map(|id| id.as_str().unwrap()).collect()
}
