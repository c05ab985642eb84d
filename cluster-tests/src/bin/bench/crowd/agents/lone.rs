//! Compares one pull through an agent with one straight from a node. Every node has the blob, and the agent lacks it.

use std::path::Path;

use cluster_tests::wire::UNLIMITED;

use crate::{
    crowd::{
        Crowd, Scale,
        fleet::Fleet,
        is_selected,
        report::add_with_logs,
        scenario::{Scenario, publish},
    },
    machine::{sync_disks, warm_free_memory},
    table::{Bound, Row, Table, median},
};

const AGENT: &str = "agent";
const NODE: &str = "node";
/// The most that the pull through the agent may take, as a multiple of the other.
const MAX_RATIO: f64 = 1.1;

struct Link {
    bits_per_second: u64,
    blob_bytes: u64,
    rounds: u64,
}

impl Link {
    fn title(&self) -> String {
        match self.bits_per_second {
            UNLIMITED => "lone pull, no limit".to_owned(),
            rate => format!("lone pull, {} Mbit/s", rate / 1_000_000),
        }
    }
}

pub fn measure(flotilla: &Path, scale: Scale, crowd: Crowd, table: &mut Table) {
    let slow = Link { bits_per_second: crowd.bits_per_second, blob_bytes: scale.blob_bytes / 4, rounds: 1 };
    let fast = |bits_per_second| Link { bits_per_second, blob_bytes: scale.blob_bytes * 8, rounds: 3 };
    let mut links = vec![slow, fast(1_000_000_000), fast(UNLIMITED)];
    links.retain(|link| is_selected(&link.title()));
    if links.is_empty() {
        return;
    }
    let Some(mut fleet) = Fleet::for_agents(flotilla, scale, crowd, table) else { return };
    fleet.start_agents(flotilla, &[]);
    for link in links {
        (fleet.crowd.bits_per_second, fleet.scale.blob_bytes) = (link.bits_per_second, link.blob_bytes);
        let mut row = Row::new(format!("{} ({} MiB)", link.title(), link.blob_bytes >> 20), "s");
        let rounds = (0..link.rounds).map(|round| time_both(&fleet, link.bits_per_second + round));
        match rounds.collect::<Result<Vec<_>, _>>() {
            Ok(rounds) => {
                for (index, name) in [AGENT, NODE].into_iter().enumerate() {
                    let seconds: Vec<_> = rounds.iter().map(|seconds| seconds[index]).collect();
                    row.figure(name, median(&seconds), 3, String::new());
                }
                row.check_relative(AGENT, NODE, Bound::MaxRatio(MAX_RATIO));
            }
            Err(error) => row.check(false, &format!("a pull failed: {error}")),
        }
        add_with_logs(&fleet, &link.title(), row, table);
    }
}

/// Returns the seconds that a fresh blob takes through the agent, and straight from a node.
fn time_both(fleet: &Fleet, seed: u64) -> std::io::Result<[f64; 2]> {
    let (pull, owners) = publish(fleet, Scenario::Cold, seed);
    for node in fleet.nodes() {
        pull.run(&fleet.client(node))?;
    }
    let time = |machine| {
        fleet.wait_until_quiet();
        sync_disks();
        warm_free_memory(pull.bytes());
        fleet.limit_links(None);
        let seconds = pull.run(&fleet.client(machine));
        fleet.free_links();
        seconds
    };
    Ok([time(fleet.agents().start)?, time(owners[0])?])
}
