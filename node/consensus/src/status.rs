use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{LogIndex, NodeId};
use openraft::async_runtime::WatchReceiver;

use crate::{Consensus, ConsensusHealth, clocks::ClockStatus, proposal::writer::ISOLATED_AFTER, types::RaftMetrics};

/// This node's status in the Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsensusStatus {
    /// The leader as far as this node knows. It may have failed since.
    pub leader: Option<NodeId>,
    pub is_leader: bool,
    pub term: u64,
    pub last_log: Option<LogIndex>,
    pub applied: Option<LogIndex>,
    /// The latest log index applied since this start, and the hash of the state at that index. All nodes must have the
    /// same hash at the same index.
    pub state_hash: Option<(LogIndex, [u8; 32])>,
    pub health: ConsensusHealth,
    pub log_bytes: u64,
    /// Whether this node is cut off from the cluster. A leader that has a majority is never cut off. Any other node is
    /// cut off in these cases:
    /// - It has not heard from a leader for 10 s.
    /// - Its leader has lost its majority.
    /// - It has just started, and can reach neither a leader nor a majority of the voters.
    /// - The cluster has continued without it.
    pub is_isolated: bool,
    /// The time since this node last heard from its leader, or was the leader.
    pub leader_heard: Duration,
    /// On the leader, the time since a majority last answered. `None` on other nodes, or if no majority has answered
    /// yet.
    pub last_quorum_ack: Option<Duration>,
    /// The offset of this node's clock from the voters' median. `None` if too few voters have answered recently.
    pub clock_offset_ms: Option<i64>,
    /// All voters and learners, sorted by id.
    pub members: Vec<MemberStatus>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub node: NodeId,
    pub is_voter: bool,
    /// The last log index that the member has. Only the leader knows this.
    pub matched: Option<LogIndex>,
    /// Number of log entries that the member lacks.
    pub lag: Option<u64>,
}

impl Consensus {
    /// Returns [`ConsensusStatus::is_isolated`]. This is cheap enough to call for every pull, as it takes only a few
    /// briefly held locks.
    pub fn is_isolated(&self) -> bool {
        self.check_isolated(&self.raft.metrics().borrow_watched())
    }

    /// Returns whether this node is to do the cluster-wide work. It must be Raft's leader, must not be isolated, and
    /// its clock must not be wrong. A leader with a wrong clock soon hands over.
    pub fn leads(&self) -> bool {
        let writer = &self.leader_client.writer;
        let is_leader = self.raft.metrics().borrow_watched().current_leader == Some(self.node);
        is_leader && !self.is_isolated() && !matches!(writer.clock_status(writer.clock.now()), ClockStatus::Skewed(_))
    }

    fn check_isolated(&self, raft: &RaftMetrics) -> bool {
        let writer = &self.leader_client.writer;
        let leader_lost_majority = || raft.current_leader.is_some_and(|leader| writer.has_lost_majority(leader));
        let starts_alone = || !*self.caught_up.load() && self.lacks_voter_majority(raft);
        self.is_left_behind()
            || writer.check_leadership(raft).is_err()
                && (self.leader_contact.elapsed() >= ISOLATED_AFTER || leader_lost_majority() || starts_alone())
    }

    /// Returns the voters, or `None` while they are being changed.
    pub fn settled_voters(&self) -> Option<BTreeSet<NodeId>> {
        let metrics = self.raft.metrics();
        let raft = metrics.borrow_watched();
        match raft.membership_config.membership().get_joint_config().as_slice() {
            [voters] if *raft.membership_config.log_id() <= raft.last_applied => Some(voters.clone()),
            _ => None,
        }
    }

    /// Returns whether this node hears no leader and at least half of the voters are unreachable.
    ///
    /// A node that starts in this situation counts as isolated at once. It then serves what it has, instead of waiting
    /// [`ISOLATED_AFTER`] for a leader.
    fn lacks_voter_majority(&self, raft: &RaftMetrics) -> bool {
        let hears_leader = self.leader_contact.elapsed() < self.leader_client.writer.quorum_timeout;
        !hears_leader && self.leader_client.writer.misses_half_of_voters(raft)
    }

    pub fn status(&self) -> ConsensusStatus {
        let clock_status = self.leader_client.writer.clock_status(self.leader_client.writer.clock.now());
        let metrics = self.raft.metrics();
        let raft = metrics.borrow_watched();
        let is_leader = raft.current_leader == Some(self.node) && !self.is_left_behind();
        let leads = self.leader_client.writer.check_leadership(&raft).is_ok();
        let membership = raft.membership_config.membership();
        let last = raft.last_log_index;
        let members = membership.nodes().map(|(node, _)| {
            let matched = match &raft.replication {
                Some(_) if *node == self.node => last,
                Some(matched) => matched.get(node).copied().flatten().map(|id| id.index),
                None => None,
            };
            let behind = |matched: u64| last.map_or(0, |last| last.saturating_sub(matched));
            MemberStatus {
                node: *node,
                is_voter: membership.voter_ids().any(|voter| voter == *node),
                matched: matched.map(LogIndex),
                lag: matched.map(behind),
            }
        });
        ConsensusStatus {
            leader: self.leader_client.writer.leader(&raft, &self.leader_contact).filter(|_| !self.is_left_behind()),
            is_leader,
            term: raft.current_term,
            last_log: last.map(LogIndex),
            applied: raft.last_applied.map(|id| LogIndex(id.index)),
            state_hash: self.state.hashes.newest(),
            health: self.log_check.health(),
            log_bytes: self.log.len_bytes(),
            is_isolated: self.check_isolated(&raft),
            leader_heard: if leads { Duration::ZERO } else { self.leader_contact.elapsed() },
            last_quorum_ack: self.leader_client.writer.since_majority(&raft).filter(|_| is_leader),
            clock_offset_ms: match clock_status {
                ClockStatus::InSync(offset) | ClockStatus::Skewed(offset) => Some(offset),
                ClockStatus::Unknown => None,
            },
            members: members.collect(),
        }
    }
}
