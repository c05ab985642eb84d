//! Measures a node that keeps its blobs in MinIO, beside docker-registry on the same MinIO and a node without a bucket.

use std::{collections::BTreeMap, fs, path::Path, time::Instant};

use cluster_tests::{
    Client, Cluster, Content, Image,
    clients::{ObjectServer, Registry},
    cluster::{Builder, WAIT_TIMEOUT},
    process::files_below,
    wait_for,
};
use serde_json::json;

use crate::{
    Effort,
    access::basic,
    load,
    machine::{sync_disks, warm_free_memory},
    push::{Pusher, REPOSITORY},
    servers::{FLOTILLA, RELEASE, programs},
    table::{Bound, Row, Table, median},
};

const NO_BUCKET: &str = "flotilla without a bucket";
const REGISTRY: &str = "docker-registry";

const PUSH: &str = "push, until it is acknowledged";
const STORED: &str = "push, until the bucket has it";
const FIRST_READ: &str = "first read, from the bucket";
const LATER_READ: &str = "later read";

/// A node's read is so short that each round measures several.
const READS: usize = 5;
/// A later read must lose nothing. The bound leaves room for the noise between rounds.
const MAX_LATER_RATIO: f64 = 1.05;

/// The seconds of each step, for each server.
#[derive(Default)]
struct Times(BTreeMap<(&'static str, &'static str), Vec<f64>>);

impl Times {
    fn add(&mut self, step: &'static str, server: &'static str, began: Instant) {
        self.0.entry((step, server)).or_default().push(began.elapsed().as_secs_f64());
    }

    fn read(&mut self, step: &'static str, server: &'static str, client: &Client, path: &str) {
        let (mut buffer, began) = (load::buffer(), Instant::now());
        load::download(client.address(), path, &mut buffer).unwrap_or_else(|error| panic!("{server}: {error}"));
        self.add(step, server, began);
    }

    /// Pushes the image, and returns when the push began.
    fn push(&mut self, server: &'static str, client: &Client, login: Option<String>, image: &Image) -> Instant {
        let mut pusher = Pusher::new(client, login).expect("a server that listens");
        settle(&image.layers()[0]);
        let began = Instant::now();
        pusher.image(&image.digest()[7..15], image).unwrap_or_else(|error| panic!("{server}: {error}"));
        self.add(PUSH, server, began);
        began
    }
}

struct Node {
    name: &'static str,
    cluster: Cluster,
    login: Option<String>,
}

impl Node {
    fn start(name: &'static str, builder: Builder) -> Self {
        let cluster = builder.start();
        let root = cluster.aws(0);
        root.ecr("CreateRepository", &json!({"repositoryName": REPOSITORY}));
        Self { name, cluster, login: Some(basic(&root.access_key_id, &root.secret)) }
    }

    fn push_into_bucket(&self, image: &Image, round: usize, times: &mut Times) {
        let began = times.push(self.name, &self.cluster.client(0), self.login.clone(), image);
        // The upload must not take the processor from the other servers.
        wait_for("the upload", WAIT_TIMEOUT, || {
            self.cluster.sum("flotilla_bucket_uploaded_bytes_total", &[]) >= image.layers()[0].len() as f64
        });
        times.add(STORED, self.name, began);
        wait_for("its record", WAIT_TIMEOUT, || self.cluster.sum("flotilla_bucket_blobs", &[]) == 2.0 * round as f64);
    }

    fn read_from_bucket(&mut self, path: &str, layer: &Content, times: &mut Times) {
        empty_disk(&mut self.cluster);
        settle(layer);
        times.read(FIRST_READ, self.name, &self.cluster.client(0), path);
        // An unfinished file would survive the restart, and the next read would resume it.
        wait_for("the stored blob", WAIT_TIMEOUT, || {
            self.cluster.sum("flotilla_storage_bytes", &["class=\"sealed\""]) >= layer.len() as f64
        });
    }
}

pub fn blobs(program: &Path, effort: Effort, table: &mut Table) {
    let Some((server, tool)) = ObjectServer::minio().zip(Registry::find()) else {
        return table.note("The bucket was not measured: cluster-tests/install-tools installs its servers.".to_owned());
    };
    let registry = Registry::in_bucket(&tool, &server);
    let mut with_bucket = Vec::from_iter(programs(program).map(|(name, program)| {
        Node::start(name, Builder::new(&program, 1).config(&format!("[bucket]\n{}", server.section(name))))
    }));
    let no_bucket = Node::start(NO_BUCKET, Builder::new(program, 1));
    let (plain, other) = (no_bucket.cluster.client(0), Client::new(&registry.url()));
    let (mut times, layer_bytes) = (Times::default(), effort.blob_bytes / 4);
    for round in 1..=effort.rounds {
        let image = Image::oci(4300 + round as u64, &[layer_bytes]);
        let layer = &image.layers()[0];
        let path = format!("/v2/{REPOSITORY}/blobs/{}", layer.digest());
        with_bucket.iter().for_each(|node| node.push_into_bucket(&image, round, &mut times));
        times.push(NO_BUCKET, &plain, no_bucket.login.clone(), &image);
        let began = times.push(REGISTRY, &other, None, &image);
        times.add(STORED, REGISTRY, began);

        for _ in 0..READS {
            with_bucket.reverse();
            with_bucket.iter_mut().for_each(|node| node.read_from_bucket(&path, layer, &mut times));
        }
        settle(layer);
        times.read(FIRST_READ, REGISTRY, &other, &path);
        assert!([&plain, &other].iter().all(|client| client.fetch(&path, &[]).matches(layer)), "wrong bytes");
        sync_disks();
        for _ in 0..READS {
            for node in with_bucket.iter().chain([&no_bucket]) {
                times.read(LATER_READ, node.name, &node.cluster.client(0), &path);
            }
        }
        times.read(LATER_READ, REGISTRY, &other, &path);
        for Node { cluster, .. } in &mut with_bucket {
            assert!(cluster.client(0).fetch(&path, &[]).matches(layer), "wrong bytes");
            let read = cluster.sum("flotilla_bucket_read_bytes_total", &[]);
            assert_eq!(read, layer.len() as f64, "only the first read may come from the bucket");
            // The next round counts its upload from zero.
            empty_disk(cluster);
        }
    }
    for step in [PUSH, STORED, FIRST_READ, LATER_READ] {
        let mut row = Row::new(format!("{} MiB, {step}", layer_bytes >> 20), "s");
        for name in [FLOTILLA, RELEASE, REGISTRY, NO_BUCKET] {
            if let Some(seconds) = times.0.get(&(step, name)) {
                row.figure(name, median(seconds), 3, String::new());
            }
        }
        match step {
            PUSH | FIRST_READ => row.check_relative(FLOTILLA, REGISTRY, Bound::MaxRatio(1.0)),
            _ => row.compare(FLOTILLA, REGISTRY),
        }
        match step {
            LATER_READ => row.check_relative(FLOTILLA, NO_BUCKET, Bound::MaxRatio(MAX_LATER_RATIO)),
            _ => row.compare(FLOTILLA, NO_BUCKET),
        }
        row.compare(FLOTILLA, RELEASE);
        table.add(row);
    }
}

/// Keeps the last step's writes, and the cost of fresh memory, out of the next measurement.
fn settle(layer: &Content) {
    sync_disks();
    warm_free_memory(2 * layer.len());
}

/// Restarts the node without its blobs, as if it had evicted them.
fn empty_disk(cluster: &mut Cluster) {
    cluster.node_mut(0).terminate();
    for file in files_below(&cluster.node(0).folder().join("blobs/sealed")) {
        fs::remove_file(file).expect("a file of a stopped node");
    }
    cluster.restart(0);
    cluster.wait_until_healthy();
}
