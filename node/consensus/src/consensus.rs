use std::{
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::Duration,
};

use flotilla_base::{LogIndex, NodeId, causes};
use flotilla_peer::{Health as PeersHealth, Peers};
use flotilla_registry::{Refusal, access::PrincipalArn};
use flotilla_runtime::{Blocking, Host, Published, Publisher};
use flotilla_state::{CLUSTER_VERSION, Founding, IdempotencyKey, Op, OpProperties, Outcome, View};
use openraft::{
    EmptyNode,
    error::{InitializeError, RaftError},
};
use prometheus_client::registry::Registry;
use tokio::{
    sync::{Semaphore, mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    Apart, ConsensusConfig, ProposeError, StartError, Unavailable, barrier,
    candidacy::Candidacy,
    collector::{Pending, RETRY_AFTER},
    fence::Fence,
    greeting::Greetings,
    halt::Halt,
    heard::Heard,
    home::{Home, SledHome},
    lease::Lease,
    log_store::LogStore,
    metrics::Metrics,
    promise::Promises,
    start,
    state_machine::Inner,
    types::Raft,
    visibility,
    way::Way,
};

/// Longest wait for a proposal's outcome (`protocols.md` §3.2).
pub(crate) const DEADLINE: Duration = Duration::from_secs(5);
/// Longest wait for the first command of a new group: nobody else can take it, and the disk may be busy with others.
const FOUNDED: Duration = Duration::from_secs(60);
/// Longest wait for proposals under way when the node stops.
const DRAIN: Duration = Duration::from_secs(10);

/// What a member of the group is made of.
pub struct Parts {
    pub node: NodeId,
    pub host: Host,
    /// Holds `boot`, `raft/` (vote and log), `state/` (sled) and `snapshot/`.
    pub dir: PathBuf,
    pub config: ConsensusConfig,
    /// Makes the way to the other nodes, which needs the view: [`Peers::none`] for a node alone.
    pub connect: Box<dyn FnOnce(Published<View>) -> Peers + Send>,
    /// What the failure detector knows of the others.
    pub health: Published<PeersHealth>,
    /// The highest level that this program applies.
    pub speaks: u16,
}

impl Parts {
    /// Of a node without a peer port.
    pub fn alone(node: NodeId, host: Host, dir: PathBuf, config: ConsensusConfig) -> Self {
        let health = Publisher::new(PeersHealth::default()).1;
        Self { node, host, dir, config, connect: Box::new(Peers::none), health, speaks: CLUSTER_VERSION }
    }
}

/// The handle for all that must be agreed on.
pub struct Consensus {
    pub(crate) node: NodeId,
    pub(crate) blocking: Blocking,
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) state: Arc<Inner>,
    pub(crate) view: Published<View>,
    pub(crate) way: Way,
    pub(crate) heard: Heard,
    pub(crate) caught_up: Published<bool>,
    /// Set if the node was isolated before it had caught up.
    pub(crate) was_isolated: OnceLock<()>,
    pub(crate) lease: Arc<Lease>,
    pub(crate) candidacy: Arc<Candidacy>,
    pub(crate) heartbeat: Duration,
    pub(crate) greetings: Greetings,
    pub(crate) peers_health: Published<PeersHealth>,
    /// Snapshots that may be received at once.
    pub(crate) receiving: Semaphore,
    /// Batches of other nodes that may wait here for their commit.
    pub(crate) forwarded: Semaphore,
    pub(crate) halt: Halt,
    pub(crate) promises: Promises,
    pub(crate) fence: Fence,
    pub(crate) metrics: Metrics,
    /// Taken when the node stops: the collector ends with its last sender.
    pub(crate) queue: Mutex<Option<mpsc::Sender<Pending>>>,
    pub(crate) barriers: mpsc::Sender<barrier::Waiting>,
    pub(crate) stopping: watch::Sender<bool>,
    /// Resolves when the collector has answered everything.
    pub(crate) drained: Mutex<Option<oneshot::Receiver<()>>>,
}

impl Consensus {
    /// Opens, recovers and replays; founds nothing. On return the node has applied all that it had applied before, and
    /// a node that is the whole group all that it ever acknowledged.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(parts: Parts, registry: &mut Registry) -> Result<Arc<Self>, StartError> {
        let dir = parts.dir.join("state");
        let home = parts.host.blocking.run(move || SledHome::open(&dir)).await?;
        start::start(parts, Arc::new(home) as Arc<dyn Home>, registry).await
    }

    /// The state as this node has applied it.
    pub fn view(&self) -> Published<View> {
        self.view.clone()
    }

    /// Between two heartbeats of a leader: of all nodes the same.
    pub fn heartbeat(&self) -> Duration {
        self.heartbeat
    }

    /// The highest level that this program applies, as the node's record should say.
    pub fn speaks(&self) -> u16 {
        self.state.speaks
    }

    /// Makes this node a group of one and gives it its first command, once per data folder; a slow disk has a minute for it.
    /// A crash between the two is survived: a second call finishes.
    ///
    /// # Errors
    /// As [`Consensus::propose`]; `Refused(AlreadyFounded)` when there is nothing left to do.
    pub async fn found(&self, founding: Founding) -> Result<(), ProposeError> {
        if self.view.load().is_founded() {
            return Err(Refusal::AlreadyFounded.into());
        }
        let members = std::collections::BTreeMap::from([(self.node, EmptyNode {})]);
        match self.raft.initialize(members).await {
            // Not allowed: an earlier call did this and was cut before its command.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(RaftError::APIError(error)) => {
                tracing::error!(error = causes(&error), "the group could not be founded");
                return Err(unavailable().into());
            }
            Err(RaftError::Fatal(_)) => return Err(ProposeError::Stopped),
        }
        let until = Instant::now() + FOUNDED;
        let wait = self.raft.wait(Some(FOUNDED));
        wait.current_leader(self.node, "the founder leads").await.map_err(|_| unavailable())?;
        let (by, cluster) = (PrincipalArn::root(&founding.account_id), founding.cluster);
        let op = Op::Found(Box::new(founding));
        let mut proposed = false;
        loop {
            match self.propose(&by, None, op.clone()).await {
                Err(ProposeError::Unavailable(Unavailable { retry_after })) if Instant::now() < until => {
                    proposed = true;
                    sleep(retry_after).await;
                }
                // By the proposal before this one, whose outcome came too late.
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

    /// Returns after the operation is committed and applied here, wherever the leader is; what others must obey at once,
    /// after all nodes that answer have applied it too, or 1 s later; what somebody relies on, as the regions for disaster
    /// recovery allow. Dropping the future leaves the outcome unknown.
    ///
    /// # Errors
    /// [`ProposeError`]; `Unavailable` after 5 s: it may still be applied. So may what ends as `Apart`.
    pub async fn propose(
        &self,
        by: &PrincipalArn,
        idempotency: Option<IdempotencyKey>,
        op: Op,
    ) -> Result<Outcome, ProposeError> {
        let OpProperties { level: needed, is_obeyed_at_once, is_relied_on } = op.properties();
        if is_relied_on {
            self.lease.hold().await.map_err(|apart| self.apart(apart))?;
        }
        let queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let queue = queue.filter(|_| self.halt.reason().is_none()).ok_or(ProposeError::Stopped)?;
        let view = self.view.load();
        let cluster = view.meta.cluster_version;
        // It is never lowered: what may be proposed here may be everywhere.
        if view.is_founded() && needed > cluster {
            return Err(ProposeError::Level { needed, cluster });
        }
        let (pending, answer) = Pending::new(by.clone(), idempotency, op)?;
        match queue.try_send(pending) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => {
                self.metrics.proposals_refused.inc();
                return Err(unavailable().into());
            }
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(ProposeError::Stopped),
        }
        drop(queue);
        let outcome = match timeout(DEADLINE, answer).await {
            Ok(Ok(outcome)) => outcome?,
            Ok(Err(_)) => return Err(ProposeError::Stopped),
            Err(_) => return Err(unavailable().into()),
        };
        if is_obeyed_at_once {
            self.seen_by_others().await;
        }
        if is_relied_on {
            self.until_synced().await.map_err(|apart| self.apart(apart))?;
            // Last of all: this node may have stood still meanwhile.
            self.lease.hold().await.map_err(|apart| self.apart(apart))?;
        }
        Ok(outcome)
    }

    fn apart(&self, apart: Apart) -> Apart {
        self.metrics.unacknowledged.inc();
        apart
    }

    async fn seen_by_others(&self) {
        let others: Vec<NodeId> =
            self.raft.metrics().borrow().membership_config.nodes().map(|(node, _)| *node).collect();
        let others = others.into_iter().filter(|node| *node != self.node).collect();
        let silent = visibility::seen_by(&self.way.peers, &self.peers_health, others).await;
        if !silent.is_empty() {
            self.metrics.visibility_timeouts.inc();
            tracing::debug!(nodes = ?silent, "a change was acknowledged before these nodes said that they obey it");
        }
    }

    /// On return the view shows everything that any node had acknowledged before the call. Callers share rounds. Cancel
    /// safe.
    ///
    /// # Errors
    /// [`Unavailable`] after 2 s, or at once when the process has to begin anew.
    pub async fn read_barrier(&self) -> Result<LogIndex, Unavailable> {
        let (waiting, answer) = oneshot::channel();
        self.barriers.try_send(waiting).map_err(|_| unavailable())?;
        match timeout(barrier::DEADLINE, answer).await {
            Ok(Ok(answer)) => answer,
            _ => Err(unavailable()),
        }
    }

    /// Refuses new proposals, finishes those that wait, gives leadership away, makes everything durable. To be called before
    /// the tasks of the host are finished: until then other parts may still propose.
    pub async fn stop(&self) {
        self.stopping.send_replace(true);
        drop(self.queue.lock().unwrap_or_else(PoisonError::into_inner).take());
        let drained = self.drained.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(drained) = drained
            && timeout(DRAIN, drained).await.is_err()
        {
            tracing::warn!(waited = ?DRAIN, "proposals had no answer when the node stopped");
        }
        // The others elect one by themselves otherwise. Whoever goes on without them, or they without him, has none to ask.
        if self.fence.turned().is_none() {
            let _ = timeout(DRAIN, self.hand_over()).await;
        }
        if self.raft.shutdown().await.is_err() {
            tracing::warn!("consensus ended with a panic");
        }
        let state = self.state.clone();
        if let Err(error) = self.blocking.run(move || state.close()).await {
            // The log has it all.
            tracing::warn!(
                error = causes(&error),
                "the state could not be made durable; the next start replays the log"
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
