//! The disaster recovery lease (`dr.fence`): a node's time-limited permission to acknowledge changes.
//!
//! After a disaster, a surviving node can be *promoted* to take over the cluster. Nodes that are merely cut off must
//! have stopped acknowledging changes by then. With leases they stop by themselves, so no operator has to confirm that
//! they are off. See `docs/protocols.md#losing-the-majority`.
//!
//! Each node keeps asking the disaster recovery (DR) nodes to renew its lease. The lease is valid while a majority of
//! them has recently done so. A promotion goes as follows:
//! 1. A majority of the DR nodes promises to support it. These nodes stop renewing leases, so no lease can be extended.
//! 2. Each of them reports when it last renewed a lease. Any two majorities overlap, so at least one of them took part
//!    in the last successful renewal.
//! 3. The promotion waits for a full lease period after the latest reported time. All leases have then expired. They
//!    even expire a little earlier, because a node counts its lease from when it *sent* the request.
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
use openraft::async_runtime::WatchReceiver;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout},
};

use crate::{
    Consensus, DisasterRecoveryError, election::last_contact::LastContact, metrics::Metrics,
    network::protocol::RenewLease, proposal::leader_client::LeaderClient, ticker::Ticker,
};

/// Extra time that a node waits before it takes over the cluster after a disaster.
///
/// The unreachable nodes may acknowledge changes until their leases expire, so the node waits at least that long. This
/// margin allows for clock drift, and for an acknowledgement that is still on its way to the client.
const SAFETY_MARGIN: Duration = Duration::from_secs(10);
/// How often the lease is renewed. Several renewals fit into the shortest lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long to hold back the acknowledgement of a change while this node has no lease. Waiting helps right after the
/// node starts or leases are turned on, when the first lease has not arrived yet.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct RecoveryLease {
    leader_client: LeaderClient,
    /// When this node last heard from the leader.
    leader_contact: LastContact,
    /// When each disaster recovery node last renewed this node's lease. The time stored is when the request was sent,
    /// so that a slow reply cannot lengthen the lease.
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
        // Act as if this node had just granted a lease, because it may have done so right before it restarted. A
        // takeover of the cluster then waits for that lease to expire.
        Arc::new(Self {
            leader_client,
            leader_contact,
            renewed: watch::Sender::default(),
            last_grant: LastContact::now(),
            metrics,
        })
    }

    /// Keeps renewing this node's lease, which is its permission to acknowledge changes. Does nothing while the
    /// cluster's settings require no lease. Runs until the node stops.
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
        // Do not renew the lease while the cluster has no working leader. The lease permits this node to acknowledge
        // changes, but without a leader there are none to acknowledge. Renewing would only delay a disaster recovery,
        // which must wait for the lease to expire.
        if !writer.has_leader(&writer.raft.metrics().borrow_watched(), &self.leader_contact) {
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

    /// Waits until this node holds its lease, which is its permission to acknowledge changes. Call this as the last
    /// step before acknowledging a change. Cancel safe.
    ///
    /// # Errors
    /// `Unheard` if there is no lease after 3 s.
    pub(crate) async fn ensure_held(&self) -> Result<(), DisasterRecoveryError> {
        let mut renewed = self.renewed.subscribe();
        let held = async { while !self.is_held() && renewed.changed().await.is_ok() {} };
        // A timeout does not always mean failure. The cluster may have stopped requiring a lease during the wait, and
        // `is_held` then returns `true`.
        let _ = timeout(ACQUIRE_TIMEOUT, held).await;
        if self.is_held() { Ok(()) } else { Err(DisasterRecoveryError::Unheard) }
    }

    /// Returns the time until this node's lease expires. The node may acknowledge changes only until then. Returns
    /// `None` if the cluster does not use leases.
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
        // Each disaster recovery node grants the lease separately, and `left` holds the time left on each grant. The
        // lease lasts while a majority of the grants are valid. For example, with 2 s, 5 s and 9 s left, it ends in 5
        // s.
        //
        // The lease only guards against a takeover by disaster recovery nodes. If there are none, it never runs out.
        let majority_index = left.len().saturating_sub(1) / 2;
        Some(left.get(majority_index).copied().unwrap_or(lease))
    }

    /// Records that this node is renewing another node's lease. A later takeover of the cluster will wait for that
    /// lease to expire.
    ///
    /// Call this first, and only then check that this node has not promised to support a takeover. In the opposite
    /// order, a takeover could start between the two steps, and would not wait for the lease.
    pub(crate) fn record_grant(&self) {
        self.last_grant.record();
    }

    /// Returns how long it takes until all leases granted by this node have expired, plus a safety margin. A lease lets
    /// a node acknowledge changes for a limited time. Stop granting leases before calling this, or the result is too
    /// short.
    ///
    /// Returns `None` if the cluster uses no leases. In that case unreachable nodes never stop acknowledging changes by
    /// themselves. An operator must confirm that they are switched off before another node takes over the cluster.
    pub(crate) fn grants_expire_in(&self) -> Option<Duration> {
        let recovery = self.leader_client.writer.view.load().recovery();
        let lease = recovery.lease.filter(|_| !recovery.is_ending)?;
        Some(lease.saturating_add(SAFETY_MARGIN).saturating_sub(self.last_grant.elapsed()))
    }
}

impl Consensus {
    /// Returns the time left on this node's recovery lease, or `None` if the cluster requires no such lease.
    ///
    /// The node may acknowledge changes only while this time is above zero. The disaster recovery regions renew the
    /// lease as long as they are reachable.
    pub fn lease_left(&self) -> Option<Duration> {
        self.lease.remaining()
    }
}
