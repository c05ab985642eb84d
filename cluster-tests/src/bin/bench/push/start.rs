use std::{
    path::Path,
    time::{Duration, Instant},
};

use cluster_tests::{Image, wait_for};
use serde_json::json;

use super::REPOSITORY;
use crate::{
    Effort,
    cluster::{filling, start_nodes},
    table::{Row, Table, median},
};

const MAX_SECONDS: f64 = 5.0;
/// How long a node may take to count its blobs, which it does in the background after it starts serving.
const COUNT_TIMEOUT: Duration = Duration::from_secs(600);

/// Measures the startup time of a node with many blobs on its disk and in its state.
pub fn with_blobs(flotilla: &Path, effort: Effort, table: &mut Table) {
    let (_hub, mut cluster) = start_nodes(flotilla, &Image::oci(8, &[1000]), 1);
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": REPOSITORY}));
    assert!(cluster.node_mut(0).terminate().success(), "the node must stop cleanly");
    let begun = Instant::now();
    filling::blobs(cluster.node(0).folder(), REPOSITORY, effort.stored_blobs);
    println!("{} blobs in {:.0} s", effort.stored_blobs, begun.elapsed().as_secs_f64());
    let mut took = Vec::new();
    for _ in 0..effort.rounds {
        let begun = Instant::now();
        cluster.restart(0);
        took.push(begun.elapsed().as_secs_f64());
        wait_for("all blobs to be counted", COUNT_TIMEOUT, || {
            let held = cluster.node(0).metrics().sum("flotilla_storage_bytes", &["class=\"sealed\""]);
            // Each blob has one byte, so the stored bytes equal the number of blobs.
            held.is_some_and(|held| held >= effort.stored_blobs as f64)
        });
        assert!(cluster.node_mut(0).terminate().success(), "the node must stop cleanly");
    }
    let mut row = Row::new(format!("start with {} blobs", effort.stored_blobs), "s");
    row.figure("flotilla", median(&took), 2, String::new());
    row.check_at_most("flotilla", MAX_SECONDS);
    table.add(row);
    table
        .note("Start: the blobs' names are in the system's cache, as after a restart of the process alone.".to_owned());
}
