//! Keeps a node that returns with its own disk unready while it lacks second copies, unless its region needs it.

use std::{
    convert::Infallible,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use flotilla_base::LogIndex;
use flotilla_state::{ClusterNode, View};
use tokio::time::{sleep, timeout};

use super::{NEIGHBOUR_CHECK_INTERVAL, SettlingIn, serves};

/// How long a node that returns as lost or joining stays unready until it is back on the ring.
const PLACEMENT_PATIENCE: Duration = Duration::from_secs(10);
/// How many rounds without a ready node pass before the first waiting node turns ready, and again before each next.
const ROUNDS_PER_RANK: usize = 3;
const SECOND_COPIES: &str = "this node serves, but waits for pushed blobs that only one other node has";

impl SettlingIn {
    /// Waits until this node has been lost and has resumed, and then for its second copies. It stays ready unless a
    /// neighbour was back before it and is ready, because its region has been serving. Returns `None` at shutdown.
    pub(super) async fn wait_after_resuming(&self) -> Option<()> {
        let mut views = self.consensus.view();
        let since = views.wait_until(|view| !self.is_on_ring(view)).await?.applied;
        let mut has_neighbour = false;
        let is_back = |view: &View| {
            let is_back = self.is_on_ring(view);
            if !is_back {
                has_neighbour = self.neighbours(&view.cluster).any(ClusterNode::takes_part);
            }
            is_back
        };
        views.wait_until(is_back).await?;
        let is_relieved = AtomicBool::new(has_neighbour);
        let report = |must_wait: bool| {
            self.local.set_settling_in((must_wait && is_relieved.load(Ordering::Relaxed)).then_some(SECOND_COPIES));
        };
        let ask_neighbours = async {
            loop {
                is_relieved.store(self.has_ready_neighbour(|_| true).await, Ordering::Relaxed);
                sleep(NEIGHBOUR_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = self.replicas.watch_second_copies(since, &self.health, report) => {}
            () = ask_neighbours, if has_neighbour => {}
        }
        Some(())
    }

    fn is_on_ring(&self, view: &View) -> bool {
        view.cluster.get(self.node).is_some_and(ClusterNode::takes_part)
    }

    /// Checks the blobs once this node has caught up and is on the ring, which says what it must keep. A node that is
    /// isolated, or that the ring does not take, is ready meanwhile.
    pub(super) async fn wait_for_second_copies(&self, started_at: LogIndex) {
        let mut caught_up = self.consensus.caught_up();
        let (lacks_copies, is_last_resort) = (AtomicBool::new(false), AtomicBool::new(false));
        let report = |must_wait: bool| {
            lacks_copies.store(must_wait, Ordering::Relaxed);
            self.local.set_settling_in((must_wait && !is_last_resort.load(Ordering::Relaxed)).then_some(SECOND_COPIES));
            self.local.set_checking_missed_blobs(false);
        };
        self.consensus.until_ready().await;
        if !*caught_up.load() {
            report(false);
        }
        if caught_up.wait_until(|caught_up| *caught_up).await.is_none() {
            return;
        }
        let mut view = self.consensus.view();
        let is_placed = |view: &View| self.is_on_ring(view);
        if timeout(PLACEMENT_PATIENCE, view.wait_until(is_placed)).await.is_err() {
            report(false);
        }
        if view.wait_until(is_placed).await.is_some() {
            tokio::select! {
                () = self.replicas.watch_second_copies(started_at, &self.health, report) => {}
                never = self.watch_neighbours(&lacks_copies, &is_last_resort) => match never {},
            }
        }
    }

    /// Sets `is_last_resort` while this node `lacks_copies`, and its region would have no ready node without it.
    ///
    /// The waiting nodes take turns by their ids, so that one steps in. The others still hold up a replacement.
    async fn watch_neighbours(&self, lacks_copies: &AtomicBool, is_last_resort: &AtomicBool) -> Infallible {
        let (mut rounds, mut has_stepped_in) = (0, false);
        loop {
            sleep(NEIGHBOUR_CHECK_INTERVAL).await;
            let rank = match lacks_copies.load(Ordering::Relaxed) {
                true => self.rank_among_unready_nodes(has_stepped_in).await,
                false => None,
            };
            rounds = rank.map_or(0, |_| rounds + 1);
            has_stepped_in = rank.is_some_and(|rank| has_stepped_in || rounds >= (rank + 1) * ROUNDS_PER_RANK);
            is_last_resort.store(has_stepped_in, Ordering::Relaxed);
        }
    }

    /// Returns how many unready neighbours have lower ids, or `None` if the region may have a ready node. A neighbour
    /// that is merely silent may be well, and be the next to be replaced, unless another one holds that up.
    async fn rank_among_unready_nodes(&self, has_stepped_in: bool) -> Option<usize> {
        let (reports, cluster) = (self.reports.reports_of_neighbours().await, self.cluster());
        let (health, neighbours) = (self.health.load(), Vec::from_iter(self.neighbours(&cluster)));
        let is_out = |node: &&ClusterNode| {
            let is_away = node.record.state.is_gone() || !reports.is_empty() && !serves(node, &health);
            reports.contains_key(&node.id()) || is_away || has_stepped_in
        };
        // Beside a ready node, a disruption budget would let a sole neighbour go, which may have the only copies.
        let endangers_no_sole_neighbour = match neighbours[..] {
            [] => false,
            [only] => only.record.state.is_gone(),
            _ => true,
        };
        let is_needed =
            endangers_no_sole_neighbour && neighbours.iter().all(is_out) && reports.values().all(|it| !it.ready);
        is_needed.then(|| reports.keys().filter(|node| **node < self.node).count())
    }
}
