//! Draws a rollout: a square for each machine, which fills as its bytes arrive, and a bar of their sources. The text
//! beside each drawing says the same.

use std::iter::repeat_n;

use askama::Template;
use flotilla_aws::flotilla::{Rollout, RolloutGroup, RolloutMachines};

use crate::{
    format::{bytes, count, number},
    html::Html,
};

/// Number of machines above which several share a square.
const MAX_CELLS: u64 = 400;

#[derive(Template)]
#[template(path = "spread.html")]
struct Spread {
    lanes: Vec<Lane>,
}

/// The nodes, or the agents.
struct Lane {
    title: String,
    percent: u64,
    figures: String,
    size: &'static str,
    per_cell: u64,
    groups: Vec<Group>,
    sources: Vec<Source>,
}

struct Group {
    label: String,
    /// Each square's state, and the tenths of it that are filled.
    cells: Vec<(&'static str, usize)>,
}

struct Source {
    series: usize,
    x: String,
    width: String,
    label: String,
}

pub(super) fn draw(rollout: &Rollout) -> Html {
    let lanes = [("node", &rollout.nodes), ("agent", &rollout.agents)].into_iter().filter(|(_, it)| it.count > 0);
    Html::of(&Spread { lanes: lanes.map(|(noun, machines)| lane(noun, machines)).collect() })
}

fn lane(noun: &str, machines: &RolloutMachines) -> Lane {
    let (per_cell, mut x) = (machines.count.div_ceil(MAX_CELLS), 0.0);
    let used = machines.sources().into_iter().enumerate().filter(|(_, (_, size, _))| *size > 0);
    let sources = used.map(|(series, (name, size, share))| {
        let (start, label) = (x, format!("{} from {name} ({share:.0}%)", bytes(size)));
        x += share;
        Source { series, x: format!("{start:.2}%"), width: format!("{share:.2}%"), label }
    });
    let rate = if machines.rate() > 0 { format!(" at {}/s", bytes(machines.rate())) } else { String::new() };
    Lane {
        title: count(machines.count, noun),
        percent: machines.percent(),
        figures: format!("{} of {}{rate}", bytes(machines.held_bytes), bytes(machines.wanted_bytes)),
        size: if machines.count > 60 { "many" } else { "few" },
        per_cell,
        groups: machines.groups.iter().map(|it| group(it, per_cell, machines.groups.len() > 1)).collect(),
        sources: sources.collect(),
    }
}

fn group(group: &RolloutGroup, per_cell: u64, is_named: bool) -> Group {
    let counts = group.counts().into_iter().filter(|(_, machines)| *machines > 0);
    let counts = Vec::from_iter(counts.map(|(state, machines)| format!("{} {}", number(machines), state.word())));
    let name = if group.name.is_empty() { "Elsewhere" } else { &group.name };
    let moving = (0..10).rev().map(|tenths| (("moving", tenths), group.moving[tenths]));
    let troubled = [(("stalled", 0), group.stalled), (("stopped", 0), group.stopped)];
    let kinds = [(("done", 0), group.done)].into_iter().chain(moving).chain(troubled);
    Group {
        label: if is_named { format!("{name}: {}", counts.join(", ")) } else { counts.join(", ") },
        // Rounding up keeps a single stalled machine visible among thousands.
        cells: kinds.flat_map(|(cell, machines)| repeat_n(cell, machines.div_ceil(per_cell) as usize)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crowd_has_few_squares_and_its_zones_stay_text() {
        let zone = RolloutGroup { name: "<img src=x>".into(), done: 999, moving: [400; 10], stalled: 1, stopped: 0 };
        let agents = RolloutMachines { count: 10_000, groups: vec![zone; 2], ..RolloutMachines::default() };
        let drawing = draw(&Rollout { agents, ..Rollout::default() }).to_string();
        assert_eq!((drawing.matches("<i ").count(), drawing.matches("\"stalled").count()), (402, 2));
        assert!(drawing.contains("999 done, 4,000 moving, 1 stalled") && drawing.contains("up to 25 machines"));
        assert!(drawing.contains("img src=x") && !drawing.contains("<img"));
    }
}
