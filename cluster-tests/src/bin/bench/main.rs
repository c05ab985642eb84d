//! The benchmark. Run it with `cargo run --release -p cluster-tests --bin bench -- GROUP`, where `GROUP` is one of:
//! - `pull`: pull speed, relative to Debian's docker-registry and nginx on the same machine.
//! - `access`: the overhead of authentication.
//! - `pull-log`: the manifest rate with the pull log, relative to that without it.
//! - `cluster`: the overhead of several nodes compared with one.
//! - `growth`: the cost of a large state.
//! - `control`: signed API calls, policies and templates.
//! - `push`: pushes, long listings, and startup with many blobs.
//! - `regions`: the use of a slow link between two regions, and the loss of a region.
//! - `remotes`: replication to another registry over a slow link, relative to `skopeo sync` and to the link.
//! - `migration`: the same for a migration from another registry.
//! - `crowd`: many nodes or agents that pull at once, each behind its own slow link, and their cost when idle.
//! - `scanning`: scans relative to Trivy alone, their effect on pulls, and matching many images against a new database.
//! - `signing`: pulls through a gate that demands a signature, and signed pushes, relative to those without.
//! - `encryption`: encrypted blobs relative to plain ones, and plain ones relative to a node without keys.
//! - `backup`: the backup of a large layer, relative to `dd` on the same disk.
//! - `bucket`: pushes and reads with a bucket in MinIO, relative to docker-registry on the same MinIO.
//! - `in-use`: an unchanged report of a large cluster's images, relative to its first one.
//! - `console`: the web console's pages with many repositories and findings, relative to a nearly empty node.
//! - `scale`: a registry of 100,000 images, or a million with `--full`, and the cost of its large operations.
//!
//! `--quick` only checks that the benchmark works. Single cases can be named, as in `-- push images start`. Without
//! arguments the program lists them. Each result is printed as soon as it is measured. If `FLOTILLA_BENCH_BINARY`
//! names a `flotilla` binary, that one is measured and nothing is built.
//!
//! Compared servers take turns in each round, so that changes in the machine's speed affect all of them. Each figure is
//! the median of its rounds. This process generates the load and shares the CPU with the servers, so it reads into a
//! fixed buffer and parses as little as possible. Each server's content is verified once before the measurement.

#![expect(clippy::print_stdout, reason = "prints the results")]

mod access;
mod backup;
mod bucket;
mod cluster;
mod cold;
mod console;
mod control;
mod crowd;
mod encryption;
mod in_use;
mod layers;
mod load;
mod machine;
mod migration;
mod pull;
mod pull_log;
mod push;
mod regions;
mod remotes;
mod scale;
mod scanning;
mod servers;
mod signing;
mod table;
mod warm;
mod weigh;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

use table::Table;

/// One benchmark case. Its first argument is the path of the `flotilla` binary.
type Case = fn(&Path, Effort, &mut Table);

const ALL: [(&str, &[(&str, Case)]); 18] = [
    ("pull", pull::CASES),
    ("access", &[("heads", access::heads)]),
    ("pull-log", &[("manifests", pull_log::manifests)]),
    ("cluster", cluster::CASES),
    ("growth", &[("tags", cluster::growth::tags)]),
    ("control", control::CASES),
    ("push", push::CASES),
    ("regions", regions::CASES),
    ("remotes", remotes::CASES),
    ("migration", migration::CASES),
    ("crowd", crowd::CASES),
    ("scanning", scanning::CASES),
    ("signing", signing::CASES),
    ("encryption", encryption::CASES),
    ("backup", backup::CASES),
    ("bucket", &[("blobs", bucket::blobs)]),
    ("in-use", &[("reports", in_use::reports)]),
    ("console", &[("pages", console::pages)]),
];

/// The sizes and durations of the measurements.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    pub rounds: usize,
    pub blob_bytes: u64,
    pub manifest_seconds: u64,
    /// The tag counts at which manifest reads are measured.
    pub tags: &'static [usize],
    /// The number of small images to push.
    pub images: usize,
    /// The number of tags or repositories in the listing cases.
    pub listed: usize,
    /// The number of stored blobs in the startup case.
    pub stored_blobs: usize,
    /// The duration of the sustained load.
    pub steady_seconds: u64,
    pub crowd: crowd::Scale,
}

impl Effort {
    const FULL: Self = Self {
        rounds: 5,
        blob_bytes: 1 << 30,
        manifest_seconds: 5,
        tags: &[1_000, 100_000, 1_000_000],
        images: 1_000,
        listed: 100_000,
        stored_blobs: 1_000_000,
        steady_seconds: 600,
        crowd: crowd::Scale::FULL,
    };
    /// Small sizes that only check that the benchmark works.
    const QUICK: Self = Self {
        rounds: 2,
        blob_bytes: 256 << 20,
        manifest_seconds: 1,
        tags: &[1_000, 10_000],
        images: 100,
        listed: 5_000,
        stored_blobs: 10_000,
        steady_seconds: 60,
        crowd: crowd::Scale::QUICK,
    };
}

fn main() -> ExitCode {
    let (options, names): (Vec<_>, Vec<_>) = std::env::args().skip(1).partition(|argument| argument.starts_with('-'));
    let Some(run) = parse(&names, &options) else {
        println!("usage: bench WHAT [CASE…] [--quick]");
        for (group, cases) in ALL {
            println!("  {group}: {}", cases.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", "));
        }
        println!("  scale [--full]: {}", scale::names().collect::<Vec<_>>().join(", "));
        print!("\n{}", include_str!("usage.txt"));
        return ExitCode::from(64);
    };
    let Some(flotilla) = std::env::var_os("FLOTILLA_BENCH_BINARY").map(PathBuf::from).or_else(build) else {
        println!("flotilla does not build");
        return ExitCode::FAILURE;
    };
    println!("{}\n", machine::describe());
    if cfg!(debug_assertions) {
        println!("a debug build: only whether it works can be seen\n");
    }
    let mut table = Table::default();
    match run {
        Run::Cases(cases, effort) => cases.iter().for_each(|case| case(&flotilla, effort, &mut table)),
        Run::Scale(plan) => plan.run(&flotilla, &mut table),
    }
    println!("{table}");
    if table.has_failed() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// The benchmarks that were chosen. Cases are independent, whereas the parts of `scale` share one registry.
enum Run {
    Cases(Vec<Case>, Effort),
    Scale(scale::Plan),
}

fn parse(names: &[String], options: &[String]) -> Option<Run> {
    if names.first()? == "scale" {
        return scale::Plan::parse(&names[1..], options).map(Run::Scale);
    }
    let effort = match options {
        [] => Effort::FULL,
        [option] if option == "--quick" => Effort::QUICK,
        _ => return None,
    };
    Some(Run::Cases(select_cases(names)?, effort))
}

/// Returns the selected cases. The first name is a group, and any further names select cases from it. Returns `None` if
/// a name is unknown.
fn select_cases(names: &[String]) -> Option<Vec<Case>> {
    let (group, names) = names.split_first()?;
    let (_, cases) = ALL.into_iter().find(|(known, _)| known == group)?;
    if names.is_empty() {
        return Some(cases.iter().map(|(_, case)| *case).collect());
    }
    names.iter().map(|name| cases.iter().find(|(known, _)| known == name).map(|(_, case)| *case)).collect()
}

/// Builds the `flotilla` binary with the same profile as this program, and returns its path. `cargo run` builds only
/// the benchmark itself.
fn build() -> Option<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let profile = if cfg!(debug_assertions) { "dev" } else { "release" };
    let mut command = std::process::Command::new(cargo);
    let status = command.args(["build", "--profile", profile, "--locked", "-p", "flotilla"]).status().ok()?;
    let beside = std::env::current_exe().ok()?.with_file_name("flotilla");
    (status.success() && beside.is_file()).then_some(beside)
}
