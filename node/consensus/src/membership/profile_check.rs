//! Warns about nodes that do not suit the configured Raft timeouts (`raft.profile`). Such a node either uses another
//! profile, or is too far away for this one.
//!
//! Only an operator can fix that, so the leader just logs one warning per node. A node is never excluded for being
//! slow.

use std::{collections::BTreeMap, time::Duration};

use flotilla_base::NodeId;
use flotilla_peer::{Health, PeerHealth};

/// Warns when the leader's Raft timeouts (`raft.profile`) do not fit another node. There are two causes: the node is
/// too far away to answer in time, or it is configured with different timeouts. A warning is logged once when a problem
/// begins, and is not repeated while the problem lasts.
pub(crate) struct ProfileCheck {
    heartbeat: Duration,
    reported: BTreeMap<NodeId, ProfileMismatch>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProfileMismatch {
    /// The node is too far away for the configured Raft timers: two round trips take longer than a heartbeat interval.
    TooFar,
    /// The node uses a different profile than this node.
    OtherProfile,
}

impl ProfileCheck {
    pub(crate) fn new(heartbeat: Duration) -> Self {
        Self { heartbeat, reported: BTreeMap::new() }
    }

    pub(crate) fn observe(&mut self, health: &Health) {
        self.reported.retain(|node, _| health.get(*node).is_some());
        for (node, peer) in health.iter().filter(|(_, peer)| !peer.suspect) {
            let (before, now) = (self.reported.get(&node).copied(), mismatch(self.heartbeat, peer));
            if before == now {
                continue;
            }
            match now {
                Some(ProfileMismatch::TooFar) => tracing::warn!(
                    %node, rtt = ?peer.rtt, heartbeat = ?self.heartbeat,
                    "a node is too far away for raft.profile: set \"wan\" on all nodes, or expect elections"
                ),
                Some(ProfileMismatch::OtherProfile) => {
                    tracing::warn!(%node, "a node has a different raft.profile than the leader: it must be the same on all nodes");
                }
                None => tracing::info!(%node, "a node matches raft.profile again"),
            }
            match now {
                Some(mismatch) => self.reported.insert(node, mismatch),
                None => self.reported.remove(&node),
            };
        }
    }
}

fn mismatch(heartbeat: Duration, peer: &PeerHealth) -> Option<ProfileMismatch> {
    let theirs = Duration::from_millis(peer.sample.heartbeat_ms);
    if !theirs.is_zero() && theirs != heartbeat {
        return Some(ProfileMismatch::OtherProfile);
    }
    peer.rtt.is_some_and(|rtt| rtt * 2 > heartbeat).then_some(ProfileMismatch::TooFar)
}

#[cfg(test)]
mod tests {
    use flotilla_peer::HealthSample;

    use super::*;

    #[test]
    fn a_peer_that_is_too_far_or_uses_another_profile_is_reported() {
        let lan = Duration::from_millis(200);
        let peer = |rtt_ms: u64, heartbeat_ms| PeerHealth {
            rtt: Some(Duration::from_millis(rtt_ms)),
            sample: HealthSample { heartbeat_ms, ..HealthSample::default() },
            ..PeerHealth::default()
        };
        for (peer, expected) in [
            (peer(1, 200), None),
            (peer(100, 200), None),
            (peer(101, 200), Some(ProfileMismatch::TooFar)),
            (peer(1, 1000), Some(ProfileMismatch::OtherProfile)),
            (peer(1, 0), None),
            (PeerHealth::default(), None),
        ] {
            assert_eq!(mismatch(lan, &peer), expected, "{peer:?}");
        }
        let mut links = ProfileCheck::new(lan);
        let health = |peer| Health::new([(NodeId(2), peer)].into());
        links.observe(&health(peer(300, 200)));
        assert_eq!(links.reported.get(&NodeId(2)), Some(&ProfileMismatch::TooFar));
        links.observe(&health(peer(3, 200)));
        assert!(links.reported.is_empty());
    }
}
