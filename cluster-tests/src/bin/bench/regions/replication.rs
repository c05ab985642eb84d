use std::{path::Path, time::Instant};

use cluster_tests::{Cluster, Image, Wire};

use super::{
    BITS_PER_SECOND, HOME_NODE, create_repository, push, replicate_all, start_with_link, two_regions,
    wait_until_replicated,
};
use crate::{
    Effort,
    table::{Row, Table, median},
};

/// The number of equally sized layers in an image.
const LAYERS: u64 = 4;
/// The maximum number of rounds. It limits disk use, because all four nodes store every pushed image.
const MAX_ROUNDS: usize = 3;

pub fn with_a_delay(flotilla: &Path, effort: Effort, table: &mut Table) {
    measure_replication(&start_with_link(flotilla, BITS_PER_SECOND), "with a delay", effort, table);
}

/// Measures replication over a link that the kernel rate-limits. The link has no delay, but no user-space shaper
/// competes for the CPU.
pub fn through_the_kernel(flotilla: &Path, effort: Effort, table: &mut Table) {
    let Some(wire) = Wire::open() else {
        table.note("replication through the kernel: not measured, it needs root and iproute2".to_owned());
        return;
    };
    let cluster = two_regions(flotilla).over(&wire).start();
    create_repository(&cluster);
    wire.set_rate(BITS_PER_SECOND);
    measure_replication(&cluster, "through the kernel", effort, table);
}

/// Measures the replication rate, from the end of the push until the image's status is `COMPLETE`.
fn measure_replication(cluster: &Cluster, how: &str, effort: Effort, table: &mut Table) {
    replicate_all(cluster);
    let rates = (0..effort.rounds.min(MAX_ROUNDS)).map(|round| {
        let image = Image::oci(950 + round as u64, &[effort.blob_bytes / LAYERS; LAYERS as usize]);
        let tag = format!("replicated-{round}");
        push(&cluster.aws(HOME_NODE), &tag, &image);
        let begun = Instant::now();
        wait_until_replicated(cluster, &tag);
        let rate = (effort.blob_bytes * 8) as f64 / 1e6 / begun.elapsed().as_secs_f64();
        println!("{tag}: {rate:.0} Mbit/s");
        rate
    });
    let rates: Vec<f64> = rates.collect();
    let (link, mib) = (BITS_PER_SECOND as f64 / 1e6, effort.blob_bytes >> 20);
    let mut row = Row::new(format!("replication of {mib} MiB over {link} Mbit/s, {how}"), "Mbit/s");
    row.figure("flotilla", median(&rates), 0, format!("{:.2} of the link", median(&rates) / link));
    row.check_at_least("flotilla", link * 0.9);
    table.add(row);
}
