//! Tracks the nodes that have been healthy for long enough to take over leadership. `placement::better_leaders` decides
//! whether one of them should. Moving leadership briefly stalls all writes, so a move has to be worthwhile and lasting.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_base::{NodeId, Timestamp};
use flotilla_peer::Health;
use tokio::time::Instant;

use crate::clocks::{MAX_CLOCK_SKEW, clock_of};

/// How long a node must have been healthy before the leader may hand leadership over to it. Each new leader measures
/// this time from zero. So leadership cannot move in this way more often than once per period.
const MIN_ELIGIBLE_TIME: Duration = Duration::from_secs(300);
/// Minimum round-trip time from the leader to a node that it hands over to. A handover is meant to move the leader to a
/// better location. A node closer than this is practically in the same place.
const MIN_RTT: Duration = Duration::from_millis(10);

/// Returns whether `node` would keep the leadership. One that is stopping or has a wrong clock would give it up again.
pub(super) fn is_fit_to_lead(health: &Health, node: NodeId, clock: Timestamp) -> bool {
    let theirs = clock_of(health, node, clock);
    health.get(node).is_some_and(|peer| !peer.suspect && !peer.sample.draining)
        && theirs.is_some_and(|theirs| theirs.since(clock).max(clock.since(theirs)) <= MAX_CLOCK_SKEW)
}

/// The nodes that are eligible to lead, each with the time since which it has been eligible.
#[derive(Default)]
pub(crate) struct LeaderCandidates(BTreeMap<NodeId, Instant>);

impl LeaderCandidates {
    /// Updates the eligible nodes. `alive` says which members answer this node and reach as many as it does. `clock` is
    /// this node's wall-clock time.
    pub(crate) fn observe(&mut self, alive: &BTreeMap<NodeId, bool>, health: &Health, clock: Timestamp, now: Instant) {
        let is_eligible = |node: NodeId| {
            let is_far = health.get(node).and_then(|peer| peer.rtt).is_some_and(|rtt| rtt >= MIN_RTT);
            is_far && is_fit_to_lead(health, node, clock)
        };
        let eligible: BTreeSet<NodeId> =
            alive.iter().filter(|(node, is_alive)| **is_alive && is_eligible(**node)).map(|(node, _)| *node).collect();
        self.0.retain(|node, _| eligible.contains(node));
        for node in eligible {
            self.0.entry(node).or_insert(now);
        }
    }

    pub(crate) fn ready(&self, now: Instant) -> BTreeSet<NodeId> {
        let is_ready = |since: &Instant| now.saturating_duration_since(*since) >= MIN_ELIGIBLE_TIME;
        self.0.iter().filter(|(_, since)| is_ready(since)).map(|(node, _)| *node).collect()
    }

    /// Forgets all nodes. Each must again be healthy for [`MIN_ELIGIBLE_TIME`] before it may take over leadership.
    pub(crate) fn reset(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use flotilla_peer::{HealthSample, PeerHealth};

    use super::*;

    const NOON: Timestamp = Timestamp(1_800_000_000_000);

    #[test]
    fn a_briefly_ineligible_candidate_restarts_its_waiting_time() {
        let (begin, two) = (Instant::now(), NodeId(2));
        let alive = BTreeMap::from([(two, true)]);
        let well = PeerHealth {
            rtt: Some(MIN_RTT),
            last_heard: NOON,
            sample: HealthSample { clock: NOON, ..HealthSample::default() },
            ..PeerHealth::default()
        };
        let health = |peer: &PeerHealth| Health::new([(two, peer.clone())].into());
        let ready = begin + MIN_ELIGIBLE_TIME;
        let mut heirs = LeaderCandidates::default();
        heirs.observe(&alive, &health(&well), NOON, begin);
        assert!(heirs.ready(begin).is_empty());
        heirs.observe(&alive, &health(&well), NOON, ready);
        assert_eq!(heirs.ready(ready), BTreeSet::from([two]));
        let wrong = HealthSample { clock: NOON.plus(MAX_CLOCK_SKEW * 2), ..HealthSample::default() };
        for unfit in [
            PeerHealth { rtt: Some(MIN_RTT / 2), ..well.clone() },
            PeerHealth { suspect: true, ..well.clone() },
            PeerHealth { sample: wrong, ..well.clone() },
            PeerHealth { sample: HealthSample { draining: true, ..well.sample.clone() }, ..well },
        ] {
            let mut heirs = LeaderCandidates::default();
            heirs.observe(&alive, &health(&well), NOON, begin);
            heirs.observe(&alive, &health(&unfit), NOON, begin);
            heirs.observe(&alive, &health(&well), NOON, ready);
            assert!(heirs.ready(ready).is_empty(), "{unfit:?}");
        }
        heirs.observe(&BTreeMap::from([(two, false)]), &health(&well), NOON, ready);
        assert!(heirs.ready(ready).is_empty(), "a node that does not answer must not be a candidate");
    }
}
