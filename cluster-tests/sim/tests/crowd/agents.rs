//! Machines that pull through agents, from three nodes.

#![expect(clippy::print_stdout, reason = "prints the seed and the figures")]

use std::{sync::Arc, time::Duration};

use cluster_sim::{
    crowd::{
        Crowd,
        machines::{FIRST_MACHINE, MachineFault, Machines},
        zone_of,
    },
    regions::Layout,
};
use flotilla_base::{ByteLen, NodeId};
use flotilla_transfer::BlobRequest;
use tokio::{sync::oneshot, time::sleep};

use super::{Figures, LEN, RATE, REGION, finish, store_on_owners};

const MACHINES: u64 = 30;
const AT_ONCE: Duration = Duration::from_millis(1);

impl Figures {
    fn by_nodes_to_machines(&self) -> f64 {
        let is_to_machine = |(from, to): &(NodeId, NodeId)| from.0 < FIRST_MACHINE && to.0 >= FIRST_MACHINE;
        self.sent.iter().filter(|(pair, _)| is_to_machine(pair)).map(|(_, sent)| sent).sum()
    }

    fn between_machines_zones(&self) -> f64 {
        let crosses = |(from, to): &(NodeId, NodeId)| from.0 >= FIRST_MACHINE && zone_of(*from) != zone_of(*to);
        self.sent.iter().filter(|(pair, _)| crosses(pair)).map(|(_, sent)| sent).sum()
    }

    fn summary(&self) -> String {
        let (time, nodes, zones) = (self.time, self.by_nodes_to_machines(), self.between_machines_zones());
        format!("time {time:.2}, from nodes {nodes:.2}, between zones {zones:.2}, most sent {:.2}", self.most_sent)
    }

    #[track_caller]
    fn assert_shared_within(&self, time: f64, from_nodes: f64) {
        println!("{}", self.summary());
        assert!(self.time <= time && self.by_nodes_to_machines() <= from_nodes, "{}", self.summary());
    }
}

fn seed() -> u64 {
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    println!("SEED={seed}");
    seed
}

async fn start(machines: u64) -> (Arc<Machines>, BlobRequest) {
    let crowd = Crowd::start(Layout { regions: &[REGION], nodes: 3 }, RATE, LEN).await;
    let blob = crowd.add_blob(LEN, "hub");
    (Machines::start(crowd, machines, RATE, seed()).await, blob)
}

/// Starts a pull on each of `ids`, `apart` after the one before.
fn pull_on(
    all: &Arc<Machines>,
    ids: &[NodeId],
    layers: &[BlobRequest],
    apart: Duration,
) -> Vec<oneshot::Receiver<Duration>> {
    (0..).zip(ids).map(|(nth, id)| all.pull(*id, layers, apart * nth)).collect()
}

async fn roll_out(all: &Arc<Machines>, ids: &[NodeId], blob: &BlobRequest, apart: Duration) -> Figures {
    finish(&all.crowd, pull_on(all, ids, std::slice::from_ref(blob), apart), LEN, RATE).await
}

/// Starts a pull on every machine, and returns those on the machines other than `faulty`.
fn pull_on_all(all: &Arc<Machines>, blob: &BlobRequest, faulty: &[NodeId]) -> Vec<oneshot::Receiver<Duration>> {
    let pulls = all.ids().into_iter().zip(pull_on(all, &all.ids(), std::slice::from_ref(blob), AT_ONCE));
    pulls.filter(|(id, _)| !faulty.contains(id)).map(|(_, pull)| pull).collect()
}

#[tokio::test(start_paused = true)]
async fn a_cold_blob_leaves_the_nodes_once_and_enters_each_zone_once() {
    for apart in [AT_ONCE, Duration::from_millis(100)] {
        let (all, blob) = start(MACHINES).await;
        let figures = roll_out(&all, &all.ids(), &blob, apart).await;
        figures.assert_shared_within(1.5, 1.3);
        assert!(figures.between_machines_zones() < 2.5 && figures.upstream <= 1.01, "{}", figures.summary());
    }
}

#[tokio::test(start_paused = true)]
async fn a_stored_blob_leaves_the_nodes_once_and_a_late_machine_gets_it_in_its_zone() {
    let (all, blob) = start(MACHINES).await;
    store_on_owners(&all.crowd, &blob).await;
    let ids = all.ids();
    let (first, late) = ids.split_at(ids.len() - 3);
    roll_out(&all, first, &blob, AT_ONCE).await.assert_shared_within(1.35, 1.3);
    sleep(Duration::from_secs(900)).await;
    let figures = roll_out(&all, late, &blob, AT_ONCE).await;
    figures.assert_shared_within(1.05, 0.01);
    assert!(figures.between_machines_zones() < 0.03, "only notes may cross");
}

#[tokio::test(start_paused = true)]
async fn an_image_reaches_machines_that_arrive_one_after_another() {
    let (kib, rate) = ([7_168, 36, 12_288, 512, 40, 4_096, 2_048, 64, 5_120, 1_024, 300, 128], 1_250_000);
    let crowd = Crowd::start(Layout { regions: &[REGION], nodes: 3 }, rate, 12 << 20).await;
    let all = Machines::start(crowd, MACHINES, rate, seed()).await;
    let layers = kib.map(|kib| all.crowd.add_blob(kib << 10, "hub"));
    all.crowd.prefetch(NodeId(1), &layers);
    let pulls = pull_on(&all, &all.ids(), &layers, Duration::from_secs(5) / MACHINES as u32);
    finish(&all.crowd, pulls, kib.iter().sum::<usize>() << 10, rate).await.assert_shared_within(1.5, 3.0);
}

#[tokio::test(start_paused = true)]
async fn dead_slow_and_lying_machines_delay_the_others_only_briefly() {
    let (all, blob) = start(MACHINES).await;
    let ids = all.ids();
    // The first two import for the first zone.
    let (dead, slow, liar) = ([ids[0], ids[3], ids[13]], ids[7], ids[17]);
    all.crowd.bandwidth.set_rate(slow, RATE / 10);
    all.set_fault(liar, MachineFault::Lies);
    let pulls = pull_on_all(&all, &blob, &[&dead[..], &[slow]].concat());
    sleep(Duration::from_secs(9)).await;
    dead.iter().for_each(|machine| all.set_fault(*machine, MachineFault::Dead));
    finish(&all.crowd, pulls, LEN, RATE).await.assert_shared_within(2.0, 3.0);
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_lied_or_stalled_is_not_asked_for_the_next_blob() {
    for fault in [MachineFault::Lies, MachineFault::Stalls] {
        let (all, blob) = start(MACHINES).await;
        let faulty = all.ids()[10];
        all.set_fault(faulty, fault);
        roll_out(&all, &all.ids(), &blob, AT_ONCE).await.assert_shared_within(2.0, 1.5);
        let next = all.crowd.add_blob(LEN - 1, "hub");
        let figures = roll_out(&all, &all.ids(), &next, AT_ONCE).await;
        // The avoided machine takes without giving, so its zone has a tenth less to send with.
        figures.assert_shared_within(1.65, 1.3);
        assert!(figures.sent.iter().all(|((from, _), sent)| *from != faulty || *sent < 0.01), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_hears_nobody_for_a_while_blames_no_partner() {
    for seconds in [7, 13, 25] {
        let (all, blob) = start(4).await;
        store_on_owners(&all.crowd, &blob).await;
        roll_out(&all, &all.ids()[..3], &blob, AT_ONCE).await;
        let pull = all.pull(all.ids()[3], &[blob], Duration::ZERO);
        sleep(Duration::from_secs(2)).await;
        all.jam(all.ids()[3], RATE * seconds);
        finish(&all.crowd, vec![pull], LEN, RATE).await;
        assert_eq!(all.blamed_as_slow(), 0, "after {seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn no_machine_is_blamed_for_its_upload_limit() {
    let crowd = Crowd::start(Layout { regions: &[REGION], nodes: 3 }, RATE, LEN).await;
    let blob = crowd.add_blob(LEN, "hub");
    let all = Machines::start_limited(crowd, 6, RATE, Some(ByteLen::kib(8)), seed()).await;
    roll_out(&all, &all.ids()[..1], &blob, AT_ONCE).await;
    roll_out(&all, &all.ids()[1..], &blob, AT_ONCE).await;
    assert_eq!(all.blamed_as_slow(), 0);
}

#[tokio::test(start_paused = true)]
async fn machines_that_cannot_reach_each_other_get_the_blob_from_the_nodes_at_once() {
    let (all, blob) = start(2).await;
    let ids = all.ids();
    ids.iter().for_each(|machine| all.set_fault(*machine, MachineFault::CutOff));
    // The first pull waits a quarter of a second for a connection, and later ones do not.
    for (blob, delay) in [(blob, 0.35), (all.crowd.add_blob(LEN - 1, "hub"), 0.1)] {
        for node in (1..=3).map(NodeId) {
            all.crowd.pull(node, std::slice::from_ref(&blob), Duration::ZERO).await.unwrap();
        }
        roll_out(&all, &ids[..1], &blob, AT_ONCE).await;
        let figures = roll_out(&all, &ids[1..], &blob, AT_ONCE).await;
        figures.assert_shared_within(1.0 + delay * RATE as f64 / LEN as f64, 1.01);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_machines_do_not_hold_up_the_others() {
    let (all, blob) = start(MACHINES).await;
    let slow = Vec::from_iter(all.ids().into_iter().step_by(4));
    slow.iter().for_each(|machine| all.crowd.bandwidth.set_rate(*machine, RATE / 2));
    finish(&all.crowd, pull_on_all(&all, &blob, &slow), LEN, RATE).await.assert_shared_within(1.6, 1.5);
}

#[tokio::test(start_paused = true)]
async fn a_slow_holder_is_little_worse_than_none() {
    for slowdown in [2, 10, 100] {
        let (all, blob) = start(4).await;
        let (holder, late) = (all.ids()[0], all.ids()[3]);
        store_on_owners(&all.crowd, &blob).await;
        roll_out(&all, &[holder], &blob, AT_ONCE).await;
        sleep(Duration::from_secs(60)).await;
        all.crowd.bandwidth.set_rate(holder, RATE / slowdown);
        roll_out(&all, &[late], &blob, AT_ONCE).await.assert_shared_within(1.4, 1.1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_rollout_outlives_its_tracker() {
    let (all, blob) = start(MACHINES).await;
    store_on_owners(&all.crowd, &blob).await;
    let pulls = pull_on_all(&all, &blob, &[]);
    sleep(Duration::from_secs(8)).await;
    all.crowd.kill(all.crowd.owners(REGION, &blob)[0]);
    finish(&all.crowd, pulls, LEN, RATE).await.assert_shared_within(2.5, 1.5);
}

/// Prints the figures in `docs/performance.md`. `CROWD` is a list of cases, each written as `AGENTSxMIB`.
#[tokio::test(start_paused = true)]
#[ignore = "takes minutes"]
async fn curve() {
    const GBIT: u64 = 125_000_000;
    // A prime, so that no misplaced piece or unit looks right.
    const PERIOD: usize = 65_521;
    for case in std::env::var("CROWD").unwrap_or_else(|_| "1000x256".to_owned()).split_whitespace() {
        let (agents, mib) = case.split_once('x').expect("AGENTSxMIB");
        let len = mib.parse::<usize>().unwrap() << 20;
        let crowd = Crowd::start_with_period(Layout { regions: &[REGION], nodes: 3 }, GBIT, len, PERIOD).await;
        let blob = [crowd.add_blob(len, "hub")];
        let all = Machines::start(crowd, agents.parse().unwrap(), GBIT, seed()).await;
        let figures = finish(&all.crowd, pull_on(&all, &all.ids(), &blob, Duration::ZERO), len, GBIT).await;
        println!("{agents} agents, {mib} MiB: {}", figures.summary());
        assert_eq!(figures.upstream, 1.0);
    }
}
