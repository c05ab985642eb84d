//! One node is lost in the middle of it, killed, frozen or cut off: the clients of the others notice nothing.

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
    cluster::{all_recorded, in_front_of, persistent, recorded, sent_once, shaped_with_image, watched, with_image},
    common::{APP, DOCKER_HUB, MIB, SOON, blob_path, create_rule, pull, whole},
};

/// How a node goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Killed,
    Frozen,
    CutOff,
}

const LOSSES: [Loss; 3] = [Loss::Killed, Loss::Frozen, Loss::CutOff];

impl Loss {
    fn strike(self, cluster: &mut Cluster, node: usize) {
        match self {
            Self::Killed => cluster.kill(node),
            Self::Frozen => cluster.freeze(node),
            Self::CutOff => cluster.shaper().isolate(cluster.link(node)),
        }
    }

    fn mend(self, cluster: &mut Cluster, node: usize) {
        match self {
            Self::Killed => cluster.restart(node),
            Self::Frozen => cluster.thaw(node),
            Self::CutOff => cluster.shaper().heal(),
        }
        cluster.wait_until_whole();
    }
}

/// All clients but those of the lost node, each at a node of its own first.
fn clients(cluster: &Cluster, without: Option<usize>) -> Vec<Vec<Client>> {
    let nodes: Vec<usize> = (0..cluster.len()).filter(|node| Some(*node) != without).collect();
    let turned = |by: usize| (0..nodes.len()).map(|i| cluster.client(nodes[(by + i) % nodes.len()])).collect();
    (0..nodes.len()).map(turned).collect()
}

/// A blob that the upstream sends at some 25 MB/s.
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
fn the_node_that_fills_is_lost() {
    let image = Image::oci(620, &[1000]);
    let (hub, mut cluster) = shaped_with_image(&image, 3, 620);
    for (seed, loss) in (6200..).zip(LOSSES) {
        let blob = slow_blob(&hub, seed, 64 * MIB);
        let before: Vec<f64> = (0..3).map(|node| from_upstream(&cluster, node)).collect();
        let started: Vec<Vec<Client>> = clients(&cluster, None);
        std::thread::scope(|scope| {
            let blob = &blob;
            let pulls: Vec<_> =
                started.iter().map(|clients| scope.spawn(|| persistent(clients, APP, blob, SOON))).collect();
            let filling = wait_for_some("a node to fill", SOON, || {
                (0..3).find(|node| from_upstream(&cluster, *node) - before[*node] > 16e6)
            });
            loss.strike(&mut cluster, filling);
            for (node, pull) in pulls.into_iter().enumerate() {
                let done = pull.join().expect("a client");
                assert!(done.is_ok(), "{loss:?} of n{}: the client of n{}: {done:?}", filling + 1, node + 1);
            }
            loss.mend(&mut cluster, filling);
        });
        let sent = hub.blob_bytes_sent(blob.digest());
        // One that is cut off with a client of its own cannot know what the others do: it goes on without a lease.
        let again = if loss == Loss::CutOff { blob.len() } else { 0 };
        assert!(sent < blob.len() + again + 32 * MIB, "{loss:?}: upstream sent {sent} B for {} B", blob.len());
    }
}

#[test]
fn a_node_that_neither_fills_nor_is_asked_is_lost_before_a_fill() {
    let image = Image::oci(621, &[1000]);
    let (hub, mut cluster) = shaped_with_image(&image, 3, 621);
    for (seed, loss) in (6210..).zip(LOSSES) {
        let blob = Content::seeded(seed, 8 * MIB);
        hub.put_blob("library/app", &blob);
        loss.strike(&mut cluster, 2);
        for node in [0, 1] {
            // Longer without a byte is what a client calls an outage.
            let client = cluster.client(node).patient(Duration::from_secs(30));
            whole(&client.fetch(&blob_path(APP, &blob), &[]), &blob);
        }
        loss.mend(&mut cluster, 2);
        sent_once(&hub, &cluster, &blob);
    }
}

/// Held content is served all the time by those that are left, and somebody leads soon.
#[test]
fn the_leader_is_lost() {
    let image = Image::oci(622, &[MIB]);
    let (mut hub, mut cluster) = shaped_with_image(&image, 3, 622);
    (0..3).for_each(|node| pull(&cluster.client(node), APP, "latest", &image));
    all_recorded(&cluster);
    hub.off();
    for loss in LOSSES {
        let leader = cluster.leader(0);
        let left: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
        loss.strike(&mut cluster, leader);
        let name = format!("own/{loss:?}").to_lowercase();
        let mut aws = cluster.aws(left[0]);
        aws.client = aws.client.patient(Duration::from_secs(6));
        wait_for("a write to be accepted", SOON, || {
            left.iter().for_each(|node| pull(&cluster.client(*node), APP, "latest", &image));
            match aws.try_ecr("CreateRepository", &json!({"repositoryName": name})) {
                Ok(_) => true,
                // An answer that was lost: it was made all the same.
                Err(error) => error.code() == "RepositoryAlreadyExistsException",
            }
        });
        // How soon is for the benchmark: here others use the machine, too.
        let shown = cluster.aws(left[1]).ecr("DescribeRepositories", &json!({"repositoryNames": [name]}));
        assert_eq!(shown["repositories"][0]["repositoryName"], name.as_str());
        loss.mend(&mut cluster, leader);
        // What was acknowledged while it was away is there on the one that was away.
        let late = cluster.aws(leader).ecr("DescribeRepositories", &json!({"repositoryNames": [name]}));
        assert_eq!(late["repositories"][0]["repositoryName"], name.as_str());
    }
}

/// A node without the blob reads it from one that has it, which is lost in the middle; the other one goes on.
#[test]
fn a_replica_is_lost_while_another_node_reads_from_it() {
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
        whole(&cluster.client(seed as usize % 2).fetch(&blob_path(APP, &blob), &[]), &blob);
        // What grows counts as stored.
        wait_for("two copies", SOON, || {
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
            let source = wait_for_some("a node to send", SOON, || {
                let sends = |(at, other): &(usize, &usize)| sent(&cluster, **other) - at_first[*at] > 8 * MIB;
                others.iter().enumerate().find(sends).map(|(_, other)| *other)
            });
            how.strike(&mut cluster, source);
            let fetched = fetch.join().expect("a client");
            how.mend(&mut cluster, source);
            fetched
        });
        whole(&fetched, &blob);
        sent_once(&hub, &cluster, &blob);
        cluster.shaper().set_all(cluster_tests::shaper::Link::PERFECT);
        loss = losses.next();
    }
    assert_eq!(loss, None, "no blob had exactly two holders often enough");
}

fn stored(cluster: &Cluster, node: usize) -> f64 {
    cluster.node(node).metrics().sum("flotilla_storage_bytes", &[]).unwrap_or(0.0)
}

/// The client goes on at the next node from where the first one left it.
#[test]
fn the_node_that_the_client_talks_to_is_killed() {
    let hub = Upstream::start();
    let mut cluster = in_front_of(&hub, 3).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    let blob = slow_blob(&hub, 6270, 64 * MIB);
    let order: Vec<Client> = [1, 2, 0].map(|node| cluster.client(node)).into();
    let got = AtomicU64::new(0);
    let answers = std::thread::scope(|scope| {
        let pull = scope.spawn(|| watched(&order, APP, &blob, SOON, &got));
        wait_for("the client to have a part", SOON, || got.load(Ordering::Relaxed) > MIB);
        cluster.kill(1);
        pull.join().expect("a client").expect("the whole blob")
    });
    assert!(answers >= 2, "the first node was killed in mid-body");
    assert!(hub.blob_bytes_sent(blob.digest()) < blob.len() + 32 * MIB);
}

/// Its link waits for a leader; the third node hears of it and needs no upstream.
#[test]
fn what_was_pulled_while_the_leader_stood_still_is_served_by_the_others() {
    let image = Image::oci(628, &[MIB]);
    let (mut hub, cluster) = with_image(&image, 3);
    let leader = cluster.leader(0);
    let left: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    assert_eq!(cluster.client(left[0]).get(&format!("/v2/{APP}/manifests/latest")).status, 200);
    cluster.freeze(leader);
    let layer = &image.layers()[0];
    whole(&cluster.client(left[0]).fetch(&blob_path(APP, layer), &[]), layer);
    recorded(&left.iter().map(|node| cluster.client(*node)).collect::<Vec<_>>());
    hub.off();
    whole(&cluster.client(left[1]).fetch(&blob_path(APP, layer), &[]), layer);
    cluster.thaw(leader);
}

/// Who waits for its answer does not wait until the connection to it times out.
#[test]
fn the_node_that_imports_is_killed() {
    let image = Image::oci(629, &[1000]);
    let (hub, mut cluster) = with_image(&image, 3);
    hub.fault(On::manifests(), Times::Always, Fault::HoldHead);
    let path = format!("/v2/{APP}/manifests/latest");
    let clients = [0, 1].map(|node| cluster.client(node));
    std::thread::scope(|scope| {
        // Its node dies with it.
        scope.spawn(|| clients[0].try_request("GET", &path, &[], b""));
        wait_for("the first node to import", SOON, || !hub.requests().is_empty());
        let second = scope.spawn(|| clients[1].get(&path));
        let held = || cluster.node(1).metrics().sum("flotilla_lease_claims_total", &["result=\"held\""]);
        wait_for("the second node to wait for it", SOON, || held().is_some_and(|held| held > 0.0));
        let killed = Instant::now();
        cluster.kill(0);
        hub.heal();
        assert_eq!(second.join().expect("a client").status, 200);
        assert!(
            killed.elapsed() < Duration::from_secs(30),
            "half of what its question may take: {:?}",
            killed.elapsed()
        );
    });
}
