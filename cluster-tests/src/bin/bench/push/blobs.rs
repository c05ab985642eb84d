use std::path::Path;

use cluster_tests::Content;

use super::server::{ONE_NODE, REGISTRY, THREE_NODES, measure_servers, note_durability};
use crate::{
    Effort,
    table::{Bound, Row, Table, median},
};

const GIB: f64 = (1_u64 << 30) as f64;

pub fn one_client(flotilla: &Path, effort: Effort, table: &mut Table) {
    measure_pushes(flotilla, effort, 1, table);
}

pub fn eight_clients(flotilla: &Path, effort: Effort, table: &mut Table) {
    measure_pushes(flotilla, effort, 8, table);
}

/// Measures `clients` parallel pushes, each of a different blob.
fn measure_pushes(flotilla: &Path, effort: Effort, clients: usize, table: &mut Table) {
    let blobs: Vec<_> = (0..clients as u64).map(|client| Content::seeded(700 + client, effort.blob_bytes)).collect();
    // Compute the digests in advance, so that the clients' hashing is not measured.
    std::thread::scope(|scope| {
        for blob in &blobs {
            scope.spawn(move || blob.digest());
        }
    });
    // Test the three-node cluster only with one client. It stores up to three copies of each blob, so more would fill
    // the disk.
    let servers = if clients == 1 { &[ONE_NODE, REGISTRY, THREE_NODES][..] } else { &[ONE_NODE, REGISTRY] };
    let measured = measure_servers(servers, flotilla, effort, clients, |client, sender| sender.blob(&blobs[client]));
    let bytes = (effort.blob_bytes * clients as u64) as f64;
    let mut row = Row::new(format!("push of a blob, {clients} client{}", if clients == 1 { "" } else { "s" }), "GB/s");
    for one in &measured {
        let cost = median(&one.cpu_seconds) / (bytes / GIB);
        row.figure(one.name, bytes / 1e9 / median(&one.seconds), 2, format!("{cost:.2} CPU s/GiB"));
    }
    row.check_relative(ONE_NODE, REGISTRY, Bound::MinRatio(1.0));
    table.add(row);
    note_durability(table);
}
