//! Two regions: what crosses the link between them, and what goes on in each when it is full or gone.

use std::time::Duration;

use cluster_tests::{Cluster, Image, Wire, aws::Aws, clients::wished, cluster::Builder, shaper::Link, wait_for};
use serde_json::{Value, json};

use crate::support::{
    cluster::{all_recorded, holders, in_front_of, sent_once, served, started},
    common::{APP, MIB, SOON, blob_path, manifest_path, pull, whole},
    push,
};

/// Where the cluster is at home.
const HERE: &str = "us-east-1";
const THERE: &str = "eu-west-1";
/// There and back it is twice as long.
const ONE_WAY: Duration = Duration::from_millis(40);

const OWN: &str = "own/app";

/// Of nodes that are there in turn.
fn two_regions(builder: Builder) -> Builder {
    builder.regions(&[HERE, THERE]).config("[raft]\nprofile = \"wan\"")
}

fn in_two_regions(builder: Builder, seed: u64) -> Builder {
    two_regions(builder).shaped(seed)
}

/// What a region needs to go on without the other.
fn wait_until_home_has_most_votes(cluster: &Cluster) {
    wait_for("the home region to have most votes", SOON, || {
        let nodes = cluster.nodes_seen_by(0).unwrap_or_default();
        let has_vote = |node: &&Value| node["role"] == "LEADER" || node["role"] == "VOTER";
        let votes: Vec<_> = nodes.iter().filter(has_vote).collect();
        votes.iter().filter(|node| node["region"] == HERE).count() * 2 > votes.len()
    });
}

/// Three pings of each of its nodes went unanswered.
fn wait_until_missed(cluster: &Cluster) {
    wait_for("the other region to be missed", SOON, || {
        let nodes = cluster.nodes_seen_by(0).unwrap_or_default();
        let missed = nodes.iter().filter(|node| node["region"] == THERE && node["suspect"] == true);
        missed.count() == cluster.in_region(THERE).len()
    });
}

fn let_all_push(cluster: &Cluster) {
    let template = json!({"prefix": "ROOT", "appliedFor": ["CREATE_ON_PUSH"]});
    cluster.aws(0).ecr("CreateRepositoryCreationTemplate", &template);
}

/// What is pushed from now on is to be in the other region, too.
fn replicate_all(cluster: &Cluster) {
    let destination = json!({"region": THERE, "registryId": "000000000000"});
    let rules = json!({"replicationConfiguration": {"rules": [{"destinations": [destination]}]}});
    cluster.aws(0).ecr("PutReplicationConfiguration", &rules);
}

fn image_of(tag: &str) -> Value {
    json!({"repositoryName": OWN, "imageId": {"imageTag": tag}})
}

fn wait_until_replicated(root: &Aws, tag: &str) {
    wait_for("the image to be replicated", 2 * SOON, || {
        let told = root.try_ecr("DescribeImageReplicationStatus", &image_of(tag)).unwrap_or_default();
        told["replicationStatuses"][0]["status"] == "COMPLETE"
    });
}

/// From then on no node has to ask another what the tag names.
fn wait_until_known_everywhere(cluster: &Cluster, tag: &str) {
    for node in 0..cluster.len() {
        let (client, path) = (cluster.client(node), manifest_path(OWN, tag));
        wait_for("every node to know the image", SOON, || {
            client.try_request("GET", &path, &[], b"").is_ok_and(|answer| answer.status == 200)
        });
    }
}

/// One cluster for both: to start one takes longer than either.
#[test]
fn a_cold_pull_crosses_once_and_each_region_serves_alone() {
    let image = Image::oci(800, &[256 * MIB]);
    let (mut hub, cluster) = started(&image, |hub| in_two_regions(in_front_of(hub, 4), 800));
    cluster.link_regions(Link::delayed(ONE_WAY));
    let layer = &image.layers()[0];
    let before = cluster.crossed_bytes();
    std::thread::scope(|scope| {
        let fetches: Vec<_> = (0..40)
            .map(|number| {
                let client = cluster.client(number % 4);
                scope.spawn(move || client.fetch(&blob_path(APP, layer), &[]))
            })
            .collect();
        fetches.into_iter().for_each(|fetch| whole(&fetch.join().expect("a client"), layer));
    });
    let crossed = cluster.crossed_bytes() - before;
    sent_once(&hub, &cluster, layer);
    assert!(crossed >= layer.len(), "clients of both regions have it: {crossed} B");
    // Who has no time to answer for half a second is left, and what he was to give comes over the link once more.
    let left = cluster.sum("flotilla_fill_lost_peers_total", &[]) as u64;
    assert!(
        crossed < (2 + left) * layer.len(),
        "one copy for both nodes of the other region: {crossed} B, {left} left"
    );

    (0..4).for_each(|node| pull(&cluster.client(node), APP, "latest", &image));
    all_recorded(&cluster);
    hub.off();
    each_region_serves_alone(&cluster, &image);
}

fn each_region_serves_alone(cluster: &Cluster, image: &Image) {
    let_all_push(cluster);
    let [here, there, _] = push::nodes(cluster);
    let [first, second, third] = [801, 802, 803].map(Image::artifact);
    push::image(&here, OWN, "v1", &first);
    wait_until_home_has_most_votes(cluster);

    cluster.shaper().partition(&cluster.in_region(THERE));
    (0..4).for_each(|node| pull(&cluster.client(node), APP, "latest", image));
    // Under a tag of its own: nobody knows what becomes of a change that was refused so.
    let refused = push::manifest(&there, OWN, "refused", &second);
    assert_eq!(refused.status, 503, "one vote of three: {}", refused.text());
    // It may have been the other region's node that led.
    wait_for("a push at home", SOON, || push::manifest(&here, OWN, "v2", &third).status == 201);

    cluster.shaper().heal();
    cluster.wait_until_whole();
    wait_for("a push in the other region", SOON, || push::manifest(&there, OWN, "v3", &second).status == 201);
    for node in [&here, &there] {
        for (tag, image) in [("v2", &third), ("v3", &second)] {
            wait_for("both regions to show the same", SOON, || {
                let answer = node.get(&manifest_path(OWN, tag));
                answer.status == 200 && answer.body == image.manifest.bytes()
            });
        }
    }
}

/// The link is cut while the copy is under way, which goes on by itself afterwards.
#[test]
fn what_was_replicated_outlives_the_region_that_it_was_pushed_to() {
    let mut cluster = in_two_regions(Builder::new(crate::FLOTILLA, 4), 810).start();
    let_all_push(&cluster);
    replicate_all(&cluster);
    cluster.link_regions(Link::delayed(ONE_WAY).bits_per_second(80_000_000));

    let image = Image::oci(810, &[24 * MIB, 1000]);
    let [here, ..] = push::nodes(&cluster);
    let before = cluster.crossed_bytes();
    push::image(&here, OWN, "v1", &image);
    wait_for("a third of it to have crossed", SOON, || cluster.crossed_bytes() - before > 8 * MIB);
    cluster.shaper().partition(&cluster.in_region(THERE));
    wait_until_missed(&cluster);
    cluster.shaper().heal();
    wait_until_replicated(&cluster.aws(0), "v1");

    cluster.in_region(HERE).into_iter().for_each(|node| cluster.kill(node));
    for node in cluster.in_region(THERE) {
        served(&cluster.client(node), OWN, "v1", &image);
    }
}

/// Whoever sends and whoever receives: first the nodes of one region die and come back, then those of the other (17).
#[test]
fn a_copy_goes_on_where_it_was_when_its_nodes_were_killed() {
    let mut cluster = in_two_regions(Builder::new(crate::FLOTILLA, 4), 850).start();
    let_all_push(&cluster);
    replicate_all(&cluster);
    cluster.link_regions(Link::delayed(ONE_WAY).bits_per_second(40_000_000));

    let image = Image::oci(850, &[48 * MIB]);
    let len = image.layers()[0].len();
    let before = cluster.crossed_bytes();
    push::image(&push::root(&cluster, 0), OWN, "v1", &image);
    for (region, thirds) in [(THERE, 1), (HERE, 2)] {
        wait_for("another third to have crossed", SOON, || cluster.crossed_bytes() - before > thirds * len / 3);
        let nodes = cluster.in_region(region);
        nodes.iter().for_each(|node| cluster.kill(*node));
        nodes.iter().for_each(|node| cluster.restart(*node));
    }
    wait_until_replicated(&cluster.aws(0), "v1");
    let crossed = cluster.crossed_bytes() - before;
    assert!(crossed < len + len / 3, "a copy began anew: {crossed} B crossed for {len}");

    wait_until_known_everywhere(&cluster, "v1");
    cluster.in_region(HERE).into_iter().for_each(|node| cluster.kill(node));
    let there = cluster.in_region(THERE);
    assert!(there.iter().all(|node| holders(&cluster, &image.layers()[0]).contains(node)), "COMPLETE is on disk");
    there.into_iter().for_each(|node| served(&cluster.client(node), OWN, "v1", &image));
}

/// Nobody has to be promoted: any two of them have a majority.
#[test]
fn of_three_regions_two_go_on_by_themselves() {
    let builder = Builder::new(crate::FLOTILLA, 6).regions(&[HERE, THERE, "ap-south-1"]);
    let mut cluster = builder.config("[raft]\nprofile = \"wan\"").shaped(860).start();
    let_all_push(&cluster);
    replicate_all(&cluster);
    cluster.link_regions(Link::delayed(ONE_WAY));
    let [early, late] = [860, 861].map(|seed| Image::oci(seed, &[MIB]));
    push::image(&push::root(&cluster, 0), OWN, "early", &early);
    wait_until_replicated(&cluster.aws(0), "early");
    wait_until_known_everywhere(&cluster, "early");

    let lost = cluster.in_region(HERE);
    lost.iter().for_each(|node| cluster.kill(*node));
    let there = cluster.in_region(THERE);
    there.iter().for_each(|node| pull(&cluster.client(*node), OWN, "early", &early));
    push::image(&push::root(&cluster, there[0]), OWN, "late", &late);
    for node in (0..cluster.len()).filter(|node| !lost.contains(node)) {
        served(&cluster.client(node), OWN, "early", &early);
        served(&cluster.client(node), OWN, "late", &late);
    }
}

/// The other region hears no leader then, and home hears the other region: whoever stood for election there would depose
/// the leader that home has.
#[test]
fn six_nodes_bear_a_link_that_loses_and_is_cut_one_way() {
    let cluster = in_two_regions(Builder::new(crate::FLOTILLA, 6), 830).start();
    let_all_push(&cluster);
    replicate_all(&cluster);
    wait_until_home_has_most_votes(&cluster);
    cluster.link_regions(Link::delayed(ONE_WAY).bits_per_second(200_000_000).loss(0.02));
    let (here, there) = (cluster.in_region(HERE), cluster.in_region(THERE));
    let ways: Vec<_> = here.iter().flat_map(|from| there.iter().map(move |to| (*from, *to))).collect();

    let [early, late] = [830, 831].map(|seed| Image::oci(seed, &[2 * MIB, 1000]));
    let (home, root) = (push::root(&cluster, here[0]), cluster.aws(here[0]));
    push::image(&home, OWN, "early", &early);
    wait_until_replicated(&root, "early");
    wait_until_known_everywhere(&cluster, "early");

    ways.iter().for_each(|(from, to)| cluster.shaper().cut_one_way(*from, *to));
    let all_serve_early = || (0..cluster.len()).for_each(|node| served(&cluster.client(node), OWN, "early", &early));
    // Before anybody has noticed, and after.
    all_serve_early();
    wait_until_missed(&cluster);
    all_serve_early();
    push::image(&home, OWN, "late", &late);
    served(&cluster.client(here[1]), OWN, "late", &late);
    let told = root.ecr("DescribeImageReplicationStatus", &image_of("late"));
    assert_eq!(told["replicationStatuses"][0]["status"], "IN_PROGRESS", "none of it can have crossed: {told}");

    cluster.shaper().heal();
    wait_until_replicated(&root, "late");
    wait_until_known_everywhere(&cluster, "late");
    let lost: u64 = ways.iter().map(|(from, to)| cluster.shaper().counts(*from, *to).lost).sum();
    assert!(lost > 0, "the link was to lose some of what it carried");

    cluster.shaper().partition(&there);
    for node in there {
        served(&cluster.client(node), OWN, "early", &early);
        served(&cluster.client(node), OWN, "late", &late);
    }
}

/// Such a link carries some 40 KiB in a heartbeat, and an append has up to 128 (17).
#[test]
fn a_region_keeps_up_over_a_link_that_is_long_narrow_and_lossy() {
    let cluster = in_two_regions(Builder::new(crate::FLOTILLA, 3), 840).peer("mtu = 1452").start();
    let_all_push(&cluster);
    replicate_all(&cluster);
    wait_until_home_has_most_votes(&cluster);
    cluster.link_regions(Link::delayed(Duration::from_millis(150)).bits_per_second(10_000_000).loss(0.02));

    let image = Image::oci(840, &[MIB / 4]).padded(768 << 10);
    push::image(&push::root(&cluster, 0), OWN, "v1", &image);
    wait_until_known_everywhere(&cluster, "v1");
    wait_until_replicated(&cluster.aws(0), "v1");

    let there = cluster.in_region(THERE);
    cluster.shaper().partition(&there);
    served(&cluster.client(there[0]), OWN, "v1", &image);
}

/// Of a link through the kernel, whose queue drops what does not fit.
#[test]
fn a_link_that_is_full_holds_up_nobody_at_home() {
    let wire = wished(Wire::open(), "the right to make network namespaces (root, with iproute2)");
    let Some(wire) = wire else { return };
    let cluster = two_regions(Builder::new(crate::FLOTILLA, 3)).over(&wire).start();
    let_all_push(&cluster);
    replicate_all(&cluster);
    // A minute and a half for the layer.
    wire.set_rate(4_000_000);
    let image = Image::oci(820, &[48 * MIB]);
    let layer = &image.layers()[0];
    let home = cluster.in_region(HERE).into_iter().map(|node| push::root(&cluster, node)).collect::<Vec<_>>();
    let before = wire.carried();
    push::image(&home[0], OWN, "v1", &image);
    wait_for("the link to be full", SOON, || wire.carried().dropped > before.dropped);

    // It is pulled four times here before it can have come to the other region once.
    for client in home.iter().chain(&home) {
        whole(&client.fetch(&blob_path(OWN, layer), &[]), layer);
    }
    let meanwhile = wire.carried().bytes - before.bytes;
    assert!(meanwhile < layer.len(), "pulls at home waited for the link, which carried {meanwhile} B");

    wire.set_rate(200_000_000);
    wait_until_replicated(&cluster.aws(0), "v1");
    let crossed = wire.carried().bytes - before.bytes;
    assert!((layer.len()..2 * layer.len()).contains(&crossed), "what was dropped is sent again, no more: {crossed} B");
}
