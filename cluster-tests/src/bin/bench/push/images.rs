use std::path::Path;

use cluster_tests::Image;

use super::server::{ONE_NODE, ONE_RELEASED, REGISTRY, THREE_NODES, THREE_RELEASED, measure_servers, note_durability};
use crate::{
    Effort,
    table::{Bound, Row, Table, median},
};

const CLIENTS: usize = 16;
/// The size of the file in each image's only layer.
const LAYER_BYTES: u64 = 4_000;
const BASE_LAYERS: usize = 5;
/// A push may take a tenth longer than with the release.
const MIN_SHARE_OF_RELEASE: f64 = 0.91;

/// Measures pushing many small images that share no blobs.
pub fn small_images(flotilla: &Path, effort: Effort, table: &mut Table) {
    let images: Vec<_> = (0..effort.images as u64).map(|image| Image::oci(10_000 + image, &[LAYER_BYTES])).collect();
    let servers = [ONE_NODE, ONE_RELEASED, REGISTRY, THREE_NODES, THREE_RELEASED];
    let measured = measure_servers(&servers, flotilla, effort, CLIENTS, |client, sender| {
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
    check_against_release(&mut row);
    table.add(row);
    note_durability(table);
}

/// Measures pushing small images whose clients ask for each blob first, and so skip the layers of a shared base.
pub fn on_a_shared_base(flotilla: &Path, effort: Effort, table: &mut Table) {
    let base = Image::oci(9_999, &[LAYER_BYTES; BASE_LAYERS]);
    let on_base = |seed| Image::of_layers(seed, [base.layers(), Image::oci(seed, &[LAYER_BYTES]).layers()].concat());
    let images: Vec<_> = (10_000..).take(effort.images).map(on_base).collect();
    let servers = [ONE_NODE, ONE_RELEASED, THREE_NODES, THREE_RELEASED];
    let measured = measure_servers(&servers, flotilla, effort, CLIENTS, |client, sender| {
        let mut own = images.iter().enumerate().skip(client).step_by(CLIENTS);
        own.try_for_each(|(at, image)| sender.missing_parts(&format!("t{at}"), image))
    });
    let count = images.len() as f64;
    let mut row =
        Row::new(format!("push of {count} images on {BASE_LAYERS} shared layers, {CLIENTS} clients"), "images/s");
    for one in &measured {
        let cost = median(&one.cpu_seconds) / count * 1000.0;
        row.figure(one.name, count / median(&one.seconds), 0, format!("{cost:.2} CPU ms each"));
    }
    check_against_release(&mut row);
    table.add(row);
}

fn check_against_release(row: &mut Row) {
    for (server, released) in [(ONE_NODE, ONE_RELEASED), (THREE_NODES, THREE_RELEASED)] {
        row.check_relative(server, released, Bound::MinRatio(MIN_SHARE_OF_RELEASE));
    }
}
