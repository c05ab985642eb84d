use std::{
    path::Path,
    time::{Duration, Instant},
};

use cluster_tests::{Client, Cluster, Image, Upstream};

use crate::{
    Effort,
    access::{REPOSITORY, basic},
    cluster::{filling, start_nodes},
    table::{Row, Table, median},
};

/// The maximum page size.
const PAGE: usize = 1_000;

/// Measures listing the tags of one repository.
pub fn tags(flotilla: &Path, effort: Effort, table: &mut Table) {
    let count = effort.listed;
    // Start at 1, because the tag `v1` already exists.
    let (_hub, cluster) =
        prefilled_node(flotilla, |folder| filling::tags(folder, "docker-hub", REPOSITORY, "v1", 1..count));
    measure_listing(&cluster, &format!("/v2/{REPOSITORY}/tags/list"), "tags", effort, table);
}

/// Measures listing the repository catalog.
pub fn repositories(flotilla: &Path, effort: Effort, table: &mut Table) {
    let count = effort.listed;
    let (_hub, cluster) = prefilled_node(flotilla, |folder| filling::repositories(folder, 1..count));
    measure_listing(&cluster, "/v2/_catalog", "repositories", effort, table);
}

/// Starts one node with one image, stops it, lets `fill` modify its data folder, and starts it again.
fn prefilled_node(flotilla: &Path, fill: impl FnOnce(&Path)) -> (Upstream, Cluster) {
    let (hub, mut cluster) = start_nodes(flotilla, &Image::oci(7, &[1000]), 1);
    let image = cluster.client(0).get(&format!("/v2/{REPOSITORY}/manifests/v1"));
    assert_eq!(image.status, 200, "{}", image.text());
    assert!(cluster.node_mut(0).terminate().success(), "the node must stop cleanly");
    fill(cluster.node(0).folder());
    cluster.restart(0);
    (hub, cluster)
}

fn measure_listing(cluster: &Cluster, path: &str, member: &str, effort: Effort, table: &mut Table) {
    let root = cluster.aws(0);
    let client = root.client.clone().with("Authorization", &basic(&root.access_key_id, &root.secret));
    let (mut firsts, mut walks) = (Vec::new(), Vec::new());
    for _ in 0..effort.rounds {
        let (first, all) = list_all_pages(&client, path, member, effort.listed);
        firsts.push(first.as_secs_f64() * 1000.0);
        walks.push(all.as_secs_f64());
    }
    let of = format!("of {} {member}", effort.listed);
    let mut row = Row::new(format!("first page of {PAGE} {of}"), "ms");
    row.figure("flotilla", median(&firsts), 2, String::new());
    table.add(row);
    let mut row = Row::new(format!("walk {of}, in pages of {PAGE}"), "s");
    row.figure("flotilla", median(&walks), 2, String::new());
    table.add(row);
}

/// Requests every page of a listing. Returns the time for the first page and the total time.
fn list_all_pages(client: &Client, path: &str, member: &str, expected: usize) -> (Duration, Duration) {
    let begun = Instant::now();
    let (mut next, mut first, mut entries) = (Some(format!("{path}?n={PAGE}")), None, 0);
    while let Some(page) = next {
        let answer = client.get(&page);
        first.get_or_insert_with(|| begun.elapsed());
        assert_eq!(answer.status, 200, "{page}: {}", answer.text());
        entries += answer.json()[member].as_array().map_or(0, Vec::len);
        // The header has the form `<PATH>; rel="next"`.
        let link = answer.header("link").and_then(|link| link.strip_prefix('<')?.split('>').next());
        next = link.map(str::to_owned);
    }
    assert_eq!(entries, expected, "{path}");
    (first.unwrap_or_default(), begun.elapsed())
}
