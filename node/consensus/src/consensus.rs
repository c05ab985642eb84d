use std::{
    path::PathBuf,
    sync::{Arc, OnceLock, atomic::AtomicU64},
    time::Duration,
};

use flotilla_base::{LogIndex, NodeId, causes};
use flotilla_peer::{Health as PeersHealth, Peers};
use flotilla_registry::{Refusal, access::PrincipalArn};
use flotilla_runtime::{Blocking, BoxFuture, Clock, Host, Published, Publisher};
use flotilla_state::{Founding, IdempotencyKey, MAX_LEVEL, Op, OpProperties, Outcome, Survives, View, WaitsFor};
use openraft::async_runtime::WatchReceiver;
use openraft::{
    EmptyNode,
    errors::{InitializeError, RaftError},
};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::{
    sync::{Semaphore, mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    ConsensusConfig, DisasterRecoveryError, ProposeError, StartError, Unavailable,
    catch_up::CatchUp,
    election::{candidacy::Candidacy, last_contact::LastContact},
    halt::Halt,
    log_check::LogCheck,
    log_store::LogStore,
    metrics::Metrics,
    network::key_check::KeyCheck,
    network::rollback_check::RollbackChecker,
    promotion::{fence::Fence, lease::RecoveryLease, promise::PromiseStore},
    proposal::{
        leader_client::LeaderClient,
        proposal_batcher::{PendingOp, RETRY_AFTER},
        read_barrier, visibility,
    },
    start,
    state_machine::{
        StateMachineInner,
        store_factory::{SledStoreFactory, StoreFactory},
    },
    types::Raft,
};

/// How long a caller waits for the outcome of a proposal.
pub(crate) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a failed barrier is tried again.
const BARRIER_PAUSE: Duration = Duration::from_millis(50);
/// How long to wait for the command that creates a new cluster to commit. It is generous, because the commit depends on
/// this one node's disk, which may be busy.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a stopping node waits for its unanswered proposals. It then waits up to the same time again to hand over
/// leadership.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The dependencies and settings of a [`Consensus`].
pub struct ConsensusParts {
    pub node: NodeId,
    pub host: Host,
    /// The folder that holds `boot`, `raft/` (vote and log), `state/` (sled) and `snapshot/`.
    pub dir: PathBuf,
    pub config: ConsensusConfig,
    /// Creates the client for calls to other nodes. It is a callback because the client needs the replicated state,
    /// which only exists once consensus has opened it. A single node uses [`Peers::none`].
    pub connect: Box<dyn FnOnce(Published<View>) -> Peers + Send>,
    /// The health of the other nodes, as the failure detector sees it.
    pub health: Published<PeersHealth>,
    /// The highest level that this build supports.
    pub max_level: u16,
    /// Whether a sudden change of the clock may be a fault. A test moves a simulated clock to let time pass.
    pub clock_may_jump: bool,
}

impl ConsensusParts {
    /// Returns the parts for a standalone node, which does not communicate with other nodes.
    pub fn alone(node: NodeId, host: Host, dir: PathBuf, config: ConsensusConfig) -> Self {
        let health = Publisher::new(PeersHealth::default()).1;
        let clock_may_jump = matches!(host.clock, Clock::System);
        let connect = Box::new(Peers::none);
        Self { node, host, dir, config, connect, health, max_level: MAX_LEVEL, clock_may_jump }
    }
}

/// This node's handle on the Raft group. All changes to the replicated state go through it.
pub struct Consensus {
    pub(crate) node: NodeId,
    pub(crate) blocking: Blocking,
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) log_check: Arc<LogCheck>,
    pub(crate) state: Arc<StateMachineInner>,
    pub(crate) view: Published<View>,
    pub(crate) leader_client: LeaderClient,
    pub(crate) leader_contact: LastContact,
    pub(crate) catch_up: Arc<CatchUp>,
    pub(crate) caught_up: Published<bool>,
    /// Set if this node started, but was cut off from the cluster before it could catch up. Such a node reports itself
    /// as ready anyway, so that it can serve what it has stored.
    pub(crate) was_isolated: OnceLock<()>,
    /// The index of the last entry that the recovery regions have confirmed to this node.
    pub(crate) synced: AtomicU64,
    pub(crate) lease: Arc<RecoveryLease>,
    pub(crate) candidacy: Arc<Candidacy>,
    pub(crate) heartbeat: Duration,
    pub(crate) rollback_checker: RollbackChecker,
    pub(crate) key_check: KeyCheck,
    pub(crate) peers_health: Published<PeersHealth>,
    /// Limits the number of snapshots that are received at once.
    pub(crate) snapshot_permits: Semaphore,
    /// Limits the number of states that are sent to rejoining nodes at once.
    pub(crate) download_permits: Arc<Semaphore>,
    /// Limits how many proposals from other nodes can be waiting here to be committed. Each batch of operations takes
    /// one permit.
    pub(crate) forward_permits: Semaphore,
    pub(crate) halt: Halt,
    pub(crate) promises: PromiseStore,
    pub(crate) fence: Fence,
    pub(crate) metrics: Metrics,
    /// The queue of operations for the task that batches them into log entries. The sender is dropped when the node
    /// stops, which makes that task end.
    pub(crate) queue: Mutex<Option<mpsc::Sender<PendingOp>>>,
    pub(crate) barriers: mpsc::Sender<read_barrier::Waiter>,
    pub(crate) stopping: watch::Sender<bool>,
    /// Resolves when the batcher has answered all operations and ended.
    pub(crate) drained: Mutex<Option<oneshot::Receiver<()>>>,
}

impl Consensus {
    /// Opens and recovers the log and state, and replays the log. It does not create a cluster.
    ///
    /// On return, the node has applied at least as much of the log as in its previous run. If it is the only voter, it
    /// has applied every change that it ever acknowledged.
    ///
    /// # Errors
    /// Fails if the data folder is in use, unreadable or incomplete, or needs a newer release. Also fails if Raft
    /// cannot start, or if replaying the log times out. See [`StartError`].
    pub fn start(parts: ConsensusParts, registry: &mut Registry) -> BoxFuture<'_, Result<Arc<Self>, StartError>> {
        // Boxed, so that openraft is compiled in this crate and not again in each crate that awaits the future.
        Box::pin(async move {
            let dir = parts.dir.join("state");
            let store_factory = parts.host.blocking.run(move || SledStoreFactory::open(&dir)).await?;
            start::start(parts, Arc::new(store_factory) as Arc<dyn StoreFactory>, registry).await
        })
    }

    /// Returns the replicated state as applied on this node.
    pub fn view(&self) -> Published<View> {
        self.view.clone()
    }

    /// Returns the leader's heartbeat interval, which is the same on all nodes.
    pub fn heartbeat(&self) -> Duration {
        self.heartbeat
    }

    /// Returns the highest level that this build supports. The node should report this value in its record in the
    /// replicated state.
    pub fn max_level(&self) -> u16 {
        self.state.max_level
    }

    /// Founds a cluster, once per data folder. First creates a Raft group with only this node, then commits the
    /// founding command. If the process crashes between these steps, calling this again finishes the job. Waits up to a
    /// minute, in case the disk is slow.
    ///
    /// # Errors
    /// `Refused(AlreadyFounded)` if the cluster is already founded. Otherwise fails like [`Consensus::propose`].
    pub async fn found(&self, founding: Founding) -> Result<(), ProposeError> {
        if self.view.load().is_founded() {
            return Err(Refusal::AlreadyFounded.into());
        }
        let members = std::collections::BTreeMap::from([(self.node, EmptyNode {})]);
        match self.raft.initialize(members).await {
            // `NotAllowed` means that the Raft group exists already. An earlier call created it, but was interrupted
            // before it could found the cluster.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(RaftError::APIError(error)) => {
                tracing::error!(error = causes(&error), "failed to initialize the Raft group");
                return Err(unavailable().into());
            }
            Err(RaftError::Fatal(_)) => return Err(ProposeError::Stopped),
        }
        let until = Instant::now() + FOUNDING_TIMEOUT;
        let wait = self.raft.wait(Some(FOUNDING_TIMEOUT));
        wait.current_leader(self.node, "the founding node becomes leader").await.map_err(|_| unavailable())?;
        let (by, cluster) = (PrincipalArn::root(&founding.account_id), founding.cluster);
        let op = Op::Found(Box::new(founding));
        let mut proposed = false;
        loop {
            match self.propose(&by, None, op.clone()).await {
                Err(ProposeError::Unavailable(Unavailable { retry_after })) if Instant::now() < until => {
                    proposed = true;
                    sleep(retry_after).await;
                }
                // The previous attempt succeeded, but its result arrived too late.
                Err(ProposeError::Refused(Refusal::AlreadyFounded))
                    if proposed && self.view.load().meta.cluster == Some(cluster) =>
                {
                    return Ok(());
                }
                outcome => {
                    outcome?;
                    self.until_ready().await;
                    return Ok(());
                }
            }
        }
    }

    /// Proposes an operation, and waits until it is committed and applied on this node. This node need not be the
    /// leader. If the future is dropped, the operation may or may not be applied.
    ///
    /// For some operations, the call also waits for other nodes:
    /// - If the operation must take effect everywhere at once, the call waits up to 1 s for all reachable nodes that
    ///   serve clients to apply it.
    /// - If the operation must survive the loss of a region, the call waits for the disaster recovery nodes. It does so
    ///   only if `dr.fence` or `dr.sync` is set.
    ///
    /// # Errors
    /// A [`ProposeError`] if the operation is refused or cannot be confirmed. A timeout after 5 s is reported as
    /// `Unavailable`. If the error is `Unavailable` or `DisasterRecovery`, the operation may still be applied.
    pub fn propose<'a>(
        &'a self,
        by: &'a PrincipalArn,
        idempotency: Option<IdempotencyKey>,
        op: Op,
    ) -> BoxFuture<'a, Result<Outcome, ProposeError>> {
        // Boxed, so that this code is compiled once and not again in each crate that awaits the future.
        Box::pin(async move {
            let OpProperties { level: needed, waits_for, survives } = op.properties();
            if survives == Survives::Disaster {
                self.lease.ensure_held().await.map_err(|error| self.count_unacknowledged(error))?;
            }
            let queue = self.queue.lock().clone();
            let queue = queue.filter(|_| self.halt.reason().is_none()).ok_or(ProposeError::Stopped)?;
            let view = self.view.load();
            let cluster = view.meta.level;
            // The level never decreases, so an operation that passes this check is also allowed on the leader.
            if view.is_founded() && needed > cluster {
                return Err(ProposeError::Level { needed, cluster });
            }
            let (pending, answer) = PendingOp::new(by.clone(), idempotency, op)?;
            match queue.try_send(pending) {
                Ok(()) => {}
                Err(mpsc::error::TrySendError::Full(_)) => {
                    self.metrics.proposals_refused.inc();
                    return Err(unavailable().into());
                }
                Err(mpsc::error::TrySendError::Closed(_)) => return Err(ProposeError::Stopped),
            }
            drop(queue);
            let outcome = match timeout(PROPOSE_TIMEOUT, answer).await {
                Ok(Ok(outcome)) => outcome?,
                Ok(Err(_)) => return Err(ProposeError::Stopped),
                Err(_) => return Err(unavailable().into()),
            };
            if waits_for == WaitsFor::AllNodes {
                self.wait_until_applied_everywhere().await;
            }
            if survives == Survives::Disaster {
                self.confirm_survival().await?;
            }
            Ok(outcome)
        })
    }

    /// Waits until what this node has applied would survive a promotion, as far as `dr.fence` and `dr.sync` promise
    /// that. Cancel safe.
    ///
    /// # Errors
    /// `DisasterRecovery` if the recovery regions do not answer in time.
    pub fn confirm_survival(&self) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async {
            self.wait_for_recovery_regions().await.map_err(|error| self.count_unacknowledged(error))?;
            // The lease comes last, because it may expire during the wait, or while the process is suspended.
            Ok(self.lease.ensure_held().await.map_err(|error| self.count_unacknowledged(error))?)
        })
    }

    /// Counts a change that `error` keeps from being acknowledged.
    pub fn count_unacknowledged(&self, error: DisasterRecoveryError) -> DisasterRecoveryError {
        self.metrics.unacknowledged.inc();
        error
    }

    async fn wait_until_applied_everywhere(&self) {
        let others: Vec<NodeId> =
            self.raft.metrics().borrow_watched().membership_config.nodes().map(|(node, _)| *node).collect();
        let others = others.into_iter().filter(|node| *node != self.node).collect();
        let index = self.view.load().applied;
        let unconfirmed =
            visibility::wait_until_applied_on(&self.leader_client.peers, &self.peers_health, others, index).await;
        if !unconfirmed.is_empty() {
            self.metrics.visibility_timeouts.inc();
            tracing::debug!(nodes = ?unconfirmed, "acknowledged a change before these nodes confirmed applying it");
        }
    }

    /// Waits until this node has applied every change that any node acknowledged before the call. Concurrent callers
    /// share one request to the leader. Cancel safe.
    ///
    /// # Errors
    /// [`Unavailable`] after 2 s, or immediately if the process has to restart or this node's log is in dispute.
    pub async fn read_barrier(&self) -> Result<LogIndex, Unavailable> {
        if self.log_check.is_in_doubt() {
            return Err(unavailable());
        }
        let (waiting, answer) = oneshot::channel();
        self.barriers.try_send(waiting).map_err(|_| unavailable())?;
        match timeout(read_barrier::BARRIER_TIMEOUT, answer).await {
            Ok(Ok(answer)) => answer,
            _ => Err(unavailable()),
        }
    }

    /// Like [`Consensus::read_barrier`], but waits through an election as a proposal does. Cancel safe.
    ///
    /// # Errors
    /// `Unavailable` after 5 s, or at once on a node that is isolated or has halted.
    pub fn barrier_before_change(&self) -> BoxFuture<'_, Result<(), ProposeError>> {
        let pass = async {
            while !self.is_isolated() && self.halt.reason().is_none() {
                if self.read_barrier().await.is_ok() {
                    return Ok(());
                }
                sleep(BARRIER_PAUSE).await;
            }
            Err(unavailable().into())
        };
        Box::pin(async {
            timeout(PROPOSE_TIMEOUT, self.leader_client.unless_hopeless(pass)).await.map_err(|_| unavailable())?
        })
    }

    /// Stops consensus. It refuses new proposals, finishes the queued ones, hands over leadership and syncs the state
    /// to disk.
    ///
    /// At shutdown, call this after the other components have made their last proposals, and before waiting for the
    /// host's tasks to finish.
    pub async fn stop(&self) {
        self.stopping.send_replace(true);
        drop(self.queue.lock().take());
        let drained = self.drained.lock().take();
        if let Some(drained) = drained
            && timeout(DRAIN_TIMEOUT, drained).await.is_err()
        {
            tracing::warn!(waited = ?DRAIN_TIMEOUT, "proposals were still unanswered when the node stopped");
        }
        // Hand over leadership, so that the other nodes need not wait for an election timeout. Skip this if a disaster
        // recovery is the reason for stopping. The old Raft group is then abandoned, so no node could become its
        // leader.
        if self.fence.restart_reason().is_none() {
            let _ = timeout(DRAIN_TIMEOUT, self.hand_over()).await;
        }
        if self.raft.try_shutdown().await.is_err() {
            tracing::warn!("consensus ended with a panic");
        }
        let state = self.state.clone();
        if let Err(error) = self.blocking.run(move || state.close()).await {
            // No data is lost, because the log has all entries.
            tracing::warn!(
                error = causes(&error),
                "failed to sync the state to disk; the next start will replay the log"
            );
        }
    }
}

impl Drop for Consensus {
    fn drop(&mut self) {
        self.stopping.send_replace(true);
    }
}

fn unavailable() -> Unavailable {
    Unavailable { retry_after: RETRY_AFTER }
}
