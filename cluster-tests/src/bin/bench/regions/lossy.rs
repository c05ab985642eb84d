use std::{
    path::Path,
    time::{Duration, Instant},
};

use cluster_tests::{Image, shaper::Link};

use super::{
    AT_HOME, BITS_PER_SECOND, ROUND_TRIP, create_repository, push, replicate_all, shaped, wait_until_replicated,
};
use crate::{
    Effort,
    table::{Row, Table},
};

const LOSS: f64 = 0.02;
/// Of one that takes every loss for congestion: more would take minutes.
const FEW_BYTES: u64 = 2 << 20;
/// Else an image is what the link carries in this time.
const SECONDS: u64 = 20;

/// Replication of one layer over links that lose packets without being full, with and without `peer.loss_tolerance`.
pub fn replication(flotilla: &Path, _: Effort, table: &mut Table) {
    for (bits_per_second, round_trip) in [(BITS_PER_SECOND, ROUND_TRIP), (10_000_000, Duration::from_millis(300))] {
        let queue_bytes = (bits_per_second as f64 / 8.0 * round_trip.as_secs_f64()) as u64;
        let link = Link { queue_bytes, ..Link::delayed(round_trip / 2).bits_per_second(bits_per_second).loss(LOSS) };
        let case = format!("replication, {} Mbit/s, {round_trip:?}, {LOSS} lost", bits_per_second / 1_000_000);
        let mut row = Row::new(case, "Mbit/s");
        for (tolerance, len_bytes) in [(0.0, FEW_BYTES), (0.05, bits_per_second / 8 * SECONDS)] {
            // What a loss costs depends on the size of packets, and those of loopback cross no real link.
            let cluster =
                shaped(flotilla).peer(&format!("mtu = 1452\nloss_tolerance = {tolerance:?}")).link(link).start();
            create_repository(&cluster);
            replicate_all(&cluster);
            let before = cluster.crossed_bytes();
            push(&cluster.aws(AT_HOME), "lossy", &Image::oci(970, &[len_bytes]));
            let begun = Instant::now();
            wait_until_replicated(&cluster, "lossy");
            let rate = (len_bytes * 8) as f64 / 1e6 / begun.elapsed().as_secs_f64();
            let crossed = (cluster.crossed_bytes() - before) as f64 / len_bytes as f64;
            row.figure(&format!("tolerance {tolerance}"), rate, 1, format!("the link carried {crossed:.2} ×"));
        }
        table.add(row);
    }
}
