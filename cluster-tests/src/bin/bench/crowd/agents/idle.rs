//! Measures the cost of agents that get no requests, before and after a pull.

use std::{path::Path, thread::sleep, time::Instant};

use crate::{
    crowd::{
        Crowd, Scale,
        fleet::Fleet,
        is_selected,
        report::add_with_logs,
        scenario::{Plan, Scenario},
    },
    machine::cpu_seconds,
    table::{Row, Table},
};

const MAX_RESIDENT_MIB: f64 = 30.0;
const MAX_CORE_PERCENT: f64 = 0.5;

pub fn measure(flotilla: &Path, scale: Scale, crowd: Crowd, table: &mut Table) {
    let title = format!("{} idle agents", crowd.askers);
    if !is_selected(&title) {
        return;
    }
    let Some(mut fleet) = Fleet::for_agents(flotilla, scale, crowd, table) else { return };
    let at_first = last_applied(&fleet);
    sleep(scale.idle);
    let before_agents = last_applied(&fleet);
    fleet.start_agents(flotilla, &[]);
    let mut row = watch(&fleet, format!("{title}, before any pull"));
    let (with, without) = (last_applied(&fleet) - before_agents, before_agents - at_first);
    row.figure("Raft entries in all", with as f64, 0, format!("{without} without agents"));
    row.check(with <= without, "no Raft entry because of agents");
    add_with_logs(&fleet, &title, row, table);

    let outcome = Plan::prepare(&fleet, Scenario::Cold, crowd.askers).run(&mut fleet);
    let mut row = watch(&fleet, format!("{title}, after a pull of {} MiB", scale.blob_bytes >> 20));
    let failed = outcome.pulls.iter().filter(|(_, pull)| pull.is_err()).count();
    row.check(failed == 0, &format!("{failed} failed pulls"));
    add_with_logs(&fleet, &title, row, table);
}

/// Watches the idle agents. Returns a row with their mean use of the processor, and the memory of the largest.
fn watch(fleet: &Fleet, title: String) -> Row {
    let used = || fleet.agents().map(|agent| cpu_seconds(fleet.process(agent).pid())).sum::<f64>();
    let (began, before) = (Instant::now(), used());
    sleep(fleet.scale.idle);
    let seconds = began.elapsed().as_secs_f64();
    let percent = (used() - before) * 100.0 / seconds / fleet.agents().len() as f64;
    let memories = fleet.agents().map(|agent| fleet.process(agent).memory());
    let largest = memories.max_by_key(|memory| memory.anonymous + memory.file).expect("an agent");
    let [resident, anonymous] =
        [largest.anonymous + largest.file, largest.anonymous].map(|bytes| bytes as f64 / f64::from(1 << 20));
    let mut row = Row::new(title, "per agent");
    row.figure("resident MiB", resident, 1, format!("{anonymous:.1} anonymous"));
    row.check(resident <= MAX_RESIDENT_MIB, &format!("resident ≤ {MAX_RESIDENT_MIB} MiB"));
    row.figure("% of a core", percent, 2, String::new());
    row.check(percent <= MAX_CORE_PERCENT, &format!("≤ {MAX_CORE_PERCENT}% of a core"));
    row
}

/// Returns the highest index of Raft's log that a node has applied.
fn last_applied(fleet: &Fleet) -> u64 {
    let nodes = fleet.cluster.nodes_seen_by(0).expect("a list of the nodes");
    nodes.iter().filter_map(|node| node["report"]["lastApplied"].as_u64()).max().expect("a node's report")
}
