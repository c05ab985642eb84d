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
    servers::{FLOTILLA, NGINX, REGISTRY, Target, programs, start_nginx, start_with_upstream},
    table::{Bound, Row, Table, median},
};

const DIRECT: &str = "straight";
const SHA_256: &str = "SHA-256 alone";

/// The downloads of one blob from each server, with the server's CPU seconds.
#[derive(Default)]
struct Rounds(BTreeMap<&'static str, Vec<(load::Download, f64)>>);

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
    let (with_ranges, root) = start_nginx(&nginx, &image);
    let without_ranges = Nginx::start_with(&nginx, root.path(), "max_ranges 0;");
    for (case, upstream) in [("", with_ranges), (", upstream without ranges", without_ranges)] {
        let (mut rounds, mut hash_times) = (Rounds::default(), Vec::new());
        for _ in 0..effort.rounds {
            rounds.measure_direct_and_flotilla(flotilla, &upstream, &image);
            let proxy = Registry::proxy_of(&registry, &upstream.url());
            rounds.measure(REGISTRY, &proxy.url(), proxy.pid(), &image);
            drop(proxy);
            let proxy = Nginx::proxy_of(&nginx, &upstream.url());
            rounds.measure(NGINX, &proxy.url(), proxy.pid(), &image);
            drop(proxy);
            hash_times.push(sha256_seconds(bytes));
        }
        let mut row = rounds.times(format!("cold pull of {} MiB{case}", bytes >> 20));
        row.figure(SHA_256, median(&hash_times), 2, String::new());
        if rounds.median(REGISTRY, seconds) >= 1.15 * median(&hash_times) {
            row.check_relative(FLOTILLA, REGISTRY, Bound::MaxRatio(1.0));
        } else {
            row.check_relative(FLOTILLA, SHA_256, Bound::MaxRatio(1.15));
        }
        row.check_relative(FLOTILLA, NGINX, Bound::MaxRatio(1.0));
        table.add(row);
        let mut first = Row::new(format!("first byte of a cold pull{case}"), "ms");
        for name in rounds.0.keys() {
            first.figure(name, rounds.median(name, |(one, _)| one.first_byte.as_secs_f64() * 1000.0), 1, String::new());
        }
        first.check_relative(FLOTILLA, DIRECT, Bound::MaxExcess(5.0));
        table.add(first);
    }
}

/// Compares a cold pull with a direct one, from an upstream that gives each request 25 MB/s.
pub fn limited_streams(flotilla: &Path, effort: Effort, table: &mut Table) {
    let Some(nginx) = Nginx::find() else {
        return table.note("limited streams: not measured, nginx is not installed".to_owned());
    };
    let bytes = effort.blob_bytes / 2;
    let image = Image::oci(1, &[bytes]);
    let (_, root) = start_nginx(&nginx, &image);
    let upstream = Nginx::start_with(&nginx, root.path(), "limit_rate 25000000;");
    let mut rounds = Rounds::default();
    // The limit makes the times long and steady, so that fewer rounds do.
    for _ in 0..effort.rounds.div_ceil(2) {
        rounds.measure_direct_and_flotilla(flotilla, &upstream, &image);
    }
    let mut row = rounds.times(format!("cold pull of {} MiB, 25 MB/s per stream", bytes >> 20));
    row.check_relative(FLOTILLA, DIRECT, Bound::MaxRatio(0.25));
    table.add(row);
}

impl Rounds {
    fn measure_direct_and_flotilla(&mut self, flotilla: &Path, upstream: &Nginx, image: &Image) {
        self.measure(DIRECT, &upstream.url(), upstream.pid(), image);
        for (name, program) in programs(flotilla) {
            let fresh = start_with_upstream(&program, &upstream.url());
            // Disable prefetching, or the manifest request would start the blob download before the timer starts.
            fresh.run(&["rule", "set", "docker-hub", "--prefetch", "none"]);
            self.measure(name, fresh.endpoint(), fresh.pid(), image);
        }
    }

    fn measure(&mut self, name: &'static str, url: &str, pid: u32, image: &Image) {
        let target = Target::new(name, url, pid, image);
        // Request the manifest first, as a real client does. Without this header, docker-registry answers 404 for OCI
        // manifests.
        let client = Client::new(url).with("Accept", ACCEPT_ALL);
        assert_eq!(client.get(&target.manifest_path).status, 200, "{name}");
        sync_disks();
        warm_free_memory(2 * image.layers()[0].len());
        let before = cpu_seconds(pid);
        let one = load::download(target.address, &target.blob_path, &mut load::buffer()).expect("a whole download");
        self.0.entry(name).or_default().push((one, cpu_seconds(pid) - before));
    }

    fn median(&self, name: &str, figure: fn(&(load::Download, f64)) -> f64) -> f64 {
        median(&self.0[name].iter().map(figure).collect::<Vec<_>>())
    }

    fn times(&self, case: String) -> Row {
        let mut row = Row::new(case, "s");
        for name in self.0.keys() {
            row.figure(name, self.median(name, seconds), 2, format!("{:.2} CPU s", self.median(name, |(_, cpu)| *cpu)));
        }
        row
    }
}

fn seconds((download, _): &(load::Download, f64)) -> f64 {
    download.took.as_secs_f64()
}

/// Returns how long one core needs for the SHA-256 of `bytes` bytes. No cache that checks the digest can be faster.
fn sha256_seconds(bytes: u64) -> f64 {
    let (buffer, mut context) = (load::buffer(), digest::Context::new(&digest::SHA256));
    let start = Instant::now();
    (0..bytes / buffer.len() as u64).for_each(|_| context.update(&buffer));
    black_box(context.finish());
    start.elapsed().as_secs_f64()
}
