//! What consensus gives, without its protocol: one order of committed entries, which every node applies at its own pace
//! with the real `apply`. Whoever does not reach a majority, through somebody who does, can neither propose nor pass a
//! barrier, and hears of nothing new. A node whose program does not know an entry stops there, and votes no more.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{BootId, LogIndex, NodeId, OpId, Timestamp, store::Store};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Gate, Published, Publisher};
use flotilla_state::{ApplyError, Cluster, Command, CommandBatch, Op, Overlay, Reply, StateHash, View, apply};
use tokio::time::Instant;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{dice::Dice, flaw::Flaw, network::Network, tags::Judge};

const PROPOSAL: Duration = Duration::from_secs(5);
const BARRIER: Duration = Duration::from_secs(2);
/// How long a question to the leader and back takes at most.
const ROUND_MS: u64 = 8;
/// The format of entries that every program knows, and the one after it.
const FORMAT: u8 = 1;
const NEXT_FORMAT: u8 = 2;

/// Clones are one order.
#[derive(Clone)]
pub struct Order(Arc<Shared>);

struct Shared {
    log: Mutex<Log>,
    /// Entries that are committed.
    committed: watch::Sender<u64>,
    network: Network,
    dice: Dice,
    judge: Judge,
}

#[derive(Default)]
struct Log {
    entries: Vec<Bytes>,
    at: Timestamp,
    /// Entries of the next format.
    unknown_to_old: BTreeSet<u64>,
    /// Those that vote, and how they live.
    voters: BTreeMap<NodeId, Gate>,
    /// Those that met an entry that they do not know.
    halted: BTreeSet<NodeId>,
    /// Nobody leads, whoever reaches whom.
    is_off: bool,
    flaw: Option<Flaw>,
    seqs: BTreeMap<(NodeId, u128), u64>,
    /// Of each index, by whoever applied it first.
    hashes: BTreeMap<u64, StateHash>,
    /// Nodes and rings after an index, where some node has read them.
    clusters: BTreeMap<u64, Arc<Cluster>>,
    /// When each ring epoch was first applied.
    rings: BTreeMap<u64, Instant>,
    /// The first node that came to another state than others.
    diverged: Option<String>,
}

/// What a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// Ours, which does not know the next format of entries.
    Old,
    /// One that does: it reads them like ours.
    New,
}

impl Program {
    /// The entry as this program's `apply` takes it.
    pub fn reads(self, entry: &Bytes) -> Bytes {
        match (self, entry.first()) {
            (Self::New, Some(&NEXT_FORMAT)) => in_format(FORMAT, entry),
            _ => entry.clone(),
        }
    }
}

fn in_format(format: u8, entry: &Bytes) -> Bytes {
    [&[format], &entry[1..]].concat().into()
}

/// Why a proposal or a barrier has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no quorum, or too slow")]
pub struct NoQuorum;

impl Order {
    pub fn new(network: Network, dice: Dice, start: Timestamp) -> Self {
        let log = Mutex::new(Log { at: start, ..Log::default() });
        Self(Arc::new(Shared { log, committed: watch::Sender::new(0), network, dice, judge: Judge::default() }))
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.0.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn len(&self) -> u64 {
        self.log().entries.len() as u64
    }

    /// Returns how long ago the first node replaced the ring of `epoch`; zero if none has.
    pub fn ring_replaced_for(&self, epoch: u64) -> Duration {
        self.log().rings.get(&(epoch + 1)).map_or(Duration::ZERO, Instant::elapsed)
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Counts towards majorities from now on, or again with a new process.
    pub fn set_voter(&self, node: NodeId, gate: Gate) {
        let mut log = self.log();
        log.halted.remove(&node);
        log.voters.insert(node, gate);
    }

    pub fn remove_voter(&self, node: NodeId) {
        self.log().voters.remove(&node);
    }

    /// It met an entry that its program does not know.
    pub fn is_halted(&self, node: NodeId) -> bool {
        self.log().halted.contains(&node)
    }

    /// From now on nobody leads, or somebody may again.
    pub fn set_off(&self, is_off: bool) {
        self.log().is_off = is_off;
    }

    pub fn set_flaw(&self, flaw: Option<Flaw>) {
        self.log().flaw = flaw;
    }

    pub fn has_flaw(&self, flaw: Flaw) -> bool {
        self.log().flaw == Some(flaw)
    }

    /// State time goes on by this with the next entry.
    pub fn pass(&self, time: Duration) {
        let mut log = self.log();
        log.at = log.at.plus(time);
    }

    /// An entry that this process has applied, or left out, though its program does not know it.
    pub fn skipped_by(&self, replica: &Replica) -> Option<u64> {
        let applied = replica.view.load().applied.0;
        let log = self.log();
        let mut unknown = log.unknown_to_old.range(replica.began_after + 1..).copied();
        unknown.next().filter(|index| replica.program == Program::Old && *index <= applied)
    }

    /// Who sees each entry as it is committed.
    pub fn judge(&self) -> &Judge {
        &self.0.judge
    }

    pub fn diverged(&self) -> Option<String> {
        self.log().diverged.clone()
    }

    /// Somebody lives who reaches a majority and is reached by `node`.
    pub fn reaches_quorum(&self, node: NodeId) -> bool {
        let log = self.log();
        if log.is_off {
            return false;
        }
        let lives = |(node, gate): &(&NodeId, &Gate)| gate.is_open() && !log.halted.contains(*node);
        let lives: Vec<NodeId> = log.voters.iter().filter(lives).map(|(node, _)| *node).collect();
        let majority = log.voters.len() / 2 + 1;
        let reaches = |leader: NodeId| lives.iter().filter(|one| self.0.network.is_connected(leader, **one)).count();
        lives.iter().any(|leader| self.0.network.is_connected(node, *leader) && reaches(*leader) >= majority)
    }

    async fn quorum(&self, node: NodeId) {
        while !self.reaches_quorum(node) {
            sleep(Duration::from_millis(50)).await;
        }
        sleep(self.0.dice.millis(1, ROUND_MS)).await;
    }

    /// As a node, in its process: index and reply once it is committed and applied there.
    ///
    /// # Errors
    /// [`NoQuorum`]; it may have happened.
    pub async fn propose(&self, replica: &Replica, op: Op) -> Result<(u64, Reply), NoQuorum> {
        self.propose_in(FORMAT, replica, op).await
    }

    /// As [`Order::propose`], in a format that old programs do not know: what no leader proposes before all do.
    ///
    /// # Errors
    /// [`NoQuorum`]; it may have happened.
    pub async fn propose_too_early(&self, replica: &Replica, op: Op) -> Result<(u64, Reply), NoQuorum> {
        self.propose_in(NEXT_FORMAT, replica, op).await
    }

    async fn propose_in(&self, format: u8, replica: &Replica, op: Op) -> Result<(u64, Reply), NoQuorum> {
        let proposal = async {
            self.quorum(replica.node).await;
            let index = self.commit(format, replica, op);
            let mut view = replica.view.clone();
            view.wait_until(|view| view.applied >= LogIndex(index)).await?;
            // Not there when a predecessor of this process applied it.
            let reply = replica.replies().remove(&index).and_then(|mut replies| replies.pop());
            reply.map(|reply| (index, reply))
        };
        timeout(PROPOSAL, proposal).await.ok().flatten().ok_or(NoQuorum)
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
        self.0.judge.see(&entry);
        log.entries.push(in_format(format, &entry));
        let index = log.entries.len() as u64;
        if format == NEXT_FORMAT {
            log.unknown_to_old.insert(index);
        }
        drop(log);
        self.0.committed.send_replace(index);
        index
    }

    /// Waits until `replica` has applied what was committed when this was called.
    ///
    /// # Errors
    /// [`NoQuorum`].
    pub async fn barrier(&self, replica: &Replica) -> Result<(), NoQuorum> {
        let passes = async {
            self.quorum(replica.node).await;
            let index = LogIndex(self.len());
            replica.view.clone().wait_until(|view| view.applied >= index).await.map(|_| ())
        };
        timeout(BARRIER, passes).await.ok().flatten().ok_or(NoQuorum)
    }

    /// Applies what is committed, as it arrives at the node; ends with the node's tasks. `lag`: how late, at most.
    pub async fn follow(self, replica: Replica, publisher: Publisher<View>, lag: watch::Receiver<Duration>) {
        let mut committed = self.0.committed.subscribe();
        loop {
            let applied = replica.view.load().applied.0;
            if committed.wait_for(|committed| *committed > applied).await.is_err() {
                return;
            }
            let most = u64::try_from(lag.borrow().as_millis()).unwrap_or(u64::MAX);
            sleep(self.0.dice.millis(0, most + 1)).await;
            if !self.reaches_quorum(replica.node) {
                sleep(Duration::from_millis(50)).await;
                continue;
            }
            let entries: Vec<Bytes> = {
                let log = self.log();
                let from = usize::try_from(applied).unwrap_or(usize::MAX);
                let most = 1 + self.0.dice.below(4);
                log.entries[from..].iter().take(most).cloned().collect()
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

    /// `None` when the node's program does not know one of them.
    fn apply(&self, replica: &Replica, applied: u64, entries: &[Bytes]) -> Option<View> {
        let mut before = View::clone(&replica.view.load());
        let index = applied + entries.len() as u64;
        let mut overlay = Overlay::over(&*replica.store).expect("a store in memory");
        for (i, entry) in entries.iter().enumerate() {
            let replies = match apply(&mut overlay, &replica.program.reads(entry)) {
                Ok(replies) => replies,
                Err(ApplyError::Unknown(_)) if self.has_flaw(Flaw::SkipsUnknown) => Vec::new(),
                Err(ApplyError::Unknown(_)) => return None,
                Err(error) => panic!("a committed entry does not apply: {error}"),
            };
            replica.replies().insert(applied + 1 + i as u64, replies);
        }
        let (batch, changes, hash) = overlay.finish(LogIndex(index), None);
        replica.store.write(batch).expect("a store in memory");
        let mut log = self.log();
        let known = log.hashes.entry(index).or_insert_with(|| hash.clone());
        if *known != hash {
            log.diverged = Some(format!("node {} differs from others at entry {index}", replica.node));
        }
        // A ring is thousands of points. Whoever comes after another one takes those that he has made.
        let made = log.clusters.range(..=index).next_back().filter(|_| changes.cluster);
        if let Some((_, cluster)) = made {
            before.cluster = Arc::clone(cluster);
        }
        drop(log);
        let cluster_changed = changes.cluster;
        let after = before.after(LogIndex(index), changes).expect("a store in memory");
        if cluster_changed {
            self.log().clusters.insert(index, Arc::clone(&after.cluster));
            self.log().rings.entry(after.cluster.map.epoch()).or_insert_with(Instant::now);
        }
        Some(after)
    }
}

/// One node's copy of the state, in one process. Clones share it.
#[derive(Clone)]
pub struct Replica {
    pub node: NodeId,
    pub boot: u64,
    pub program: Program,
    /// What earlier processes had applied.
    began_after: u64,
    pub store: Arc<dyn Store>,
    pub view: Published<View>,
    replies: Arc<Mutex<BTreeMap<u64, Vec<Reply>>>>,
}

impl Replica {
    pub fn new(node: NodeId, boot: u64, program: Program, store: Arc<dyn Store>, view: Published<View>) -> Self {
        let began_after = view.load().applied.0;
        Self { node, boot, program, began_after, store, view, replies: Arc::default() }
    }

    fn replies(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<Reply>>> {
        self.replies.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
