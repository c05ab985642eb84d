//! A stand-in for Raft: one shared log of committed entries, which every node applies at its own pace with the real
//! `apply`. A node can propose, pass a barrier and receive entries only if it reaches some node that reaches a
//! majority. A node halts and stops voting at an entry that its version does not understand.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{
    BootId, LogIndex, NodeId, OpId, Timestamp,
    store::{Store, StoreError},
};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Published, Publisher, TaskGate};
use flotilla_state::{ApplyError, Cluster, Command, CommandBatch, Op, Overlay, Reply, StateHash, Tables, View, apply};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{flaw::Flaw, network::Network, rng::SeededRng, tags::TagChecker};

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum round-trip time to the leader.
const MAX_ROUND_TRIP_MS: u64 = 8;
/// The entry format that every version understands. Only [`NodeVersion::New`] understands `NEXT_FORMAT`.
const FORMAT: u8 = 1;
const NEXT_FORMAT: u8 = 2;

/// The shared log and its voters. Clones share the state.
#[derive(Clone)]
pub struct FakeRaft(Arc<Shared>);

struct Shared {
    log: Mutex<Log>,
    /// The number of committed entries.
    committed: watch::Sender<u64>,
    network: Network,
    rng: SeededRng,
    tag_checker: TagChecker,
}

#[derive(Default)]
struct Log {
    entries: Vec<Bytes>,
    at: Timestamp,
    /// The indexes of the entries in `NEXT_FORMAT`.
    unknown_to_old: BTreeSet<u64>,
    /// The voters, each with the gate that shows whether its process is running.
    voters: BTreeMap<NodeId, TaskGate>,
    /// The nodes that halted at an entry that they do not understand.
    halted: BTreeSet<NodeId>,
    /// Whether there is no leader, regardless of connectivity.
    is_leaderless: bool,
    /// The nodes that believe they lead, the latest last. `None` until the first election.
    leaders: Option<Vec<NodeId>>,
    flaw: Option<Flaw>,
    seqs: BTreeMap<(NodeId, u128), u64>,
    /// The state hash at each index, as computed by the first node that applied it.
    hashes: BTreeMap<u64, StateHash>,
    /// A cache of the membership and rings, by the index at which they changed.
    clusters: BTreeMap<u64, Arc<Cluster>>,
    /// A description of a state hash mismatch, if one was found.
    diverged: Option<String>,
}

/// The software version that a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeVersion {
    /// The real code, which does not understand `NEXT_FORMAT`.
    Old,
    /// A simulated later version, which treats `NEXT_FORMAT` like `FORMAT`.
    New,
}

impl NodeVersion {
    /// Returns the entry in the form that this version passes to `apply`.
    pub fn decode_entry(self, entry: &Bytes) -> Bytes {
        match (self, entry.first()) {
            (Self::New, Some(&NEXT_FORMAT)) => in_format(FORMAT, entry),
            _ => entry.clone(),
        }
    }
}

fn in_format(format: u8, entry: &Bytes) -> Bytes {
    [&[format], &entry[1..]].concat().into()
}

/// A proposal or barrier timed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no quorum, or too slow")]
pub struct NoQuorum;

impl FakeRaft {
    pub fn new(network: Network, rng: SeededRng, start: Timestamp) -> Self {
        let log = Mutex::new(Log { at: start, ..Log::default() });
        Self(Arc::new(Shared {
            log,
            committed: watch::Sender::new(0),
            network,
            rng,
            tag_checker: TagChecker::default(),
        }))
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.0.log.lock()
    }

    pub fn len(&self) -> u64 {
        self.log().entries.len() as u64
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Makes `node` a voter, or registers the new process of a voter that restarted.
    pub fn set_voter(&self, node: NodeId, gate: TaskGate) {
        let mut log = self.log();
        log.halted.remove(&node);
        log.leaders.iter_mut().for_each(|leaders| leaders.retain(|leader| *leader != node));
        log.voters.insert(node, gate);
    }

    pub fn remove_voter(&self, node: NodeId) {
        self.log().voters.remove(&node);
    }

    /// Returns whether the node halted at an entry that its version does not understand.
    pub fn is_halted(&self, node: NodeId) -> bool {
        self.log().halted.contains(&node)
    }

    /// Disables or enables leadership. While `is_leaderless`, no node has a quorum.
    pub fn set_leaderless(&self, is_leaderless: bool) {
        self.log().is_leaderless = is_leaderless;
    }

    /// Returns whether `node` believes that it leads. In a world without elections, that is every node with a quorum,
    /// because the leader's replication work has the same result on any node.
    pub fn is_leader(&self, node: NodeId) -> bool {
        let is_elected = self.log().leaders.as_ref().map(|leaders| leaders.contains(&node));
        is_elected.unwrap_or_else(|| self.reaches_quorum(node))
    }

    /// Makes `node` the leader. The former leader does not notice that before [`FakeRaft::keep_a_leader`].
    pub fn elect(&self, node: NodeId) {
        self.log().leaders.get_or_insert_default().push(node);
    }

    /// Returns the leader, after an election if the last one has no quorum. A former leader steps down only once it
    /// runs and reaches the quorum again.
    pub fn keep_a_leader(&self) -> Option<NodeId> {
        let running: Vec<NodeId> =
            self.log().voters.iter().filter(|(_, gate)| gate.is_open()).map(|(node, _)| *node).collect();
        let able: Vec<NodeId> =
            running.into_iter().filter(|node| !self.is_halted(*node) && self.reaches_quorum(*node)).collect();
        let mut log = self.log();
        let leaders = log.leaders.get_or_insert_default();
        let last = leaders.last().copied().filter(|last| able.contains(last));
        let leader = last.or_else(|| (!able.is_empty()).then(|| *self.0.rng.pick(&able)))?;
        leaders.retain(|former| !able.contains(former));
        leaders.push(leader);
        Some(leader)
    }

    /// Returns a log without voters, which has the entries that `replica` has applied, and then `op`.
    pub fn fork(&self, network: Network, replica: &Replica, op: Op) -> Self {
        let log = self.log();
        let fork = Self::new(network, self.0.rng.clone(), log.at);
        let applied = usize::try_from(replica.view.load().applied.0).unwrap_or(usize::MAX);
        for entry in log.entries.iter().take(applied).map(|entry| NodeVersion::New.decode_entry(entry)) {
            fork.0.tag_checker.check_entry(&entry);
            fork.log().entries.push(entry);
        }
        fork.log().seqs = log.seqs.clone();
        fork.set_flaw(log.flaw);
        fork.commit(FORMAT, replica, op);
        fork
    }

    /// Reads the state after the last committed entry, which no node may have applied yet.
    pub fn read_committed<T>(&self, read: impl FnOnce(Tables<'_>) -> Result<T, StoreError>) -> T {
        self.0.tag_checker.read(read).expect("a store in memory")
    }

    pub fn set_flaw(&self, flaw: Option<Flaw>) {
        self.log().flaw = flaw;
    }

    pub fn has_flaw(&self, flaw: Flaw) -> bool {
        self.log().flaw == Some(flaw)
    }

    /// Advances state time by `time`, starting with the next entry.
    pub fn advance_time(&self, time: Duration) {
        let mut log = self.log();
        log.at = log.at.plus(time);
    }

    /// Returns the index of an entry that this process moved past although its version does not understand it.
    pub fn skipped_by(&self, replica: &Replica) -> Option<u64> {
        let applied = replica.view.load().applied.0;
        let log = self.log();
        let mut unknown = log.unknown_to_old.range(replica.applied_at_start + 1..).copied();
        unknown.next().filter(|index| replica.version == NodeVersion::Old && *index <= applied)
    }

    /// Returns the tag checker, which sees every entry when it is committed.
    pub fn tag_checker(&self) -> &TagChecker {
        &self.0.tag_checker
    }

    pub fn diverged(&self) -> Option<String> {
        self.log().diverged.clone()
    }

    /// Returns whether `node` reaches a running voter that itself reaches a majority.
    pub fn reaches_quorum(&self, node: NodeId) -> bool {
        let log = self.log();
        if log.is_leaderless {
            return false;
        }
        let running = |(node, gate): &(&NodeId, &TaskGate)| gate.is_open() && !log.halted.contains(*node);
        let running: Vec<NodeId> = log.voters.iter().filter(running).map(|(node, _)| *node).collect();
        let majority = log.voters.len() / 2 + 1;
        let reaches = |leader: NodeId| running.iter().filter(|one| self.0.network.is_connected(leader, **one)).count();
        running.iter().any(|leader| self.0.network.is_connected(node, *leader) && reaches(*leader) >= majority)
    }

    async fn wait_for_quorum(&self, node: NodeId) {
        while !self.reaches_quorum(node) {
            sleep(Duration::from_millis(50)).await;
        }
        sleep(self.0.rng.millis(1, MAX_ROUND_TRIP_MS)).await;
    }

    /// Proposes `op` from the node of `replica`. Returns the index and the reply once that node has applied the entry.
    ///
    /// # Errors
    /// [`NoQuorum`] on a timeout. The change may still have been committed.
    pub async fn propose(&self, replica: &Replica, op: Op) -> Result<(u64, Reply), NoQuorum> {
        self.propose_in(FORMAT, replica, op).await
    }

    /// Like [`FakeRaft::propose`], but uses a format that old versions do not understand. A real leader would wait
    /// until all nodes are upgraded.
    ///
    /// # Errors
    /// [`NoQuorum`] on a timeout. The change may still have been committed.
    pub async fn propose_in_next_format(&self, replica: &Replica, op: Op) -> Result<(u64, Reply), NoQuorum> {
        self.propose_in(NEXT_FORMAT, replica, op).await
    }

    async fn propose_in(&self, format: u8, replica: &Replica, op: Op) -> Result<(u64, Reply), NoQuorum> {
        let proposal = async {
            self.wait_for_quorum(replica.node).await;
            let index = self.commit(format, replica, op);
            let mut view = replica.view.clone();
            view.wait_until(|view| view.applied >= LogIndex(index)).await?;
            // The reply is missing if an earlier process of this node applied the entry.
            let reply = replica.replies.lock().remove(&index).and_then(|mut replies| replies.pop());
            reply.map(|reply| (index, reply))
        };
        timeout(PROPOSAL_TIMEOUT, proposal).await.ok().flatten().ok_or(NoQuorum)
    }

    fn commit(&self, format: u8, replica: &Replica, op: Op) -> u64 {
        let mut log = self.log();
        let seq = log.seqs.entry((replica.node, u128::from(replica.boot))).or_default();
        let id = OpId { node: replica.node, boot: BootId(replica.boot), seq: *seq };
        let acked_below = *seq;
        *seq += 1;
        let by = PrincipalArn::root("000000000000");
        let command = Command { id, acked_below, by, idempotency: None, op };
        log.at.0 += 1;
        let entry = CommandBatch { at: log.at, commands: vec![command] }.encode().expect("a small entry");
        self.0.tag_checker.check_entry(&entry);
        log.entries.push(in_format(format, &entry));
        let index = log.entries.len() as u64;
        if format == NEXT_FORMAT {
            log.unknown_to_old.insert(index);
        }
        drop(log);
        self.0.committed.send_replace(index);
        index
    }

    /// Waits until `replica` has applied every entry that was committed before this call.
    ///
    /// # Errors
    /// [`NoQuorum`] on a timeout.
    pub async fn barrier(&self, replica: &Replica) -> Result<(), NoQuorum> {
        let passes = async {
            self.wait_for_quorum(replica.node).await;
            let index = LogIndex(self.len());
            replica.view.clone().wait_until(|view| view.applied >= index).await.map(|_| ())
        };
        timeout(BARRIER_TIMEOUT, passes).await.ok().flatten().ok_or(NoQuorum)
    }

    /// Applies committed entries on one node until the node halts or is killed. Each batch is delayed by up to `lag`.
    pub async fn follow(self, replica: Replica, publisher: Publisher<View>, lag: watch::Receiver<Duration>) {
        let mut committed = self.0.committed.subscribe();
        loop {
            let applied = replica.view.load().applied.0;
            if committed.wait_for(|committed| *committed > applied).await.is_err() {
                return;
            }
            let limit = u64::try_from(lag.borrow().as_millis()).unwrap_or(u64::MAX);
            sleep(self.0.rng.millis(0, limit + 1)).await;
            if !self.reaches_quorum(replica.node) {
                sleep(Duration::from_millis(50)).await;
                continue;
            }
            let entries: Vec<Bytes> = {
                let log = self.log();
                let from = usize::try_from(applied).unwrap_or(usize::MAX);
                let limit = 1 + self.0.rng.below(4);
                log.entries[from..].iter().take(limit).cloned().collect()
            };
            match self.apply(&replica, applied, &entries) {
                Some(view) => publisher.publish(view),
                None => {
                    self.log().halted.insert(replica.node);
                    return;
                }
            }
        }
    }

    /// Applies `entries` and returns the new view, or `None` if the node's version does not understand one of them.
    fn apply(&self, replica: &Replica, applied: u64, entries: &[Bytes]) -> Option<View> {
        let mut before = View::clone(&replica.view.load());
        let index = applied + entries.len() as u64;
        let mut overlay = Overlay::over(&*replica.store).expect("a store in memory");
        for (i, entry) in entries.iter().enumerate() {
            let replies = match apply(&mut overlay, &replica.version.decode_entry(entry)) {
                Ok(replies) => replies,
                Err(ApplyError::Unknown(_)) if self.has_flaw(Flaw::SkipsUnknown) => Vec::new(),
                Err(ApplyError::Unknown(_)) => return None,
                Err(error) => panic!("a committed entry does not apply: {error}"),
            };
            replica.replies.lock().insert(applied + 1 + i as u64, replies);
        }
        let (batch, changes, hash) = overlay.finish(LogIndex(index), None);
        replica.store.write(batch).expect("a store in memory");
        let mut log = self.log();
        let known = log.hashes.entry(index).or_insert_with(|| hash.clone());
        if *known != hash {
            log.diverged = Some(format!("node {} differs from others at entry {index}", replica.node));
        }
        // Reuse the rings that another node has already built, because computing their thousands of points is slow.
        let cached = log.clusters.range(..=index).next_back().filter(|_| changes.cluster);
        if let Some((_, cluster)) = cached {
            before.cluster = Arc::clone(cluster);
        }
        drop(log);
        let cluster_changed = changes.cluster;
        let after = before.after(LogIndex(index), changes).expect("a store in memory");
        if cluster_changed {
            self.log().clusters.insert(index, Arc::clone(&after.cluster));
        }
        Some(after)
    }
}

/// One process's copy of the replicated state. Clones share it.
#[derive(Clone)]
pub struct Replica {
    pub node: NodeId,
    pub boot: u64,
    pub version: NodeVersion,
    /// The applied index at the time this process started.
    applied_at_start: u64,
    pub store: Arc<dyn Store>,
    pub view: Published<View>,
    replies: Arc<Mutex<BTreeMap<u64, Vec<Reply>>>>,
}

impl Replica {
    pub fn new(node: NodeId, boot: u64, version: NodeVersion, store: Arc<dyn Store>, view: Published<View>) -> Self {
        let applied_at_start = view.load().applied.0;
        Self { node, boot, version, applied_at_start, store, view, replies: Arc::default() }
    }
}
