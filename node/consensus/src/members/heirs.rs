//! Tracks the nodes that have been healthy for long enough to take over leadership. `placement::better_leaders` decides
//! whether one of them should. Moving leadership briefly stalls all writes, so a move has to be worthwhile and lasting.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_base::{NodeId, Timestamp};
use flotilla_peer::Health;
use tokio::time::Instant;

use crate::clocks::{SKEW, clock_of};

/// How long a node must have been eligible. Counting starts when this node becomes leader, so leadership moves at most
/// this often.
const PROVEN_AFTER: Duration = Duration::from_secs(300);
/// The minimum round-trip time to a candidate. For nearer nodes it hardly matters which one leads.
const FAR: Duration = Duration::from_millis(10);

/// The nodes that are eligible to lead, each with the time since which it has been eligible.
#[derive(Default)]
pub(crate) struct Heirs(BTreeMap<NodeId, Instant>);

impl Heirs {
    /// Updates the eligible nodes. `alive` says which members answer this node, and `clock` is this node's wall-clock
    /// time.
    pub(crate) fn look(&mut self, alive: &BTreeMap<NodeId, bool>, health: &Health, clock: Timestamp, now: Instant) {
        let is_fit = |node: NodeId| {
            let peer = health.get(node).filter(|peer| !peer.suspect && !peer.sample.draining);
            let is_far = peer.and_then(|peer| peer.rtt).is_some_and(|rtt| rtt >= FAR);
            // A node with a wrong clock would hand leadership over again.
            let theirs = clock_of(health, node, clock);
            is_far && theirs.is_some_and(|theirs| theirs.since(clock).max(clock.since(theirs)) <= SKEW)
        };
        let fit: BTreeSet<NodeId> =
            alive.iter().filter(|(node, is_alive)| **is_alive && is_fit(**node)).map(|(node, _)| *node).collect();
        self.0.retain(|node, _| fit.contains(node));
        for node in fit {
            self.0.entry(node).or_insert(now);
        }
    }

    pub(crate) fn proven(&self, now: Instant) -> BTreeSet<NodeId> {
        let is_proven = |since: &Instant| now.saturating_duration_since(*since) >= PROVEN_AFTER;
        self.0.iter().filter(|(_, since)| is_proven(since)).map(|(node, _)| *node).collect()
    }

    /// Restarts the waiting period for all nodes.
    pub(crate) fn forget(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use flotilla_peer::{PeerHealth, Sample};

    use super::*;

    const NOON: Timestamp = Timestamp(1_800_000_000_000);

    #[test]
    fn who_was_unfit_for_a_moment_has_to_prove_himself_again() {
        let (begin, two) = (Instant::now(), NodeId(2));
        let alive = BTreeMap::from([(two, true)]);
        let well = PeerHealth {
            rtt: Some(FAR),
            last_heard: NOON,
            sample: Sample { clock: NOON, ..Sample::default() },
            ..PeerHealth::default()
        };
        let health = |peer: &PeerHealth| Health::new([(two, peer.clone())].into());
        let proven = begin + PROVEN_AFTER;
        let mut heirs = Heirs::default();
        heirs.look(&alive, &health(&well), NOON, begin);
        assert!(heirs.proven(begin).is_empty());
        heirs.look(&alive, &health(&well), NOON, proven);
        assert_eq!(heirs.proven(proven), BTreeSet::from([two]));
        let wrong = Sample { clock: NOON.plus(SKEW * 2), ..Sample::default() };
        for unfit in [
            PeerHealth { rtt: Some(FAR / 2), ..well.clone() },
            PeerHealth { suspect: true, ..well.clone() },
            PeerHealth { sample: wrong, ..well.clone() },
            PeerHealth { sample: Sample { draining: true, ..well.sample.clone() }, ..well },
        ] {
            let mut heirs = Heirs::default();
            heirs.look(&alive, &health(&well), NOON, begin);
            heirs.look(&alive, &health(&unfit), NOON, begin);
            heirs.look(&alive, &health(&well), NOON, proven);
            assert!(heirs.proven(proven).is_empty(), "{unfit:?}");
        }
        heirs.look(&BTreeMap::from([(two, false)]), &health(&well), NOON, proven);
        assert!(heirs.proven(proven).is_empty(), "it does not answer");
    }
}
