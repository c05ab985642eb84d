//! Measures a cold pull of an image with many small layers from a distant upstream, compared with the same pull without
//! a cache.

use std::{
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use cluster_tests::{
    Client, Image, Upstream,
    cluster::Builder,
    image::ACCEPT_ALL,
    upstream::{Fault, On, Times},
};
use serde_json::json;

use crate::{
    Effort, load,
    machine::sync_disks,
    table::{Bound, Row, Table, median},
};

const LAYERS: [u64; 40] = [200_000; 40];
/// The number of parallel layer downloads, which is Docker's default.
const PARALLEL_DOWNLOADS: usize = 3;
const ROUND_TRIP: Duration = Duration::from_millis(50);
/// The rule prefix and host of two upstreams: a trusted built-in host, and an added host that must prove each blob by
/// sending it.
const HOSTS: [(&str, &str); 2] = [("built-in", "registry-1.docker.io"), ("added", "registry.example")];

pub fn cold_image(flotilla: &Path, effort: Effort, table: &mut Table) {
    for (nodes, max_ratio) in [(1, 0.6), (3, 0.35)] {
        let upstream = Upstream::start();
        upstream.fault(On::any(), Times::Always, Fault::DelayHead(ROUND_TRIP));
        let builder = Builder::new(flotilla, nodes).config("[rules]\nallowed_upstreams = [\"registry.example\"]");
        let cluster = HOSTS.iter().fold(builder, |builder, (_, host)| builder.upstream(host, &upstream)).start();
        let mut seed = 0;
        for (prefix, host) in HOSTS {
            let rule = json!({"ecrRepositoryPrefix": prefix, "upstreamRegistryUrl": host});
            cluster.aws(0).ecr("CreatePullThroughCacheRule", &rule);
            let (mut direct, mut cached) = (Vec::new(), Vec::new());
            for round in 0..effort.rounds {
                seed += 1_000;
                let (image, name) = (Image::oci(seed, &LAYERS), format!("bench/image-{seed}"));
                upstream.put(&name, "v1", &image);
                sync_disks();
                direct.push(pull(Client::new(&upstream.url()), &name, &image));
                cached.push(pull(cluster.client(round % nodes), &format!("{prefix}/{name}"), &image));
            }
            let mut row = Row::new(format!("cold image of 40 layers, {nodes} node(s), {prefix} host"), "s");
            row.figure("direct", median(&direct), 3, String::new());
            row.figure("flotilla", median(&cached), 3, String::new());
            row.check_relative("flotilla", "direct", Bound::MaxRatio(max_ratio));
            table.add(row);
        }
    }
}

/// Pulls the manifest and then the blobs, a few at a time. Returns the elapsed seconds.
fn pull(client: Client, repository: &str, image: &Image) -> f64 {
    let client = client.with("Accept", ACCEPT_ALL);
    let (began, next) = (Instant::now(), AtomicUsize::new(0));
    assert_eq!(client.get(&format!("/v2/{repository}/manifests/v1")).status, 200);
    std::thread::scope(|scope| {
        for _ in 0..PARALLEL_DOWNLOADS {
            scope.spawn(|| {
                let mut buffer = load::buffer();
                while let Some(blob) = image.blobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let path = format!("/v2/{repository}/blobs/{}", blob.digest());
                    load::download(client.address(), &path, &mut buffer).expect("a whole download");
                }
            });
        }
    });
    began.elapsed().as_secs_f64()
}
