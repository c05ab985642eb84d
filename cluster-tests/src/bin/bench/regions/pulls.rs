use std::{
    path::Path,
    time::{Duration, Instant},
};

use cluster_tests::Image;

use super::{BITS_PER_SECOND, FAR_NODE, HOME_NODE, LAYER_BYTES, link, push, shaped, start_with_link};
use crate::{
    Effort, access, cluster,
    push::REPOSITORY,
    table::{Row, Table, median},
};

/// The number of concurrent clients, spread over both regions.
const CLIENTS: usize = 40;
/// The client timeout. It is long because the bytes cross a saturated link.
const TIMEOUT: Duration = Duration::from_secs(300);

const UPSTREAM: &str = "upstream sent";
const LINK: &str = "the link carried";

/// Pulls one uncached blob with many clients, and measures how often its bytes leave the upstream and cross the link.
pub fn once(flotilla: &Path, _: Effort, table: &mut Table) {
    let image = Image::oci(899, &[LAYER_BYTES]);
    let (hub, cluster) = cluster::start_with_hub(shaped(flotilla), &image);
    link(&cluster, BITS_PER_SECOND);
    let layer = &image.layers()[0];
    let path = format!("/v2/{}/blobs/{}", access::REPOSITORY, layer.digest());
    let (crossed, begun) = (cluster.crossed_bytes(), Instant::now());
    std::thread::scope(|scope| {
        for number in 0..CLIENTS {
            let (client, path) = (cluster.client(number % cluster.len()).with_timeout(TIMEOUT), &path);
            scope.spawn(move || {
                let fetched = client.fetch(path, &[]);
                assert!(fetched.matches(layer), "{fetched:?}");
            });
        }
    });
    let took = begun.elapsed().as_secs_f64();
    let (crossed, sent) = (cluster.crossed_bytes() - crossed, hub.blob_bytes_sent(layer.digest()));
    assert_eq!(sent, layer.len(), "upstream sends each byte once");
    assert!(crossed < 2 * layer.len(), "the layer must cross the link once for both nodes, but {crossed} B crossed");
    let case = format!("a cold blob of {} MiB, {CLIENTS} clients in both regions at once", LAYER_BYTES >> 20);
    let mut row = Row::new(case, "× its length");
    row.figure(UPSTREAM, sent as f64 / layer.len() as f64, 2, String::new());
    row.figure(LINK, crossed as f64 / layer.len() as f64, 2, format!("all had it after {took:.1} s"));
    row.check_at_most(LINK, 1.15);
    table.add(row);
}

/// Measures the far region's first pull of a layer that only the home region stores.
pub fn first(flotilla: &Path, effort: Effort, table: &mut Table) {
    let cluster = start_with_link(flotilla, BITS_PER_SECOND);
    let took = (0..effort.rounds as u64).map(|round| {
        let image = Image::oci(900 + round, &[LAYER_BYTES]);
        push(&cluster.aws(HOME_NODE), "pulled", &image);
        let layer = &image.layers()[0];
        let fetched = cluster.client(FAR_NODE).fetch(&format!("/v2/{REPOSITORY}/blobs/{}", layer.digest()), &[]);
        assert!(fetched.matches(layer), "{fetched:?}");
        fetched.took.as_secs_f64()
    });
    let took: Vec<f64> = took.collect();
    let needed = (LAYER_BYTES * 8) as f64 / BITS_PER_SECOND as f64;
    let mut row = Row::new(format!("first pull of {} MiB in the far region", LAYER_BYTES >> 20), "s");
    row.figure("flotilla", median(&took), 1, format!("the link needs {needed:.1}"));
    row.check_at_most("flotilla", needed * 1.15);
    table.add(row);
}
