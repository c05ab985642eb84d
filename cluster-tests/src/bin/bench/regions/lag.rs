use std::{
    path::Path,
    sync::mpsc,
    time::{Duration, Instant},
};

use cluster_tests::Image;

use super::{HOME_NODE, push, replicate_all, start_with_link, wait_until_replicated};
use crate::{
    Effort,
    table::{Bound, Row, Table, median},
};

/// The link's rate. It is lower than in the other cases to limit disk use, because all four nodes store every pushed
/// layer.
const BITS_PER_SECOND: u64 = 50_000_000;
const LAYER_BYTES: u64 = 8 << 20;
/// The fraction of the link's capacity that the pushes use.
const LOAD: f64 = 0.5;
/// Progress is printed once per this many images.
const PRINT_EVERY: usize = 20;

const FIRST: &str = "the first third";
const LAST: &str = "the last third";

/// Measures how long images take to reach the far region under a steady stream of pushes.
pub fn under_load(flotilla: &Path, effort: Effort, table: &mut Table) {
    let cluster = start_with_link(flotilla, BITS_PER_SECOND);
    replicate_all(&cluster);
    let home = cluster.aws(HOME_NODE);
    let every = (LAYER_BYTES * 8) as f64 / (BITS_PER_SECOND as f64 * LOAD);
    let count = (effort.steady_seconds as f64 / every) as u32;
    let (pushed_tx, pushed) = mpsc::channel();
    let lags: Vec<f64> = std::thread::scope(|scope| {
        scope.spawn(move || {
            let begun = Instant::now();
            for number in 0..count {
                // Keep to a fixed schedule, so that the loop catches up after a slow push.
                let due = Duration::from_secs_f64(every * f64::from(number));
                std::thread::sleep(due.saturating_sub(begun.elapsed()));
                let tag = format!("steady-{number}");
                push(&home, &tag, &Image::oci(2_000 + u64::from(number), &[LAYER_BYTES]));
                let _ = pushed_tx.send((tag, Instant::now()));
            }
        });
        let lag = |(number, (tag, at)): (usize, (String, Instant))| {
            wait_until_replicated(&cluster, &tag);
            let lag = at.elapsed().as_secs_f64();
            if number.is_multiple_of(PRINT_EVERY) {
                println!("{tag}: {lag:.1} s");
            }
            lag
        };
        pushed.iter().enumerate().map(lag).collect()
    });
    let third = lags.len() / 3;
    let minutes = effort.steady_seconds as f64 / 60.0;
    let case = format!("until an image is replicated, pushes at {LOAD} of the link for {minutes:.0} min");
    let mut row = Row::new(case, "s");
    let worst = lags.iter().copied().fold(0.0, f64::max);
    row.figure(FIRST, median(&lags[..third]), 1, String::new());
    row.figure(LAST, median(&lags[lags.len() - third..]), 1, format!("worst of all {worst:.1}"));
    row.check_relative(LAST, FIRST, Bound::MaxExcess(1.0));
    table.add(row);
}
