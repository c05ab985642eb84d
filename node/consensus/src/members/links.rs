//! Checks that the other nodes match the Raft timer profile (`raft.profile`). Only an operator can fix a mismatch, so
//! the leader logs one warning per node. A node is never excluded for being slow.

use std::{collections::BTreeMap, time::Duration};

use flotilla_base::NodeId;
use flotilla_peer::{Health, PeerHealth};

/// The profile mismatches that the leader has already logged.
pub(crate) struct Links {
    heartbeat: Duration,
    told: BTreeMap<NodeId, Misfit>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Misfit {
    /// Two round trips to the node take longer than a heartbeat interval.
    Far,
    /// The node uses a different profile than this node.
    OtherProfile,
}

impl Links {
    pub(crate) fn new(heartbeat: Duration) -> Self {
        Self { heartbeat, told: BTreeMap::new() }
    }

    pub(crate) fn look(&mut self, health: &Health) {
        self.told.retain(|node, _| health.get(*node).is_some());
        for (node, peer) in health.iter().filter(|(_, peer)| !peer.suspect) {
            let (before, now) = (self.told.get(&node).copied(), misfit(self.heartbeat, peer));
            if before == now {
                continue;
            }
            match now {
                Some(Misfit::Far) => tracing::warn!(
                    %node, rtt = ?peer.rtt, heartbeat = ?self.heartbeat,
                    "a node is too far away for raft.profile: set \"wan\" on all nodes, or expect elections"
                ),
                Some(Misfit::OtherProfile) => {
                    tracing::warn!(%node, "a node has a different raft.profile than the leader: it must be the same on all nodes");
                }
                None => tracing::info!(%node, "a node matches raft.profile again"),
            }
            match now {
                Some(misfit) => self.told.insert(node, misfit),
                None => self.told.remove(&node),
            };
        }
    }
}

fn misfit(heartbeat: Duration, peer: &PeerHealth) -> Option<Misfit> {
    let theirs = Duration::from_millis(peer.sample.heartbeat_ms);
    if !theirs.is_zero() && theirs != heartbeat {
        return Some(Misfit::OtherProfile);
    }
    peer.rtt.is_some_and(|rtt| rtt * 2 > heartbeat).then_some(Misfit::Far)
}

#[cfg(test)]
mod tests {
    use flotilla_peer::Sample;

    use super::*;

    #[test]
    fn who_is_too_far_or_runs_other_timers_is_told_of() {
        let lan = Duration::from_millis(200);
        let peer = |rtt_ms: u64, heartbeat_ms| PeerHealth {
            rtt: Some(Duration::from_millis(rtt_ms)),
            sample: Sample { heartbeat_ms, ..Sample::default() },
            ..PeerHealth::default()
        };
        for (peer, expected) in [
            (peer(1, 200), None),
            (peer(100, 200), None),
            (peer(101, 200), Some(Misfit::Far)),
            (peer(1, 1000), Some(Misfit::OtherProfile)),
            (peer(1, 0), None),
            (PeerHealth::default(), None),
        ] {
            assert_eq!(misfit(lan, &peer), expected, "{peer:?}");
        }
        let mut links = Links::new(lan);
        let health = |peer| Health::new([(NodeId(2), peer)].into());
        links.look(&health(peer(300, 200)));
        assert_eq!(links.told.get(&NodeId(2)), Some(&Misfit::Far));
        links.look(&health(peer(3, 200)));
        assert!(links.told.is_empty());
    }
}
