use std::{
    collections::BTreeMap,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    time::Duration,
};

use cluster_tests::{Cluster, Content, Image, Upstream, cluster::Builder, wait_for};

use super::{REPOSITORY, start_three_nodes, start_with_hub};
use crate::{
    Effort, load,
    machine::{cpu_seconds, sync_disks, warm_free_memory},
    servers::{FLOTILLA, RELEASE, programs},
    table::{Bound, Row, Table, median},
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const LEADER: &str = "the leader";
const FOLLOWER: &str = "a follower";
const GIB: f64 = (1_u64 << 30) as f64;

/// Compares downloading a blob from an owner with downloading it from a node that must fetch it from an owner.
pub fn blobs(flotilla: &Path, effort: Effort, table: &mut Table) {
    relay(flotilla, effort, "jumbo frames", "", table);
}

/// Like [`blobs`], with the packet size of an ordinary Ethernet.
pub fn ethernet(flotilla: &Path, effort: Effort, table: &mut Table) {
    relay(flotilla, effort, "packets of 1452 bytes", "mtu = 1452\n", table);
}

fn relay(flotilla: &Path, effort: Effort, case: &str, peer_keys: &str, table: &mut Table) {
    let start = |(name, program): (&'static str, PathBuf)| {
        (name, start_with_hub(Builder::new(program, 3).peer(peer_keys), &Image::oci(1, &[1000])))
    };
    let clusters: Vec<_> = programs(flotilla).map(start).collect();
    let (mut reads, mut seed) = (BTreeMap::<_, Vec<[BlobRead; 2]>>::new(), 100);
    for _ in 0..effort.rounds {
        for (name, (hub, cluster)) in &clusters {
            let read_new_blob = || {
                seed += 1;
                read_through_owner_and_other(hub, cluster, &Content::seeded(seed, effort.blob_bytes / 2))
            };
            reads.entry(*name).or_default().extend(std::iter::repeat_with(read_new_blob).flatten().next());
        }
    }
    for (at, through) in ["an owner", "a node without it"].into_iter().enumerate() {
        let mut cost = Row::new(format!("CPU of all nodes for a blob through {through}, {case}"), "s/GiB");
        for (name, reads) in &reads {
            let of =
                |figure: fn(&BlobRead) -> f64| median(&reads.iter().map(|both| figure(&both[at])).collect::<Vec<_>>());
            let remark =
                format!("{:.2} on the client's node, {:.2} GB/s", of(|read| read.own_cpu), of(|read| read.rate));
            cost.figure(name, of(|read| read.cpu), 2, remark);
        }
        if at == 1 {
            cost.figure("a plain TCP copy, both ends", tcp_cost(effort), 2, String::new());
            cost.compare(FLOTILLA, RELEASE);
        }
        table.add(cost);
    }
    table.note(
        "A node without the blob takes it over QUIC, verifies it, keeps an edge copy and serves it meanwhile.".into(),
    );
}

/// The rate of one download in GB/s, and the CPU seconds per GiB of all nodes and of the client's node.
struct BlobRead {
    rate: f64,
    cpu: f64,
    own_cpu: f64,
}

/// Returns `None` if all nodes store `blob` after its first pull.
fn read_through_owner_and_other(hub: &Upstream, cluster: &Cluster, blob: &Content) -> Option<[BlobRead; 2]> {
    hub.put_blob("library/app", blob);
    let (owner, other) = find_owner_and_other(cluster, blob)?;
    // The blob's BLAKE3 hash is recorded half a second after the fill completes, and there is no signal to wait for.
    std::thread::sleep(Duration::from_secs(1));
    let (path, gib) = (format!("/v2/{REPOSITORY}/blobs/{}", blob.digest()), blob.len() as f64 / GIB);
    let sent = hub.blob_bytes_sent(blob.digest());
    let reads = [owner, other].map(|node| {
        warm_free_memory(2 * blob.len());
        let cpu = || (cluster_cpu(cluster) / gib, cpu_seconds(cluster.node(node).pid()) / gib);
        let before = cpu();
        let download = load::download(cluster.client(node).address(), &path, &mut load::buffer());
        let (took, after) = (download.expect("a whole download").took.as_secs_f64(), cpu());
        BlobRead { rate: blob.len() as f64 / took / 1e9, cpu: after.0 - before.0, own_cpu: after.1 - before.1 }
    });
    assert_eq!(hub.blob_bytes_sent(blob.digest()), sent, "the measured reads must not reach the upstream");
    sync_disks();
    Some(reads)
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
