//! Tests that clients of the remaining nodes are unaffected when one node is killed, frozen or partitioned during a
//! pull.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use cluster_tests::{
    Client, Cluster, Content, Image, Upstream,
    upstream::{Fault, On, Times},
    wait_for, wait_for_some,
};
use serde_json::json;

use crate::support::{
    cluster::{
        assert_sent_once, cluster_with_hub, download_with_progress, download_with_retries, shaped_with_image,
        wait_until_all_recorded, wait_until_recorded, with_image,
    },
    common::{APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, assert_complete, blob_path, create_rule, pull},
};

/// The ways in which a test can make a node fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Killed,
    Frozen,
    CutOff,
}

const LOSSES: [Loss; 3] = [Loss::Killed, Loss::Frozen, Loss::CutOff];

impl Loss {
    fn inject(self, cluster: &mut Cluster, node: usize) {
        match self {
            Self::Killed => cluster.kill(node),
            Self::Frozen => cluster.freeze(node),
            Self::CutOff => cluster.shaper().isolate(cluster.link(node)),
        }
    }

    fn recover(self, cluster: &mut Cluster, node: usize) {
        match self {
            Self::Killed => cluster.restart(node),
            Self::Frozen => cluster.thaw(node),
            Self::CutOff => cluster.shaper().heal(),
        }
        cluster.wait_until_healthy();
    }
}

/// Returns a failover list of clients for each node except `without`. Each list starts at a different node.
fn clients(cluster: &Cluster, without: Option<usize>) -> Vec<Vec<Client>> {
    let nodes: Vec<usize> = (0..cluster.len()).filter(|node| Some(*node) != without).collect();
    let turned = |by: usize| (0..nodes.len()).map(|i| cluster.client(nodes[(by + i) % nodes.len()])).collect();
    (0..nodes.len()).map(turned).collect()
}

/// Adds a blob that the upstream sends at about 25 MB/s.
fn slow_blob(hub: &Upstream, seed: u64, len: u64) -> Content {
    let blob = Content::seeded(seed, len);
    hub.put_blob("library/app", &blob);
    let step = Fault::Trickle { step_bytes: 256 << 10, every: Duration::from_millis(10) };
    hub.fault(On::blob(blob.digest()).by("GET"), Times::Always, step);
    blob
}

fn from_upstream(cluster: &Cluster, node: usize) -> f64 {
    cluster.node(node).metrics().sum("flotilla_upstream_bytes_total", &[]).unwrap_or(0.0)
}

#[test]
fn pulls_succeed_when_the_filling_node_is_lost() {
    let image = Image::oci(620, &[1000]);
    let (hub, mut cluster) = shaped_with_image(&image, 3, 620);
    for (seed, loss) in (6200..).zip(LOSSES) {
        let blob = slow_blob(&hub, seed, 64 * MIB);
        let before: Vec<f64> = (0..3).map(|node| from_upstream(&cluster, node)).collect();
        let started: Vec<Vec<Client>> = clients(&cluster, None);
        std::thread::scope(|scope| {
            let blob = &blob;
            let pulls: Vec<_> = started
                .iter()
                .map(|clients| scope.spawn(|| download_with_retries(clients, APP, blob, WAIT_TIMEOUT)))
                .collect();
            let filling = wait_for_some("a node to fill", WAIT_TIMEOUT, || {
                (0..3).find(|node| from_upstream(&cluster, *node) - before[*node] > 16e6)
            });
            loss.inject(&mut cluster, filling);
            for (node, pull) in pulls.into_iter().enumerate() {
                let done = pull.join().expect("a client");
                assert!(done.is_ok(), "{loss:?} of n{}: the client of n{}: {done:?}", filling + 1, node + 1);
            }
            let others = (0..3).filter(|node| *node != filling);
            let fetched: f64 = others.map(|node| from_upstream(&cluster, node) - before[node]).sum();
            assert!(fetched <= (blob.len() + 16 * MIB) as f64, "{loss:?}: the other nodes fetched {fetched} B");
            loss.recover(&mut cluster, filling);
        });
        let sent = hub.blob_bytes_sent(blob.digest());
        // A partitioned node that still has a client cannot coordinate with the others. It continues without a lease,
        // so the blob may be downloaded twice.
        let again = match loss {
            Loss::CutOff => blob.len(),
            // The kernel goes on receiving for a frozen process, into a buffer that can grow to this size.
            Loss::Frozen => 32 * MIB,
            Loss::Killed => 0,
        };
        assert!(sent < blob.len() + again + 32 * MIB, "{loss:?}: upstream sent {sent} B for {} B", blob.len());
    }
}

#[test]
fn pulls_succeed_when_another_node_is_lost_before_the_fill() {
    let image = Image::oci(621, &[1000]);
    let (hub, mut cluster) = shaped_with_image(&image, 3, 621);
    for (seed, loss) in (6210..).zip(LOSSES) {
        let blob = Content::seeded(seed, 8 * MIB);
        hub.put_blob("library/app", &blob);
        loss.inject(&mut cluster, 2);
        for node in [0, 1] {
            // A client would treat more than 30 s without a byte as an outage.
            let client = cluster.client(node).with_timeout(Duration::from_secs(30));
            assert_complete(&client.fetch(&blob_path(APP, &blob), &[]), &blob);
        }
        loss.recover(&mut cluster, 2);
        assert_sent_once(&hub, &cluster, &blob);
    }
}

/// The remaining nodes serve cached content throughout, and elect a new leader.
#[test]
fn pulls_continue_and_writes_resume_when_the_leader_is_lost() {
    let image = Image::oci(622, &[MIB]);
    let (mut hub, mut cluster) = shaped_with_image(&image, 3, 622);
    (0..3).for_each(|node| pull(&cluster.client(node), APP, "latest", &image));
    wait_until_all_recorded(&cluster);
    hub.off();
    for loss in LOSSES {
        let leader = cluster.leader(0);
        let survivors: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
        loss.inject(&mut cluster, leader);
        let name = format!("own/{loss:?}").to_lowercase();
        let mut aws = cluster.aws(survivors[0]);
        aws.client = aws.client.with_timeout(Duration::from_secs(6));
        wait_for("a write to be accepted", WAIT_TIMEOUT, || {
            survivors.iter().for_each(|node| pull(&cluster.client(*node), APP, "latest", &image));
            match aws.try_ecr("CreateRepository", &json!({"repositoryName": name})) {
                Ok(_) => true,
                // An earlier attempt succeeded, but its response was lost.
                Err(error) => error.code() == "RepositoryAlreadyExistsException",
            }
        });
        // This test does not check how fast the failover is, because it shares the machine. The benchmark measures
        // that.
        let shown = cluster.aws(survivors[1]).ecr("DescribeRepositories", &json!({"repositoryNames": [name]}));
        assert_eq!(shown["repositories"][0]["repositoryName"], name.as_str());
        loss.recover(&mut cluster, leader);
        // The former leader must see the write that was acknowledged during its absence.
        let late = cluster.aws(leader).ecr("DescribeRepositories", &json!({"repositoryNames": [name]}));
        assert_eq!(late["repositories"][0]["repositoryName"], name.as_str());
    }
}

/// A node reads a blob from one of two replicas, and that replica fails mid-transfer. The read must continue from the
/// other replica.
#[test]
fn a_read_fails_over_when_its_source_replica_is_lost() {
    let image = Image::oci(623, &[1000]);
    let (hub, mut cluster) = shaped_with_image(&image, 3, 623);
    let mut losses = LOSSES.into_iter();
    let mut loss = losses.next();
    for seed in 6230..6260 {
        let Some(how) = loss else { return };
        let blob = Content::seeded(seed, 48 * MIB);
        hub.put_blob("library/app", &blob);
        let before: Vec<f64> = (0..3).map(|node| stored(&cluster, node)).collect();
        let has = |cluster: &Cluster, node: usize| stored(cluster, node) - before[node] >= blob.len() as f64;
        assert_complete(&cluster.client(seed as usize % 2).fetch(&blob_path(APP, &blob), &[]), &blob);
        // The storage metric includes partial blobs, so also wait for all fills to finish.
        wait_for("two copies", WAIT_TIMEOUT, || {
            let growing = cluster.sum("flotilla_fills_in_flight", &[]);
            growing == 0.0 && (0..3).filter(|node| has(&cluster, *node)).count() >= 2
        });
        let Some(reader) = (0..3).find(|node| !has(&cluster, *node)) else { continue };
        let sent = |cluster: &Cluster, from: usize| {
            cluster.shaper().counts(cluster.link(from), cluster.link(reader)).passed_bytes
        };
        let others: Vec<usize> = (0..3).filter(|node| *node != reader).collect();
        for other in &others {
            let link = cluster_tests::shaper::Link::PERFECT.bits_per_second(160_000_000);
            cluster.shaper().set_one_way(cluster.link(*other), cluster.link(reader), link);
        }
        let at_first: Vec<u64> = others.iter().map(|other| sent(&cluster, *other)).collect();
        let client = cluster.client(reader);
        let fetched = std::thread::scope(|scope| {
            let fetch = scope.spawn(|| client.fetch(&blob_path(APP, &blob), &[]));
            let source = wait_for_some("a node to send", WAIT_TIMEOUT, || {
                let sends = |(at, other): &(usize, &usize)| sent(&cluster, **other) - at_first[*at] > 8 * MIB;
                others.iter().enumerate().find(sends).map(|(_, other)| *other)
            });
            how.inject(&mut cluster, source);
            let fetched = fetch.join().expect("a client");
            how.recover(&mut cluster, source);
            fetched
        });
        assert_complete(&fetched, &blob);
        assert_sent_once(&hub, &cluster, &blob);
        cluster.shaper().set_all(cluster_tests::shaper::Link::PERFECT);
        loss = losses.next();
    }
    assert_eq!(loss, None, "no blob had exactly two holders often enough");
}

fn stored(cluster: &Cluster, node: usize) -> f64 {
    cluster.node(node).metrics().sum("flotilla_storage_bytes", &[]).unwrap_or(0.0)
}

/// The client resumes the download on the next node, from the offset that it had reached.
#[test]
fn a_client_resumes_on_another_node_when_its_node_is_killed() {
    let hub = Upstream::start();
    let mut cluster = cluster_with_hub(&hub, 3).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    let blob = slow_blob(&hub, 6270, 64 * MIB);
    let order: Vec<Client> = [1, 2, 0].map(|node| cluster.client(node)).into();
    let got = AtomicU64::new(0);
    let answers = std::thread::scope(|scope| {
        let pull = scope.spawn(|| download_with_progress(&order, APP, &blob, WAIT_TIMEOUT, &got));
        wait_for("the client to have a part", WAIT_TIMEOUT, || got.load(Ordering::Relaxed) > MIB);
        cluster.kill(1);
        pull.join().expect("a client").expect("the whole blob")
    });
    assert!(answers >= 2, "the kill must interrupt the first response");
    assert!(hub.blob_bytes_sent(blob.digest()) < blob.len() + 32 * MIB);
}

/// The blob's link cannot be recorded until a new leader is elected. After that, the third node serves the blob without
/// the upstream.
#[test]
fn a_blob_pulled_while_the_leader_is_frozen_is_served_by_the_other_nodes() {
    let image = Image::oci(628, &[MIB]);
    let (mut hub, cluster) = with_image(&image, 3);
    let leader = cluster.leader(0);
    let survivors: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    assert_eq!(cluster.client(survivors[0]).get(&format!("/v2/{APP}/manifests/latest")).status, 200);
    cluster.freeze(leader);
    let layer = &image.layers()[0];
    assert_complete(&cluster.client(survivors[0]).fetch(&blob_path(APP, layer), &[]), layer);
    wait_until_recorded(&survivors.iter().map(|node| cluster.client(*node)).collect::<Vec<_>>());
    hub.off();
    assert_complete(&cluster.client(survivors[1]).fetch(&blob_path(APP, layer), &[]), layer);
    cluster.thaw(leader);
}

/// A node that is waiting for the importing node must notice its death without waiting for the connection to time out.
#[test]
fn another_node_takes_over_when_the_importing_node_is_killed() {
    let image = Image::oci(629, &[1000]);
    let (hub, mut cluster) = with_image(&image, 3);
    hub.fault(On::manifests(), Times::Always, Fault::HoldHead);
    let path = format!("/v2/{APP}/manifests/latest");
    let clients = [0, 1].map(|node| cluster.client(node));
    std::thread::scope(|scope| {
        // This request fails when its node is killed, so its result is ignored.
        scope.spawn(|| clients[0].try_request("GET", &path, &[], b""));
        wait_for("the first node to import", WAIT_TIMEOUT, || !hub.requests().is_empty());
        let second = scope.spawn(|| clients[1].get(&path));
        let held = || cluster.node(1).metrics().sum("flotilla_lease_claims_total", &["result=\"held\""]);
        wait_for("the second node to wait for it", WAIT_TIMEOUT, || held().is_some_and(|held| held > 0.0));
        let killed = Instant::now();
        cluster.kill(0);
        hub.heal();
        assert_eq!(second.join().expect("a client").status, 200);
        assert!(
            killed.elapsed() < Duration::from_secs(30),
            "the takeover must not wait for the killed node's timeout: {:?}",
            killed.elapsed()
        );
    });
}
