//! Chooses this node's parent in a rollout, and replaces a parent that fails or is slow. See the `cluster::relay`
//! module.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_placement::{MAX_PARENTS, Rank};
use tokio::time::{sleep, timeout};

use crate::{
    cluster::{
        Cluster,
        protocol::WantRequest,
        relay::{MAX_SKIPPED, PROBE_LEAD_FACTOR, Place, RelayOptions, Step},
        want::PeerDownloadError,
    },
    core::Source,
    fill::{Fill, urgency::Urgency},
};

/// Maximum number of times that one download asks a source for a place. After that, it copies from the source directly.
const MAX_JOINS: usize = 32;
/// Maximum number of requests to parents in one download. Redirects can lead along a whole chain, one node at a time.
const MAX_ATTACHES: usize = 4_096;
/// After this many redirects in a row, the source is asked once more. It usually knows where they would end.
const REDIRECTS_BEFORE_ASKING: usize = 3;
/// Number of times that an aborted request is repeated before its receiver counts as lost.
const MAX_RESETS: usize = 2;

/// The longest wait for a parent's first byte before the download's rate is measured. A parent that verifies each piece
/// sends nothing until it has a whole one, although it is not slow.
const FIRST_BYTE_WAIT: Duration = Duration::from_secs(2);
/// The time over which the download's rate is measured.
const RATE_WINDOW: Duration = Duration::from_secs(1);
/// Another node is tested as a parent only if it is several rate windows ahead, and at least this many bytes.
const MIN_LEAD: u64 = 256 << 10;
/// A test lasts one rate window divided by this number. Its bytes are discarded, so it must be short.
const PROBES_PER_WINDOW: u32 = 3;
/// Limit on the rate that a faster parent must double, as a multiple of this download's own rate. So a very slow parent
/// is replaced even on a node whose other downloads keep its link busy.
const MAX_SHARING: u64 = 8;
/// Number of other possible parents that may be tested. More than one is needed if several nodes in a row are slow.
const PROBED_PARENTS: usize = 3;

/// This node's place in the rollout of one blob.
#[derive(Default)]
pub(super) struct Parents {
    rank: Option<Rank>,
    /// The node that gave this node its place. `None` once that node has failed to answer again.
    source: Option<NodeId>,
    /// Number of redirects since the last byte arrived.
    redirects: usize,
    /// Number of requests in a row that were aborted.
    resets: usize,
    /// The possible parents, best first. The first one is the current parent.
    list: VecDeque<NodeId>,
    skipped: Vec<NodeId>,
    /// Number of nodes at the end of `skipped` that were found slow since the last byte arrived.
    found_slow: usize,
    joins: usize,
    attaches: usize,
    /// The bytes per rate window at the last speed test, plus one, or 0 if there was none.
    tested_rate: Arc<AtomicU64>,
}

impl Parents {
    /// Returns the options for asking a source for a place, or `None` if the download has left the rollout for good.
    pub(super) fn join(&mut self, is_background: bool) -> Option<RelayOptions> {
        self.joins += 1;
        (self.joins <= MAX_JOINS).then(|| self.options(Step::Join { rank: self.rank, is_background }))
    }

    pub(super) fn set_place(&mut self, source: NodeId, place: Place) {
        (self.source, self.rank) = (Some(source), Some(place.rank));
        self.skipped.retain(|node| *node != source);
        self.list = place.parents.into_iter().filter(|node| !self.skipped.contains(node)).take(MAX_PARENTS).collect();
    }

    /// Returns the node to ask next, with the options for the request. That is the best parent, or the source if no
    /// parent is left. Returns `None` if a new source must be chosen.
    pub(super) fn next(&mut self, cluster: &Cluster, is_background: bool) -> Option<(NodeId, RelayOptions)> {
        // A client or a job has started to wait for a background copy, so the copy is due a better rank.
        if self.is_background() && !is_background {
            self.rank = None;
        }
        while self.list.front().is_some_and(|parent| cluster.is_suspect(*parent)) {
            self.skip_parent();
        }
        self.attaches += 1;
        if self.attaches > MAX_ATTACHES {
            self.leave();
        }
        if let Some((parent, rank)) = self.list.front().zip(self.rank) {
            return Some((*parent, self.options(Step::Attach(rank))));
        }
        let source = self.source.filter(|source| !cluster.is_suspect(*source))?;
        Some((source, self.join(is_background)?))
    }

    pub(super) fn is_background(&self) -> bool {
        self.rank.is_some_and(|rank| rank.is_background)
    }

    pub(super) fn is_source(&self, sender: &Source) -> bool {
        self.source.map(Source::Peer).as_ref() == Some(sender)
    }

    pub(super) fn record_progress(&mut self) {
        (self.redirects, self.resets, self.found_slow) = (0, 0, 0);
    }

    /// Makes the download use plain `Want` requests from now on.
    pub(super) fn leave(&mut self) {
        (self.rank, self.joins) = (None, MAX_JOINS);
    }

    pub(super) fn has_left(&self) -> bool {
        self.joins >= MAX_JOINS
    }

    /// Chooses what to do after `node` has stopped sending or has refused to. Returns `true` after a redirect, or a
    /// failure that will be retried. These need no further handling.
    pub(super) fn handle(&mut self, cluster: &Cluster, node: NodeId, error: &PeerDownloadError) -> bool {
        match error {
            PeerDownloadError::Redirect(parent) => {
                // The faster node is not the parent's parent, so the test said nothing about the parent. The redirects
                // will find the right node to test.
                if self.found_slow > 0 {
                    self.skipped.truncate(self.skipped.len().saturating_sub(std::mem::take(&mut self.found_slow)));
                    self.tested_rate.store(0, Ordering::Relaxed);
                }
                self.list.retain(|known| known != parent);
                self.list.push_front(*parent);
                self.list.truncate(MAX_PARENTS);
                (self.redirects, self.resets) = (self.redirects + 1, 0);
                if self.redirects == REDIRECTS_BEFORE_ASKING && self.source.is_some() {
                    self.list.clear();
                }
            }
            PeerDownloadError::Requeue => (self.rank, self.list, self.skipped) = (None, VecDeque::new(), Vec::new()),
            // A parent resets the stream of a child that it dismisses. Asked again, it says where to turn.
            error if error.is_reset() && self.resets < MAX_RESETS => self.resets += 1,
            // When a large cluster connects to one source at once, some handshakes are lost and take seconds. A source
            // that is really dead is not chosen again once it is suspect.
            PeerDownloadError::Lost { .. }
                if self.source.is_none() && cluster.is_large() && self.resets < MAX_RESETS =>
            {
                self.resets += 1;
            }
            _ => {
                self.resets = 0;
                if self.rank.is_some() && self.list.front() == Some(&node) {
                    self.skip_parent();
                } else {
                    self.source = None;
                }
                return false;
            }
        }
        true
    }

    /// Gives up the parents that come before `faster` in the list.
    pub(super) fn skip_to(&mut self, faster: NodeId) {
        while self.list.front().is_some_and(|parent| *parent != faster) {
            self.skip_parent();
            self.found_slow += 1;
        }
    }

    fn skip_parent(&mut self) {
        if self.skipped.len() >= MAX_SKIPPED {
            self.skipped.remove(0);
        }
        self.skipped.extend(self.list.pop_front());
    }

    fn options(&self, step: Step) -> RelayOptions {
        RelayOptions { step, skipped: self.skipped.clone() }
    }

    /// Returns the search for a faster parent than the current one. `position` is the offset up to which the blob has
    /// arrived, and `request` is the running request.
    pub(super) fn speed_test(&self, request: WantRequest, position: Arc<AtomicU64>) -> SpeedTest {
        let candidates = self.list.iter().skip(1).take(PROBED_PARENTS).copied().collect();
        SpeedTest { candidates, request, position, tested_rate: self.tested_rate.clone() }
    }
}

/// Finds out whether a node before the current parent would send the blob much faster.
///
/// A node cannot tell from its own rate whether the upstream, its parent or its own link is the limit. So it downloads
/// from the other node for a moment, and compares.
pub(super) struct SpeedTest {
    candidates: Vec<NodeId>,
    request: WantRequest,
    position: Arc<AtomicU64>,
    tested_rate: Arc<AtomicU64>,
}

impl SpeedTest {
    /// Returns a node that sends at least twice as fast as the current parent. Never returns if there is none.
    pub(super) async fn find_faster(mut self, cluster: &Cluster, fill: &Fill) -> NodeId {
        let candidates = std::mem::take(&mut self.candidates);
        let first_byte = async {
            while self.position.load(Ordering::Relaxed) == self.request.from {
                sleep(RATE_WINDOW / 10).await;
            }
        };
        let _ = timeout(FIRST_BYTE_WAIT, first_byte).await;
        // Most windows test only the nearest candidate, which keeps the requests few.
        for depth in (1..=PROBED_PARENTS).cycle().take_while(|_| !candidates.is_empty()) {
            let before = self.position.load(Ordering::Relaxed);
            let all_before = cluster.received.load(Ordering::Relaxed);
            sleep(RATE_WINDOW).await;
            self.request.from = self.position.load(Ordering::Relaxed);
            // Count this node's other downloads too. If they fill the link, a new parent only takes bandwidth from
            // them.
            let all = cluster.received.load(Ordering::Relaxed) - all_before;
            let rate = all.min((self.request.from - before).saturating_mul(MAX_SHARING)) + 1;
            // A test costs bandwidth. Repeat it only after the rate has halved, or has recovered in between.
            let tested = self.tested_rate.load(Ordering::Relaxed);
            if rate > tested.saturating_mul(2) {
                self.tested_rate.store(0, Ordering::Relaxed);
            } else if rate > tested / 2 {
                continue;
            }
            // A background copy must not take bandwidth from clients.
            if fill.urgency() < Urgency::Client {
                continue;
            }
            // Only the nearest node that is ahead is tested. Skipping further would overload a node whose child is
            // fine.
            for candidate in candidates.iter().take(if depth == PROBED_PARENTS { depth } else { 1 }) {
                match self.is_faster(cluster, *candidate, rate).await {
                    Some(true) => return *candidate,
                    Some(false) => break,
                    None => {}
                }
            }
        }
        std::future::pending().await
    }

    /// Returns whether `candidate` sends twice as fast as the parent, or `None` if it is not far enough ahead for a
    /// test.
    async fn is_faster(&self, cluster: &Cluster, candidate: NodeId, rate: u64) -> Option<bool> {
        let from = self.request.from;
        let missing = self.request.len.map_or(u64::MAX, |len| len.0.saturating_sub(from));
        // A parent that has stalled just before the end must be replaced too, so the smallest lead is capped.
        let lead = rate.saturating_mul(PROBE_LEAD_FACTOR).max(MIN_LEAD.min(missing));
        if lead > missing {
            return None;
        }
        let options = RelayOptions { step: Step::Probe { lead }, skipped: Vec::new() };
        let mut probe = cluster.relay(candidate, &self.request, options).await.ok()?;
        self.tested_rate.store(rate, Ordering::Relaxed);
        let (probed, own_before) = (probe.body.position(), self.position.load(Ordering::Relaxed));
        let read = async { while let Some(Ok(_)) = probe.body.next_part().await {} };
        let _ = timeout(RATE_WINDOW / PROBES_PER_WINDOW, read).await;
        // The parent may have become faster during the test, so take the better of its two rates.
        let own = (self.position.load(Ordering::Relaxed) - own_before)
            .max(lead / PROBE_LEAD_FACTOR / u64::from(PROBES_PER_WINDOW));
        Some(probed.load(Ordering::Relaxed) - from >= own.saturating_mul(2))
    }
}
