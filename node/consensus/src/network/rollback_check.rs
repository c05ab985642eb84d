//! Detects a member whose disk was rolled back or lost. Such a node could vote twice in one term, or forget entries
//! that it acknowledged. openraft would not notice. See `docs/protocols.md#connections`.
//!
//! A node's *position* is its vote and last log id. Each node records the positions of the other nodes. A connecting
//! node sends its current position in a *greeting*. If that is behind the recorded position, the node has lost data.
//!
//! Invariant: a position is recorded only after it is on the other node's disk, so a record is never too high. It may
//! be too low after a crash, because records are saved only once a minute.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{
    ByteLen, NodeId, Timestamp, causes,
    codec::{self, CodecError},
};
use flotilla_peer::Health;
use flotilla_runtime::{Blocking, Disk, read_file, write_file};
use openraft::async_runtime::WatchReceiver;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    Consensus,
    log_store::LogStore,
    network::protocol::HasLeaderContact,
    types::{LogId, Vote},
};

const FORMAT: u8 = 1;
const LIMIT: ByteLen = ByteLen::kib(256);
/// Maximum number of tracked nodes, far more than any cluster has. Without a limit, entries for former members would
/// pile up.
const MAX_NODES: usize = 1024;

/// A node's Raft vote and the end of its log. Used to detect that a node has lost data.
///
/// Each node reports its position when it connects. The receiver checks that the position is not behind what that
/// node's earlier messages showed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RaftPosition {
    /// The node's latest known vote.
    vote: Option<Vote>,
    /// How far the node's log reaches.
    /// - When a node reports its own position, this is its last entry.
    /// - When a node tracks another node's position, this is the last committed entry that the other node has
    ///   acknowledged. Uncommitted entries do not count here, because Raft may remove them again.
    log: Option<LogId>,
}

/// Prevents false alarms when checking whether a node's disk was rolled back. The check ignores what was learned about
/// the node within this time.
///
/// A node reports the end of its log when it connects. If it was known to have more entries, its disk was rolled back.
/// But a delayed report looks the same, because newer messages can overtake it on another connection.
///
/// A node that was rolled back by less keeps its id, and catches up.
const SETTLED_AFTER: Duration = Duration::from_secs(10);

/// The recorded positions of one node.
#[derive(Clone, Copy)]
struct PositionHistory {
    latest: RaftPosition,
    /// The value of `latest` at the time `since`.
    older: RaftPosition,
    /// The position as it was at least [`SETTLED_AFTER`] ago.
    settled: RaftPosition,
    since: Instant,
}

impl PositionHistory {
    fn new(position: RaftPosition) -> Self {
        Self { latest: position, older: position, settled: position, since: Instant::now() }
    }

    /// Returns a position that the node had already reached [`SETTLED_AFTER`] ago.
    ///
    /// Also ages the history: over time, a position moves from `latest` to `older`, and then to `settled`. Call this
    /// before changing `latest`. Otherwise the new position could be aged at once, as if it were old.
    fn settled(&mut self) -> RaftPosition {
        let elapsed = self.since.elapsed();
        if elapsed >= 2 * SETTLED_AFTER {
            *self = Self::new(self.latest);
        } else if elapsed >= SETTLED_AFTER {
            *self = Self { settled: self.older, older: self.latest, since: Instant::now(), ..*self };
        }
        self.settled
    }
}

/// Detects that another node's disk was reset to an older state. It remembers each node's vote and last log entry, and
/// notices if a node later reports older ones. Clones share the same data.
#[derive(Clone)]
pub(crate) struct RollbackChecker(Arc<RollbackCheckerInner>);

struct RollbackCheckerInner {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    known: Mutex<BTreeMap<NodeId, PositionHistory>>,
    changed: AtomicBool,
}

impl RollbackChecker {
    /// Loads the saved Raft positions of the other nodes. Does blocking I/O.
    ///
    /// An unreadable file does not prevent startup. The positions are only used to detect that another node's disk was
    /// rolled back.
    pub(crate) fn open(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        let read = || -> Result<BTreeMap<NodeId, RaftPosition>, String> {
            match read_file(&*disk, &path, LIMIT.0).map_err(|error| causes(&error))? {
                None => Ok(BTreeMap::new()),
                Some(bytes) => codec::decode_version(FORMAT, LIMIT, &bytes).map_err(|error| causes(&error)),
            }
        };
        let known = read().unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), error, "failed to read the other members' acknowledged positions, starting without them");
            BTreeMap::new()
        });
        let known: BTreeMap<_, _> =
            known.into_iter().map(|(node, position)| (node, PositionHistory::new(position))).collect();
        Self(Arc::new(RollbackCheckerInner { disk, path, known: known.into(), changed: false.into() }))
    }

    pub(crate) fn record_vote(&self, node: NodeId, vote: Vote) {
        self.update(node, |position| {
            let is_newer = position.vote.is_none_or(|known| known.leader_id < vote.leader_id);
            if is_newer {
                position.vote = Some(vote);
            }
            is_newer
        });
    }

    /// Records that `node` has the committed entry `log`.
    pub(crate) fn record_acknowledged(&self, node: NodeId, log: LogId) {
        self.update(node, |position| {
            let is_newer = position.log < Some(log);
            if is_newer {
                position.log = Some(log);
            }
            is_newer
        });
    }

    fn update(&self, node: NodeId, change: impl FnOnce(&mut RaftPosition) -> bool) {
        let mut known = self.known();
        if known.len() >= MAX_NODES && !known.contains_key(&node) {
            return;
        }
        let known = known.entry(node).or_insert_with(|| PositionHistory::new(RaftPosition::default()));
        let _ = known.settled();
        if change(&mut known.latest) {
            self.0.changed.store(true, Ordering::Relaxed);
        }
    }

    /// Writes the other nodes' recorded log positions to disk, if they have changed. Nodes that have left the cluster
    /// are dropped. A failed write is only logged: at worst, this node loads older positions after a crash.
    pub(crate) async fn save(&self, blocking: Blocking, is_present: impl Fn(NodeId) -> bool) {
        if !self.0.changed.swap(false, Ordering::Relaxed) {
            return;
        }
        let known = {
            let mut known = self.known();
            known.retain(|node, _| is_present(*node));
            known.iter().map(|(node, known)| (*node, known.latest)).collect::<BTreeMap<_, _>>()
        };
        let inner = self.0.clone();
        let saved = blocking.run(move || {
            let bytes = codec::encode(FORMAT, &known).map_err(|error| causes(&error))?;
            write_file(&*inner.disk, &inner.path, &bytes).map_err(|error| causes(&error))
        });
        if let Err(error) = saved.await {
            self.0.changed.store(true, Ordering::Relaxed);
            tracing::warn!(error, "failed to save the other members' acknowledged positions");
        }
    }

    fn check(&self, from: NodeId, encoded: &[u8]) -> Result<(), String> {
        let reported: RaftPosition = match codec::decode_version(FORMAT, LIMIT, encoded) {
            Ok(reported) => reported,
            // Accept the node if its report cannot be decoded, because it may just run another release. A refused node
            // has to rejoin from scratch, so refuse only when its disk was certainly rolled back.
            Err(error) => {
                tracing::warn!(%from, error = causes(&error), "failed to decode a node's greeting, accepting it unchecked");
                return Ok(());
            }
        };
        let Some(known) = self.known().get_mut(&from).map(PositionHistory::settled) else { return Ok(()) };
        if let Some(known) = known.vote
            && reported.vote.is_none_or(|reported| reported.leader_id < known.leader_id)
        {
            return Err(format!("it voted in term {} but no longer has that vote", known.leader_id.term));
        }
        if reported.log < known.log {
            let (reported, known) = (reported.log.map_or(0, |id| id.index), known.log.map_or(0, |id| id.index));
            return Err(format!("it acknowledged entry {known} but its log ends at entry {reported}"));
        }
        Ok(())
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<NodeId, PositionHistory>> {
        self.0.known.lock()
    }
}

/// Learns the other nodes' positions from their answers to pings. Raft shows them only to the leader, so nobody would
/// notice that the leader's own disk was rolled back.
#[derive(Default)]
pub(crate) struct PingReader {
    /// The entry that this node had applied at the last reading.
    applied: Option<LogId>,
    heard: BTreeMap<NodeId, Timestamp>,
}

impl PingReader {
    /// Records which nodes have applied what this one had at the last reading.
    pub(crate) fn read(
        &mut self,
        health: &Health,
        leader: Option<NodeId>,
        applied: Option<LogId>,
        into: &RollbackChecker,
    ) {
        let heard = std::mem::replace(&mut self.heard, health.iter().map(|(node, it)| (node, it.last_heard)).collect());
        let Some(earlier) = std::mem::replace(&mut self.applied, applied).filter(|_| leader.is_some()) else { return };
        for (node, peer) in health.iter() {
            // An old answer may be from before a rollback that was admitted. Another leader may have other entries.
            let is_current = heard.get(&node) != Some(&peer.last_heard) && peer.sample.leader == leader;
            if is_current && peer.sample.seen.index.0 >= earlier.index {
                into.record_acknowledged(node, earlier);
            }
        }
    }
}

fn encode_own_position(log: &LogStore) -> Result<Bytes, CodecError> {
    let position = RaftPosition { vote: log.vote(), log: log.last() };
    codec::encode(FORMAT, &position).map(Bytes::from)
}

/// Returns the greeting of a node that has neither voted nor acknowledged anything.
pub fn empty_greeting() -> Bytes {
    codec::encode(FORMAT, &RaftPosition::default()).map(Bytes::from).unwrap_or_default()
}

impl Consensus {
    /// Returns the greeting that this node sends on each new connection: its vote and last log id, in at most 1 KiB.
    pub fn greeting(&self) -> Bytes {
        encode_own_position(&self.log).unwrap_or_else(|error| {
            tracing::error!(error = causes(&error), "failed to encode this node's vote for the greeting");
            Bytes::new()
        })
    }

    /// Checks that a connecting node has not lost Raft data. In `greeting`, the node reports its current vote and the
    /// id of its last log entry. Both must be at least as new as the ones that it confirmed earlier.
    ///
    /// # Errors
    /// Fails with an explanation if the node's disk was rolled back or lost. The node must then rejoin under a new id.
    /// That needs a majority without it, so a node that knows of none lets it catch up under its current id instead.
    pub fn check_greeting(&self, from: NodeId, greeting: &[u8]) -> Result<(), String> {
        let Err(reason) = self.rollback_checker.check(from, greeting) else { return Ok(()) };
        let leader = self.raft.metrics().borrow_watched().current_leader;
        // A learner still hears a leader that has lost its majority.
        let can_readmit = leader.is_none_or(|it| it != from && !self.leader_client.writer.has_lost_majority(it));
        if self.leader_contact.has_happened() && self.hears_leader() && can_readmit {
            return Err(reason);
        }
        tracing::warn!(node = %from, reason, "a node's disk was rolled back; admitting it, because there is no leader");
        self.rollback_checker.known().remove(&from);
        Ok(())
    }

    /// Returns whether this node has heard from a leader since its start.
    pub fn has_heard_leader(&self) -> bool {
        self.leader_contact.has_happened()
    }

    /// Returns whether a process answers as `node`.
    pub async fn is_answering(&self, node: NodeId) -> bool {
        self.leader_client.peers.call::<HasLeaderContact>(node, &()).await.is_ok()
    }

    /// Returns whether `node` is another node, and does not answer.
    pub async fn misses(&self, node: NodeId) -> bool {
        node != self.node && !self.is_answering(node).await
    }

    /// Returns whether this node has halted because the rest of the cluster has other committed entries. It must then
    /// not rejoin, because it may have the only copy of acknowledged changes.
    pub fn is_forked(&self) -> bool {
        self.log_check.is_forked()
    }

    /// Returns whether this node is the only voter, so that no other node takes part in choosing its log.
    pub fn is_sole_voter(&self) -> bool {
        self.leader_client.writer.is_only_voter()
    }

    /// Halts this node for good, because `other` belongs to a majority that has continued with other entries.
    pub fn halt_as_forked(&self, other: NodeId) {
        tracing::error!(node = %other, "this node has forgotten a voter of its cluster: its disk was rolled back");
        self.log_check.set_forked(other);
    }
}
