//! `bench migration`: a migration from docker-registry into one node, over the link of `bench remotes`.

use std::{path::Path, process::Command, thread, time::Instant};

use cluster_tests::{
    Cluster, Image, Relay,
    clients::{Registry, find, run},
    cluster::Builder,
    wait_for_some,
};
use serde_json::json;

use crate::{
    Case, Effort,
    remotes::{BITS_PER_SECOND, HOST, ROUND_TRIP, SKOPEO_IMAGES, SMALL_LAYER, TIMEOUT},
    table::{Bound, Row, Table},
};

pub const CASES: &[(&str, Case)] = &[("small", small), ("large", large), ("memory", memory)];

/// The number of small images in each repository. skopeo copies one repository.
const TAGS: usize = SKOPEO_IMAGES;
const PUSHERS: usize = 8;
const MIB: f64 = (1 << 20) as f64;

/// docker-registry behind the link.
struct Source {
    registry: Registry,
    relay: Relay,
}

struct Measured {
    seconds: f64,
    bytes: f64,
    /// The node's greatest anonymous memory, in MiB.
    peak: f64,
}

impl Source {
    fn start(table: &mut Table) -> Option<Self> {
        let Some(tool) = Registry::find() else {
            table.note("migration: not measured, it needs docker-registry".to_owned());
            return None;
        };
        let (registry, relay) = (Registry::start(&tool), Relay::slow(ROUND_TRIP, Some(BITS_PER_SECOND)));
        relay.open(&registry.host());
        Some(Self { registry, relay })
    }

    /// Fills `repositories` repositories with small images that share no blobs, and returns their names.
    fn fill(&self, repositories: usize) -> Vec<String> {
        let names: Vec<_> = (0..repositories).map(|number| format!("app-{number}")).collect();
        let push = |first: usize| {
            for number in (first..repositories * TAGS).step_by(PUSHERS) {
                let image = Image::oci(number as u64, &[SMALL_LAYER]);
                self.registry.push(&names[number / TAGS], &format!("v{number}"), &image);
            }
        };
        thread::scope(|scope| {
            for first in 0..PUSHERS {
                scope.spawn(move || push(first));
            }
        });
        names
    }

    fn new_node(&self, flotilla: &Path) -> Cluster {
        let config = format!("[rules]\nallowed_upstreams = [\"{HOST}\"]\n");
        Builder::new(flotilla, 1).upstream_url(HOST, &self.relay.url()).config(&config).start()
    }

    /// Copies `repositories`, or else the whole catalogue, into a new node. They must hold `images` images.
    fn migrate(&self, flotilla: &Path, repositories: &[String], images: usize) -> Measured {
        let cluster = self.new_node(flotilla);
        let (root, begun, mut peak) = (cluster.aws(0), Instant::now(), 0);
        root.flotilla("StartMigration", &json!({"host": HOST, "repositories": repositories}));
        let ended = wait_for_some("the migration", TIMEOUT, || {
            peak = peak.max(cluster.node(0).memory().anonymous);
            let migration = root.flotilla("DescribeMigrations", &json!({}))["migrations"][0].take();
            (migration["status"] != "IN_PROGRESS").then_some(migration)
        });
        let (seconds, counts) = (begun.elapsed().as_secs_f64(), &ended["counts"]);
        assert!(ended["status"] == "COMPLETE" && counts["copiedImages"] == images, "{ended}");
        Measured { seconds, bytes: counts["copiedBytes"].as_f64().expect("a count"), peak: peak as f64 / MIB }
    }
}

fn small(flotilla: &Path, effort: Effort, table: &mut Table) {
    let Some(source) = Source::start(table) else { return };
    let names = source.fill(effort.images.div_ceil(TAGS));
    let count = names.len() * TAGS;
    let mut row = Row::new(format!("migration of {count} small images"), "images/s");
    let seconds = source.migrate(flotilla, &[], count).seconds;
    let requests = source.relay.requests().len() as f64 / count as f64;
    row.figure("flotilla", count as f64 / seconds, 1, format!("{requests:.1} requests each"));
    if let Some(skopeo) = find("skopeo") {
        let cluster = source.new_node(flotilla);
        let root = cluster.aws(0);
        root.ecr("CreateRepository", &json!({"repositoryName": names[0]}));
        let mut command = Command::new(&skopeo.0);
        command.args(["sync", "--src=docker", "--dest=docker", "--src-tls-verify=false", "--dest-tls-verify=false"]);
        command.arg(format!("--dest-creds={}:{}", root.access_key_id, root.secret));
        let begun = Instant::now();
        run(command.arg(format!("{}/{}", source.relay.host(), names[0])).arg(cluster.node(0).host()));
        row.figure("skopeo sync", TAGS as f64 / begun.elapsed().as_secs_f64(), 1, format!("{TAGS} of the images"));
    }
    row.check_relative("flotilla", "skopeo sync", Bound::MinRatio(3.0));
    table.add(row);
}

fn large(flotilla: &Path, effort: Effort, table: &mut Table) {
    let Some(source) = Source::start(table) else { return };
    let layers = [8, 16, 16].map(|part| effort.blob_bytes / part);
    for seed in 0..2 {
        source.registry.push("large", &format!("v{seed}"), &Image::oci(seed, &layers));
    }
    let Measured { seconds, bytes, .. } = source.migrate(flotilla, &[], 2);
    let (rate, link) = (bytes * 8.0 / 1e6 / seconds, BITS_PER_SECOND as f64 / 1e6);
    let mut row = Row::new(format!("migration of {:.0} MiB over {link} Mbit/s", bytes / MIB), "Mbit/s");
    row.figure("flotilla", rate, 0, format!("{:.2} of the link", rate / link));
    row.check_at_least("flotilla", link * 0.9);
    table.add(row);
}

fn memory(flotilla: &Path, effort: Effort, table: &mut Table) {
    let Some(source) = Source::start(table) else { return };
    let names = source.fill((4 * effort.images).div_ceil(TAGS));
    let mut row = Row::new("peak memory of a migration".to_owned(), "MiB");
    let [few, many] = [&names[..names.len() / 10], &names].map(|names| {
        let count = names.len() * TAGS;
        let label = format!("{count} images");
        row.figure(&label, source.migrate(flotilla, names, count).peak, 1, String::new());
        label
    });
    row.check_relative(&many, &few, Bound::MaxExcess(16.0));
    table.add(row);
}
