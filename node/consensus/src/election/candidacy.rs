//! Decides when this node starts an election.
//!
//! The node first asks the voters whether they would vote for it (a *pre-vote*), and needs a majority. A voter agrees
//! if it has no contact with a leader, and its log is not newer than this node's.
//!
//! This replaces openraft's own election timer, which has two problems:
//! - A single voter that has lost contact with the leader can start an election. That raises the term and deposes the
//!   leader, even if all other nodes still follow it.
//! - If a node loses an election because its log is too short, its next election is delayed by two extra timeouts. This
//!   happens even if the next election is much later.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use flotilla_base::NodeId;
use flotilla_peer::{FaultKind, PeerError, Peers};
use flotilla_runtime::Entropy;
use openraft::async_runtime::WatchReceiver;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    Profile,
    election::last_contact::LastContact,
    log_check::LogCheck,
    log_store::LogStore,
    network::protocol::{HasLeaderContact, PreVote},
    proposal::leader_client::LeaderClient,
    types::LogId,
};

/// Maximum wait between two election attempts, as a multiple of the election timeout.
///
/// The wait grows with each attempt, which gives a node with a longer log the time to win. Only nodes of older releases
/// need this help. A current one rejects this node's pre-vote, so this node never starts a competing election.
const MAX_BACKOFF: u32 = 3;

pub(crate) struct Candidacy {
    leader_client: LeaderClient,
    leader_contact: LastContact,
    log: LogStore,
    log_check: Arc<LogCheck>,
    /// Number of snapshots being received or installed. While this is above zero, this node starts no election.
    ///
    /// The leader sends no heartbeats while it sends a snapshot, so it looks dead. An election would raise the term.
    /// openraft would then reject the snapshot as outdated, and the whole transfer would be wasted.
    snapshots: AtomicUsize,
}

/// A guard that keeps this node from starting an election. Dropping it resets the election timer, which gives the
/// leader time to resume heartbeats.
#[must_use]
pub(crate) struct ElectionPause<'a>(&'a Candidacy);

impl Candidacy {
    pub(crate) fn new(
        leader_client: LeaderClient,
        leader_contact: LastContact,
        log: LogStore,
        log_check: Arc<LogCheck>,
    ) -> Arc<Self> {
        Arc::new(Self { leader_client, leader_contact, log, log_check, snapshots: AtomicUsize::new(0) })
    }

    /// Suspends elections while a snapshot is received and installed.
    pub(crate) fn pause_elections(&self) -> ElectionPause<'_> {
        self.snapshots.fetch_add(1, Ordering::Relaxed);
        ElectionPause(self)
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>, profile: Profile, entropy: Entropy, mut stopping: watch::Receiver<bool>) {
        tokio::select! {
            _ = stopping.wait_for(|stopping| *stopping) => {}
            () = self.election_loop(profile, &entropy) => {}
        }
    }

    async fn election_loop(&self, profile: Profile, entropy: &Entropy) {
        let writer = &self.leader_client.writer;
        let (shortest, longest) = profile.election();
        let random_timeout = || shortest + (longest - shortest).mul_f64(entropy.unit());
        let current_vote = || writer.raft.metrics().borrow_watched().vote;
        let (mut vote, mut voted_at) = (current_vote(), Instant::now());
        let (mut timeout, mut attempts) = (random_timeout(), 0);
        loop {
            // Start no election until the leader has been silent for at least `quorum_timeout`. Before that, the other
            // nodes would refuse to vote.
            let silence_left = (writer.quorum_timeout + timeout).saturating_sub(self.leader_contact.elapsed());
            if !silence_left.is_zero() {
                attempts = 0;
            }
            // Wait for a running election, whether this node's or another's, before starting a new one.
            if current_vote() != vote {
                (vote, voted_at) = (current_vote(), Instant::now());
            }
            let election_left = (timeout * attempts.clamp(1, MAX_BACKOFF)).saturating_sub(voted_at.elapsed());
            let wait = silence_left.max(election_left);
            if !wait.is_zero() {
                sleep(wait.min(profile.heartbeat())).await;
                continue;
            }
            // Check again after the pre-vote, because a leader or a candidate may have appeared during its round trip.
            if self.may_start_election()
                && self.wins_pre_vote().await
                && self.may_start_election()
                && current_vote() == vote
            {
                if writer.raft.trigger().elect(false).await.is_err() {
                    return;
                }
                (timeout, attempts, voted_at) = (random_timeout(), attempts + 1, Instant::now());
            }
            sleep(profile.heartbeat() / 2).await;
        }
    }

    fn may_start_election(&self) -> bool {
        let writer = &self.leader_client.writer;
        let is_receiving = self.snapshots.load(Ordering::Relaxed) > 0;
        !is_receiving
            && !writer.promises.is_given()
            && !writer.halt.is_hung()
            && self.leader_contact.elapsed() >= writer.quorum_timeout
            && self.may_support(self.log.last())
    }

    /// Returns whether a candidate whose log ends at `last` may lead, even if this node's disk was rolled back.
    pub(crate) fn may_support(&self, last: Option<LogId>) -> bool {
        self.log_check.has_asked(self.leader_client.writer.other_voters().into_iter())
            && self.log_check.is_complete(last)
    }

    async fn wins_pre_vote(&self) -> bool {
        let own = self.leader_client.writer.node;
        let now = self.leader_client.writer.raft.metrics().borrow_watched().clone();
        let voters = now.membership_config.membership().get_joint_config();
        let all: BTreeSet<NodeId> = voters.iter().flatten().copied().collect();
        // A leader that has logged the end of its own vote may be the only node with that entry, and must commit it.
        if !all.contains(&own) && !now.committed_membership_config.membership().voter_ids().any(|id| id == own) {
            return false;
        }
        let (mut requests, last) = (JoinSet::new(), self.log.last());
        for node in all.into_iter().filter(|node| *node != own && !self.log_check.is_in_dispute_with(*node)) {
            let peers = self.leader_client.peers.clone();
            requests.spawn(async move { (node, would_vote(&peers, node, last).await) });
        }
        let mut granted = BTreeSet::from([own]);
        // During a membership change, there is an old and a new set of voters. A majority of each set is required.
        let is_majority =
            |granted: &BTreeSet<NodeId>| voters.iter().all(|set| set.intersection(granted).count() * 2 > set.len());
        // Stop waiting before the requests themselves time out. Otherwise a single dead node would delay the next
        // attempt to start an election.
        let mut deadline = std::pin::pin!(sleep(self.leader_client.writer.quorum_timeout / 2));
        while !is_majority(&granted) {
            let answer = tokio::select! {
                answer = requests.join_next() => answer,
                () = &mut deadline => None,
            };
            match answer {
                Some(Ok((node, Ok(true)))) => drop(granted.insert(node)),
                Some(Ok((node, Err(error)))) => self.leader_client.fence.check_error(node, &error),
                Some(_) => {}
                None => return false,
            }
        }
        true
    }
}

async fn would_vote(peers: &Peers, node: NodeId, last: Option<LogId>) -> Result<bool, PeerError> {
    match peers.call::<PreVote>(node, &last).await {
        Err(error) if error.fault() == Some(FaultKind::UnknownProtocol) => {
            peers.call::<HasLeaderContact>(node, &()).await.map(|answer| !answer.head)
        }
        answer => answer.map(|answer| answer.head),
    }
}

impl Drop for ElectionPause<'_> {
    fn drop(&mut self) {
        self.0.leader_contact.record();
        self.0.snapshots.fetch_sub(1, Ordering::Relaxed);
    }
}
