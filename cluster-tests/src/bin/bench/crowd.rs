//! `bench crowd`: many nodes pull the same content at once, each behind its own slow link. Times are given as multiples
//! of the time that one link needs for the content, and traffic as multiples of the content's size.
//!
//! Except in [`contest`], each scenario is measured once, with fresh content. If `FLOTILLA_BENCH_ONLY` is set, only the
//! rows whose title contains its value are measured. The logs of nodes and agents are kept if a target is missed, and
//! `FLOTILLA_LOG` sets their level.

mod agents;
mod chart;
mod client;
mod contest;
mod fleet;
mod idle;
mod nginx;
mod report;
mod scenario;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use fleet::Fleet;
use scenario::Scenario;

use crate::{Case, Effort, table::Table};

pub const CASES: &[(&str, Case)] = &[
    ("small", small),
    ("image", image),
    ("faults", faults),
    ("regions", regions),
    ("large", large),
    ("idle", idle_clusters),
    ("nginx", nginx::one_server),
    ("agents", agents::measure),
    ("torrent", contest::torrent),
    ("curve", contest::curve),
];

const ONE_REGION: &[&str] = &["us-east-1"];
const TWO_REGIONS: &[&str] = &["us-east-1", "eu-west-1"];

/// The sizes, rates and durations of the measurements.
#[derive(Clone, Copy, Debug)]
pub struct Scale {
    /// The end of the charts' names, so that a quick run does not replace the figures of a full one.
    chart_suffix: &'static str,
    blob_bytes: u64,
    small: Crowd,
    large: Crowd,
    /// The sizes of the crowds of agents. Their links are those of `small`.
    agents: &'static [usize],
    /// The sizes of the crowds that are compared with libtorrent, in rising order.
    contest_machines: [usize; 3],
    contest_rounds: u64,
    /// The time over which the nodes begin to pull an image.
    arrival: Duration,
    /// The time for which an idle cluster is watched.
    idle: Duration,
}

/// A number of pulling machines, and the rate of each link. A larger crowd needs slower links, or the processor would
/// be the limit.
#[derive(Clone, Copy, Debug)]
struct Crowd {
    askers: usize,
    bits_per_second: u64,
    /// The number of zones. If there is only one, the agents are started without a zone.
    zones: usize,
    /// The value of `raft.profile`. The full queue of a very slow link delays packets by more than `lan` allows.
    raft_profile: &'static str,
}

impl Scale {
    pub const FULL: Self = Self {
        chart_suffix: "",
        blob_bytes: 32 << 20,
        small: Crowd { askers: 16, bits_per_second: 10_000_000, zones: 3, raft_profile: "lan" },
        large: Crowd { askers: 64, bits_per_second: 5_000_000, zones: 3, raft_profile: "wan" },
        agents: &[8, 32, 64],
        contest_machines: [4, 12, 24],
        contest_rounds: 3,
        arrival: Duration::from_secs(5),
        idle: Duration::from_secs(10),
    };
    pub const QUICK: Self = Self {
        chart_suffix: "-quick",
        blob_bytes: 4 << 20,
        small: Crowd { askers: 6, bits_per_second: 40_000_000, zones: 3, raft_profile: "lan" },
        large: Crowd { askers: 10, bits_per_second: 40_000_000, zones: 3, raft_profile: "lan" },
        agents: &[4, 8],
        contest_machines: [2, 4, 6],
        contest_rounds: 1,
        arrival: Duration::from_secs(1),
        idle: Duration::from_secs(2),
    };
}

impl Crowd {
    /// Returns the seconds that one link needs for `bytes` at its nominal rate.
    fn link_seconds(self, bytes: u64) -> f64 {
        bytes as f64 * 8.0 / self.bits_per_second as f64
    }
}

fn small(flotilla: &Path, Effort { crowd: scale, .. }: Effort, table: &mut Table) {
    let Some(mut fleet) = Fleet::start(flotilla, scale, scale.small, ONE_REGION, table) else { return };
    for askers in [1, 4, scale.small.askers] {
        scenario::measure(&mut fleet, askers, &[Scenario::Cold, Scenario::OwnersOnly], table);
    }
    scenario::measure(&mut fleet, scale.small.askers, &[Scenario::AddedHost], table);
}

fn image(flotilla: &Path, Effort { crowd: scale, .. }: Effort, table: &mut Table) {
    let Some(mut fleet) = Fleet::start(flotilla, scale, scale.small, ONE_REGION, table) else { return };
    scenario::measure(&mut fleet, scale.small.askers, &[Scenario::Image], table);
}

fn faults(flotilla: &Path, Effort { crowd: scale, .. }: Effort, table: &mut Table) {
    let Some(mut fleet) = Fleet::start(flotilla, scale, scale.small, ONE_REGION, table) else { return };
    let scenarios = [Scenario::SlowAsker, Scenario::SlowOwner, Scenario::KillAskers, Scenario::KillFetcher];
    scenario::measure(&mut fleet, scale.small.askers, &scenarios, table);
}

fn regions(flotilla: &Path, Effort { crowd: scale, .. }: Effort, table: &mut Table) {
    let crowd = Crowd { bits_per_second: 2 * scale.small.bits_per_second, ..scale.small };
    let Some(mut fleet) = Fleet::start(flotilla, scale, crowd, TWO_REGIONS, table) else { return };
    scenario::measure(&mut fleet, scale.small.askers, &[Scenario::Regions], table);
}

fn large(flotilla: &Path, Effort { crowd: scale, .. }: Effort, table: &mut Table) {
    use Scenario::{Cold, Image, KillAskers, KillFetcher, OwnersOnly, SlowAsker};
    let Some(mut fleet) = Fleet::start(flotilla, scale, scale.large, ONE_REGION, table) else { return };
    let scenarios = [Cold, OwnersOnly, Image, SlowAsker, KillAskers, KillFetcher];
    scenario::measure(&mut fleet, scale.large.askers, &scenarios, table);
}

/// Measures idle clusters of both sizes, with the default Raft timers.
fn idle_clusters(flotilla: &Path, Effort { crowd: scale, .. }: Effort, table: &mut Table) {
    for crowd in [scale.small, Crowd { raft_profile: "lan", ..scale.large }] {
        let Some(fleet) = Fleet::start(flotilla, scale, crowd, ONE_REGION, table) else { return };
        idle::measure(&fleet, table);
    }
}

/// Returns whether the row with this title is to be measured.
fn is_selected(title: &str) -> bool {
    std::env::var("FLOTILLA_BENCH_ONLY").ok().is_none_or(|part| title.contains(&part))
}

/// Returns the comma-separated numbers in an environment variable, if it is set.
fn numbers_in(variable: &str) -> Option<Vec<usize>> {
    let parse = |word: &str| {
        let number = word.trim().parse().ok().filter(|number| *number > 0);
        number.unwrap_or_else(|| panic!("{variable} must hold positive numbers, not {word:?}"))
    };
    Some(std::env::var(variable).ok()?.split(',').map(parse).collect())
}

fn number_in(variable: &str) -> Option<u64> {
    numbers_in(variable).map(|numbers| numbers[0] as u64)
}

fn note_missing_network(table: &mut Table) {
    table.note("Skipped: `bench crowd` needs root, iproute2 and nsenter to make network namespaces.".to_owned());
}

/// Returns the workspace's `target` folder, which receives the chart and the logs.
fn output_folder() -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target");
    std::fs::create_dir_all(&folder).expect("a folder for the results");
    folder
}
