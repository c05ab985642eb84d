//! Detects when this node has applied everything that the cluster committed while it was down or cut off.
//!
//! Changes do not wait for a node that catches up. It *defers* them: it answers at once, and applies them later.
//!
//! A node is *new* from a start with a state that does not list it, until it has caught up once. It serves no clients,
//! so it confirms the changes that it defers. Any other node answers that it is behind.

pub(crate) mod progress;

use std::{
    convert::Infallible,
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use flotilla_base::{LogIndex, NodeId};
use flotilla_placement::MAX_VOTER_LAG;
use flotilla_runtime::{Blocking, Published, Publisher};
use flotilla_state::View;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use self::progress::{CatchUpProgress, IncomingSnapshot, LOG_INTERVAL};
use crate::{
    Consensus, ConsensusHealth,
    log_store::LogStore,
    network::protocol::AskProgress,
    proposal::{leader_client::LeaderClient, visibility::VISIBILITY_TIMEOUT},
    state_machine::{
        StateMachineInner,
        marker_files::{Marker, MarkerFiles},
    },
};

/// How often to check whether the node is isolated (cut off from any leader that has a majority).
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often a node applies the changes that it has deferred meanwhile. Each round is normally shorter than the one
/// before. After the last one changes wait for the node, so that it catches up even with a faster cluster.
const DEFERRING_ROUNDS: usize = 10;
/// Maximum committed entries that a starting node accepts ahead of its state, which may read them all at once.
const MAX_UNAPPLIED: u64 = 1000;
/// How long an append waits for that. The leader allows twice as long.
const UNAPPLIED_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct CatchUp {
    view: Published<View>,
    log: LogStore,
    blocking: Blocking,
    markers: MarkerFiles,
    is_new: bool,
    goal: Mutex<Goal>,
    returned: Notify,
    /// An install holds its file to the end, even if the leader gives up the request.
    snapshot: Mutex<Weak<IncomingSnapshot>>,
}

struct Goal {
    /// The entry that the node must apply before it has caught up.
    index: LogIndex,
    defers_from: Option<Instant>,
}

impl CatchUp {
    /// Finds out whether this node is new, and records that for later starts.
    pub(crate) async fn open(
        state: &StateMachineInner,
        view: Published<View>,
        log: LogStore,
        is_listed: bool,
    ) -> io::Result<Arc<Self>> {
        let (blocking, markers) = (state.blocking, state.markers.clone());
        let find =
            move || if is_listed { markers.is_set(Marker::New) } else { markers.set(Marker::New, &[]).map(|()| true) };
        let is_new = blocking.run(find).await?;
        let goal = Goal { index: LogIndex(0), defers_from: is_new.then(Instant::now) }.into();
        Ok(Arc::new(Self {
            view,
            log,
            blocking,
            markers: state.markers.clone(),
            is_new,
            goal,
            returned: Notify::new(),
            snapshot: Mutex::default(),
        }))
    }

    /// Catches up after the start, and after each time without a leader. Publishes `true` when the first of these ends.
    /// A sole voter has caught up at its start, and passes no publisher.
    pub(crate) async fn run(
        self: Arc<Self>,
        leader_client: LeaderClient,
        caught_up: Option<Publisher<bool>>,
        mut stopping: watch::Receiver<bool>,
    ) {
        let follow = async {
            if let Some(caught_up) = caught_up {
                self.catch_up(&leader_client).await?;
                let markers = self.markers.clone();
                if self.is_new
                    && let Err(error) = self.blocking.run(move || markers.remove(Marker::New)).await
                {
                    tracing::warn!(%error, "failed to remove state/new, so the next start will wait for a leader");
                }
                caught_up.publish(true);
            }
            self.goal.lock().defers_from = None;
            loop {
                self.returned.notified().await;
                self.catch_up(&leader_client).await?;
            }
        };
        let _: Option<()> = tokio::select! {
            _ = stopping.wait_for(|stopping| *stopping) => None,
            ended = follow => ended,
        };
    }

    /// Applies what the leader has committed, and what is deferred meanwhile. Returns `None` if the state is closed.
    async fn catch_up(&self, leader_client: &LeaderClient) -> Option<()> {
        let rounds = async {
            let committed = leader_client.read_index().await;
            // A node that serves clients is worth waiting for, until it has needed longer than a change would wait.
            self.goal.lock().defers_from.get_or_insert(Instant::now() + VISIBILITY_TIMEOUT);
            for round in 0..=DEFERRING_ROUNDS {
                let index = {
                    let mut goal = self.goal.lock();
                    goal.defers_from.take_if(|_| round == DEFERRING_ROUNDS);
                    goal.index = goal.index.max(committed);
                    goal.index
                };
                self.view.clone().wait_until(|view| view.applied >= index).await?;
            }
            Some(())
        };
        tokio::select! {
            done = rounds => done,
            never = self.log_replay() => match never {},
        }
    }

    async fn log_replay(&self) -> Infallible {
        loop {
            sleep(LOG_INTERVAL).await;
            if let Some(progress @ CatchUpProgress::Replaying { .. }) = self.progress() {
                progress.log();
            }
        }
    }

    /// Reports the progress of `snapshot` from now on, unless an earlier one is still being installed.
    pub(crate) fn follow(&self, snapshot: &Arc<IncomingSnapshot>) {
        let mut followed = self.snapshot.lock();
        if followed.strong_count() == 0 {
            *followed = Arc::downgrade(snapshot);
        }
    }

    pub(crate) fn progress(&self) -> Option<CatchUpProgress> {
        if let Some(snapshot) = self.snapshot.lock().upgrade() {
            return Some(snapshot.progress());
        }
        let last = self.log.last().map_or(0, |last| last.index).max(self.goal.lock().index.0);
        let entries_left = last.saturating_sub(self.view.load().applied.0);
        (entries_left >= MAX_VOTER_LAG).then_some(CatchUpProgress::Replaying { entries_left })
    }
}

impl Consensus {
    /// Asks how far `node` has come. Returns `None` if it is not catching up, or does not say so within a second.
    pub async fn progress_of(&self, node: NodeId) -> Option<CatchUpProgress> {
        if node == self.node {
            return self.catch_up.progress();
        }
        self.leader_client.peers.call::<AskProgress>(node, &()).await.ok()?.head
    }

    /// Waits until this node may serve clients, which a new node must not do before it is ready. Cancel safe.
    pub async fn until_may_serve(&self) {
        if self.catch_up.is_new {
            self.until_ready().await;
        }
    }

    fn is_new(&self) -> bool {
        self.catch_up.is_new && !*self.caught_up.load()
    }

    /// Defers the changes up to `index`, or waits for them. Returns whether no client will be served an older state.
    pub(crate) async fn obey(&self, index: LogIndex) -> bool {
        {
            let mut goal = self.catch_up.goal.lock();
            if goal.defers_from.is_some_and(|from| from <= Instant::now()) {
                goal.index = goal.index.max(index);
                return self.is_new() || self.view.load().applied >= index;
            }
        }
        // A halted node applies nothing, so waiting would only slow every change in the cluster.
        let patience =
            if self.log_check.health() == ConsensusHealth::Healthy { VISIBILITY_TIMEOUT } else { Duration::ZERO };
        matches!(timeout(patience, self.view().wait_until(|view| view.applied >= index)).await, Ok(Some(_)))
    }

    /// Begins to catch up again if a leader's request ends a time without one. Call it before the contact is recorded.
    pub(crate) fn notice_return(&self) {
        if !self.hears_leader() {
            self.catch_up.returned.notify_waiters();
        }
    }

    /// Keeps a new node from counting as isolated while the leader waits for its install and sends no
    /// heartbeats. A node that serves clients does count as isolated then, because its state grows stale.
    pub(crate) async fn keep_leader_contact(&self) -> Infallible {
        while self.is_new() {
            self.leader_contact.record();
            sleep(self.heartbeat).await;
        }
        std::future::pending().await
    }

    /// Slows down the leader while this starting node's state is far behind the entry `committed` of its log.
    pub(crate) async fn pace_replay(&self, committed: u64) {
        if !*self.caught_up.load() {
            let is_near = |view: &View| committed.saturating_sub(view.applied.0) <= MAX_UNAPPLIED;
            let _ = timeout(UNAPPLIED_TIMEOUT, self.view().wait_until(is_near)).await;
        }
    }

    /// Becomes `true` when this node has caught up with a leader for the first time since it started.
    pub fn caught_up(&self) -> Published<bool> {
        self.caught_up.clone()
    }

    /// Returns whether the node is ready to serve. It becomes ready when it has caught up with the leader. If there is
    /// no leader, it becomes ready without catching up, unless it is new.
    ///
    /// A ready node stays ready, even if a leader appears later. Otherwise all nodes that started without a leader
    /// would become unready at that moment, and a load balancer would drop them all at once.
    pub fn is_ready(&self) -> bool {
        if !self.catch_up.is_new && !*self.caught_up.load() && self.is_isolated() {
            let _ = self.was_isolated.set(());
        }
        *self.caught_up.load() || self.was_isolated.get().is_some()
    }

    /// Waits until [`Consensus::is_ready`]. Cancel safe.
    pub async fn until_ready(&self) {
        let mut caught_up = self.caught_up();
        while !self.is_ready() {
            tokio::select! {
                Some(_) = caught_up.wait_until(|caught_up| *caught_up) => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }
}
