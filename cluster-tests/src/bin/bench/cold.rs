use std::{collections::BTreeMap, hint::black_box, path::Path, time::Instant};

use aws_lc_rs::digest;
use cluster_tests::{
    Client, Image,
    clients::{Nginx, Registry},
    image::ACCEPT_ALL,
};

use crate::{
    Effort, load,
    machine::{cpu_seconds, sync_disks, warm_free_memory},
    servers::{FLOTILLA, NGINX, REGISTRY, RELEASE, Target, start_nginx, start_with_upstream},
    table::{Bound, Row, Table, median},
};

const DIRECT: &str = "straight";

/// Compares pulling a blob through the empty caches of Flotilla, docker-registry and nginx. Each round starts new
/// servers with empty folders, so the upstream needs only one blob, which stays in the page cache.
///
/// The upstream is nginx with `sendfile`, because it takes the least CPU time away from the caches.
pub fn pulls(flotilla: &Path, effort: Effort, table: &mut Table) {
    let (Some(registry), Some(nginx)) = (Registry::find(), Nginx::find()) else {
        return table.note("cold pulls: not measured, docker-registry or nginx is not installed".to_owned());
    };
    let bytes = effort.blob_bytes / 2;
    let image = Image::oci(1, &[bytes]);
    let (upstream, _root) = start_nginx(&nginx, &image);
    let release = std::env::var_os("FLOTILLA_RELEASED");
    let programs = [(FLOTILLA, Some(flotilla)), (RELEASE, release.as_ref().map(Path::new))];
    let mut rounds = BTreeMap::<_, Vec<(load::Download, f64)>>::new();
    let mut measure = |name: &'static str, url: &str, pid| {
        let target = Target::new(name, url, pid, &image);
        // Request the manifest first, as a real client does. Without this header, docker-registry answers 404 for OCI
        // manifests.
        let client = Client::new(url).with("Accept", ACCEPT_ALL);
        assert_eq!(client.get(&target.manifest_path).status, 200, "{name}");
        sync_disks();
        warm_free_memory(2 * bytes);
        let before = cpu_seconds(pid);
        let one = load::download(target.address, &target.blob_path, &mut load::buffer()).expect("a whole download");
        rounds.entry(name).or_default().push((one, cpu_seconds(pid) - before));
    };
    let mut hash_times = Vec::new();
    for _ in 0..effort.rounds {
        measure(DIRECT, &upstream.url(), upstream.pid());
        for (name, program) in programs {
            let Some(program) = program else { continue };
            let fresh = start_with_upstream(program, &upstream.url());
            // Disable prefetching, or the manifest request would start the blob download before the timer starts.
            fresh.run(&["rule", "set", "docker-hub", "--prefetch", "none"]);
            measure(name, fresh.endpoint(), fresh.pid());
        }
        let proxy = Registry::proxy_of(&registry, &upstream.url());
        measure(REGISTRY, &proxy.url(), proxy.pid());
        drop(proxy);
        let proxy = Nginx::proxy_of(&nginx, &upstream.url());
        measure(NGINX, &proxy.url(), proxy.pid());
        drop(proxy);
        hash_times.push(sha256_seconds(bytes));
    }
    let mut row = Row::new(format!("cold pull of {} MiB, 1 client", bytes >> 20), "s");
    let mut first = Row::new("first byte of a cold pull".to_owned(), "ms");
    for (name, rounds) in &rounds {
        let of = |figure: fn(&(load::Download, f64)) -> f64| median(&rounds.iter().map(figure).collect::<Vec<_>>());
        row.figure(name, of(|(one, _)| one.took.as_secs_f64()), 2, format!("{:.2} CPU s", of(|(_, cpu)| *cpu)));
        first.figure(name, of(|(one, _)| one.first_byte.as_secs_f64() * 1000.0), 1, String::new());
    }
    row.figure("SHA-256 alone", median(&hash_times), 2, String::new());
    row.check_relative(FLOTILLA, REGISTRY, Bound::MaxRatio(1.0));
    row.check_relative(FLOTILLA, NGINX, Bound::MaxRatio(1.0));
    table.add(row);
    first.check_relative(FLOTILLA, DIRECT, Bound::MaxExcess(5.0));
    table.add(first);
}

/// Returns how long one core needs for the SHA-256 of `bytes` bytes. No cache that checks the digest can be faster.
fn sha256_seconds(bytes: u64) -> f64 {
    let (buffer, mut context) = (load::buffer(), digest::Context::new(&digest::SHA256));
    let start = Instant::now();
    (0..bytes / buffer.len() as u64).for_each(|_| context.update(&buffer));
    black_box(context.finish());
    start.elapsed().as_secs_f64()
}
