//! Prepares and runs one crowd: the content, the machines that ask for it, and the faults.

use std::{
    io,
    thread::sleep,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use cluster_tests::{Content, Image, Rng, cluster::WAIT_TIMEOUT, wait_for};

use super::{
    client::Pull,
    fleet::{ADDED, BUILT_IN, Fleet},
    is_selected,
    report::{self, Counters},
};
use crate::{
    machine::{CpuTicks, CpuUse, sync_disks},
    table::Table,
};

/// The sizes of the image's layers, in 32,768ths of the whole image.
const LAYER_SHARES: [u64; 12] = [7_168, 4, 12_288, 512, 16, 4_096, 2_048, 64, 5_120, 1_024, 300, 128];
/// The pause between limiting the links and the first request. A blob's BLAKE3 root is also recorded in this time.
pub const SETTLE: Duration = Duration::from_secs(1);
/// The time by which a slow or lying machine asks before the others, so that they queue behind it.
const HEAD_START: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    Cold,
    OwnersOnly,
    AddedHost,
    Image,
    Regions,
    SlowAsker,
    SlowOwner,
    KillAskers,
    KillFetcher,
    AgentFaults,
}

impl Scenario {
    pub const fn title(self) -> &'static str {
        match self {
            Self::Cold => "cold blob",
            Self::OwnersOnly => "blob on its owners only",
            Self::AddedHost => "blob of an added host",
            Self::Image => "image of 12 layers, staggered",
            Self::Regions => "two regions",
            Self::SlowAsker => "slow first asker",
            Self::SlowOwner => "slow first owner",
            Self::KillAskers => "a tenth killed at random",
            Self::KillFetcher => "a tenth killed with the fetching node",
            Self::AgentFaults => "a tenth killed, one slow, one lying",
        }
    }
}

/// The content of one run, and the part that each machine plays in it.
pub struct Plan {
    pub scenario: Scenario,
    /// Determines the content and the random choices. The owners also depend on the nodes' random ids.
    pub seed: u64,
    pub pull: Pull,
    /// The blob's owners. Empty for an image, whose layers have different owners.
    pub owners: Vec<usize>,
    pub askers: Vec<usize>,
    /// The machine whose link has a tenth of the rate.
    pub slow: Option<usize>,
    /// The agent that sends wrong bytes.
    pub liar: Option<usize>,
    /// The machines that are killed in mid-blob.
    pub victims: Vec<usize>,
}

/// The results of one run.
pub struct Outcome {
    /// The seconds that each asker's pull took, without the slow, lying and killed machines.
    pub pulls: Vec<(usize, io::Result<f64>)>,
    /// The use of the machine's processor during the pulls.
    pub cpu: CpuUse,
    /// The counters' rise. It includes the copies that were completed after the last pull.
    pub counters: Counters,
    /// Whether all transfers ended after the pulls.
    pub is_quiet: bool,
}

/// Runs each scenario with `askers` pulling nodes, and adds a row for it.
pub fn measure(fleet: &mut Fleet, askers: usize, scenarios: &[Scenario], table: &mut Table) {
    let mut dead = Vec::new();
    for scenario in scenarios {
        let title = format!("{askers} asking, {}", scenario.title());
        if is_selected(&title) {
            fleet.revive(&dead);
            let plan = Plan::prepare(fleet, *scenario, askers);
            let outcome = plan.run(fleet);
            report::add(fleet, &title, &plan, &outcome, table);
            dead = plan.victims;
        }
    }
}

impl Plan {
    /// Publishes fresh content, and picks `count` askers among the agents, or among the nodes if there are no agents.
    pub fn prepare(fleet: &Fleet, scenario: Scenario, count: usize) -> Self {
        let seed = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
        let mut rng = Rng::new(seed);
        let (pull, owners) = publish(fleet, scenario, seed);
        let candidates = if fleet.agents().is_empty() { fleet.nodes() } else { fleet.agents() };
        let mut askers: Vec<_> = candidates.filter(|machine| !owners.contains(machine)).collect();
        askers.sort_by_cached_key(|_| rng.draw());
        askers.truncate(count);
        if matches!(scenario, Scenario::OwnersOnly | Scenario::SlowOwner) {
            fill_owners(fleet, &pull, &owners);
        }
        let tenth = ((count + 5) / 10).max(1);
        let slow = match scenario {
            Scenario::SlowAsker => {
                let leader = fleet.cluster.leader(0);
                askers.iter().copied().find(|node| *node != leader)
            }
            Scenario::SlowOwner => Some(owners[0]),
            Scenario::AgentFaults => Some(askers[tenth]),
            _ => None,
        };
        let liar = (scenario == Scenario::AgentFaults).then(|| askers[tenth + 1]);
        let victims = match scenario {
            Scenario::KillAskers | Scenario::AgentFaults => askers[..tenth].to_vec(),
            // The first owner is the node that fetches a cold blob from the upstream.
            Scenario::KillFetcher => [&owners[..1], &askers[..tenth - 1]].concat(),
            _ => Vec::new(),
        };
        Self { scenario, seed, pull, owners, askers, slow, liar, victims }
    }

    fn is_slow_or_lying(&self, machine: usize) -> bool {
        [self.slow, self.liar].contains(&Some(machine))
    }

    /// Returns how long after the start the asker at `position` begins to pull.
    fn delay(&self, fleet: &Fleet, position: usize) -> Duration {
        match self.scenario {
            Scenario::Image => fleet.scale.arrival.mul_f64(position as f64 / (self.askers.len() - 1).max(1) as f64),
            Scenario::SlowAsker | Scenario::AgentFaults if !self.is_slow_or_lying(self.askers[position]) => HEAD_START,
            _ => Duration::ZERO,
        }
    }

    pub fn run(&self, fleet: &mut Fleet) -> Outcome {
        let survivors: Vec<_> = fleet.machines().filter(|machine| !self.victims.contains(machine)).collect();
        sync_disks();
        fleet.limit_links(self.slow);
        let before = Counters::read(fleet, &survivors);
        let start = Instant::now() + SETTLE;
        let (pulls, cpu) = std::thread::scope(|scope| {
            let mut clients = Vec::new();
            for (position, machine) in self.askers.iter().copied().enumerate() {
                let (client, arrival) = (fleet.client(machine), start + self.delay(fleet, position));
                let thread = scope.spawn(move || {
                    sleep_until(arrival);
                    self.pull.run(&client)
                });
                if survivors.contains(&machine) && !self.is_slow_or_lying(machine) {
                    clients.push((machine, thread));
                }
            }
            sleep_until(start);
            let ticks = CpuTicks::now();
            if !self.victims.is_empty() {
                sleep(Duration::from_secs_f64(fleet.crowd.link_seconds(self.pull.bytes()) / 2.0));
                self.victims.iter().for_each(|machine| fleet.kill(*machine));
            }
            let pulls =
                clients.into_iter().map(|(machine, thread)| (machine, thread.join().expect("a pull does not panic")));
            let measured = (pulls.collect(), ticks.use_since());
            // The slow machine's pull and the owners' copies may still be running. They finish at full speed.
            fleet.free_links();
            measured
        });
        let is_quiet = fleet.wait_until_quiet();
        Outcome { pulls, cpu, counters: Counters::read(fleet, &survivors).since(&before), is_quiet }
    }
}

/// Puts fresh content on the upstream. Returns its pull, and its owners if it is a single blob.
pub fn publish(fleet: &Fleet, scenario: Scenario, seed: u64) -> (Pull, Vec<usize>) {
    let (prefix, _) = if scenario == Scenario::AddedHost { ADDED } else { BUILT_IN };
    let name = format!("bench/app-{seed}");
    let repository = format!("{prefix}/{name}");
    if scenario == Scenario::Image {
        let image = Image::oci(seed, &LAYER_SHARES.map(|share| share * fleet.scale.blob_bytes / 32_768));
        fleet.upstream.put(&name, "v1", &image);
        return (Pull::of_image(&repository, "v1", &image), Vec::new());
    }
    let blob = Content::seeded(seed, fleet.scale.blob_bytes);
    fleet.upstream.put_blob(&name, &blob);
    (Pull::of_blob(&repository, &blob), fleet.owners(&blob))
}

/// Pulls a blob through its first owner, and checks that exactly its owners have it afterwards.
fn fill_owners(fleet: &Fleet, pull: &Pull, owners: &[usize]) {
    let stored = |node| fleet.metric(node, "flotilla_storage_bytes", &["class=\"sealed\""]);
    let before: Vec<_> = fleet.nodes().map(stored).collect();
    let has_blob = |node: &usize| stored(*node) - before[*node] >= pull.bytes() as f64;
    pull.run(&fleet.cluster.client(owners[0])).expect("a pull through the first owner");
    wait_for("the owners to have the blob", WAIT_TIMEOUT, || owners.iter().all(has_blob));
    assert_eq!(fleet.nodes().filter(has_blob).count(), owners.len(), "only the owners have the blob");
}

fn sleep_until(instant: Instant) {
    sleep(instant.saturating_duration_since(Instant::now()));
}
