//! What the scenarios of several nodes begin with: a hub, and a cluster in front of it that has a rule for it.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use cluster_tests::{
    Client, Cluster, Content, Image, Upstream,
    aws::Aws,
    cluster::Builder,
    process::{Metrics, files_below},
    wait_for, wait_for_some,
};

use crate::support::common::{APP, DOCKER_HUB, MIB, SOON, blob_path, create_rule, manifest_path};

/// A cluster whose Docker Hub is `hub`.
pub fn in_front_of(hub: &Upstream, nodes: usize) -> Builder {
    Builder::new(crate::FLOTILLA, nodes).upstream(DOCKER_HUB, hub)
}

/// A hub that holds `image` as `library/app:latest`, and a cluster that has the rule `docker-hub`.
#[track_caller]
pub fn with_image(image: &Image, nodes: usize) -> (Upstream, Cluster) {
    started(image, |hub| in_front_of(hub, nodes))
}

/// As [`with_image`], with a network between the nodes that can be bent.
#[track_caller]
pub fn shaped_with_image(image: &Image, nodes: usize, seed: u64) -> (Upstream, Cluster) {
    started(image, |hub| in_front_of(hub, nodes).shaped(seed))
}

/// A hub that holds `image` as `library/app:latest`, and the cluster of `builder`, which has the rule `docker-hub`.
#[track_caller]
pub fn started(image: &Image, builder: impl FnOnce(&Upstream) -> Builder) -> (Upstream, Cluster) {
    let hub = Upstream::start();
    hub.put("library/app", "latest", image);
    let cluster = builder(&hub).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    (hub, cluster)
}

/// Waits until what was pulled through these nodes is in the replicated state: then each node knows of it, whoever is lost.
#[track_caller]
pub fn recorded(nodes: &[Client]) {
    wait_for("pulls to be recorded", SOON, || {
        nodes.iter().all(|node| Metrics::of(node).sum("flotilla_pulls_unrecorded", &[]) == Some(0.0))
    });
}

/// As [`recorded`], of all nodes of the cluster.
#[track_caller]
pub fn all_recorded(cluster: &Cluster) {
    recorded(&(0..cluster.len()).map(|node| cluster.client(node)).collect::<Vec<_>>());
}

/// Makes a change through a node. It returns when all nodes that live obey it; one that takes longer than a second, or that was
/// not heard of late, is not waited for, which is counted, and which a test of what is promised must not mistake for a broken
/// promise. Of a cluster whose nodes all live.
pub fn changed<T>(cluster: &Cluster, node: usize, change: impl FnOnce(&Aws) -> T) -> T {
    let not_waited_for = || {
        let metrics = cluster.node(node).metrics();
        ["flotilla_visibility_timeouts_total", "flotilla_peer_suspects"].map(|name| metrics.sum(name, &[]))
    };
    let before = not_waited_for();
    let done = change(&cluster.aws(node));
    let after = not_waited_for();
    if after != before || after[1] != Some(0.0) {
        wait_for("the others to catch up", SOON, || {
            let seen = cluster.nodes_seen_by(node).unwrap_or_default();
            !seen.is_empty() && seen.iter().all(|node| node["appliedLag"] == 0)
        });
    }
    done
}

/// All of the image comes from the node, to a client that tries again, as all do: who leads may be open for a moment.
#[track_caller]
pub fn served(node: &Client, repository: &str, tag: &str, image: &Image) {
    let path = manifest_path(repository, tag);
    let answer = wait_for_some("the manifest", SOON, || Some(node.get(&path)).filter(|answer| answer.status == 200));
    assert!(answer.body == image.manifest.bytes(), "{}", answer.text());
    for blob in &image.blobs {
        persistent(std::slice::from_ref(node), repository, blob, SOON).expect("a blob that the node has or can get");
    }
}

/// The nodes on whose disks the blob lies.
pub fn holders(cluster: &Cluster, blob: &Content) -> Vec<usize> {
    let name = blob.digest().replace(':', "-");
    let is_there = |node: &usize| {
        let files = files_below(&cluster.node(*node).folder().join("blobs"));
        files.iter().any(|file| file.file_name().is_some_and(|file| *file == *name))
    };
    (0..cluster.len()).filter(is_there).collect()
}

/// How often a node may have asked upstream though another one did: where the machine has no time for nodes to renew their
/// leases, or to answer each other, they count that, and break no promise.
pub fn excused(cluster: &Cluster) -> usize {
    let lost = cluster.sum("flotilla_lease_claims_total", &["result=\"lost\""]);
    (lost + cluster.sum("flotilla_fills_ungoverned_total", &[])) as usize
}

/// Upstream has sent the blob once, but for the rest of it to who is [`excused`].
#[track_caller]
pub fn sent_once(hub: &Upstream, cluster: &Cluster, blob: &Content) {
    let excused = excused(cluster);
    let (gets, sent_bytes) = (hub.blob_gets(blob.digest()), hub.blob_bytes_sent(blob.digest()));
    if excused == 0 {
        assert_eq!((gets, sent_bytes), (1, blob.len()), "{:?}", hub.requests());
    }
    assert!(gets <= 1 + excused, "{excused} excuses for {:?}", hub.requests());
}

/// A client as containerd is one: goes on with a range where a body broke off, and asks the next address when one fails.
/// The digest of all that came, and from how many answers it was put together.
///
/// # Errors
/// When `deadline` has passed.
pub fn persistent(clients: &[Client], repository: &str, blob: &Content, deadline: Duration) -> io::Result<usize> {
    watched(clients, repository, blob, deadline, &AtomicU64::new(0))
}

/// As [`persistent`], telling `got` how many bytes have come.
///
/// # Errors
/// As [`persistent`].
pub fn watched(
    clients: &[Client],
    repository: &str,
    blob: &Content,
    deadline: Duration,
    got: &AtomicU64,
) -> io::Result<usize> {
    let begun = Instant::now();
    let path = blob_path(repository, blob);
    let mut sum = blake3::Hasher::new();
    let mut answers = 0;
    let mut buffer = vec![0; 256 << 10];
    for client in clients.iter().cycle() {
        if begun.elapsed() > deadline {
            let at = got.load(Ordering::Relaxed);
            return Err(io::Error::new(io::ErrorKind::TimedOut, format!("{at} B after {deadline:?}")));
        }
        let client = client.clone().patient(Duration::from_secs(5));
        let _ = once(&client, &path, got, &mut answers, &mut buffer, &mut sum);
        if got.load(Ordering::Relaxed) == blob.len() {
            assert_eq!(sum.finalize(), blob.sum(), "wrong bytes");
            return Ok(answers);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Err(io::Error::other("nobody to ask"))
}

fn once(
    client: &Client,
    path: &str,
    got: &AtomicU64,
    answers: &mut usize,
    buffer: &mut [u8],
    sum: &mut blake3::Hasher,
) -> io::Result<()> {
    let mut connection = client.connect()?;
    let at = got.load(Ordering::Relaxed);
    let range = format!("bytes={at}-");
    let headers = if at == 0 { vec![] } else { vec![("Range", range.as_str())] };
    let head = connection.send("GET", path, &headers, b"")?;
    if head.status != if at == 0 { 200 } else { 206 } {
        return Err(io::Error::other(format!("status {}", head.status)));
    }
    *answers += 1;
    loop {
        let n = connection.read_body(buffer)?;
        if n == 0 {
            return Ok(());
        }
        sum.update(&buffer[..n]);
        got.fetch_add(n as u64, Ordering::Relaxed);
    }
}

/// Pulls over and over while `work` is done, each from its own node first and from the next ones when that one fails;
/// returns how many were whole. A pull that no node serves in time fails the test.
pub fn under_load(cluster: &mut Cluster, images: &[Image], work: impl FnOnce(&mut Cluster)) -> usize {
    let (stop, done) = (AtomicBool::new(false), AtomicUsize::new(0));
    let clients: Vec<Client> = (0..cluster.len()).map(|node| cluster.client(node)).collect();
    std::thread::scope(|scope| {
        let loads: Vec<_> = (0..3)
            .map(|first| {
                let mut order = clients.clone();
                order.rotate_left(first % clients.len());
                let (stop, done) = (&stop, &done);
                scope.spawn(move || {
                    for image in images.iter().cycle() {
                        if stop.load(Ordering::Relaxed) {
                            return;
                        }
                        manifest(&order, image);
                        for blob in &image.blobs {
                            persistent(&order, APP, blob, SOON).expect("a node that serves the blob");
                        }
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                })
            })
            .collect();
        // The scope waits for the loads also when the work failed.
        let worked = catch_unwind(AssertUnwindSafe(|| work(cluster)));
        stop.store(true, Ordering::Relaxed);
        worked.unwrap_or_else(|why| resume_unwind(why));
        loads.into_iter().for_each(|load| load.join().expect("a pull failed"));
    });
    done.load(Ordering::Relaxed)
}

/// By digest, from the first node that serves it.
fn manifest(order: &[Client], image: &Image) {
    let begun = Instant::now();
    for client in order.iter().cycle() {
        let client = client.clone().patient(Duration::from_secs(5));
        if let Ok(answer) = client.try_request("GET", &manifest_path(APP, image.digest()), &[], b"")
            && answer.status == 200
        {
            assert!(answer.body == image.manifest.bytes());
            return;
        }
        assert!(begun.elapsed() < SOON, "no node serves the manifest");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Untagged, beside the one that the hub begins with.
pub fn some_images(hub: &Upstream) -> Vec<Image> {
    let images: Vec<Image> = (6500..6504).map(|seed| Image::oci(seed, &[2 * MIB, 1000])).collect();
    images.iter().for_each(|image| hub.put_untagged("library/app", image));
    images
}
