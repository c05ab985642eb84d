//! Looks for a faster parent in a rollout.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_base::NodeId;
use tokio::time::{sleep, timeout};

use crate::{
    cluster::{
        ClusterHandle,
        protocol::WantRequest,
        relay::{PROBE_LEAD_FACTOR, RelayOptions, Step},
    },
    fill::{Fill, urgency::Urgency},
};

/// The longest wait for a parent's first byte before the fill's rate is measured. A parent that verifies each piece
/// sends nothing until it has a whole one, although it is not slow.
const FIRST_BYTE_WAIT: Duration = Duration::from_secs(2);
/// The time over which the fill's rate is measured.
const RATE_WINDOW: Duration = Duration::from_secs(1);
/// Another node is tested as a parent only if it is several rate windows ahead, and at least this many bytes.
const MIN_LEAD: u64 = 256 << 10;
/// A test lasts one rate window divided by this number. Its bytes are discarded, so it must be short.
const PROBES_PER_WINDOW: u32 = 3;
/// Limit on the rate that a faster parent must double, as a multiple of this fill's own rate. So a very slow parent
/// is replaced even on a node whose other fills keep its link busy.
const MAX_SHARING: u64 = 8;
/// Number of other possible parents that may be tested. More than one is needed if several nodes in a row are slow.
const PROBED_PARENTS: usize = 3;

/// Finds out whether a node before the current parent would send the blob much faster.
///
/// A node cannot tell from its own rate whether the upstream, its parent or its own link is the limit. So it downloads
/// from the other node for a moment, and compares.
pub(super) struct SpeedTest {
    /// The possible parents after the current one, best first.
    pub candidates: Vec<NodeId>,
    /// The running request.
    pub request: WantRequest,
    /// The offset up to which the blob has arrived.
    pub position: Arc<AtomicU64>,
    /// The bytes per rate window at the fill's last speed test, plus one, or 0 if there was none.
    pub tested_rate: Arc<AtomicU64>,
}

impl SpeedTest {
    /// Returns a node that sends at least twice as fast as the current parent. Never returns if there is none.
    pub(super) async fn find_faster(mut self, cluster: &ClusterHandle, fill: &Fill) -> NodeId {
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
            // Count this node's other fills too. If they fill the link, a new parent only takes bandwidth from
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
            if fill.urgency() == Urgency::Nobody {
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
    async fn is_faster(&self, cluster: &ClusterHandle, candidate: NodeId, rate: u64) -> Option<bool> {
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
