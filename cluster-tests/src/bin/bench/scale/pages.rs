//! The questions that an operator asks: `dr status`, the search for a vulnerability, and the console's pages.

use std::{cell::Cell, thread, time::Instant};

use cluster_tests::{Client, clients::Trivy, scanning::images};
use serde_json::json;

use super::{
    attempt,
    catalogue::{LARGE, name},
    registry::Registry,
    watch::{greatest, measure_idle, seconds, watch},
};
use crate::{
    console::{milliseconds, sign_in},
    push::REPOSITORY,
    table::{Table, median},
};

const REPEATS: u32 = 5;
const SCANNED_IMAGES: usize = 3;
const VULNERABILITY: &str = "CVE-2023-4911";

const PAGES: &str = "/ /repositories /repositories?q=absent /repositories?sort=size /repositories?sort=pulls \
    /repositories?sort=worst-finding /repositories/usage /repositories/blocks /pulls /findings /registry/permissions \
    /registry/cache-rules /registry/secrets /registry/templates /registry/replication /registry/migrations \
    /registry/scanning /registry/signing /registry/gates /teams /identities/users /identities/roles \
    /identities/robots /identities/keys /cluster /cluster/recovery /events /audit /cluster/backups /rollouts \
    /pulls?failed=on /findings/packages?package=libc6 /repositories/lifecycle";
const REPOSITORY_PAGES: [&str; 7] = ["", "/settings", "/permissions", "/lifecycle", "/scanning", "/pulls", "/delete"];
const IMAGE_PAGES: [&str; 6] = ["", "/packages", "/manifest", "/artifacts", "/findings", "/pulls"];

/// Measures a question several times with pauses, because one answer may be too short for any push beside it.
fn measure(registry: &mut Registry, table: &mut Table, title: &str, ask: impl Fn(&Registry)) {
    measure_idle(registry, table);
    let mut times = Vec::new();
    let mut watched = watch(registry, || {
        let start = Instant::now();
        for _ in (0..REPEATS).take_while(|_| start.elapsed() < registry.size.turn) {
            times.push(seconds(|| ask(registry)));
            thread::sleep(registry.size.turn / REPEATS / 5);
        }
    });
    watched.seconds = median(&times);
    let mut row = watched.row(registry, title);
    row.figure("slowest answer's seconds", greatest(&times), 3, String::new());
    table.add(row);
}

pub fn dr_status(registry: &mut Registry, table: &mut Table) {
    measure(registry, table, "`dr status`", |registry| _ = registry.command(&["dr", "status"]));
}

/// Follows a search to its last page. Only a few images are scanned, because Trivy would need days for all of them.
pub fn cve_search(registry: &mut Registry, table: &mut Table) {
    assert!(Trivy::find().is_some(), "the search needs Trivy, which cluster-tests/install-tools installs");
    let aws = registry.aws();
    aws.ecr("CreateRepository", &json!({"repositoryName": REPOSITORY}));
    registry.wait("the scanner", || registry.status(0)["scanning"]["scanners"][0].is_object());
    for seed in 0..SCANNED_IMAGES as u64 {
        let tag = format!("scanned-{seed}");
        registry.session(0).with(|pusher| pusher.image(&tag, &images::with_old_glibc(seed))).expect("a push");
        let image = json!({"repositoryName": REPOSITORY, "imageId": {"imageTag": tag}});
        aws.ecr("StartImageScan", &image);
        let status = || aws.ecr("DescribeImageScanFindings", &image)["imageScanStatus"]["status"].take();
        registry.wait("the scan", || status() != "IN_PROGRESS");
    }
    measure(registry, table, &format!("the whole CVE search, {SCANNED_IMAGES} scanned images"), |registry| {
        let (mut input, mut found, start) = (json!({"vulnerabilityId": VULNERABILITY}), 0, Instant::now());
        loop {
            assert!(start.elapsed() < registry.size.timeout, "the search timed out");
            let mut page = aws.flotilla("FindVulnerableImages", &input);
            found += page["images"].as_array().map_or(0, Vec::len);
            input["nextToken"] = page["nextToken"].take();
            if input["nextToken"].is_null() {
                break;
            }
        }
        assert_eq!(found, SCANNED_IMAGES, "the search must find the scanned images");
    });
}

/// Measures the pages that show something. Those of a repository or an image use the large repository.
pub fn console(registry: &mut Registry, table: &mut Table) {
    let (client, large) = (sign_in(&registry.aws()), name(LARGE));
    let image = format!("name={large}&digest={}", registry.size.catalogue.manifest(0, "").digest());
    let mut paths: Vec<_> = PAGES.split(' ').map(str::to_owned).collect();
    paths.extend(REPOSITORY_PAGES.map(|page| format!("/repository{page}?name={large}")));
    paths.extend(IMAGE_PAGES.map(|page| format!("/image{page}?{image}")));
    paths.push(format!("/repository?name={large}&q=absent"));
    paths.push(format!("/findings?id={VULNERABILITY}"));
    paths.push(format!("/explain?image={large}:v0"));
    for path in paths {
        let (title, path) = (format!("page {path:.56}"), format!("/console{path}"));
        let ask = |_: &Registry| _ = milliseconds(&client, &path, "</html>");
        attempt(&title, table, |table| measure(registry, table, &title, ask));
    }
    attempt("the lifecycle preview", table, |table| lifecycle_preview(registry, table, &client));
}

/// Measures the preview of a policy for the whole registry: its page, and the time until its figures are final.
fn lifecycle_preview(registry: &mut Registry, table: &mut Table, client: &Client) {
    let path = "/console/repositories/lifecycle/edit?prefix=ROOT";
    let form = client.get(path).text();
    let csrf = form.split("name=\"csrf\" value=\"").nth(1).and_then(|rest| rest.split('"').next()).expect("a form");
    let id = Cell::new(0);
    // Each request follows the running preview, or else begins the next one.
    let is_finished = || {
        let form = format!("csrf={csrf}&intent=preview&keptImages=10&previewId={}", id.get());
        let headers = [("Content-Type", "application/x-www-form-urlencoded")];
        let page = client.request("POST", path, &headers, form.as_bytes()).text();
        let is_finished = !page.contains("The preview is not finished");
        assert!(!is_finished || page.contains("Would free"), "the page lacks the preview: {page}");
        id.set(id.get() + u32::from(is_finished));
        is_finished
    };
    let finish = |registry: &Registry| registry.wait("the end of the preview", is_finished);
    measure(registry, table, "page /repositories/lifecycle/edit, a preview of ROOT", |_| _ = is_finished());
    finish(registry);
    measure(registry, table, "the whole lifecycle preview of ROOT", finish);
}
