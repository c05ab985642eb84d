//! Measures the steady costs of a registry: memory, disk, the rates of pulls and pushes, and the time to start.

use std::{sync::atomic::Ordering::Relaxed, time::Instant};

use cluster_tests::Rng;

use super::{
    operations,
    registry::{CLIENTS, Registry},
    watch::{MAX_MEMORY_MIB, seconds},
};
use crate::table::{Bound, Row, Table, median};

const HOT_TAGS: u64 = 500;
const ROUNDS: usize = 3;
const NOW: &str = "measured";

pub fn memory(registry: &mut Registry, table: &mut Table) {
    let mut report = |registry: &mut Registry, title| {
        let mut row = against_a_tenth(registry, title, "MiB", registry.memory(), 1.3);
        row.check_at_most(NOW, MAX_MEMORY_MIB);
        table.add(row);
    };
    (0..ROUNDS).for_each(|_| _ = pull_rate(registry, u64::MAX));
    report(registry, "anonymous memory after pushes and pulls");
    operations::remove_backup(registry);
    operations::write_backup(registry);
    report(registry, "anonymous memory after a backup");
    operations::remove_backup(registry);
}

pub fn pulls(registry: &mut Registry, table: &mut Table) {
    let round = |_| (pull_rate(registry, u64::MAX), pull_rate(registry, HOT_TAGS));
    let (random, hot): (Vec<_>, Vec<_>) = (0..ROUNDS).map(round).unzip();
    let mut row = Row::new(format!("pulls of random tags and of {HOT_TAGS} hot ones, {CLIENTS} clients"), "requests/s");
    row.figure("random", median(&random), 0, String::new());
    row.figure("hot", median(&hot), 0, String::new());
    row.check_relative("random", "hot", Bound::MinRatio(0.7));
    table.add(row);
}

pub fn pushes(registry: &mut Registry, table: &mut Table) {
    let rates: Vec<_> = (0..ROUNDS).map(|_| push_rate(registry, (registry.filled / 50).min(10_000))).collect();
    let mut row = Row::new(format!("manifest pushes, {CLIENTS} clients"), "requests/s");
    row.figure(NOW, median(&rates), 0, format!("rounds {rates:.0?}"));
    table.add(row);
}

pub fn disk(registry: &mut Registry, table: &mut Table) {
    let per_image = |folder| registry.disk(folder) * 1024.0 / (registry.filled + registry.added.load(Relaxed)) as f64;
    let (state, log) = (per_image("state"), per_image("raft"));
    // The last snapshot lacks the newest images.
    operations::provoke_snapshot(registry)();
    registry.wait("all nodes to finish their snapshots", || registry.nodes().all(operations::has_settled_snapshot));
    let snapshot = per_image("snapshot");
    let mut row = Row::new("state and snapshot on disk, per image".to_owned(), "KiB");
    row.figure(NOW, state + snapshot, 2, format!("state {state:.2}, snapshot {snapshot:.2}"));
    row.figure("Raft's log", log, 2, String::new());
    table.add(row);
}

pub fn restart(registry: &mut Registry, table: &mut Table) {
    let node = registry.size.nodes - 1;
    let round = |_| {
        push_rate(registry, CLIENTS);
        registry.cluster.kill(node);
        let took = seconds(|| {
            registry.cluster.restart(node);
            registry.wait("the node to be ready", || registry.cluster.client(node).get("/readyz").status == 200);
        });
        registry.cluster.wait_until_healthy();
        took
    };
    let times: Vec<_> = (0..ROUNDS).map(round).collect();
    // A start may tidy the store, so only the first one shows the cost of a long run.
    let mut row = against_a_tenth(registry, "ready after `kill -9`", "s", times[0], 3.0);
    row.figure("killed again", median(&times[1..]), 2, String::new());
    table.add(row);
}

/// Returns the row of a figure that may grow to `max` times its value with a tenth of the images.
fn against_a_tenth(registry: &mut Registry, title: &'static str, unit: &'static str, value: f64, max: f64) -> Row {
    let mut row = Row::new(format!("{title}, {} images", registry.filled), unit);
    row.figure(NOW, value, 2, String::new());
    if let Some(earlier) = registry.at_a_tenth.insert(title, value) {
        row.figure("a tenth", earlier, 2, String::new());
        row.check_relative(NOW, "a tenth", Bound::MaxRatio(max));
    }
    row
}

/// Returns the manifest reads per second of at most `tags` different tags.
fn pull_rate(registry: &Registry, tags: u64) -> f64 {
    let start = Instant::now();
    let counts = registry.clients(CLIENTS, |session, rng| {
        let mut count = 0.0;
        while start.elapsed() < registry.size.turn {
            let mut choice = Rng::new(rng.below(tags));
            let path = registry.size.catalogue.tag_path(choice.below(registry.filled as u64) as usize, &mut choice);
            session.ask("GET", &path, 200).expect("a pull");
            count += 1.0;
        }
        count
    });
    counts.iter().sum::<f64>() / start.elapsed().as_secs_f64()
}

/// Returns the pushes per second. Their number is fixed, so that a faster binary does not get a larger registry.
fn push_rate(registry: &Registry, images: usize) -> f64 {
    let (each, start) = (images.div_ceil(CLIENTS), Instant::now());
    registry.clients(CLIENTS, |session, rng| (0..each).for_each(|_| registry.push_one(session, rng).expect("a push")));
    (each * CLIENTS) as f64 / start.elapsed().as_secs_f64()
}
