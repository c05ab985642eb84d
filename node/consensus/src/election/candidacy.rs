//! Decides when this node starts an election.
//!
//! openraft's own election timer is switched off, for two reasons:
//! - It lets any voter that hears no leader start an election. The higher term then deposes the leader, even if all
//!   other nodes still follow it.
//! - After a node loses an election to a node with a longer log, it delays that node's next election by two extra
//!   timeouts, even much later.
//!
//! Here a node starts an election only after a pre-vote. In it, a majority must confirm that they hear no leader and
//! that their logs are not ahead of this node's.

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
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    Profile,
    election::last_contact::LastContact,
    log_store::LogStore,
    network::protocol::{HasLeaderContact, PreVote},
    proposal::leader_client::LeaderClient,
    types::LogId,
};

/// Maximum wait between two election attempts, as a multiple of the election timeout.
///
/// The wait grows with each attempt, to give other nodes a chance to win. A node with a longer log normally stops this
/// node's attempts by rejecting its pre-vote. Nodes of older releases cannot do that, so they need this chance.
const MAX_BACKOFF: u32 = 3;

pub(crate) struct Candidacy {
    leader_client: LeaderClient,
    leader_contact: LastContact,
    log: LogStore,
    /// Number of snapshots being received or installed. This node starts no election while there are any.
    ///
    /// The leader sends no heartbeats during a snapshot transfer, which would normally cause an election. That would
    /// raise the term, and openraft would then reject the snapshot after the whole transfer.
    snapshots: AtomicUsize,
}

/// A guard that keeps this node from starting an election. Dropping it resets the election timer, which gives the
/// leader time to resume heartbeats.
#[must_use]
pub(crate) struct ElectionPause<'a>(&'a Candidacy);

impl Candidacy {
    pub(crate) fn new(leader_client: LeaderClient, leader_contact: LastContact, log: LogStore) -> Arc<Self> {
        Arc::new(Self { leader_client, leader_contact, log, snapshots: AtomicUsize::new(0) })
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
        let current_vote = || writer.raft.metrics().borrow().vote;
        let (mut vote, mut voted_at) = (current_vote(), Instant::now());
        let (mut timeout, mut attempts) = (random_timeout(), 0);
        loop {
            // Other nodes grant no votes for `quorum_timeout` after they last heard from the leader, so wait at least
            // that long.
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
                if writer.raft.trigger().elect().await.is_err() {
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
        !is_receiving && !writer.promises.is_given() && self.leader_contact.elapsed() >= writer.quorum_timeout
    }

    async fn wins_pre_vote(&self) -> bool {
        let own = self.leader_client.writer.node;
        let voters =
            self.leader_client.writer.raft.metrics().borrow().membership_config.membership().get_joint_config().clone();
        let all: BTreeSet<NodeId> = voters.iter().flatten().copied().collect();
        if !all.contains(&own) {
            return false;
        }
        let (mut requests, last) = (JoinSet::new(), self.log.last());
        for node in all.into_iter().filter(|node| *node != own) {
            let peers = self.leader_client.peers.clone();
            requests.spawn(async move { (node, would_vote(&peers, node, last).await) });
        }
        let mut granted = BTreeSet::from([own]);
        // During a membership change, a majority of both voter sets is required.
        let is_majority =
            |granted: &BTreeSet<NodeId>| voters.iter().all(|set| set.intersection(granted).count() * 2 > set.len());
        // Stop waiting for answers before the calls time out. Otherwise one dead node would delay the next attempt.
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
