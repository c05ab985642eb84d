use std::{
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use cluster_tests::Image;
use serde_json::json;

use super::start_three_nodes;
use crate::{
    Effort,
    table::{Row, Table, median},
};

/// The number of concurrent callers, spread over the nodes. Each makes one call at a time.
const CALLERS: usize = 32;

/// Measures the rate of repository creations. Concurrent calls are batched into one log entry.
pub fn repositories(flotilla: &Path, effort: Effort, table: &mut Table) {
    let (_hub, cluster) = start_three_nodes(flotilla, &Image::oci(4, &[1000]));
    let next = AtomicU64::new(0);
    let (mut rates, mut slowest) = (Vec::new(), Vec::new());
    for _ in 0..effort.rounds {
        let until = Instant::now() + Duration::from_secs(effort.manifest_seconds);
        let mut took: Vec<Duration> = std::thread::scope(|scope| {
            let callers: Vec<_> = (0..CALLERS)
                .map(|caller| {
                    let (aws, next) = (cluster.aws(caller % 3), &next);
                    scope.spawn(move || {
                        let mut took = Vec::new();
                        while Instant::now() < until {
                            let name = format!("own/r{}", next.fetch_add(1, Ordering::Relaxed));
                            let begun = Instant::now();
                            aws.ecr("CreateRepository", &json!({"repositoryName": name}));
                            took.push(begun.elapsed());
                        }
                        took
                    })
                })
                .collect();
            callers.into_iter().flat_map(|caller| caller.join().expect("a caller")).collect()
        });
        took.sort_unstable();
        rates.push(took.len() as f64 / effort.manifest_seconds as f64);
        slowest.push(took[took.len() * 99 / 100].as_secs_f64() * 1000.0);
    }
    let mut row = Row::new(format!("repository creations, 3 voters, {CALLERS} callers over all nodes"), "calls/s");
    row.figure("flotilla", median(&rates), 0, format!("p99 {:.0} ms", median(&slowest)));
    table.add(row);
}
