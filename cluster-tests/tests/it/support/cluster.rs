//! Helpers for multi-node tests. Most of them start from a *hub*, a scripted upstream that stands in for Docker Hub,
//! and a cluster with a cache rule for it.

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
    upstream::Request,
    wait_for, wait_for_some,
};
use serde_json::json;

use crate::support::common::{
    APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, assert_fetched_once, blob_path, create_rule, manifest_path,
};

/// Returns a builder for a cluster that uses `hub` as Docker Hub.
pub fn cluster_with_hub(hub: &Upstream, nodes: usize) -> Builder {
    Builder::new(crate::FLOTILLA, nodes).upstream(DOCKER_HUB, hub)
}

/// Starts a hub that has `image` as `library/app:latest`, and a cluster with the cache rule `docker-hub`.
#[track_caller]
pub fn with_image(image: &Image, nodes: usize) -> (Upstream, Cluster) {
    start_with_image(image, |hub| cluster_with_hub(hub, nodes))
}

/// Like [`with_image`], but with a shaper between the nodes for injecting network faults.
#[track_caller]
pub fn shaped_with_image(image: &Image, nodes: usize, seed: u64) -> (Upstream, Cluster) {
    start_with_image(image, |hub| cluster_with_hub(hub, nodes).shaped(seed))
}

/// Like [`with_image`], but `builder` configures the cluster.
#[track_caller]
pub fn start_with_image(image: &Image, builder: impl FnOnce(&Upstream) -> Builder) -> (Upstream, Cluster) {
    let hub = Upstream::start();
    hub.put("library/app", "latest", image);
    let cluster = builder(&hub).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    (hub, cluster)
}

/// Waits until the pulls through these nodes are recorded in the replicated state, so that the records survive the loss
/// of a node.
#[track_caller]
pub fn wait_until_recorded(nodes: &[Client]) {
    wait_for("pulls to be recorded", WAIT_TIMEOUT, || {
        nodes.iter().all(|node| Metrics::of(node).sum("flotilla_pulls_unrecorded", &[]) == Some(0.0))
    });
}

/// Like [`wait_until_recorded`], for all nodes of the cluster.
#[track_caller]
pub fn wait_until_all_recorded(cluster: &Cluster) {
    wait_until_recorded(&(0..cluster.len()).map(|node| cluster.client(node)).collect::<Vec<_>>());
}

/// Waits until the node `asked` lists `node` as lost.
#[track_caller]
pub fn wait_until_lost(cluster: &Cluster, asked: usize, node: usize) {
    wait_for("the node to count as lost", WAIT_TIMEOUT, || {
        let listed = cluster.aws(asked).try_flotilla("ListNodes", &json!({"includeGone": true})).unwrap_or_default();
        let mut nodes = listed["nodes"].as_array().into_iter().flatten();
        nodes.any(|listed| listed["nodeName"] == cluster.name(node) && listed["state"] == "LOST")
    });
}

/// Runs `change` through `node`, and returns once all nodes have applied it. All nodes must be running.
///
/// Normally the call itself waits for the other nodes. But it skips a node that is suspect or takes more than a second,
/// which can happen on a busy machine. The metrics show when that happened, and this function then waits for the
/// lagging nodes.
pub fn change_and_wait<T>(cluster: &Cluster, node: usize, change: impl FnOnce(&Aws) -> T) -> T {
    let not_waited_for = || {
        let metrics = cluster.node(node).metrics();
        ["flotilla_visibility_timeouts_total", "flotilla_peer_suspects"].map(|name| metrics.sum(name, &[]))
    };
    let before = not_waited_for();
    let done = change(&cluster.aws(node));
    let after = not_waited_for();
    if after != before || after[1] != Some(0.0) {
        wait_for("the others to catch up", WAIT_TIMEOUT, || {
            let seen = cluster.nodes_seen_by(node).unwrap_or_default();
            !seen.is_empty() && seen.iter().all(|node| node["appliedLag"] == 0)
        });
    }
    done
}

/// Asserts that `node` serves the image's manifest and blobs. Retries like a real client, because an election may be in
/// progress.
#[track_caller]
pub fn assert_served(node: &Client, repository: &str, tag: &str, image: &Image) {
    let path = manifest_path(repository, tag);
    let answer =
        wait_for_some("the manifest", WAIT_TIMEOUT, || Some(node.get(&path)).filter(|answer| answer.status == 200));
    assert!(answer.body == image.manifest.bytes(), "{}", answer.text());
    for blob in &image.blobs {
        download_with_retries(std::slice::from_ref(node), repository, blob, WAIT_TIMEOUT)
            .expect("a blob that the node has or can get");
    }
}

/// Returns the nodes that have the blob's file on disk.
pub fn holders(cluster: &Cluster, blob: &Content) -> Vec<usize> {
    let name = blob.digest().replace(':', "-");
    let is_there = |node: &usize| {
        let files = files_below(&cluster.node(*node).folder().join("blobs"));
        files.iter().any(|file| file.file_name().is_some_and(|file| *file == *name))
    };
    (0..cluster.len()).filter(is_there).collect()
}

/// Returns how many duplicate upstream fetches the metrics justify: one for each lost lease and each fill without a
/// lease. Both can happen on an overloaded machine, and neither violates invariant 1.
pub fn allowed_refetches(cluster: &Cluster) -> usize {
    let lost = cluster.sum("flotilla_lease_claims_total", &["result=\"lost\""]);
    (lost + cluster.sum("flotilla_fills_ungoverned_total", &[])) as usize
}

/// Asserts that the upstream sent the blob exactly once, apart from the [`allowed_refetches`].
#[track_caller]
pub fn assert_sent_once(hub: &Upstream, cluster: &Cluster, blob: &Content) {
    let excused = allowed_refetches(cluster);
    if excused == 0 {
        return assert_fetched_once(hub, blob);
    }
    // A closed range continues a download.
    let begins = |request: &&Request| request.header("range").is_none_or(|range| range.ends_with('-'));
    let is_get = |request: &&Request| request.method == "GET" && request.path.ends_with(blob.digest());
    let gets = hub.requests().iter().filter(is_get).filter(begins).count();
    // A download that has used ranges may ask for the rest in one more request.
    let excused = excused + (1 + excused) * usize::from(blob.len() >= 64 * MIB);
    assert!(gets <= 1 + excused, "the blob may be requested again only {excused} times: {:?}", hub.requests());
}

/// Downloads and verifies a blob as containerd does: it resumes a broken body with a `Range` request, and tries the
/// next node after a failure. Returns the number of responses that the download needed.
///
/// # Errors
/// Fails if the download takes longer than `deadline`.
pub fn download_with_retries(
    clients: &[Client],
    repository: &str,
    blob: &Content,
    deadline: Duration,
) -> io::Result<usize> {
    download_with_progress(clients, repository, blob, deadline, &AtomicU64::new(0))
}

/// Like [`download_with_retries`], and keeps the number of bytes received so far in `got`.
///
/// # Errors
/// See [`download_with_retries`].
pub fn download_with_progress(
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
        let client = client.clone().with_timeout(Duration::from_secs(5));
        let _ = download_attempt(&client, &path, got, &mut answers, &mut buffer, &mut sum);
        if got.load(Ordering::Relaxed) == blob.len() {
            assert_eq!(sum.finalize(), blob.sum(), "wrong bytes");
            return Ok(answers);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Err(io::Error::other("nobody to ask"))
}

fn download_attempt(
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

/// Runs `work` while three clients pull `images` in a loop, and returns the number of completed pulls. Each client
/// starts at a different node and fails over to the others. The test fails if no node serves a pull in time.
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
                        fetch_manifest(&order, image);
                        for blob in &image.blobs {
                            download_with_retries(&order, APP, blob, WAIT_TIMEOUT)
                                .expect("a node that serves the blob");
                        }
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                })
            })
            .collect();
        // Catch a panic so that the clients are always told to stop. Otherwise the scope would wait for them forever.
        let worked = catch_unwind(AssertUnwindSafe(|| work(cluster)));
        stop.store(true, Ordering::Relaxed);
        worked.unwrap_or_else(|why| resume_unwind(why));
        loads.into_iter().for_each(|load| load.join().expect("a pull failed"));
    });
    done.load(Ordering::Relaxed)
}

/// Fetches the image's manifest by digest from the first node that serves it, and verifies it.
fn fetch_manifest(order: &[Client], image: &Image) {
    let begun = Instant::now();
    for client in order.iter().cycle() {
        let client = client.clone().with_timeout(Duration::from_secs(5));
        if let Ok(answer) = client.try_request("GET", &manifest_path(APP, image.digest()), &[], b"")
            && answer.status == 200
        {
            assert!(answer.body == image.manifest.bytes());
            return;
        }
        assert!(begun.elapsed() < WAIT_TIMEOUT, "no node serves the manifest");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Adds four untagged images to the hub's `library/app`, and returns them.
pub fn add_untagged_images(hub: &Upstream) -> Vec<Image> {
    let images: Vec<Image> = (6500..6504).map(|seed| Image::oci(seed, &[2 * MIB, 1000])).collect();
    images.iter().for_each(|image| hub.put_untagged("library/app", image));
    images
}
