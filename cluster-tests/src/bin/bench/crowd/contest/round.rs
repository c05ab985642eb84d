//! One round of a contest: fresh content and a schedule for each link, which are the same for all contestants.

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::mpsc,
    thread::{self, sleep},
    time::Instant,
};

use cluster_tests::{Image, Rng, cluster::WAIT_TIMEOUT, wait_for};

use super::{Contestant, Scene, links::Schedule, swarm::Swarm};
use crate::{
    crowd::{
        client::Pull,
        fleet::{BUILT_IN, Fleet},
        scenario::{SETTLE, Scenario, publish},
    },
    machine::{CpuTicks, cpu_seconds, sync_disks, warm_free_memory},
    table::median,
};

/// The sizes of the image's layers, in percent of the whole image.
const LAYER_PERCENTS: [u64; 8] = [30, 2, 16, 1, 40, 6, 4, 1];

pub struct Round<'a> {
    fleet: &'a Fleet,
    seed: u64,
    pull: Pull,
    schedules: BTreeMap<usize, Schedule>,
}

/// The results of one contestant. A machine's time is a multiple of what its own link needs.
pub struct Figures {
    pub median: f64,
    pub slowest: f64,
    /// The traffic that left the nodes' machines, as a multiple of the content.
    pub from_nodes: f64,
    pub cpu_seconds_per_gib: f64,
    /// The use of all cores by all processes.
    pub busy_percent: f64,
}

impl Figures {
    pub fn medians(rounds: &[Self]) -> Self {
        let of = |figure: fn(&Self) -> f64| median(&rounds.iter().map(figure).collect::<Vec<_>>());
        Self {
            median: of(|round| round.median),
            slowest: of(|round| round.slowest),
            from_nodes: of(|round| round.from_nodes),
            cpu_seconds_per_gib: of(|round| round.cpu_seconds_per_gib),
            busy_percent: of(|round| round.busy_percent),
        }
    }
}

impl<'a> Round<'a> {
    /// Stores the content on every node, and draws the schedules.
    pub fn prepare(fleet: &'a Fleet, scene: Scene, seed: u64) -> io::Result<Self> {
        let pull = if scene.is_image { publish_image(fleet, seed) } else { publish(fleet, Scenario::Cold, seed).0 };
        let stored = |node| fleet.metric(node, "flotilla_storage_bytes", &["class=\"sealed\""]);
        let before: Vec<_> = fleet.nodes().map(stored).collect();
        for node in fleet.nodes() {
            pull.run(&fleet.client(node))?;
        }
        let has_content = |node| stored(node) - before[node] >= pull.bytes() as f64;
        wait_for("every node to store the content", WAIT_TIMEOUT, || fleet.nodes().all(has_content));
        sleep(SETTLE);
        let mut rng = Rng::new(seed);
        let schedule = |machine| (machine, scene.links.schedule(machine, fleet.crowd.bits_per_second, &mut rng));
        Ok(Self { fleet, seed, pull, schedules: fleet.agents().map(schedule).collect() })
    }

    pub fn run(&self, contestant: Contestant, python: &Path) -> io::Result<Figures> {
        let Self { fleet, pull, .. } = self;
        let clients: Vec<_> = fleet.machines().map(|machine| fleet.client(machine)).collect();
        match contestant {
            Contestant::Agents => {
                let pids: Vec<_> = fleet.agents().map(|machine| fleet.process(machine).pid()).collect();
                self.measure(&pids, |machine| pull.run(&clients[machine]).map(drop))
            }
            Contestant::Libtorrent => {
                let swarm = Swarm::start(python, fleet, &pull.content(), Rng::new(self.seed))?;
                let pids: Vec<_> = fleet.agents().map(|machine| swarm.pid(machine)).collect();
                self.measure(&pids, |machine| swarm.download(machine))
            }
            Contestant::NoAgents => {
                let nodes: Vec<_> = fleet.nodes().map(|node| fleet.process(node).endpoint()).collect();
                let network = &fleet.network;
                self.measure(&[], |machine| pull.run_with_curl(&network.end(machine), nodes[machine % nodes.len()]))
            }
        }
    }

    /// Measures the downloads on limited links, and the CPU time that the processes `pids` use meanwhile.
    fn measure(&self, pids: &[u32], download: impl Fn(usize) -> io::Result<()> + Sync) -> io::Result<Figures> {
        let (fleet, network) = (self.fleet, &self.fleet.network);
        let received = self.pull.bytes() * self.schedules.len() as u64;
        sync_disks();
        warm_free_memory(received);
        fleet.nodes().for_each(|node| network.set_rate(node, fleet.crowd.bits_per_second));
        self.schedules.iter().for_each(|(machine, schedule)| schedule.begin(network, *machine));
        let sent = || fleet.nodes().map(|node| network.sent(node).bytes).sum::<u64>();
        let used = || pids.iter().copied().map(cpu_seconds).sum::<f64>();
        let (sent_before, used_before, ticks) = (sent(), used(), CpuTicks::now());
        let times = self.time_downloads(&download)?;
        let figures = Figures {
            busy_percent: ticks.use_since().busy,
            cpu_seconds_per_gib: (used() - used_before) * f64::from(1 << 30) / received as f64,
            from_nodes: (sent() - sent_before) as f64 / self.pull.bytes() as f64,
            median: median(&times),
            slowest: times.into_iter().fold(0.0, f64::max),
        };
        fleet.free_links();
        Ok(figures)
    }

    /// Downloads on all machines at once, and returns their times. Every link follows its schedule until the last
    /// download ends, because a machine that has finished still serves the others.
    fn time_downloads(&self, download: &(impl Fn(usize) -> io::Result<()> + Sync)) -> io::Result<Vec<f64>> {
        let (network, began) = (&self.fleet.network, Instant::now());
        thread::scope(|scope| {
            let (mut downloads, mut stops) = (Vec::new(), Vec::new());
            for (&machine, schedule) in &self.schedules {
                let (stop, stopped) = mpsc::channel();
                stops.push(stop);
                scope.spawn(move || schedule.follow(network, machine, began, &stopped));
                let link = schedule.seconds_for(self.pull.bytes());
                downloads.push(scope.spawn(move || download(machine).map(|()| began.elapsed().as_secs_f64() / link)));
            }
            downloads.into_iter().map(|thread| thread.join().expect("a download does not panic")).collect()
        })
    }
}

fn publish_image(fleet: &Fleet, seed: u64) -> Pull {
    let name = format!("bench/app-{seed}");
    let image = Image::oci(seed, &LAYER_PERCENTS.map(|percent| percent * fleet.scale.blob_bytes / 100));
    fleet.upstream.put(&name, "v1", &image);
    Pull::of_image(&format!("{}/{name}", BUILT_IN.0), "v1", &image)
}
