//! Keeps nodes whose disks were rolled back from losing or forking the log. See `docs/protocols.md#rolled-back-disks`.
//!
//! Raft assumes that no node forgets anything, so openraft never compares committed entries. Here two nodes compare
//! their [`LogHistory`] before a leader sends entries, and regularly while a node has no leader. The results have
//! three uses:
//! - A node supports no candidate that lacks an entry which another node has applied. A node with the whole log is
//!   therefore elected, if one is reachable.
//! - Nodes whose histories contradict each other exchange no votes and no entries.
//! - Of two such nodes, one without a leader is not healthy. It halts for good if the other one leads, unless most of
//!   its own voters agree with it. The other one then leads by an outdated list of voters.

pub(crate) mod history;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_peer::{FaultKind, PeerError, Peers};
use flotilla_runtime::{Blocking, Disk, Host, write_file};
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout},
};

use self::history::{HistoryPoint, LogHistory};
use crate::{
    ConsensusHealth, StartError,
    election::last_contact::LastContact,
    halt::Halt,
    network::protocol::CompareLogs,
    proposal::writer::LeaderWriter,
    ticker::Ticker,
    types::{LogId, Vote},
};

/// How often a node without a leader compares its history with those of the voters.
const COMPARE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a starting node waits for the histories of all voters before it takes part in an election without them.
const START_WAIT: Duration = Duration::from_secs(3);
/// How long a contradiction counts after it was last seen.
const DISPUTE_LIFETIME: Duration = Duration::from_secs(10);
/// How long a node that a leader contradicts waits for silent voters, which may take its side, before it halts.
const SILENT_VOTER_WAIT: Duration = Duration::from_mins(2);
/// Maximum number of nodes whose findings are kept, far more than any cluster has.
const MAX_NODES: usize = 1024;
/// The file in the log's folder that keeps a node with a forked log from starting, and so from rejoining.
const FORK_MARKER: &str = "forked";

/// What a node tells another one about its log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LogReport {
    newest: Vec<HistoryPoint>,
    /// Whether the sender leads a majority.
    is_leading: bool,
    /// In an answer, whether the request contradicts the sender's history, which reaches further back than `newest`.
    is_contradicted: bool,
}

/// The result of the latest comparison with one node.
#[derive(Clone, Copy)]
enum Finding {
    /// `led_with` is the vote under which this node may send entries without another comparison.
    Agrees {
        applied: Option<LogId>,
        led_with: Option<Vote>,
    },
    Contradicts {
        seen: Instant,
        is_leading: bool,
    },
}

pub(crate) struct LogCheck {
    history: LogHistory,
    peers: Peers,
    halt: Halt,
    disk: Arc<dyn Disk>,
    blocking: Blocking,
    marker: PathBuf,
    started: Instant,
    findings: Mutex<BTreeMap<NodeId, Finding>>,
    is_leading: AtomicBool,
    has_leader: AtomicBool,
    has_ever_had_leader: AtomicBool,
    /// The leader that has another log, once there is one.
    forked_from: watch::Sender<Option<NodeId>>,
}

/// Fails if the log in `log_dir` was found to differ from the cluster's. Does blocking I/O.
pub(crate) fn refuse_forked_log(disk: &dyn Disk, log_dir: &Path) -> Result<(), StartError> {
    let marker = log_dir.join(FORK_MARKER);
    if disk.stat(&marker).is_ok() { Err(StartError::Forked { marker }) } else { Ok(()) }
}

impl LogCheck {
    pub(crate) fn new(history: LogHistory, peers: Peers, halt: Halt, host: &Host, log_dir: &Path) -> Arc<Self> {
        Arc::new(Self {
            history,
            peers,
            halt,
            disk: host.disk.clone(),
            blocking: host.blocking,
            marker: log_dir.join(FORK_MARKER),
            started: Instant::now(),
            findings: Mutex::default(),
            is_leading: AtomicBool::new(false),
            has_leader: AtomicBool::new(false),
            has_ever_had_leader: AtomicBool::new(false),
            forked_from: watch::Sender::new(None),
        })
    }

    /// Compares histories with `node`, unless this node has already done so as the leader with `vote`.
    ///
    /// # Errors
    /// Fails if the node does not answer, or if the histories contradict each other.
    pub(crate) async fn compare_once(&self, node: NodeId, vote: Vote) -> Result<(), PeerError> {
        if !matches!(self.findings.lock().get(&node), Some(Finding::Agrees { led_with, .. }) if *led_with == Some(vote))
        {
            self.compare_with(node).await?;
            self.set_led_with(node, Some(vote));
        }
        Ok(())
    }

    /// Makes the next [`LogCheck::compare_once`] compare, because `node` may have restarted with another log.
    pub(crate) fn compare_again(&self, node: NodeId) {
        self.set_led_with(node, None);
    }

    fn set_led_with(&self, node: NodeId, vote: Option<Vote>) {
        if let Some(Finding::Agrees { led_with, .. }) = self.findings.lock().get_mut(&node) {
            *led_with = vote;
        }
    }

    async fn compare_with(&self, node: NodeId) -> Result<(), PeerError> {
        let agrees = match self.peers.call::<CompareLogs>(node, &self.report(false)).await {
            Ok(answer) => self.judge(node, &answer.head),
            // An older release cannot be checked.
            Err(error) if error.fault() == Some(FaultKind::UnknownProtocol) => {
                self.record(node, Finding::Agrees { applied: None, led_with: None });
                true
            }
            Err(error) => return Err(error),
        };
        if agrees { Ok(()) } else { Err(PeerError::unreachable(node, "its log has other committed entries")) }
    }

    /// Answers a comparison that `from` has begun.
    pub(crate) fn answer(&self, from: NodeId, report: &LogReport) -> LogReport {
        self.report(!self.judge(from, report))
    }

    fn report(&self, is_contradicted: bool) -> LogReport {
        let is_leading = self.is_leading.load(Ordering::Relaxed);
        LogReport { newest: self.history.newest(), is_leading, is_contradicted }
    }

    /// Records what the report of `node` shows, and returns whether the histories agree.
    fn judge(&self, node: NodeId, report: &LogReport) -> bool {
        if !report.is_contradicted && !self.history.contradicts(&report.newest) {
            self.record(node, Finding::Agrees { applied: report.newest.last().map(|point| point.id), led_with: None });
            return true;
        }
        if !self.is_in_dispute_with(node) {
            tracing::error!(%node, "a node has applied other entries than this node: a disk was rolled back");
        }
        self.record(node, Finding::Contradicts { seen: Instant::now(), is_leading: report.is_leading });
        false
    }

    /// Returns a node that leads with a history which contradicts this node's.
    fn opposing_leader(&self) -> Option<NodeId> {
        let is_opposed = |it: &Finding| it.is_dispute() && matches!(it, Finding::Contradicts { is_leading: true, .. });
        self.findings.lock().iter().find(|(_, finding)| is_opposed(finding)).map(|(node, _)| *node)
    }

    pub(crate) fn set_forked(&self, from: NodeId) {
        self.forked_from.send_replace(Some(from));
    }

    fn record(&self, node: NodeId, finding: Finding) {
        let mut findings = self.findings.lock();
        if findings.len() < MAX_NODES || findings.contains_key(&node) {
            findings.insert(node, finding);
        }
    }

    pub(crate) fn is_in_dispute_with(&self, node: NodeId) -> bool {
        self.findings.lock().get(&node).is_some_and(Finding::is_dispute)
    }

    /// Returns a node whose history contradicts this node's, unless a leader confirms this node's history.
    fn open_dispute(&self) -> Option<NodeId> {
        if self.has_leader.load(Ordering::Relaxed) {
            return None;
        }
        self.findings.lock().iter().find(|(_, finding)| finding.is_dispute()).map(|(node, _)| *node)
    }

    /// Returns the health of consensus, including open disputes.
    pub(crate) fn health(&self) -> ConsensusHealth {
        match (self.halt.health(), self.open_dispute()) {
            (ConsensusHealth::Healthy, Some(node)) => {
                ConsensusHealth::Stopped(format!("node {node} has applied other entries: a disk was rolled back"))
            }
            (health, _) => health,
        }
    }

    /// Returns whether this node's log may be another than the leader's, so that their indexes cannot be compared.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_forked() || self.open_dispute().is_some()
    }

    pub(crate) fn is_forked(&self) -> bool {
        self.forked_from.borrow().is_some()
    }

    /// Returns whether a log that ends at `last` has every entry that other nodes are known to have applied. Unless a
    /// disk was rolled back, a candidate without them could not win anyway.
    pub(crate) fn is_complete(&self, last: Option<LogId>) -> bool {
        !self
            .findings
            .lock()
            .values()
            .any(|finding| matches!(finding, Finding::Agrees { applied, .. } if *applied > last))
    }

    /// Returns whether this node has had the chance to learn that its own disk was rolled back.
    pub(crate) fn has_asked(&self, mut other_voters: impl Iterator<Item = NodeId>) -> bool {
        self.has_ever_had_leader.load(Ordering::Relaxed)
            || self.started.elapsed() >= START_WAIT
            || other_voters.all(|voter| self.findings.lock().contains_key(&voter))
    }

    /// Runs until the node stops or its log turns out to be forked.
    pub(crate) async fn run(
        self: Arc<Self>,
        writer: Arc<LeaderWriter>,
        leader_contact: LastContact,
        mut stopping: watch::Receiver<bool>,
    ) {
        let mut forked_from = self.forked_from.subscribe();
        let ticker = || Ticker::every(COMPARE_INTERVAL, stopping.clone());
        let (watching, comparing, saving) = (ticker(), ticker(), ticker());
        tokio::select! {
            biased;
            true = async { forked_from.wait_for(Option::is_some).await.is_ok() } => {}
            _ = stopping.wait_for(|stopping| *stopping) => return,
            () = self.watch_leader(&writer, &leader_contact, watching) => return,
            () = self.compare_while_leaderless(&writer, comparing) => return,
            () = self.save_history(saving) => return,
        }
        let (disk, marker) = (self.disk.clone(), self.marker.clone());
        if let Err(error) = self.blocking.run(move || write_file(&*disk, &marker, &[])).await {
            tracing::error!(%error, "failed to mark this node's log as forked");
        }
        self.halt.set(&StartError::Forked { marker: self.marker.clone() });
        if writer.raft.try_shutdown().await.is_err() {
            tracing::warn!("consensus ended with a panic");
        }
    }

    async fn watch_leader(&self, writer: &LeaderWriter, leader_contact: &LastContact, mut ticker: Ticker) {
        while ticker.tick().await {
            let has_leader = leader_contact.has_happened()
                && self.halt.health() == ConsensusHealth::Healthy
                && writer.has_leader(&writer.raft.metrics().borrow_watched(), leader_contact);
            let is_leading = has_leader && writer.check_leadership(&writer.raft.metrics().borrow_watched()).is_ok();
            self.is_leading.store(is_leading, Ordering::Relaxed);
            self.has_leader.store(has_leader, Ordering::Relaxed);
            self.has_ever_had_leader.fetch_or(has_leader, Ordering::Relaxed);
        }
    }

    async fn compare_while_leaderless(self: &Arc<Self>, writer: &LeaderWriter, mut ticker: Ticker) {
        let mut opposed_since: Option<Instant> = None;
        while ticker.tick().await {
            let Some(leader) = self.find_unchallenged_opponent(writer).await else {
                opposed_since = None;
                continue;
            };
            let undecided = writer.other_voters().into_iter().filter(|voter| !self.is_in_dispute_with(*voter)).count();
            let may_get_majority = writer.is_majority_with(undecided);
            if !may_get_majority || opposed_since.get_or_insert_with(Instant::now).elapsed() >= SILENT_VOTER_WAIT {
                self.set_forked(leader);
            }
        }
    }

    /// Compares histories with the voters, if this node has no leader. Returns a leader that contradicts this node,
    /// unless most of this node's voters agree with it.
    async fn find_unchallenged_opponent(self: &Arc<Self>, writer: &LeaderWriter) -> Option<NodeId> {
        if self.has_leader.load(Ordering::Relaxed) || self.halt.reason().is_some() {
            return None;
        }
        let mut comparisons = JoinSet::new();
        for voter in writer.other_voters() {
            let check = self.clone();
            comparisons.spawn(async move { timeout(START_WAIT / 3, check.compare_with(voter)).await });
        }
        let agreeing = comparisons.join_all().await.iter().filter(|it| matches!(it, Ok(Ok(())))).count();
        let is_alone = !self.has_leader.load(Ordering::Relaxed) && !writer.is_majority_with(agreeing);
        self.opposing_leader().filter(|_| is_alone)
    }

    async fn save_history(&self, mut ticker: Ticker) {
        while ticker.tick().await {
            if self.history.is_unsaved() {
                let history = self.history.clone();
                self.blocking.run(move || history.save()).await;
            }
        }
    }
}

impl Finding {
    fn is_dispute(&self) -> bool {
        matches!(self, Self::Contradicts { seen, .. } if seen.elapsed() < DISPUTE_LIFETIME)
    }
}
