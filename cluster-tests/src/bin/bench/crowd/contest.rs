//! `bench crowd torrent` and `bench crowd curve`: agents and libtorrent take turns on the same links. All three servers
//! have the content, and there are no zones.

mod links;
mod round;
mod swarm;

use std::{io, path::Path};

use links::Links;
use round::{Figures, Round};

use super::{
    Crowd, Scale,
    chart::{self, Curve, Points},
    fleet::Fleet,
    is_selected, number_in, numbers_in,
    report::add_with_logs,
};
use crate::{
    Effort,
    table::{Row, Table},
};

const DEFAULT_MBIT: u64 = 20;
/// The most CPU time that an agent may use, as a multiple of a libtorrent peer's.
const MAX_CPU_RATIO: f64 = 2.0;
/// The curve's blob is this many times smaller, because a crowd without agents takes many times one link's time.
const CURVE_SHRINK: u64 = 4;

#[derive(Clone, Copy)]
struct Scene {
    title: &'static str,
    links: Links,
    is_image: bool,
}

const UNEVEN: Scene = Scene { title: "every fourth link at half the rate", links: Links::Uneven, is_image: false };
const SCENES: [Scene; 5] = [
    Scene { title: "equal links", links: Links::Equal, is_image: false },
    UNEVEN,
    Scene { title: "every fourth sends at 0.4 of the rate", links: Links::SlowSenders, is_image: false },
    Scene { title: "image of eight layers", links: Links::Equal, is_image: true },
    Scene { title: "changing rates", links: Links::Changing, is_image: false },
];

#[derive(Clone, Copy)]
enum Contestant {
    Agents,
    Libtorrent,
    NoAgents,
}

impl Contestant {
    const fn curve(self) -> Curve {
        match self {
            Self::Agents => Curve::WithAgents,
            Self::Libtorrent => Curve::Libtorrent,
            Self::NoAgents => Curve::WithoutAgents,
        }
    }
}

/// The set-up that the rows of one case share.
struct Contest<'a> {
    flotilla: &'a Path,
    python: &'a Path,
    scale: Scale,
    mbit: u64,
}

pub fn torrent(flotilla: &Path, Effort { crowd: scale, .. }: Effort, table: &mut Table) {
    let Some(python) = swarm::find_python(table) else { return };
    let contest = Contest::new(flotilla, &python, scale);
    let [.., largest] = scale.contest_machines;
    for machines in numbers_in("FLOTILLA_BENCH_AGENTS").unwrap_or_else(|| vec![largest]) {
        for scene in SCENES {
            contest.add_row(machines, scene, [Contestant::Agents, Contestant::Libtorrent], table, check_targets);
        }
    }
}

fn check_targets([agents, libtorrent]: &[Figures; 2], row: &mut Row) {
    row.check(agents.median < libtorrent.median, "median ahead");
    row.check(agents.slowest < libtorrent.slowest, "slowest ahead");
    let (agent, peer) = (agents.cpu_seconds_per_gib, libtorrent.cpu_seconds_per_gib);
    row.figure("an agent's CPU s/GiB", agent, 1, format!("libtorrent {peer:.1}"));
    row.check(agent <= MAX_CPU_RATIO * peer, &format!("CPU {:.2} × libtorrent (≤ {MAX_CPU_RATIO})", agent / peer));
}

pub fn curve(flotilla: &Path, Effort { crowd: scale, .. }: Effort, table: &mut Table) {
    let Some(python) = swarm::find_python(table) else { return };
    let contest = Contest::new(flotilla, &python, Scale { blob_bytes: scale.blob_bytes / CURVE_SHRINK, ..scale });
    let contestants = [Contestant::Agents, Contestant::Libtorrent, Contestant::NoAgents];
    let mut points = Points::new();
    for machines in numbers_in("FLOTILLA_BENCH_AGENTS").unwrap_or_else(|| scale.contest_machines.to_vec()) {
        contest.add_row(machines, UNEVEN, contestants, table, |medians, _| {
            for (contestant, figures) in contestants.iter().zip(medians) {
                contestant.curve().add_point(&mut points, machines, figures.slowest);
            }
        });
    }
    if !points.is_empty() {
        let (set_up, rounds) = (contest.describe(), contest.scale.contest_rounds);
        let caption = format!("Three servers, {set_up}, {}; medians of {rounds} rounds", UNEVEN.title);
        chart::draw_agents(scale, &caption, &points, table);
    }
}

impl<'a> Contest<'a> {
    fn new(flotilla: &'a Path, python: &'a Path, defaults: Scale) -> Self {
        let scale = Scale {
            blob_bytes: number_in("FLOTILLA_BENCH_MIB").map_or(defaults.blob_bytes, |mib| mib << 20),
            contest_rounds: number_in("FLOTILLA_BENCH_ROUNDS").unwrap_or(defaults.contest_rounds),
            ..defaults
        };
        Self { flotilla, python, scale, mbit: number_in("FLOTILLA_BENCH_MBIT").unwrap_or(DEFAULT_MBIT) }
    }

    fn describe(&self) -> String {
        format!("{} MiB, {} Mbit/s", self.scale.blob_bytes >> 20, self.mbit)
    }

    /// Measures a scene on a new fleet, so that no agent remembers another scene's links. If every download succeeds,
    /// `evaluate` gets the contestants' medians.
    fn add_row<const N: usize>(
        &self,
        machines: usize,
        scene: Scene,
        contestants: [Contestant; N],
        table: &mut Table,
        evaluate: impl FnOnce(&[Figures; N], &mut Row),
    ) {
        let title = format!("{machines} machines, {}", scene.title);
        if !is_selected(&title) {
            return;
        }
        let crowd = Crowd { askers: machines, bits_per_second: self.mbit * 1_000_000, zones: 1, ..self.scale.small };
        let Some(mut fleet) = Fleet::for_agents(self.flotilla, self.scale, crowd, table) else { return };
        // There are far more agents than cores, so a second thread per agent would only add thread switches.
        fleet.start_agents(self.flotilla, &[("TOKIO_WORKER_THREADS", "1")]);
        let mut row = Row::new(format!("{title} ({})", self.describe()), "×");
        match self.run_rounds(&fleet, scene, contestants) {
            Ok(medians) => {
                for (contestant, figures) in contestants.iter().zip(&medians) {
                    let Figures { median, slowest, from_nodes, busy_percent, .. } = figures;
                    let remark = format!("slowest {slowest:.2}; from nodes {from_nodes:.2}; cores {busy_percent:.0}%");
                    row.figure(contestant.curve().label(), *median, 2, remark);
                }
                evaluate(&medians, &mut row);
            }
            Err(error) => row.check(false, &format!("a download failed: {error}")),
        }
        add_with_logs(&fleet, &title, row, table);
        table.note(
            "Beside libtorrent, the times of the median and the slowest machine are multiples of what the machine's \
             own link needs. `from nodes` is in multiples of the content, and includes packet headers."
                .to_owned(),
        );
    }

    fn run_rounds<const N: usize>(
        &self,
        fleet: &Fleet,
        scene: Scene,
        contestants: [Contestant; N],
    ) -> io::Result<[Figures; N]> {
        let mut results = contestants.map(|_| Vec::new());
        for number in 1..=self.scale.contest_rounds {
            let round = Round::prepare(fleet, scene, number)?;
            for (contestant, rounds) in contestants.into_iter().zip(&mut results) {
                let name = contestant.curve().label();
                let figures = round.run(contestant, self.python);
                let figures = figures.map_err(|error| io::Error::other(format!("{name}: {error}")))?;
                println!("  round {number}, {name}: median {:.2}, slowest {:.2}", figures.median, figures.slowest);
                rounds.push(figures);
            }
        }
        Ok(results.map(|rounds| Figures::medians(&rounds)))
    }
}
