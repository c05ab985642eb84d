use std::path::Path;

use cluster_tests::Image;

use super::server::{ONE_NODE, REGISTRY, THREE_NODES, measure_servers, note_durability};
use crate::{
    Effort,
    table::{Bound, Row, Table, median},
};

const CLIENTS: usize = 16;
/// The size of the file in each image's only layer.
const LAYER_BYTES: u64 = 4_000;

/// Measures pushing many small images that share no blobs.
pub fn small_images(flotilla: &Path, effort: Effort, table: &mut Table) {
    let images: Vec<_> = (0..effort.images as u64).map(|image| Image::oci(10_000 + image, &[LAYER_BYTES])).collect();
    let measured = measure_servers(&[ONE_NODE, REGISTRY, THREE_NODES], flotilla, effort, CLIENTS, |client, sender| {
        let mut own = images.iter().enumerate().skip(client).step_by(CLIENTS);
        own.try_for_each(|(at, image)| sender.image(&format!("t{at}"), image))
    });
    let count = images.len() as f64;
    let mut row = Row::new(format!("push of {count} small images, {CLIENTS} clients"), "images/s");
    for one in &measured {
        let cost = median(&one.cpu_seconds) / count * 1000.0;
        row.figure(one.name, count / median(&one.seconds), 0, format!("{cost:.2} CPU ms each"));
    }
    row.check_relative(ONE_NODE, REGISTRY, Bound::MinRatio(1.0));
    table.add(row);
    note_durability(table);
}
