//! Tests clusters that span regions: how much data crosses the link between regions, and what still works when that
//! link is saturated or down.

use std::time::Duration;

use cluster_tests::{
    Cluster, Content, Image, Wire, aws::Aws, clients::required, cluster::Builder, process::files_below, shaper::Link,
    wait_for,
};
use serde_json::{Value, json};

use crate::support::{
    cluster::{assert_sent_once, assert_served, cluster_with_hub, start_with_image, wait_until_all_recorded},
    common::{APP, MIB, WAIT_TIMEOUT, assert_complete, blob_path, manifest_path, pull},
    push,
};

/// The cluster's home region.
pub(super) const HOME: &str = "us-east-1";
pub(super) const REMOTE: &str = "eu-west-1";
/// One-way delay of the link between the regions.
const ONE_WAY_DELAY: Duration = Duration::from_millis(40);

const OWN: &str = "own/app";

/// Assigns the nodes to the two regions alternately, and selects the WAN profile for Raft.
fn two_regions(builder: Builder) -> Builder {
    builder.regions(&[HOME, REMOTE]).config("[raft]\nprofile = \"wan\"")
}

pub(super) fn two_shaped_regions(builder: Builder, seed: u64) -> Builder {
    two_regions(builder).shaped(seed)
}

/// Waits until the home region has a majority of the voters, which it needs to accept writes during a partition.
pub(super) fn wait_until_home_has_most_votes(cluster: &Cluster) {
    wait_for("the home region to have most votes", WAIT_TIMEOUT, || {
        let nodes = cluster.nodes_seen_by(0).unwrap_or_default();
        let has_vote = |node: &&Value| node["role"] == "LEADER" || node["role"] == "VOTER";
        let votes: Vec<_> = nodes.iter().filter(has_vote).collect();
        votes.iter().filter(|node| node["region"] == HOME).count() * 2 > votes.len()
    });
}

/// Waits until the first node suspects every node of the remote region, which takes three missed pings.
pub(super) fn wait_until_remote_is_suspect(cluster: &Cluster) {
    wait_for("the other region to be missed", WAIT_TIMEOUT, || {
        let nodes = cluster.nodes_seen_by(0).unwrap_or_default();
        let missed = nodes.iter().filter(|node| node["region"] == REMOTE && node["suspect"] == true);
        missed.count() == cluster.in_region(REMOTE).len()
    });
}

fn enable_create_on_push(cluster: &Cluster) {
    let template = json!({"prefix": "ROOT", "appliedFor": ["CREATE_ON_PUSH"]});
    cluster.aws(0).ecr("CreateRepositoryCreationTemplate", &template);
}

/// Adds a rule that replicates all future pushes to the remote region.
pub(super) fn replicate_all(cluster: &Cluster) {
    let destination = json!({"region": REMOTE, "registryId": "000000000000"});
    let rules = json!({"replicationConfiguration": {"rules": [{"destinations": [destination]}]}});
    cluster.aws(0).ecr("PutReplicationConfiguration", &rules);
}

fn image_of(tag: &str) -> Value {
    json!({"repositoryName": OWN, "imageId": {"imageTag": tag}})
}

fn wait_until_replicated(root: &Aws, tag: &str) {
    wait_for_status(root, tag, "COMPLETE");
}

fn wait_for_status(root: &Aws, tag: &str, status: &str) {
    wait_for(&format!("the replication to be {status}"), 2 * WAIT_TIMEOUT, || {
        let replication = root.try_ecr("DescribeImageReplicationStatus", &image_of(tag)).unwrap_or_default();
        replication["replicationStatuses"][0]["status"] == status
    });
}

/// Waits until every node serves the tag, so that none needs another node to resolve it later.
fn wait_until_known_everywhere(cluster: &Cluster, tag: &str) {
    for node in 0..cluster.len() {
        let (client, path) = (cluster.client(node), manifest_path(OWN, tag));
        wait_for("every node to know the image", WAIT_TIMEOUT, || {
            client.try_request("GET", &path, &[], b"").is_ok_and(|answer| answer.status == 200)
        });
    }
}

/// Runs two scenarios on one cluster, because starting a cluster takes longer than either.
#[test]
fn a_cold_blob_crosses_the_link_once_and_each_region_serves_it_during_a_partition() {
    let image = Image::oci(800, &[256 * MIB]);
    let (mut hub, cluster) = start_with_image(&image, |hub| two_shaped_regions(cluster_with_hub(hub, 4), 800));
    cluster.link_regions(Link::delayed(ONE_WAY_DELAY));
    let layer = &image.layers()[0];
    let before = cluster.crossed_bytes();
    std::thread::scope(|scope| {
        let fetches: Vec<_> = (0..40)
            .map(|number| {
                let client = cluster.client(number % 4);
                scope.spawn(move || client.fetch(&blob_path(APP, layer), &[]))
            })
            .collect();
        fetches.into_iter().for_each(|fetch| assert_complete(&fetch.join().expect("a client"), layer));
    });
    let crossed = cluster.crossed_bytes() - before;
    assert_sent_once(&hub, &cluster, layer);
    assert!(crossed >= layer.len(), "the layer must cross the link: {crossed} B");
    // A node abandons a peer that is silent for half a second. Each time that happens, the blob may cross the link once
    // more.
    let abandoned_peers = cluster.sum("flotilla_fill_lost_peers_total", &[]) as u64;
    assert!(
        crossed < (2 + abandoned_peers) * layer.len(),
        "one copy must serve both remote nodes: {crossed} B crossed, {abandoned_peers} peers were abandoned"
    );

    (0..4).for_each(|node| pull(&cluster.client(node), APP, "latest", &image));
    wait_until_all_recorded(&cluster);
    hub.off();
    each_region_serves_alone(&cluster, &image);
}

fn each_region_serves_alone(cluster: &Cluster, image: &Image) {
    enable_create_on_push(cluster);
    let [home_side, remote_side, _] = push::nodes(cluster);
    let [first, second, third] = [801, 802, 803].map(Image::artifact);
    push::image(&home_side, OWN, "v1", &first);
    wait_until_home_has_most_votes(cluster);

    cluster.shaper().partition(&cluster.in_region(REMOTE));
    (0..4).for_each(|node| pull(&cluster.client(node), APP, "latest", image));
    // Use a separate tag, because a write that was refused with 503 may still be committed later.
    let refused = push::manifest(&remote_side, OWN, "refused", &second);
    assert_eq!(refused.status, 503, "a region without a majority must refuse a push: {}", refused.text());
    // Retry, because the leader may have been in the remote region, in which case the home region must elect a new one.
    wait_for("a push at home", WAIT_TIMEOUT, || push::manifest(&home_side, OWN, "v2", &third).status == 201);

    cluster.shaper().heal();
    cluster.wait_until_healthy();
    wait_for("a push in the other region", WAIT_TIMEOUT, || {
        push::manifest(&remote_side, OWN, "v3", &second).status == 201
    });
    for node in [&home_side, &remote_side] {
        for (tag, image) in [("v2", &third), ("v3", &second)] {
            wait_for("both regions to show the same", WAIT_TIMEOUT, || {
                let answer = node.get(&manifest_path(OWN, tag));
                answer.status == 200 && answer.body == image.manifest.bytes()
            });
        }
    }
}

/// Also cuts the link during replication, which must resume automatically once the link is back.
#[test]
fn a_replicated_image_survives_the_loss_of_its_source_region() {
    let mut cluster = two_shaped_regions(Builder::new(crate::FLOTILLA, 4), 810).start();
    enable_create_on_push(&cluster);
    replicate_all(&cluster);
    cluster.link_regions(Link::delayed(ONE_WAY_DELAY).bits_per_second(80_000_000));

    let image = Image::oci(810, &[24 * MIB, 1000]);
    let [home_side, ..] = push::nodes(&cluster);
    let before = cluster.crossed_bytes();
    push::image(&home_side, OWN, "v1", &image);
    wait_for("a third of it to have crossed", WAIT_TIMEOUT, || cluster.crossed_bytes() - before > 8 * MIB);
    cluster.shaper().partition(&cluster.in_region(REMOTE));
    wait_until_remote_is_suspect(&cluster);
    cluster.shaper().heal();
    wait_until_replicated(&cluster.aws(0), "v1");

    cluster.in_region(HOME).into_iter().for_each(|node| cluster.kill(node));
    for node in cluster.in_region(REMOTE) {
        assert_served(&cluster.client(node), OWN, "v1", &image);
    }
}

/// Returns how much of the blob the node has on its disk.
fn stored_bytes(cluster: &Cluster, node: usize, blob: &Content) -> u64 {
    let (name, files) = (blob.digest().replace(':', "-"), files_below(&cluster.node(node).folder().join("blobs")));
    let of_blob = files.iter().filter(|file| file.file_stem().is_some_and(|stem| *stem == *name));
    of_blob.filter_map(|file| Some(file.metadata().ok()?.len())).max().unwrap_or(0)
}

/// Kills and restarts first the receiving region's nodes, then the sending region's. Replication must resume instead of
/// starting over (invariant 17).
#[test]
fn replication_resumes_after_its_nodes_are_killed() {
    let mut cluster = two_shaped_regions(Builder::new(crate::FLOTILLA, 4), 850).start();
    enable_create_on_push(&cluster);
    replicate_all(&cluster);
    cluster.link_regions(Link::delayed(ONE_WAY_DELAY).bits_per_second(40_000_000));

    let image = Image::oci(850, &[48 * MIB]);
    let (layer, remote_side) = (&image.layers()[0], cluster.in_region(REMOTE));
    let wait_for_thirds = |cluster: &Cluster, thirds: u64| {
        wait_for("another third to have arrived", WAIT_TIMEOUT, || {
            remote_side.iter().any(|node| stored_bytes(cluster, *node, layer) > thirds * layer.len() / 3)
        });
    };
    push::image(&push::root(&cluster, 0), OWN, "v1", &image);
    wait_for_thirds(&cluster, 1);
    remote_side.iter().for_each(|node| cluster.kill(*node));
    let lacking = Vec::from_iter(remote_side.iter().map(|node| layer.len() - stored_bytes(&cluster, *node, layer)));
    remote_side.iter().for_each(|node| cluster.restart(*node));
    wait_for_thirds(&cluster, 2);
    let home_side = cluster.in_region(HOME);
    home_side.iter().for_each(|node| cluster.kill(*node));
    home_side.iter().for_each(|node| cluster.restart(*node));
    wait_until_replicated(&cluster.aws(0), "v1");

    // The link's count cannot show this: a node may also download what a slow neighbour is getting.
    for (node, lacking) in remote_side.iter().zip(lacking) {
        let labels = ["class=\"bulk\"", "direction=\"in\""];
        let received = cluster.node(*node).metrics().sum("flotilla_peer_bytes_total", &labels).unwrap_or(0.0) as u64;
        // Each interruption costs the piece that was arriving.
        let expected = lacking..lacking + layer.len() / 6;
        assert!(expected.contains(&received), "a copy must resume, but node {node} got {received} B for {lacking}");
    }

    wait_until_known_everywhere(&cluster, "v1");
    home_side.into_iter().for_each(|node| cluster.kill(node));
    assert!(
        remote_side.iter().all(|node| stored_bytes(&cluster, *node, layer) == layer.len()),
        "a COMPLETE replication must be on the remote nodes' disks"
    );
    remote_side.into_iter().for_each(|node| assert_served(&cluster.client(node), OWN, "v1", &image));
}

#[test]
fn an_image_is_complete_only_while_its_destination_has_it() {
    let builder = Builder::new(crate::FLOTILLA, 2).regions(&[HOME, REMOTE]);
    let mut cluster = builder.config("[raft]\nlost_after_seconds = 10").start();
    enable_create_on_push(&cluster);
    replicate_all(&cluster);
    push::image(&push::root(&cluster, 0), OWN, "v1", &Image::oci(870, &[1000]));
    wait_until_replicated(&cluster.aws(1), "v1");

    (0..2).for_each(|node| cluster.kill(node));
    std::fs::remove_dir_all(cluster.node(1).folder().join("blobs")).unwrap();
    cluster.restart(1);
    wait_for_status(&cluster.aws(1), "v1", "IN_PROGRESS");
    cluster.restart(0);
    wait_until_replicated(&cluster.aws(0), "v1");

    cluster.kill(1);
    wait_for_status(&cluster.aws(0), "v1", "FAILED");
}

/// With three regions, any two have a majority, so losing one needs no promotion.
#[test]
fn two_of_three_regions_continue_without_promotion() {
    let builder = Builder::new(crate::FLOTILLA, 6).regions(&[HOME, REMOTE, "ap-south-1"]);
    let mut cluster = builder.config("[raft]\nprofile = \"wan\"").shaped(860).start();
    enable_create_on_push(&cluster);
    replicate_all(&cluster);
    cluster.link_regions(Link::delayed(ONE_WAY_DELAY));
    let [early, late] = [860, 861].map(|seed| Image::oci(seed, &[MIB]));
    push::image(&push::root(&cluster, 0), OWN, "early", &early);
    wait_until_replicated(&cluster.aws(0), "early");
    wait_until_known_everywhere(&cluster, "early");

    let lost = cluster.in_region(HOME);
    lost.iter().for_each(|node| cluster.kill(*node));
    let remote_side = cluster.in_region(REMOTE);
    remote_side.iter().for_each(|node| pull(&cluster.client(*node), OWN, "early", &early));
    push::image(&push::root(&cluster, remote_side[0]), OWN, "late", &late);
    for node in (0..cluster.len()).filter(|node| !lost.contains(node)) {
        assert_served(&cluster.client(node), OWN, "early", &early);
        assert_served(&cluster.client(node), OWN, "late", &late);
    }
}

/// During the one-way cut, the remote region hears no leader but can still reach the home region. If a remote node
/// started an election, it would depose the healthy leader.
#[test]
fn six_nodes_tolerate_a_lossy_link_and_a_one_way_cut() {
    let cluster = two_shaped_regions(Builder::new(crate::FLOTILLA, 6), 830).start();
    enable_create_on_push(&cluster);
    replicate_all(&cluster);
    wait_until_home_has_most_votes(&cluster);
    cluster.link_regions(Link::delayed(ONE_WAY_DELAY).bits_per_second(200_000_000).loss(0.02));
    let (home_side, remote_side) = (cluster.in_region(HOME), cluster.in_region(REMOTE));
    let routes: Vec<_> = home_side.iter().flat_map(|from| remote_side.iter().map(move |to| (*from, *to))).collect();

    let [early, late] = [830, 831].map(|seed| Image::oci(seed, &[2 * MIB, 1000]));
    let (home, root) = (push::root(&cluster, home_side[0]), cluster.aws(home_side[0]));
    push::image(&home, OWN, "early", &early);
    wait_until_replicated(&root, "early");
    wait_until_known_everywhere(&cluster, "early");

    routes.iter().for_each(|(from, to)| cluster.shaper().cut_one_way(*from, *to));
    let all_serve_early =
        || (0..cluster.len()).for_each(|node| assert_served(&cluster.client(node), OWN, "early", &early));
    // Check both before and after the failure detector notices the cut.
    all_serve_early();
    wait_until_remote_is_suspect(&cluster);
    all_serve_early();
    push::image(&home, OWN, "late", &late);
    assert_served(&cluster.client(home_side[1]), OWN, "late", &late);
    let replication = root.ecr("DescribeImageReplicationStatus", &image_of("late"));
    assert_eq!(
        replication["replicationStatuses"][0]["status"], "IN_PROGRESS",
        "replication must not complete across a cut link: {replication}"
    );

    cluster.shaper().heal();
    wait_until_replicated(&root, "late");
    wait_until_known_everywhere(&cluster, "late");
    let lost: u64 = routes.iter().map(|(from, to)| cluster.shaper().counts(*from, *to).lost).sum();
    assert!(lost > 0, "the lossy link must lose some datagrams");

    cluster.shaper().partition(&remote_side);
    for node in remote_side {
        assert_served(&cluster.client(node), OWN, "early", &early);
        assert_served(&cluster.client(node), OWN, "late", &late);
    }
}

/// This link carries about 40 KiB per heartbeat interval, while one Raft append can be 128 KiB. The remote region must
/// still keep up (invariant 17).
#[test]
fn a_region_keeps_up_over_a_slow_lossy_link_with_high_latency() {
    let cluster = two_shaped_regions(Builder::new(crate::FLOTILLA, 3), 840).peer("mtu = 1452").start();
    enable_create_on_push(&cluster);
    replicate_all(&cluster);
    wait_until_home_has_most_votes(&cluster);
    cluster.link_regions(Link::delayed(Duration::from_millis(150)).bits_per_second(10_000_000).loss(0.02));

    let image = Image::oci(840, &[MIB / 4]).padded(768 << 10);
    push::image(&push::root(&cluster, 0), OWN, "v1", &image);
    wait_until_known_everywhere(&cluster, "v1");
    wait_until_replicated(&cluster.aws(0), "v1");

    let remote_side = cluster.in_region(REMOTE);
    cluster.shaper().partition(&remote_side);
    assert_served(&cluster.client(remote_side[0]), OWN, "v1", &image);
}

/// Uses a real kernel link between network namespaces, whose queue drops packets when it is full.
#[test]
fn a_saturated_link_does_not_delay_pulls_in_the_home_region() {
    let wire = required(Wire::open(), "the right to make network namespaces (root, with iproute2)");
    let Some(wire) = wire else { return };
    let cluster = two_regions(Builder::new(crate::FLOTILLA, 3)).over(&wire).start();
    enable_create_on_push(&cluster);
    replicate_all(&cluster);
    // At this rate, replicating the layer would take about 90 seconds.
    wire.set_rate(4_000_000);
    let image = Image::oci(820, &[48 * MIB]);
    let layer = &image.layers()[0];
    let home = cluster.in_region(HOME).into_iter().map(|node| push::root(&cluster, node)).collect::<Vec<_>>();
    let before = wire.queue_stats();
    push::image(&home[0], OWN, "v1", &image);
    wait_for("the link to be full", WAIT_TIMEOUT, || wire.queue_stats().dropped > before.dropped);

    // Four pulls in the home region must finish before the layer has crossed the link once.
    for client in home.iter().chain(&home) {
        assert_complete(&client.fetch(&blob_path(OWN, layer), &[]), layer);
    }
    let meanwhile = wire.queue_stats().bytes - before.bytes;
    assert!(meanwhile < layer.len(), "pulls at home waited for the link, which carried {meanwhile} B");

    wire.set_rate(200_000_000);
    wait_until_replicated(&cluster.aws(0), "v1");
    let crossed = wire.queue_stats().bytes - before.bytes;
    assert!((layer.len()..2 * layer.len()).contains(&crossed), "only dropped packets may be sent again: {crossed} B");
}
