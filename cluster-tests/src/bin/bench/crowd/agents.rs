//! `bench crowd agents`: three nodes serve many machines. Each machine has its own slow link and an agent, from which
//! its client pulls.

mod idle;
mod lone;
mod report;

use std::{
    env,
    path::{Path, PathBuf},
};

use super::{
    Crowd, Scale,
    fleet::Fleet,
    is_selected, number_in, numbers_in, output_folder,
    scenario::{Plan, Scenario},
};
use crate::{Effort, table::Table};

/// The faults come last, because the agents are not restored after them.
const SCENARIOS: [Scenario; 4] = [Scenario::Cold, Scenario::OwnersOnly, Scenario::Image, Scenario::AgentFaults];
/// The smallest crowd in which one agent has no fault.
const MIN_AGENTS_FOR_FAULTS: usize = 4;

pub fn measure(flotilla: &Path, Effort { crowd: scale, .. }: Effort, table: &mut Table) {
    let sizes = numbers_in("FLOTILLA_BENCH_AGENTS").unwrap_or_else(|| scale.agents.to_vec());
    let bits_per_second = number_in("FLOTILLA_BENCH_MBIT").map_or(scale.small.bits_per_second, |mbit| mbit * 1_000_000);
    let crowd = |askers| Crowd { askers, bits_per_second, ..scale.small };
    for size in &sizes {
        with_agents(flotilla, scale, crowd(*size), table);
    }
    lone::measure(flotilla, scale, crowd(1), table);
    idle::measure(flotilla, scale, crowd(sizes[0]), table);
}

fn with_agents(flotilla: &Path, scale: Scale, crowd: Crowd, table: &mut Table) {
    let title = |scenario: Scenario| format!("{} agents, {}", crowd.askers, scenario.title());
    let mut scenarios: Vec<_> = SCENARIOS.into_iter().filter(|scenario| is_selected(&title(*scenario))).collect();
    let liar = liar_program();
    if scenarios.contains(&Scenario::AgentFaults) && (crowd.askers < MIN_AGENTS_FOR_FAULTS || !liar.is_file()) {
        table.note(format!("Skipped: the faults need {MIN_AGENTS_FOR_FAULTS} agents and {}.", liar.display()));
        scenarios.retain(|scenario| *scenario != Scenario::AgentFaults);
    }
    if scenarios.is_empty() {
        return;
    }
    // One more machine stays out of each crowd, so that it can arrive late.
    let machines = Crowd { askers: crowd.askers + 1, ..crowd };
    let Some(mut fleet) = Fleet::for_agents(flotilla, scale, machines, table) else { return };
    // There are far more agents than cores, so a second thread per agent would only add thread switches.
    fleet.start_agents(flotilla, &[("TOKIO_WORKER_THREADS", "1")]);
    for scenario in scenarios {
        let (title, plan) = (title(scenario), Plan::prepare(&fleet, scenario, crowd.askers));
        if let Some(machine) = plan.liar {
            let agent = fleet.agent_mut(machine);
            agent.process_mut().replace_program(&liar);
            agent.process_mut().set_env("FLOTILLA_TEST_AGENT_FAULT", "lie");
            agent.restart();
        }
        let outcome = plan.run(&mut fleet);
        report::add_crowd(&fleet, &title, &plan, &outcome, table);
        if scenario == Scenario::Image {
            let plan = Plan { askers: fleet.agents().filter(|agent| !plan.askers.contains(agent)).collect(), ..plan };
            let outcome = plan.run(&mut fleet);
            report::add_late_machine(&fleet, &format!("{title}, one more afterwards"), &plan, &outcome, table);
        }
    }
}

/// Returns the program of the lying agent. Only a build for tests can lie.
fn liar_program() -> PathBuf {
    env::var_os("FLOTILLA_BENCH_LIAR").map_or_else(|| output_folder().join("debug/flotilla-under-test"), PathBuf::from)
}
