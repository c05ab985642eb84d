//! The disaster recovery lease (`dr.fence`): a node's time-limited permission to acknowledge changes. It makes cut-off
//! nodes stop by themselves before a surviving node takes over the cluster in a forced promotion. No operator then has
//! to confirm that they are off. See `docs/protocols.md#losing-the-majority`.
//!
//! Each node keeps asking the disaster recovery (DR) nodes to renew its lease. The lease is valid while a majority of
//! them has recently done so. A DR node stops renewing leases once it promises to support a promotion. So when a
//! majority has promised, all leases expire by a known time.
//!
//! That time is known because any two majorities overlap. At least one node that promised also took part in the last
//! renewal. It reports when that was, and the promotion waits a full lease period from then. The lease really ends even
//! earlier, because its holder counts from when it *sent* the request.
//!
//! Each node checks its own lease as the last step before it acknowledges a change. So it does not matter which node
//! leads, or how long a process was suspended before that step.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{NodeId, Timestamp};
use flotilla_runtime::Clock;
use flotilla_state::ClusterNode;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout},
};

use crate::{
    Consensus, DisasterRecoveryError, election::last_contact::LastContact, metrics::Metrics,
    network::protocol::RenewLease, proposal::leader_client::LeaderClient, ticker::Ticker,
};

/// Extra time that a forced promotion waits after the lost nodes' leases have expired. It covers clock drift, and a
/// response that is still on its way to the client after the last lease check.
const SAFETY_MARGIN: Duration = Duration::from_secs(10);
/// How often the lease is renewed. Several renewals fit into the shortest lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long a change waits for a lease. A node that has just started, or just learned that leases are required, has
/// none yet.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct RecoveryLease {
    leader_client: LeaderClient,
    /// When this node last heard from the leader.
    leader_contact: LastContact,
    /// For each disaster recovery node, when it last renewed this node's lease. The time is that of sending the
    /// request, not of the response.
    renewed: watch::Sender<BTreeMap<NodeId, DualTimestamp>>,
    /// When this node last renewed another node's lease.
    last_grant: LastContact,
    metrics: Metrics,
}

/// A point in time on both the monotonic clock and the wall clock. Either one alone could underestimate the elapsed
/// time: the monotonic clock may stop while the machine sleeps, and the wall clock may be set back.
#[derive(Clone, Copy)]
struct DualTimestamp {
    instant: Instant,
    clock: Timestamp,
}

impl DualTimestamp {
    fn now(clock: &Clock) -> Self {
        Self { instant: Instant::now(), clock: clock.now() }
    }

    fn elapsed(self, clock: &Clock) -> Duration {
        self.instant.elapsed().max(clock.now().since(self.clock))
    }
}

impl RecoveryLease {
    pub(crate) fn new(leader_client: LeaderClient, leader_contact: LastContact, metrics: Metrics) -> Arc<Self> {
        // This node does not know when it last granted a lease before this start, so assume that it was just now.
        Arc::new(Self {
            leader_client,
            leader_contact,
            renewed: watch::Sender::default(),
            last_grant: LastContact::now(),
            metrics,
        })
    }

    /// Renews the lease whenever the cluster requires one, until the node stops.
    pub(crate) async fn run(self: Arc<Self>, stopping: watch::Receiver<bool>) {
        let mut ticker = Ticker::every(RENEW_INTERVAL, stopping);
        while ticker.tick().await {
            tokio::select! {
                () = ticker.stopped() => return,
                () = self.renew() => {}
            }
            self.metrics.lease_lapsed.set((!self.is_held()).into());
        }
    }

    async fn renew(&self) {
        let writer = &self.leader_client.writer;
        let view = writer.view.load();
        if view.recovery().lease.is_none() || writer.promises.is_given() {
            return;
        }
        // Renew the lease only while there is a leader with a majority. Without one, this node cannot acknowledge
        // changes anyway. Renewing could only delay a node that is waiting for this lease to expire in order to take
        // over the cluster.
        if !writer.has_leader(&writer.raft.metrics().borrow(), &self.leader_contact) {
            return;
        }
        let nodes: BTreeSet<NodeId> = view.cluster.for_recovery().map(ClusterNode::id).collect();
        self.renewed.send_modify(|renewed| renewed.retain(|node, _| nodes.contains(node)));
        let sent_at = DualTimestamp::now(&writer.clock);
        let mut requests = JoinSet::new();
        for node in nodes.into_iter().filter(|node| *node != writer.node) {
            let peers = self.leader_client.peers.clone();
            requests.spawn(async move { (node, peers.call::<RenewLease>(node, &()).await) });
        }
        while let Some(answer) = requests.join_next().await {
            match answer {
                Ok((node, Ok(_))) => self.renewed.send_modify(|renewed| {
                    renewed.insert(node, sent_at);
                }),
                Ok((node, Err(error))) => self.leader_client.fence.check_error(node, &error),
                Err(_) => {}
            }
        }
    }

    /// Returns whether the lease currently allows this node to acknowledge a change.
    fn is_held(&self) -> bool {
        self.remaining() != Some(Duration::ZERO)
    }

    /// Waits briefly until the lease is held. Call this as the last step before acknowledging a change. Cancel safe.
    ///
    /// # Errors
    /// `Unheard` if there is no lease after 3 s.
    pub(crate) async fn ensure_held(&self) -> Result<(), DisasterRecoveryError> {
        let mut renewed = self.renewed.subscribe();
        let held = async { while !self.is_held() && renewed.changed().await.is_ok() {} };
        // Ignore a timeout, and check again instead. The lease may have become unnecessary during the wait, which also
        // counts as held.
        let _ = timeout(ACQUIRE_TIMEOUT, held).await;
        if self.is_held() { Ok(()) } else { Err(DisasterRecoveryError::Unheard) }
    }

    /// Returns the time left on this node's lease, during which it may acknowledge changes. Returns `None` if the
    /// cluster requires no lease.
    fn remaining(&self) -> Option<Duration> {
        let writer = &self.leader_client.writer;
        let view = writer.view.load();
        let lease = view.recovery().lease?;
        let renewed = self.renewed.borrow();
        let left_of = |node: NodeId| {
            let since = if node == writer.node {
                (!writer.promises.is_given()).then_some(Duration::ZERO)
            } else {
                renewed.get(&node).map(|sent_at| sent_at.elapsed(&writer.clock))
            };
            since.map_or(Duration::ZERO, |since| lease.saturating_sub(since))
        };
        let mut left: Vec<Duration> = view.cluster.for_recovery().map(|node| left_of(node.id())).collect();
        left.sort_unstable();
        // The lease is valid while a majority of the disaster recovery nodes' renewals is, so take the median. If there
        // are no such nodes, no promotion can rely on the lease, so its full duration applies.
        let majority_index = left.len().saturating_sub(1) / 2;
        Some(left.get(majority_index).copied().unwrap_or(lease))
    }

    /// Records that this node is renewing another node's lease, so that a later promotion waits for that lease to
    /// expire.
    ///
    /// Call this first, and then check that this node has not promised to support a promotion. In the other order, a
    /// promotion could start between the two steps and miss this lease.
    pub(crate) fn record_grant(&self) {
        self.last_grant.record();
    }

    /// Returns the time until the last lease that this node granted expires, plus a safety margin. Any later grant
    /// makes the result invalid, so call this only after the node has stopped granting leases.
    ///
    /// Returns `None` if the cluster uses no leases. Before a promotion, an operator must then confirm that the lost
    /// nodes are off.
    pub(crate) fn grants_expire_in(&self) -> Option<Duration> {
        let recovery = self.leader_client.writer.view.load().recovery();
        let lease = recovery.lease.filter(|_| !recovery.is_ending)?;
        Some(lease.saturating_add(SAFETY_MARGIN).saturating_sub(self.last_grant.elapsed()))
    }
}

impl Consensus {
    /// Returns how long this node may still acknowledge changes without hearing from the disaster recovery regions.
    /// Zero means that the lease has lapsed, and `None` that no lease is required.
    pub fn lease_left(&self) -> Option<Duration> {
        self.lease.remaining()
    }
}
