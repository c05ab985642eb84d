use std::{collections::BTreeMap, path::Path};

use cluster_tests::{Client, clients::Registry};

use crate::{
    Effort, load,
    machine::sync_disks,
    servers::{FLOTILLA, REGISTRY, Servers, start_with_upstream},
    table::{Bound, Row, Table, median},
};

const DIRECT: &str = "straight";

/// Compares pulling a blob through an empty cache with pulling it directly from the upstream. Each round starts new
/// servers with empty folders, so the upstream needs only one blob, which stays in the page cache.
pub fn pulls(servers: &Servers, effort: Effort, flotilla: &Path, table: &mut Table) {
    let (Some(tool), Some(upstream)) = (Registry::find(), servers.registry()) else {
        table.note("cold pulls: not measured, docker-registry is not installed".to_owned());
        return;
    };
    let digest = servers.image.layers()[0].digest();
    let (mut times, mut firsts) = (BTreeMap::<_, Vec<f64>>::new(), BTreeMap::<_, Vec<f64>>::new());
    let mut measure = |name: &'static str, url: &str, prefix: &str| {
        // Without this header, docker-registry answers 404 for OCI manifests.
        let client = Client::new(url).with("Accept", cluster_tests::image::ACCEPT_ALL);
        // Request the manifest first, as a real client does. This request is not timed.
        assert_eq!(client.get(&format!("/v2/{prefix}bench/image/manifests/v1")).status, 200, "{name}");
        let path = format!("/v2/{prefix}bench/image/blobs/{digest}");
        let one = load::download(client.address(), &path, &mut load::buffer()).expect("a whole download");
        times.entry(name).or_default().push(one.took.as_secs_f64());
        firsts.entry(name).or_default().push(one.first_byte.as_secs_f64() * 1000.0);
    };
    for _ in 0..effort.rounds {
        sync_disks();
        measure(DIRECT, &upstream.url(), "");
        let fresh = start_with_upstream(flotilla, &upstream.url());
        // Disable prefetching, or the manifest request would start the blob download before the timer starts.
        fresh.run(&["rule", "set", "docker-hub", "--prefetch", "none"]);
        measure(FLOTILLA, fresh.endpoint(), "docker-hub/");
        drop(fresh);
        sync_disks();
        let proxy = Registry::proxy_of(&tool, &upstream.url());
        measure(REGISTRY, &proxy.url(), "");
    }
    let mut row = Row::new("cold pull, 1 client".to_owned(), "s");
    for (name, times) in &times {
        row.figure(name, median(times), 2, format!("first byte {:.1} ms", median(&firsts[name])));
    }
    row.check_relative(FLOTILLA, DIRECT, Bound::MaxRatio(1.15));
    row.compare(REGISTRY, DIRECT);
    table.add(row);
    let mut row = Row::new("first byte of a cold pull".to_owned(), "ms");
    for (name, firsts) in &firsts {
        row.figure(name, median(firsts), 1, String::new());
    }
    row.check_relative(FLOTILLA, DIRECT, Bound::MaxExcess(5.0));
    table.add(row);
}
