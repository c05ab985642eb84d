use std::{
    collections::BTreeMap,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    time::Duration,
};

use cluster_tests::{Cluster, Content, Image, wait_for};

use super::{REPOSITORY, start_three_nodes};
use crate::{
    Effort, load,
    machine::{cpu_seconds, warm_free_memory},
    table::{Bound, Row, Table, median},
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const OWNER: &str = "an owner";
const OTHER: &str = "a node without it";
const LEADER: &str = "the leader";
const FOLLOWER: &str = "a follower";
const GIB: f64 = (1_u64 << 30) as f64;

/// Compares downloading a blob from an owner with downloading it from a node that must fetch it from an owner.
pub fn blobs(flotilla: &Path, effort: Effort, table: &mut Table) {
    let (hub, cluster) = start_three_nodes(flotilla, &Image::oci(1, &[1000]));
    let (mut rates, mut costs) = (BTreeMap::<_, Vec<f64>>::new(), BTreeMap::<_, Vec<f64>>::new());
    let mut seed = 100;
    while rates.get(OTHER).is_none_or(|rates| rates.len() < effort.rounds) {
        seed += 1;
        let blob = Content::seeded(seed, effort.blob_bytes);
        hub.put_blob("library/app", &blob);
        let Some((owner, other)) = find_owner_and_other(&cluster, &blob) else { continue };
        // The blob's BLAKE3 hash is recorded half a second after the fill completes, and there is no signal to wait
        // for.
        std::thread::sleep(Duration::from_secs(1));
        let path = format!("/v2/{REPOSITORY}/blobs/{}", blob.digest());
        for (name, node) in [(OWNER, owner), (OTHER, other)] {
            warm_free_memory(2 * blob.len());
            let before = cluster_cpu(&cluster);
            let download = load::download(cluster.client(node).address(), &path, &mut load::buffer());
            let took = download.expect("a whole download").took.as_secs_f64();
            rates.entry(name).or_default().push(blob.len() as f64 / took / 1e9);
            costs.entry(name).or_default().push((cluster_cpu(&cluster) - before) / (blob.len() as f64 / GIB));
        }
        assert_eq!(hub.blob_bytes_sent(blob.digest()), blob.len(), "the measured reads must not reach the upstream");
    }
    let mut row = Row::new("blob, 1 client".to_owned(), "GB/s");
    let mut cost = Row::new("processor time of all nodes for it".to_owned(), "s/GiB");
    for name in [OWNER, OTHER] {
        row.figure(name, median(&rates[name]), 2, String::new());
        cost.figure(name, median(&costs[name]), 2, String::new());
    }
    row.check_relative(OTHER, OWNER, Bound::MinRatio(0.5));
    cost.figure("a plain TCP copy, both ends", tcp_cost(effort), 2, String::new());
    cost.check_at_most(OTHER, 3.0);
    table.add(row);
    table.add(cost);
    table.note(
        "A node without the blob takes it over QUIC, verifies it, keeps an edge copy and serves it meanwhile.".into(),
    );
}

/// Pulls `blob` once. Returns a node that stores it and a node that does not, or `None` if all nodes store it.
fn find_owner_and_other(cluster: &Cluster, blob: &Content) -> Option<(usize, usize)> {
    let stored = |node: usize| cluster.node(node).metrics().sum("flotilla_storage_bytes", &[]).unwrap_or(0.0);
    let before: Vec<f64> = (0..3).map(stored).collect();
    let has = |node: usize| stored(node) - before[node] >= blob.len() as f64;
    let path = format!("/v2/{REPOSITORY}/blobs/{}", blob.digest());
    let fetched = cluster.client(0).fetch(&path, &[]);
    assert!(fetched.matches(blob), "{fetched:?}");
    // Also wait for the fills to end, because the storage metric includes partial blobs.
    wait_for("two copies", WAIT_TIMEOUT, || {
        cluster.sum("flotilla_fills_in_flight", &[]) == 0.0 && (0..3).filter(|node| has(*node)).count() >= 2
    });
    Some(((0..3).find(|node| has(*node))?, (0..3).find(|node| !has(*node))?))
}

fn cluster_cpu(cluster: &Cluster) -> f64 {
    (0..cluster.len()).map(|node| cpu_seconds(cluster.node(node).pid())).sum()
}

/// Returns the CPU seconds per GiB of a plain TCP copy over loopback, for sender and receiver together.
fn tcp_cost(effort: Effort) -> f64 {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let address = listener.local_addr().expect("a bound socket has an address");
    let before = cpu_seconds(std::process::id());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut stream = TcpStream::connect(address).expect("a listener");
            let buffer = vec![0x5a; 1 << 20];
            for _ in 0..effort.blob_bytes >> 20 {
                stream.write_all(&buffer).expect("a reader");
            }
        });
        let (mut stream, _) = listener.accept().expect("a writer");
        let mut buffer = vec![0; 1 << 20];
        while stream.read(&mut buffer).expect("a writer") > 0 {}
    });
    (cpu_seconds(std::process::id()) - before) / (effort.blob_bytes as f64 / GIB)
}

/// Compares the rate of HEAD requests for a cached manifest on the leader and on a follower.
pub fn manifests(flotilla: &Path, effort: Effort, table: &mut Table) {
    const CONNECTIONS: usize = 64;
    let (_hub, cluster) = start_three_nodes(flotilla, &Image::oci(2, &[1000]));
    let path = format!("/v2/{REPOSITORY}/manifests/v1");
    (0..3).for_each(|node| assert_eq!(cluster.client(node).get(&path).status, 200));
    let leader = cluster.leader(0);
    let follower = (0..3).find(|node| *node != leader).expect("three nodes");
    let mut rates = BTreeMap::<_, Vec<f64>>::new();
    for _ in 0..effort.rounds {
        for (name, node) in [(LEADER, leader), (FOLLOWER, follower)] {
            let address = cluster.client(node).address();
            let duration = Duration::from_secs(effort.manifest_seconds);
            let rate = load::requests(address, "HEAD", &path, CONNECTIONS, duration);
            rates.entry(name).or_default().push(rate.per_second);
        }
    }
    let mut row = Row::new(format!("manifest HEAD by tag, {CONNECTIONS} connections"), "requests/s");
    for name in [LEADER, FOLLOWER] {
        row.figure(name, median(&rates[name]), 0, String::new());
    }
    row.check_relative(FOLLOWER, LEADER, Bound::MinRatio(0.9));
    table.add(row);
}

/// Measures the nodes' anonymous memory when idle, and while 32 clients download one uncached blob through one node.
pub fn memory(flotilla: &Path, effort: Effort, table: &mut Table) {
    const MIB: f64 = (1 << 20) as f64;
    let (hub, cluster) = start_three_nodes(flotilla, &Image::oci(3, &[1000]));
    let resident = || (0..3).map(|node| cluster.node(node).memory().anonymous as f64 / MIB).fold(0.0, f64::max);
    let idle = resident();
    let blob = Content::seeded(300, effort.blob_bytes);
    hub.put_blob("library/app", &blob);
    let path = format!("/v2/{REPOSITORY}/blobs/{}", blob.digest());
    let mut peak = 0.0_f64;
    std::thread::scope(|scope| {
        let reads: Vec<_> = (0..32)
            .map(|_| {
                let address = cluster.client(2).address();
                let path = &path;
                scope.spawn(move || load::download(address, path, &mut load::buffer()).expect("a whole download"))
            })
            .collect();
        while reads.iter().any(|read| !read.is_finished()) {
            peak = peak.max(resident());
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    for (case, value, bound) in [("idle", idle, 60.0), ("32 clients read one blob", peak, 250.0)] {
        let mut row = Row::new(format!("memory of the largest node, {case}"), "MiB");
        row.figure("flotilla", value, 0, String::new());
        row.check_at_most("flotilla", bound);
        table.add(row);
    }
}
