//! Runs the `console` blocks of `docs/tutorial.md`, and compares each command's output with the page.

use std::{env, fs, os::unix::fs::symlink, process::Command, time::Instant};

use cluster_tests::{
    Image, Upstream, Wire,
    clients::{Daemon, Docker, required},
    wait_for,
};
use tempfile::TempDir;

use crate::{
    project::docs::read,
    support::common::{DOCKER_HUB, MIB, WAIT_TIMEOUT},
};

/// Returns each command of the page's `console` blocks with the output that follows it.
fn steps(page: &str) -> Vec<(&str, &str)> {
    let blocks = page.split("\n```console").skip(1).map(|rest| rest.split_once("\n```").unwrap().0);
    let steps = blocks.flat_map(|block| block.split("\n$ ").skip(1));
    steps.map(|step| step.split_once('\n').unwrap_or((step, ""))).collect()
}

/// Compares output with the page, where `…` stands for any part of a line, or alone for any lines. The widths of
/// columns are ignored, and any voter may be the leader.
fn is_as_shown(shown: &str, printed: &str) -> bool {
    let tidy = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ").replace(" leader ", " voter ");
    let lines = |text: &str| text.lines().map(|line| tidy(line).chars().collect()).collect::<Vec<Vec<char>>>();
    fits(&lines(shown), &lines(printed), &vec!['…'], |shown, printed| fits(shown, printed, &'…', char::eq))
}

/// Matches `items` against `pattern`, in which `gap` stands for any number of items.
fn fits<T: PartialEq>(pattern: &[T], items: &[T], gap: &T, is_same: fn(&T, &T) -> bool) -> bool {
    let Some((first, rest)) = pattern.split_first() else { return items.is_empty() };
    if first == gap {
        return (0..=items.len()).any(|skipped| fits(rest, &items[skipped..], gap, is_same));
    }
    items.split_first().is_some_and(|(item, others)| is_same(first, item) && fits(rest, others, gap, is_same))
}

/// The reader's machine. It is a network namespace, so that the page's ports are free.
struct Machine {
    docker: Docker,
    wire: Wire,
    home: TempDir,
}

impl Machine {
    fn start() -> Option<Self> {
        let wire = Wire::open()?;
        let docker = Docker::start_in_namespace(&wire.ends()[1].launcher)?;
        let home = TempDir::new().unwrap();
        symlink(crate::FLOTILLA, home.path().join("flotilla")).unwrap();
        fs::write(home.path().join("variables"), "").unwrap();
        Some(Self { docker, wire, home })
    }

    fn shell(&self, script: &str) -> Command {
        let (mut bash, home) = (self.wire.ends()[1].command("bash"), self.home.path());
        bash.args(["-ec", script]).current_dir(home).env_clear().env("HOME", home);
        bash.env("PATH", format!("{}:{}", home.display(), env::var("PATH").unwrap()));
        bash.env("DOCKER_HOST", self.docker.address()).env("DOCKER_CONFIG", self.docker.config());
        bash
    }

    /// Runs the command of the first terminal, and returns once the cluster is ready.
    fn start_cluster(&self, command: &str, shown: &str) -> Daemon {
        let file = self.home.path().join("welcome");
        fs::write(&file, "").unwrap();
        let printed = || fs::read_to_string(&file).unwrap();
        let is_ready = || printed().split_once("\nready ").is_some_and(|(_, rest)| rest.contains('\n'));
        let cluster = Daemon::start(&mut self.shell(&format!("exec {command} >welcome")), self.home.path(), is_ready);
        assert!(is_as_shown(shown, &printed()), "$ {command}\n{}\nThe page shows:\n{shown}", printed());
        cluster
    }

    /// Runs a command in the second terminal, which keeps its variables. The list of nodes takes a moment to change,
    /// so that command is repeated. All others have one attempt.
    fn check(&self, command: &str, shown: &str) {
        let script = format!("exec 2>&1\n. ./variables\n{command}\nexport -p >variables");
        let should_succeed = !shown.starts_with("Error") && !shown.starts_with("flotilla:");
        let started = Instant::now();
        wait_for(command, 2 * WAIT_TIMEOUT, || {
            let output = self.shell(&script).output().unwrap();
            let printed = String::from_utf8_lossy(&output.stdout);
            let is_right = output.status.success() == should_succeed && is_as_shown(shown, &printed);
            let may_repeat = command == "flotilla node list" && started.elapsed() < WAIT_TIMEOUT;
            assert!(is_right || may_repeat, "$ {command}\n{printed}{}\nThe page shows:\n{shown}", output.status);
            is_right
        });
    }
}

/// The binary under test stands in for the result of `cargo install`, and a mock for Docker Hub.
#[test]
fn every_command_prints_what_the_page_shows() {
    let Some(machine) = required(Machine::start(), "docker with its dockerd, and ip, as root") else { return };
    let hub = Upstream::start_at(machine.wire.ends()[0].address);
    let busybox = Image::index(vec![Image::oci(540, &[MIB]), Image::oci_for("arm64", 541, &[MIB])]);
    hub.put("library/busybox", "latest", &busybox);
    hub.put("library/alpine", "latest", &Image::oci(542, &[100]));

    let page = read("docs/tutorial.md");
    let mut cluster = None;
    for (command, shown) in steps(&page) {
        if command.starts_with("flotilla dev --nodes") {
            drop(cluster.take());
            let mocked = format!("{command} --upstream {DOCKER_HUB}={}", hub.url());
            cluster = Some(machine.start_cluster(if command.contains(DOCKER_HUB) { command } else { &mocked }, shown));
        } else {
            machine.check(command, shown);
        }
    }
    // An orderly stop would take several seconds.
    machine.check("for file in flotilla-data/n?/pid; do kill -9 $(cat $file); done", "");
    let mut downloads = busybox.children.iter().map(|child| hub.blob_gets(child.layers()[0].digest()));
    assert!(downloads.any(|count| count == 1), "the cluster must download the layer once: {:?}", hub.requests());
}

#[test]
fn output_may_differ_from_the_page_only_in_its_gaps() {
    for (shown, printed, expected) in [
        ("n1  active  … %", "n1 active 32 %\n", true),
        ("n1  active  … %", "n1 active, not heard 32 %\n", false),
        ("a\n…\nd", "a\nb\nc\nd\n", true),
        ("a\n…\nd", "a\nb\n", false),
        ("a…", "a\nb\n", false),
        ("", "warning\n", false),
    ] {
        assert_eq!(is_as_shown(shown, printed), expected, "{shown:?} and {printed:?}");
    }
}
