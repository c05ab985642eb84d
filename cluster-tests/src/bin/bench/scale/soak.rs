//! A steady mix of requests with evictions and deletions, under which nothing on a node may keep growing.
//!
//! Reads go in equal shares to the filled images, to freshly pushed ones, and to cached ones that do not all fit on a
//! disk. Each push deletes an older image, so the number of images stays constant.

use std::{
    collections::VecDeque,
    fs, io, thread,
    time::{Duration, Instant},
};

use cluster_tests::{Image, Rng};
use parking_lot::Mutex;
use serde_json::json;

use super::{
    catalogue::name,
    operations::{COLLECTION_GRACE, COLLECTION_INTERVAL},
    registry::{Registry, Session, fresh_rng},
    watch::{Failures, MAX_MEMORY_MIB, beside, greatest, p99, seconds},
};
use crate::{
    cluster::DOCKER_HUB,
    push::REPOSITORY,
    table::{Bound, Row, Table},
};

const CLIENTS: u32 = 16;
/// The number of pushed images that each client keeps.
const IMAGES_PER_CLIENT: usize = 3;
/// The number of points of the curve, after the one at the start.
const POINTS: u32 = 30;
const CACHED: &str = "docker-hub/library/app";

#[derive(Clone, Copy)]
pub struct Size {
    pub minutes: usize,
    steps_per_second: u32,
    /// The space for blobs that a node has besides those of the filling.
    room_bytes: u64,
    collection_seconds: u64,
}

impl Size {
    pub const FULL: Self = Self { minutes: 60, steps_per_second: 200, room_bytes: 1 << 30, collection_seconds: 20 };
    pub const QUICK: Self = Self { minutes: 1, steps_per_second: 50, room_bytes: 160 << 20, collection_seconds: 5 };
}

type Gauge = fn(&Registry) -> f64;

/// The columns of the curve. Each figure is that of the node where it is greatest.
const GAUGES: [(&str, Gauge); 7] = [
    ("anonymous MiB", Registry::memory),
    ("open files", |registry| entries(registry, "fd")),
    ("threads", |registry| entries(registry, "task")),
    ("tasks", |registry| registry.most(|node| node.metrics().sum("flotilla_tasks", &[]).expect("its tasks"))),
    ("state and snapshot MiB", |registry| registry.disk("state") + registry.disk("snapshot")),
    ("log MiB", |registry| registry.disk("raft")),
    ("data folder MiB", |registry| registry.disk("")),
];

fn entries(registry: &Registry, folder: &str) -> f64 {
    registry.most(|node| fs::read_dir(format!("/proc/{}/{folder}", node.pid())).map_or(0, Iterator::count) as f64)
}

pub fn run(registry: &mut Registry, table: &mut Table) {
    let (size, failures) = (registry.size.soak, Failures::default());
    let cached = prepare(registry, &failures);
    let registry = &*registry;
    let evicted = || registry.cluster.sum("flotilla_storage_evicted_blobs_total", &[]);
    let collected = || registry.cluster.sum("flotilla_blobs_removed_total", &["reason=\"unreferenced\""]);
    let (evicted_before, latencies) = (evicted(), Mutex::new(Vec::new()));
    let (start, duration) = (Instant::now(), Duration::from_secs(size.minutes as u64 * 60));
    println!("| seconds | {} | steps | p99 ms |", GAUGES.map(|(name, _)| name).join(" | "));
    let point = || {
        registry.upstream.forget_requests();
        let (at, times) = (start.elapsed().as_secs(), std::mem::take(&mut *latencies.lock()));
        let figures = GAUGES.map(|(_, gauge)| gauge(registry));
        let (cells, p99) = (figures.map(|it| format!("{it:.0}")), if times.is_empty() { 0.0 } else { p99(&times) });
        println!("| {at} | {} | {} | {p99:.0} |", cells.join(" | "), times.len());
        figures
    };
    let client = |session: &mut Session, rng: &mut Rng| {
        let mut user = User { registry, cached: &cached, pushed: VecDeque::new(), session, rng };
        (0..IMAGES_PER_CLIENT).for_each(|_| failures.record(user.push()));
        let (pace, mut steps) = (Duration::from_secs(1) * CLIENTS / size.steps_per_second, 0);
        let offset = pace.mul_f64(user.rng.fraction());
        while start.elapsed() < duration {
            thread::sleep((offset + pace * steps).saturating_sub(start.elapsed()));
            let took = seconds(|| failures.record(user.step()));
            latencies.lock().push(took * 1000.0);
            steps += 1;
        }
        f64::from(steps)
    };
    let (steps, curve) = beside(duration / POINTS, point, || registry.clients(CLIENTS as usize, client));
    report_growth(&curve, table);
    let mut row = Row::new(format!("a soak of {} min", size.minutes), "steps/s");
    row.figure("rate", steps.iter().sum::<f64>() / start.elapsed().as_secs_f64(), 0, String::new());
    row.check_at_least("rate", f64::from(size.steps_per_second * 9 / 10));
    let peak = greatest(&curve.iter().map(|[memory, ..]| *memory).collect::<Vec<_>>());
    row.check(peak <= MAX_MEMORY_MIB, &format!("peak {peak:.0} MiB (≤ {MAX_MEMORY_MIB})"));
    for (count, what) in [(evicted() - evicted_before, "evicted"), (collected(), "collected")] {
        row.check(count > 0.0, &format!("{count} blobs {what}"));
    }
    failures.report(&mut row);
    table.add(row);
}

/// Compares the peaks of the curve's last two thirds. The caches fill during the first.
fn report_growth(curve: &[[f64; GAUGES.len()]], table: &mut Table) {
    for (column, (name, _)) in GAUGES.iter().enumerate() {
        let values: Vec<_> = curve.iter().map(|point| point[column]).collect();
        let mut row = Row::new(format!("soak: {name}, the peak of each third"), "");
        for (label, third) in ["first", "middle", "last"].into_iter().zip(values.chunks(values.len().div_ceil(3))) {
            row.figure(label, greatest(third), 0, String::new());
        }
        row.check_relative("last", "middle", Bound::MaxRatio(1.1));
        table.add(row);
    }
}

/// Restarts the nodes with little room, and caches more images than fit. Returns those images.
fn prepare(registry: &mut Registry, failures: &Failures) -> Vec<Image> {
    let (size, aws) = (registry.size.soak, registry.aws());
    let used = registry.status(0)["storage"]["usedBytes"].as_u64().expect("the used bytes");
    // Eviction goes on until a fifth of the space is free.
    let (limit, interval) = ((used * 5 / 4 + size.room_bytes).to_string(), size.collection_seconds.to_string());
    // A push fails if it outlasts the grace period, so that must be longer than a stall of a busy machine.
    let grace = (size.collection_seconds * 3).to_string();
    registry.restart_with(&[
        (COLLECTION_GRACE, &grace),
        (COLLECTION_INTERVAL, &interval),
        ("FLOTILLA_STORAGE_MAX_BYTES", &limit),
    ]);
    let rule = json!({"ecrRepositoryPrefix": "docker-hub", "upstreamRegistryUrl": DOCKER_HUB});
    aws.ecr("CreatePullThroughCacheRule", &rule);
    if aws.try_ecr("DescribeRepositories", &json!({"repositoryNames": [REPOSITORY]})).is_err() {
        aws.ecr("CreateRepository", &json!({"repositoryName": REPOSITORY}));
    }
    let (mut cached, mut bytes, mut rng) = (Vec::new(), 0, fresh_rng());
    while bytes < size.room_bytes * 2 {
        let image = draw_image(&mut rng);
        registry.upstream.put("library/app", tag(&image), &image);
        bytes += image.layers()[0].len();
        cached.push(image);
    }
    registry.for_each(&cached, failures, |session, image| {
        paths(CACHED, image).iter().try_for_each(|path| session.ask("GET", path, 200))
    });
    cached
}

/// Draws an image of one layer. Two thirds of the layers have 1 kB to 1 MB, and the others up to 4 MB.
fn draw_image(rng: &mut Rng) -> Image {
    let (least, range) = if rng.below(3) < 2 { (1e3, 1e3_f64) } else { (1e6, 4.0) };
    Image::oci(rng.draw() >> 8, &[(least * range.powf(rng.fraction())) as u64])
}

fn tag(image: &Image) -> &str {
    &image.digest()[7..27]
}

/// Returns the paths of the image's tag and layer.
fn paths(repository: &str, image: &Image) -> [String; 2] {
    let (tag, layer) = (tag(image), image.layers()[0].digest());
    [format!("/v2/{repository}/manifests/{tag}"), format!("/v2/{repository}/blobs/{layer}")]
}

struct User<'a> {
    registry: &'a Registry,
    cached: &'a [Image],
    pushed: VecDeque<Image>,
    session: &'a mut Session,
    rng: &'a mut Rng,
}

impl User<'_> {
    /// Takes one step of the mix: 35% manifest reads, 35% blob reads, 15% HEADs, 10% writes, and 5% logins and lists.
    fn step(&mut self) -> io::Result<()> {
        let (catalogue, image) = (self.registry.size.catalogue, self.registry.kept_image(self.rng));
        let (repository, at) = (name(catalogue.repository(image)), self.rng.draw() as usize);
        let [manifest, blob] = match self.rng.below(3) {
            0 => paths(CACHED, &self.cached[at % self.cached.len()]),
            1 if !self.pushed.is_empty() => paths(REPOSITORY, &self.pushed[at % self.pushed.len()]),
            _ => [catalogue.tag_path(image, self.rng), catalogue.blob_path(image, self.rng)],
        };
        // The shares are out of 200, because a push counts as four writes: two blobs, a manifest and a deletion.
        let (method, path) = match self.rng.below(185) {
            0..70 => ("GET", manifest),
            70..140 => ("GET", blob),
            140..155 => ("HEAD", manifest),
            155..170 => ("HEAD", blob),
            170..175 => ("GET", format!("/v2/{repository}/tags/list?n=100")),
            175..180 => {
                // A login stands for a new client, so that connections come and go too.
                self.session.disconnect();
                ("GET", format!("/v2/token?scope=repository:{repository}:pull"))
            }
            _ => return self.push(),
        };
        self.session.ask(method, &path, 200)
    }

    fn push(&mut self) -> io::Result<()> {
        let image = draw_image(self.rng);
        self.session.with(|pusher| pusher.image(tag(&image), &image))?;
        self.pushed.push_front(image);
        let Some(oldest) = self.pushed.remove(IMAGES_PER_CLIENT) else { return Ok(()) };
        self.session.ask("DELETE", &format!("/v2/{REPOSITORY}/manifests/{}", oldest.digest()), 202)
    }
}
