use std::{
    path::Path,
    time::{Duration, Instant},
};

use cluster_tests::{Image, wait_for};
use serde_json::json;

use super::start_three_nodes;
use crate::{
    Effort,
    table::{Row, Table, median},
};

/// The target for the slowest failover, on a LAN.
const MAX_SECONDS: f64 = 2.5;
/// Slow elections are rare, so this case has six times the rounds of the others, with no pause between them.
const ROUNDS_FACTOR: usize = 6;

/// Measures the time from `kill -9` of the leader until another node accepts a write.
pub fn leader(flotilla: &Path, effort: Effort, table: &mut Table) {
    let (_hub, mut cluster) = start_three_nodes(flotilla, &Image::oci(5, &[1000]));
    let mut took = Vec::new();
    for round in 0..effort.rounds * ROUNDS_FACTOR {
        let leader = cluster.leader(0);
        let asked = (0..3).find(|node| *node != leader).expect("three nodes");
        let mut aws = cluster.aws(asked);
        aws.client = aws.client.with_timeout(Duration::from_secs(6));
        cluster.kill(leader);
        let killed = Instant::now();
        wait_for("a write to be accepted", Duration::from_secs(60), || {
            match aws.try_ecr("CreateRepository", &json!({"repositoryName": format!("own/after-{round}")})) {
                Ok(_) => true,
                Err(error) => error.code() == "RepositoryAlreadyExistsException",
            }
        });
        took.push(killed.elapsed().as_secs_f64());
        cluster.restart(leader);
        cluster.wait_until_healthy();
    }
    let mut row = Row::new("from kill -9 of the leader to the next write".to_owned(), "s");
    let worst = took.iter().copied().fold(0.0, f64::max);
    row.figure("flotilla", median(&took), 2, String::new());
    row.figure("worst", worst, 2, format!("of {} rounds", took.len()));
    row.check_at_most("worst", MAX_SECONDS);
    table.add(row);
}
