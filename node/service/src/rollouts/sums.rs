//! Sums up downloads to machines, and machines to rollouts. A sum's size does not depend on the number of machines.

use std::cmp::Reverse;

use flotilla_aws::flotilla::{RolloutGroup, RolloutMachine, RolloutMachines, RolloutState};
use flotilla_transfer::Progress;

use crate::{NodeWarmProgress, warming::warm::RecentWarming};

/// The time without progress after which a download has stalled. It covers three reports of an agent.
const STALLED_MS: u64 = 30_000;
/// The time without progress after which a download's last rate no longer counts.
const RATE_EXPIRY_MS: u64 = 12_000;
const MAX_SLOWEST: usize = 3;
/// Maximum number of zones or regions that a sum names.
const MAX_GROUPS: usize = 8;

/// One machine's share of a rollout.
#[derive(Default)]
pub(super) struct Tally {
    /// The figures, with the number of downloads as their count.
    sum: RolloutMachines,
    state: RolloutState,
    failure: Option<String>,
}

impl Tally {
    pub(super) fn add(&mut self, download: &Progress) {
        let Progress { is_running, wanted, held, from, bytes_per_second, age_ms, idle_ms, .. } = *download;
        self.state = self.state.min(match is_running {
            true if idle_ms < STALLED_MS => RolloutState::Moving,
            true => RolloutState::Stalled,
            false if held < wanted => RolloutState::Stopped,
            false => RolloutState::Done,
        });
        let figures = RolloutMachines {
            count: 1,
            wanted_bytes: wanted,
            held_bytes: held.min(wanted),
            bytes_per_second: if is_running && idle_ms < RATE_EXPIRY_MS { bytes_per_second } else { 0 },
            bytes_from_upstream: from.upstream,
            bytes_from_bucket: from.bucket,
            bytes_from_regions: from.regions,
            bytes_from_nodes: from.nodes,
            bytes_from_agents: from.agents,
            age_ms,
            idle_ms,
            ..RolloutMachines::default()
        };
        add_figures(&mut self.sum, &figures);
    }

    /// Adds what only a warming knows: the blobs that the node had before, and those that it has not begun.
    pub(super) fn add_warming(&mut self, warming: &RecentWarming, node: &NodeWarmProgress) {
        let sum = &mut self.sum;
        if sum.count == 0 {
            (sum.age_ms, sum.idle_ms) = (warming.idle_ms, warming.idle_ms);
        }
        let missing = sum.wanted_bytes - sum.held_bytes;
        sum.wanted_bytes = sum.wanted_bytes.max(warming.bytes);
        sum.held_bytes = sum.held_bytes.max(node.stored_bytes).min(sum.wanted_bytes - missing);
        if sum.held_bytes < sum.wanted_bytes && !self.state.is_running() {
            let goes_on = node.failure.is_none() && warming.idle_ms < STALLED_MS && self.state == RolloutState::Done;
            self.state = if goes_on { RolloutState::Moving } else { RolloutState::Stopped };
            self.failure.clone_from(&node.failure);
        }
    }

    /// Records that the node refuses the image. The machines that it turns away download nothing, and so do not count.
    pub(super) fn add_refusal(&mut self) {
        self.state = self.state.min(RolloutState::Stopped);
        self.failure = Some("the last pull of a manifest failed or was refused".to_owned());
    }

    pub(super) fn of_machine(self, name: &str, group: &str) -> RolloutMachines {
        let Self { mut sum, state, failure } = self;
        let mut counts = RolloutGroup { name: group.to_owned(), ..RolloutGroup::default() };
        *match state {
            RolloutState::Moving => &mut counts.moving[(sum.percent() as usize / 10).min(9)],
            RolloutState::Stalled => &mut counts.stalled,
            RolloutState::Stopped => &mut counts.stopped,
            RolloutState::Done => &mut counts.done,
        } = 1;
        (sum.count, sum.groups) = (1, vec![counts]);
        sum.slowest = vec![RolloutMachine {
            name: name.to_owned(),
            group: group.to_owned(),
            state,
            wanted_bytes: sum.wanted_bytes,
            held_bytes: sum.held_bytes,
            bytes_per_second: sum.rate(),
            duration_ms: sum.duration_ms(),
            failure,
        }];
        sum
    }
}

/// The figures come from agents, so none may overflow.
fn add_figures(sum: &mut RolloutMachines, more: &RolloutMachines) {
    sum.age_ms = sum.age_ms.max(more.age_ms);
    sum.idle_ms = if sum.count == 0 { more.idle_ms } else { sum.idle_ms.min(more.idle_ms) };
    for (total, part) in [
        (&mut sum.count, more.count),
        (&mut sum.wanted_bytes, more.wanted_bytes),
        (&mut sum.held_bytes, more.held_bytes),
        (&mut sum.bytes_per_second, more.bytes_per_second),
        (&mut sum.bytes_from_upstream, more.bytes_from_upstream),
        (&mut sum.bytes_from_bucket, more.bytes_from_bucket),
        (&mut sum.bytes_from_regions, more.bytes_from_regions),
        (&mut sum.bytes_from_nodes, more.bytes_from_nodes),
        (&mut sum.bytes_from_agents, more.bytes_from_agents),
    ] {
        *total = total.saturating_add(part);
    }
}

pub(super) fn merge(sum: &mut RolloutMachines, more: RolloutMachines) {
    add_figures(sum, &more);
    more.groups.into_iter().for_each(|group| add_group(&mut sum.groups, group));
    sum.slowest.extend(more.slowest);
    sum.slowest.sort_by_key(|it| {
        (it.state == RolloutState::Done, it.state == RolloutState::Moving, it.percent(), Reverse(it.duration_ms))
    });
    sum.slowest.truncate(MAX_SLOWEST);
}

/// Keeps the first names in the alphabet, so that all nodes name the same groups.
fn add_group(groups: &mut Vec<RolloutGroup>, more: RolloutGroup) {
    match groups.binary_search_by(|group| group.name.cmp(&more.name)) {
        Ok(at) => {
            let group = &mut groups[at];
            group.done += more.done;
            group.stalled += more.stalled;
            group.stopped += more.stopped;
            group.moving.iter_mut().zip(more.moving).for_each(|(total, part)| *total += part);
        }
        Err(at) => groups.insert(at, more),
    }
    if groups.iter().filter(|group| !group.name.is_empty()).count() > MAX_GROUPS
        && let Some(last) = groups.pop()
    {
        add_group(groups, RolloutGroup { name: String::new(), ..last });
    }
}
