use std::{path::Path, time::Instant};

use serde_json::json;

use super::{BITS_PER_SECOND, FAR_NODE, ROUND_TRIP, start_with_link};
use crate::{
    Effort,
    table::{Row, Table, median},
};

/// The number of writes, which one caller makes sequentially.
const WRITES: usize = 50;

/// Measures the latency, in round trips, of writes sent to the region that has a minority of the voters.
pub fn from_far_region(flotilla: &Path, _: Effort, table: &mut Table) {
    let cluster = start_with_link(flotilla, BITS_PER_SECOND);
    let aws = cluster.aws(FAR_NODE);
    let took = (0..WRITES).map(|number| {
        let begun = Instant::now();
        aws.ecr("CreateRepository", &json!({"repositoryName": format!("own/far-{number}")}));
        begun.elapsed().as_secs_f64() / ROUND_TRIP.as_secs_f64()
    });
    let took: Vec<f64> = took.collect();
    let mut row = Row::new("a repository created from the far region".to_owned(), "round trips");
    let worst = took.iter().copied().fold(0.0, f64::max);
    row.figure("flotilla", median(&took), 2, format!("worst {worst:.1}"));
    row.check_at_most("flotilla", 2.5);
    table.add(row);
}
