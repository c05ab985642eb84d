//! The downloads of nodes and agents, by image.

use serde::{Deserialize, Serialize};

use super::Warming;
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

operation!(
    /// Lists what the nodes and agents are downloading, or have downloaded in the last ten minutes.
    Flotilla::ListRollouts(ListRolloutsInput) -> ListRolloutsOutput, check = check_list
);

/// The state of one machine, or the first of these states that any of several machines is in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum RolloutState {
    /// Bytes are arriving.
    Moving,
    /// Nothing has arrived for 30 seconds, or the agent has stopped reporting.
    Stalled,
    /// A download has failed, or its client has left.
    Stopped,
    /// The machine has all that it has asked for.
    #[default]
    Done,
}

crate::shape::leaves!(RolloutState);

shapes! {
    ListRolloutsInput {
        + /// Lists only the rollouts of this repository, or of those below this prefix.
        repository_name: String,
    }

    ListRolloutsOutput {
        /// The running rollouts, and then the others. The newest come first.
        rollouts: Vec<Rollout>,
        /// Number of rollouts that did not fit into the list.
        omitted: u64,
        /// The running and recent warming jobs, unless the input names a repository.
        warmings: Vec<Warming>,
        /// The nodes that did not answer. Their fills and the agents that they count are missing.
        silent_nodes: Vec<String>,
        /// Whether a node had more downloads than it keeps, so that some figures are too low.
        truncated: bool,
    }

    /// The downloads of one image. Without an image, those of a repository's other blobs, or of all remaining ones.
    Rollout {
        state: RolloutState,
        nodes: RolloutMachines,
        agents: RolloutMachines,
        + repository_name: String,
        + image_digest: String,
        + image_tag: String,
    }

    /// The sums over the nodes or the agents of a rollout.
    RolloutMachines {
        /// The number of machines.
        count: u64,
        /// The bytes that the machines have asked for so far. An engine skips the layers that it has.
        wanted_bytes: u64,
        /// The part of `wanted_bytes` that is already there.
        held_bytes: u64,
        /// The rate of the last seconds.
        bytes_per_second: u64,
        bytes_from_upstream: u64,
        bytes_from_bucket: u64,
        /// The bytes from nodes of other regions.
        bytes_from_regions: u64,
        bytes_from_nodes: u64,
        bytes_from_agents: u64,
        /// The time since the first download began.
        age_ms: u64,
        /// The time since any download moved or ended.
        idle_ms: u64,
        /// The nodes by region, or the agents by zone.
        groups: Vec<RolloutGroup>,
        /// The machines that are furthest behind, and then those that took longest.
        slowest: Vec<RolloutMachine>,
    }

    /// Numbers of machines, by their state.
    RolloutGroup {
        /// The empty name stands for no zone, and for those beyond the first eight.
        name: String,
        done: u64,
        /// The moving machines, by the number of whole tenths that they hold.
        moving: [u64; 10],
        stalled: u64,
        stopped: u64,
    }

    RolloutMachine {
        /// A node's name, or an agent's address.
        name: String,
        /// A node's region, or an agent's zone.
        group: String,
        state: RolloutState,
        /// The bytes that the machine has asked for so far.
        wanted_bytes: u64,
        /// The part of `wanted_bytes` that is already there.
        held_bytes: u64,
        /// The rate of the last seconds, or the average if the machine is done.
        bytes_per_second: u64,
        duration_ms: u64,
        + /// Why a download stopped.
        failure: String,
    }
}

impl RolloutState {
    pub fn word(self) -> &'static str {
        match self {
            Self::Moving => "moving",
            Self::Stalled => "stalled",
            Self::Stopped => "stopped",
            Self::Done => "done",
        }
    }

    pub fn is_running(self) -> bool {
        self <= Self::Stalled
    }
}

impl ListRolloutsOutput {
    /// Names the state of a rollout. The machines that the list lacks may not be done.
    pub fn word_for(&self, state: RolloutState) -> &'static str {
        let is_partial = self.truncated || !self.silent_nodes.is_empty();
        if is_partial && state == RolloutState::Done { "done where known" } else { state.word() }
    }

    /// Says what the list lacks.
    pub fn gaps(&self) -> Vec<String> {
        let silent = (!self.silent_nodes.is_empty()).then(|| {
            let names = self.silent_nodes.join(", ");
            format!("machines may be missing, because these nodes did not answer or run an older release: {names}")
        });
        let cut = self.truncated.then(|| "a node had more downloads than it keeps, so figures may be too low".into());
        let omitted = (self.omitted > 0).then(|| format!("{} more did not fit: name a repository", self.omitted));
        [silent, cut, omitted].into_iter().flatten().collect()
    }
}

impl RolloutGroup {
    pub fn counts(&self) -> [(RolloutState, u64); 4] {
        use RolloutState::*;
        [(Done, self.done), (Moving, self.moving.iter().sum()), (Stalled, self.stalled), (Stopped, self.stopped)]
    }
}

impl RolloutMachines {
    pub fn count_of(&self, state: RolloutState) -> u64 {
        self.groups.iter().flat_map(RolloutGroup::counts).filter(|(it, _)| *it == state).map(|(_, count)| count).sum()
    }

    pub fn state(&self) -> RolloutState {
        let counts = self.groups.iter().flat_map(RolloutGroup::counts);
        counts.filter(|(_, count)| *count > 0).map(|(state, _)| state).min().unwrap_or_default()
    }

    pub fn percent(&self) -> u64 {
        percent(self.held_bytes, self.wanted_bytes)
    }

    pub fn duration_ms(&self) -> u64 {
        if self.state().is_running() { self.age_ms } else { self.age_ms.saturating_sub(self.idle_ms) }
    }

    /// Returns the bytes per second: of the last seconds, or on average once all downloads have ended.
    pub fn rate(&self) -> u64 {
        // Each node reads its ages at a slightly different time. Rounding keeps an ended rollout's average steady.
        let step_ms = if self.count > 1 { 1_000 } else { 100 };
        let average = self.received().saturating_mul(1_000 / step_ms) / self.duration_ms().div_ceil(step_ms).max(1);
        if self.state().is_running() { self.bytes_per_second } else { average }
    }

    fn received(&self) -> u64 {
        let others = [self.bytes_from_upstream, self.bytes_from_bucket, self.bytes_from_regions, self.bytes_from_nodes];
        others.into_iter().fold(self.bytes_from_agents, u64::saturating_add)
    }

    /// Returns each possible source's name, bytes and share in percent.
    pub fn sources(&self) -> [(&'static str, u64, f64); 6] {
        let total = self.received().max(self.held_bytes);
        [
            ("nodes", self.bytes_from_nodes),
            ("agents", self.bytes_from_agents),
            ("upstream", self.bytes_from_upstream),
            ("other regions", self.bytes_from_regions),
            ("bucket", self.bytes_from_bucket),
            ("own disk", total - self.received()),
        ]
        .map(|(name, bytes)| (name, bytes, bytes as f64 * 100.0 / total.max(1) as f64))
    }
}

impl RolloutMachine {
    pub fn percent(&self) -> u64 {
        percent(self.held_bytes, self.wanted_bytes)
    }
}

/// Rounds down, so that only the whole is 100.
fn percent(part: u64, whole: u64) -> u64 {
    (u128::from(part) * 100 / u128::from(whole.max(1))).min(100) as u64
}

fn check_list(input: &ListRolloutsInput) -> Checked {
    input.repository_name.as_deref().map_or(Ok(()), |name| validate::template_prefix("repositoryName", name))
}
