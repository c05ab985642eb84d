//! Rollouts on links of limited rate. Time is simulated, so the durations do not depend on this machine.

mod agents;
mod mesh;

use std::{collections::BTreeMap, time::Duration};

use cluster_sim::{
    crowd::{Crowd, UNTRUSTED_RULE, UPSTREAM, zone_of},
    regions::Layout,
};
use flotilla_base::NodeId;
use flotilla_transfer::BlobRequest;
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

const REGION: &str = "local";
const LEN: usize = 8 << 20;
/// Bytes per second. One link needs 16 s for a blob.
const RATE: u64 = 512 << 10;
const NODES: u64 = 14;
const TWO_REGIONS: Layout = Layout { regions: &[REGION, "far"], nodes: 20 };
const THREE_REGIONS: Layout = Layout { regions: &[REGION, "far", "farther"], nodes: 24 };

/// The figures of one rollout, as multiples of what one download needs.
#[derive(Debug)]
struct Figures {
    time: f64,
    most_sent: f64,
    upstream: f64,
    /// The bytes that each sender sent to each receiver.
    sent: BTreeMap<(NodeId, NodeId), f64>,
}

impl Figures {
    fn crossing<T: PartialEq>(&self, place: impl Fn(NodeId) -> T) -> f64 {
        let crosses = |(from, to): &(NodeId, NodeId)| *from != UPSTREAM && place(*from) != place(*to);
        self.sent.iter().filter(|(pair, _)| crosses(pair)).map(|(_, sent)| sent).sum()
    }

    #[track_caller]
    fn assert_within(&self, time: f64) {
        assert!(self.time <= time && self.most_sent <= 2.2 && self.upstream <= 1.01, "{self:.2?}");
    }
}

async fn start(nodes: u64) -> (Crowd, BlobRequest) {
    let crowd = Crowd::start(Layout { regions: &[REGION], nodes }, RATE, LEN).await;
    let blob = crowd.add_blob(LEN, "hub");
    (crowd, blob)
}

fn non_owners(crowd: &Crowd, blob: &BlobRequest, nodes: u64) -> Vec<NodeId> {
    let owners = crowd.owners(REGION, blob);
    (1..=nodes).map(NodeId).filter(|node| !owners.contains(node)).collect()
}

/// Starts a pull on each node, `apart` after the one before.
fn pull_on(
    crowd: &Crowd,
    nodes: &[NodeId],
    layers: &[BlobRequest],
    apart: Duration,
) -> Vec<oneshot::Receiver<Duration>> {
    (0..).zip(nodes).map(|(nth, node)| crowd.pull(*node, layers, apart * nth)).collect()
}

async fn finish(crowd: &Crowd, pulls: Vec<oneshot::Receiver<Duration>>, len: usize, rate: u64) -> Figures {
    let mut slowest = Duration::ZERO;
    for pull in pulls {
        let took = timeout(Duration::from_secs(3_600), pull).await.expect("the pull ends");
        slowest = slowest.max(took.expect("the pull succeeds"));
    }
    let sent = crowd.bandwidth.take_counts().into_iter().map(|(pair, sent)| (pair, sent as f64 / len as f64));
    let sent: BTreeMap<_, _> = sent.collect();
    let mut by_sender = BTreeMap::<NodeId, f64>::new();
    sent.iter().for_each(|((from, _), sent)| *by_sender.entry(*from).or_default() += sent);
    let upstream = by_sender.remove(&UPSTREAM).unwrap_or_default();
    let time = slowest.as_secs_f64() * rate as f64 / len as f64;
    Figures { time, most_sent: by_sender.into_values().fold(0.0, f64::max), upstream, sent }
}

async fn roll_out(crowd: &Crowd, nodes: &[NodeId], blob: &BlobRequest, apart: Duration) -> Figures {
    finish(crowd, pull_on(crowd, nodes, std::slice::from_ref(blob), apart), LEN, RATE).await
}

async fn wait_for_owners(crowd: &Crowd, blob: &BlobRequest) {
    let stored = async {
        for owner in crowd.owners(REGION, blob) {
            while !crowd.has(owner, blob).await {
                sleep(Duration::from_millis(100)).await;
            }
        }
    };
    timeout(Duration::from_secs(3_600), stored).await.expect("both owners get the blob");
}

async fn store_on_owners(crowd: &Crowd, blob: &BlobRequest) {
    roll_out(crowd, &crowd.owners(REGION, blob)[..1], blob, Duration::ZERO).await;
    wait_for_owners(crowd, blob).await;
    crowd.bandwidth.take_counts();
}

#[tokio::test(start_paused = true)]
async fn a_cold_blob_reaches_all_nodes_in_one_download_and_enters_each_zone_once() {
    for rule in ["hub", UNTRUSTED_RULE] {
        let (crowd, _) = start(NODES).await;
        let blob = crowd.add_blob(LEN, rule);
        let nodes: Vec<NodeId> = (1..=NODES).map(NodeId).collect();
        let figures = roll_out(&crowd, &nodes, &blob, Duration::from_millis(10)).await;
        figures.assert_within(1.15);
        assert!(figures.crossing(zone_of) < 2.2, "{rule}: {figures:.2?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_blob_that_only_its_owners_have_reaches_all_nodes_in_about_one_download() {
    let (crowd, blob) = start(NODES).await;
    store_on_owners(&crowd, &blob).await;
    roll_out(&crowd, &non_owners(&crowd, &blob, NODES), &blob, Duration::ZERO).await.assert_within(1.3);
}

#[tokio::test(start_paused = true)]
async fn one_client_comes_before_the_replica_and_other_nodes_take_no_part() {
    let (crowd, blob) = start(5).await;
    let others = non_owners(&crowd, &blob, 5);
    let figures = roll_out(&crowd, &others[..1], &blob, Duration::ZERO).await;
    figures.assert_within(1.03);
    assert!(figures.sent.keys().all(|(_, to)| !others[1..].contains(to)), "{figures:.2?}");
    wait_for_owners(&crowd, &blob).await;
}

#[tokio::test(start_paused = true)]
async fn an_image_reaches_nodes_that_arrive_one_after_another() {
    let kib = [2_900, 40, 1_800, 1, 900, 700, 3, 600, 500, 400, 200, 100];
    let (crowd, _) = start(NODES).await;
    let layers = kib.map(|kib| crowd.add_blob(kib << 10, "hub"));
    let nodes: Vec<NodeId> = (1..=NODES).map(NodeId).collect();
    crowd.prefetch(nodes[0], &layers);
    let pulls = pull_on(&crowd, &nodes, &layers, Duration::from_millis(400));
    finish(&crowd, pulls, kib.iter().sum::<usize>() << 10, RATE).await.assert_within(1.5);
}

#[tokio::test(start_paused = true)]
async fn killed_parents_and_a_killed_source_are_replaced_at_the_same_offset() {
    let (crowd, blob) = start(NODES).await;
    let nodes = non_owners(&crowd, &blob, NODES);
    // Two nodes of one zone are neighbours in the chain.
    let mut victims: Vec<NodeId> = nodes.iter().copied().filter(|node| zone_of(*node) == 0).take(2).collect();
    let pulls = pull_on(&crowd, &nodes, std::slice::from_ref(&blob), Duration::from_millis(10));
    let pulls = nodes.iter().zip(pulls).filter(|(node, _)| !victims.contains(node)).map(|(_, pull)| pull).collect();
    victims.push(crowd.owners(REGION, &blob)[0]);
    sleep(Duration::from_secs(6)).await;
    victims.into_iter().for_each(|node| crowd.kill(node));
    let figures = finish(&crowd, pulls, LEN, RATE).await;
    assert!(figures.time <= 1.5 && figures.most_sent <= 2.2 && figures.upstream <= 1.05, "{figures:.2?}");
}

#[tokio::test(start_paused = true)]
async fn slow_nodes_at_the_front_of_the_chain_are_bypassed() {
    for slow_count in [1, 2] {
        let (crowd, blob) = start(NODES).await;
        let source = crowd.owners(REGION, &blob)[0];
        let mut nodes = non_owners(&crowd, &blob, NODES);
        nodes.sort_by_key(|node| zone_of(*node) != zone_of(source));
        nodes[..slow_count].iter().for_each(|node| crowd.bandwidth.set_rate(*node, RATE / 10));
        let mut pulls = pull_on(&crowd, &nodes, std::slice::from_ref(&blob), Duration::from_millis(10));
        finish(&crowd, pulls.split_off(slow_count), LEN, RATE).await.assert_within(1.5);
        let rest = finish(&crowd, pulls, LEN, RATE).await;
        assert!(rest.sent.keys().all(|(from, _)| *from != source), "the slow nodes have moved to the end: {rest:.2?}");
    }
}

/// The three nodes behind the slow one all notice it, but only one of them may take its place.
#[tokio::test(start_paused = true)]
async fn a_node_that_becomes_slow_in_mid_blob_is_bypassed_by_one_node() {
    for seconds in 3..6 {
        let (crowd, blob) = start(NODES).await;
        let source = crowd.owners(REGION, &blob)[0];
        let mut nodes = non_owners(&crowd, &blob, NODES);
        nodes.sort_by_key(|node| (zone_of(*node) != zone_of(source), zone_of(*node)));
        let mut pulls = pull_on(&crowd, &nodes, std::slice::from_ref(&blob), Duration::from_millis(10));
        sleep(Duration::from_secs(seconds)).await;
        crowd.bandwidth.set_rate(nodes[1], RATE / 10);
        pulls.remove(1);
        finish(&crowd, pulls, LEN, RATE).await.assert_within(1.5);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_owner_is_replaced_by_the_other_owner() {
    let (crowd, blob) = start(8).await;
    store_on_owners(&crowd, &blob).await;
    crowd.bandwidth.set_rate(crowd.owners(REGION, &blob)[0], RATE / 10);
    roll_out(&crowd, &non_owners(&crowd, &blob, 8), &blob, Duration::ZERO).await.assert_within(1.6);
}

#[tokio::test(start_paused = true)]
async fn a_blob_passes_through_all_regions_in_one_download_and_enters_each_once() {
    for (layout, rule) in [(TWO_REGIONS, "hub"), (TWO_REGIONS, UNTRUSTED_RULE), (THREE_REGIONS, "hub")] {
        let crowd = Crowd::start(layout, RATE, LEN).await;
        let blob = crowd.add_blob(LEN, rule);
        // The owners have no clients, so their copies are background work.
        let owners: Vec<NodeId> = layout.regions.iter().flat_map(|region| crowd.owners(region, &blob)).collect();
        let nodes: Vec<NodeId> = (1..=layout.nodes).map(NodeId).filter(|node| !owners.contains(node)).collect();
        let figures = roll_out(&crowd, &nodes, &blob, Duration::from_millis(10)).await;
        figures.assert_within(1.2);
        let links = (layout.regions.len() - 1) as f64;
        assert!(figures.crossing(|node| layout.region_of(node)) <= links * 1.02, "{rule}: {figures:.2?}");
    }
}

/// A rollout in two regions. The head of [`REGION`] holds the lease.
struct TwoRegions {
    crowd: Crowd,
    blob: [BlobRequest; 1],
    /// The nodes of [`REGION`] that do not own the blob.
    near: Vec<NodeId>,
    far_pulls: Vec<oneshot::Receiver<Duration>>,
}

impl TwoRegions {
    /// Starts pulls on the first `early` nodes of `near`, and on all nodes of the other region.
    async fn start(early: usize) -> Self {
        let crowd = Crowd::start(TWO_REGIONS, RATE, LEN).await;
        let blob = [crowd.add_blob(LEN, "hub")];
        let (near, far): (Vec<_>, Vec<_>) = non_owners(&crowd, &blob[0], TWO_REGIONS.nodes)
            .into_iter()
            .partition(|node| TWO_REGIONS.region_of(*node) == REGION);
        pull_on(&crowd, &near[..early], &blob, Duration::ZERO);
        sleep(Duration::from_millis(100)).await;
        let far_pulls = pull_on(&crowd, &far, &blob, Duration::ZERO);
        Self { crowd, blob, near, far_pulls }
    }

    async fn assert_far_region_within(self, time: f64) {
        let figures = finish(&self.crowd, self.far_pulls, LEN, RATE).await;
        let crossing = figures.crossing(|node| TWO_REGIONS.region_of(node));
        assert!(figures.time <= time && figures.upstream <= 1.05 && crossing <= 1.15, "{crossing:.2}, {figures:.2?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_node_does_not_hold_up_the_next_region() {
    for is_owner in [false, true] {
        let rollout = TwoRegions::start(4).await;
        let slow = if is_owner { rollout.crowd.owners(REGION, &rollout.blob[0])[1] } else { rollout.near[1] };
        rollout.crowd.bandwidth.set_rate(slow, RATE / 10);
        rollout.assert_far_region_within(1.6).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_region_outlives_its_parent_and_the_lease_holder() {
    for (owner, time) in [(1, 1.3), (0, 2.1)] {
        let rollout = TwoRegions::start(4).await;
        sleep(Duration::from_secs(6)).await;
        rollout.crowd.kill(rollout.crowd.owners(REGION, &rollout.blob[0])[owner]);
        rollout.assert_far_region_within(time).await;
    }
}

/// Each late node starts at the first byte, so a head that always moved behind it would hardly advance.
#[tokio::test(start_paused = true)]
async fn nodes_that_keep_arriving_do_not_starve_the_next_region() {
    let rollout = TwoRegions::start(1).await;
    pull_on(&rollout.crowd, &rollout.near[1..], &rollout.blob, Duration::from_secs(4));
    rollout.assert_far_region_within(1.9).await;
}

/// Prints the curve in `docs/performance.md`. `CROWD` is a list of cases, each written as `NODESxMIB`.
#[tokio::test(start_paused = true)]
#[ignore = "takes minutes"]
#[expect(clippy::print_stdout, reason = "prints the results")]
async fn curve() {
    const FORTY_MBIT: u64 = 5_000_000;
    let cases = std::env::var("CROWD").unwrap_or_else(|_| "16x32 64x32 256x32 1000x32 2000x32".to_owned());
    for case in cases.split_whitespace() {
        let (askers, mib) = case.split_once('x').expect("NODESxMIB");
        let (nodes, len) = (askers.parse::<u64>().unwrap() + 2, mib.parse::<usize>().unwrap() << 20);
        let crowd = Crowd::start(Layout { regions: &[REGION], nodes }, FORTY_MBIT, len).await;
        let blob = [crowd.add_blob(len, "hub")];
        let pulls = pull_on(&crowd, &non_owners(&crowd, &blob[0], nodes), &blob, Duration::ZERO);
        let Figures { time, most_sent, upstream, .. } = finish(&crowd, pulls, len, FORTY_MBIT).await;
        println!("{askers} nodes, {mib} MiB: time {time:.2}, most sent {most_sent:.2}, upstream {upstream:.2}");
        assert_eq!(upstream, 1.0);
        (1..=nodes).for_each(|node| crowd.kill(NodeId(node)));
    }
}
