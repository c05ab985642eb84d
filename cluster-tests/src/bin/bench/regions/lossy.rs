use std::{
    path::Path,
    time::{Duration, Instant},
};

use cluster_tests::{Image, shaper::Link};

use super::{
    BITS_PER_SECOND, HOME_NODE, ROUND_TRIP, create_repository, push, replicate_all, shaped, wait_until_replicated,
};
use crate::{
    Effort,
    table::{Row, Table},
};

const LOSS: f64 = 0.02;
/// The layer size without loss tolerance. The sender then treats every loss as congestion, so a larger layer would take
/// minutes.
const SMALL_LAYER_BYTES: u64 = 2 << 20;
/// With loss tolerance, the layer is as large as the link can carry in this time.
const TRANSFER_SECONDS: u64 = 20;

/// Measures replication of one layer over a lossy but uncongested link, with and without `peer.loss_tolerance`.
pub fn replication(flotilla: &Path, _: Effort, table: &mut Table) {
    for (bits_per_second, round_trip) in [(BITS_PER_SECOND, ROUND_TRIP), (10_000_000, Duration::from_millis(300))] {
        let queue_bytes = (bits_per_second as f64 / 8.0 * round_trip.as_secs_f64()) as u64;
        let link = Link { queue_bytes, ..Link::delayed(round_trip / 2).bits_per_second(bits_per_second).loss(LOSS) };
        let case = format!("replication, {} Mbit/s, {round_trip:?}, {LOSS} lost", bits_per_second / 1_000_000);
        let mut row = Row::new(case, "Mbit/s");
        for (tolerance, len_bytes) in [(0.0, SMALL_LAYER_BYTES), (0.05, bits_per_second / 8 * TRANSFER_SECONDS)] {
            // Use a realistic MTU. The cost of a loss depends on the packet size, and loopback allows much larger
            // packets than a real link.
            let cluster =
                shaped(flotilla).peer(&format!("mtu = 1452\nloss_tolerance = {tolerance:?}")).link(link).start();
            create_repository(&cluster);
            replicate_all(&cluster);
            let before = cluster.crossed_bytes();
            push(&cluster.aws(HOME_NODE), "lossy", &Image::oci(970, &[len_bytes]));
            let begun = Instant::now();
            wait_until_replicated(&cluster, "lossy");
            let rate = (len_bytes * 8) as f64 / 1e6 / begun.elapsed().as_secs_f64();
            let crossed = (cluster.crossed_bytes() - before) as f64 / len_bytes as f64;
            row.figure(&format!("tolerance {tolerance}"), rate, 1, format!("the link carried {crossed:.2} ×"));
        }
        table.add(row);
    }
}
