//! Keeps a node that has started from being ready while it lacks a blob's second copy. Its disk may have been rolled
//! back in a way that no other node could notice, so the node judges by the copies alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_base::{LogIndex, NodeId, causes};
use flotilla_oci::Digest;
use flotilla_peer::Health;
use flotilla_runtime::Published;
use flotilla_state::Placement;
use tokio::time::{Instant, sleep};

use super::{
    copy_check::{MIN_COPIES, answering, are_neighbours},
    walk::PAGE_SIZE,
};
use crate::{RepairPhase, Replicas, run_error::RunError};

/// How long a start waits for the walk through all blob records. The walk then continues behind a ready node.
const WALK_PATIENCE: Duration = Duration::from_millis(250);
/// The walk pauses while this many blobs lack their second copy.
const MAX_OPEN: usize = 4_096;
const RECOUNT_INTERVAL: Duration = Duration::from_millis(500);
/// How often a watch without progress starts the repair. Its run at the node's start may have preceded the records.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);
/// The watch ends if no byte of a second copy has arrived for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

/// The blobs that this node lacks and that have fewer than two copies, each with whether it has one. The node waits
/// only for those, because it cannot copy the others until a silent node returns.
type Open = BTreeMap<Digest, bool>;

impl Replicas {
    /// Tells `report` whether this node must wait for a second copy, until no such wait can come. The blobs of the
    /// entries after `since` are examined first. Cancel safe.
    pub async fn watch_second_copies(&self, since: LogIndex, health: &Published<Health>, report: impl Fn(bool)) {
        if let Err(error) = self.watch(since, health, &report).await {
            tracing::warn!(error = causes(&error), "failed to check the blobs that this node has missed");
        }
        report(false);
    }

    async fn watch(&self, since: LogIndex, health: &Published<Health>, report: impl Fn(bool)) -> Result<(), RunError> {
        let reachable = || answering(&self.view.load().cluster, &health.load());
        let changed = BTreeSet::from_iter(self.view.load().recent_blobs.after(since).into_iter().flatten());
        let (mut nodes, mut after, mut has_walked) = (reachable(), None, false);
        let mut open = self.open_among(changed, &mut nodes).await?;
        let (mut impatient_at, mut progressed_at) = (Some(Instant::now() + WALK_PATIENCE), Instant::now());
        let (mut repair_at, mut most_bytes) = (Instant::now(), 0);
        loop {
            while !has_walked && open.len() < MAX_OPEN {
                let page = self.view.load().tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
                (after, has_walked) = (page.last().map(|it| it.0), page.len() < PAGE_SIZE);
                open.extend(self.open_among(page.into_iter().map(|it| it.0), &mut nodes).await?);
                let must_wait = open.values().any(|must_wait| *must_wait);
                if must_wait || impatient_at.is_some_and(|at| at <= Instant::now()) {
                    impatient_at = None;
                    report(must_wait);
                }
                tokio::task::yield_now().await;
            }
            // No wait makes room, and the node can serve.
            if open.is_empty() || self.progress().load().phase == RepairPhase::DiskFull {
                return Ok(());
            }
            if progressed_at.elapsed() >= STALL_TIMEOUT {
                tracing::warn!(blobs = open.len(), "some pushed blobs still lack their second copy");
                return Ok(());
            }
            let must_wait = open.values().any(|must_wait| *must_wait);
            report(must_wait);
            if must_wait && repair_at <= Instant::now() {
                repair_at = Instant::now() + REPAIR_INTERVAL;
                self.run_now();
            }
            sleep(RECOUNT_INTERVAL).await;
            let before = open.len();
            (nodes, impatient_at) = (reachable(), None);
            open = self.open_among(open.into_keys(), &mut nodes).await?;
            let bytes = open.keys().map(|digest| self.transfer.blobs().available_len(digest).0).sum();
            if open.len() < before || bytes > most_bytes {
                (progressed_at, most_bytes) = (Instant::now(), bytes);
                repair_at = progressed_at + REPAIR_INTERVAL;
            }
        }
    }

    /// Judges `digests`, and removes those of `nodes` that do not answer.
    async fn open_among(
        &self,
        digests: impl IntoIterator<Item = Digest>,
        nodes: &mut BTreeSet<NodeId>,
    ) -> Result<Open, RunError> {
        let cluster = self.view.load().cluster.clone();
        let (mut kept, lacks_spare_room) = (Vec::new(), self.progress().load().phase == RepairPhase::NoSpareRoom);
        for digest in digests {
            let Some(record) = self.view.load().tables().blob(&digest)? else { continue };
            let Some((blob, is_owner)) = self.describe(&cluster.map, digest, &record) else { continue };
            let took_push = matches!(&record.placement, Placement::Copies(copies) if copies.contains(&self.node));
            let is_left_out = lacks_spare_room && blob.is_spare() && !self.has_spare_room(blob.len, true);
            if (took_push || is_owner && blob.is_durable) && !blob.has_object && !is_left_out {
                kept.push((digest, Some(blob.len)));
            }
        }
        let here = self.transfer.census(&mut BTreeSet::from([self.node]), &kept).await;
        let lacked = Vec::from_iter(kept.into_iter().zip(here).filter(|(_, here)| here.is_empty()).map(|it| it.0));
        // The neighbours are asked first, so that another region's outage rarely delays a start.
        let is_near = |node: &NodeId| are_neighbours(&cluster, self.node, *node);
        let (mut near, mut far): (BTreeSet<_>, BTreeSet<_>) = nodes.iter().copied().partition(is_near);
        let near_holders = self.transfer.census(&mut near, &lacked).await;
        let counted = lacked.into_iter().zip(near_holders.iter().map(Vec::len));
        let (doubtful, near_copies): (Vec<_>, Vec<_>) = counted.filter(|(_, copies)| *copies < MIN_COPIES).unzip();
        let far_holders = self.transfer.census(&mut far, &doubtful).await;
        nodes.retain(|node| near.contains(node) || far.contains(node));
        let judged = doubtful.into_iter().zip(near_copies).zip(far_holders).filter_map(|(((digest, _), near), far)| {
            let copies = near + far.len();
            (copies < MIN_COPIES).then_some((digest, copies > 0))
        });
        Ok(judged.collect())
    }
}
