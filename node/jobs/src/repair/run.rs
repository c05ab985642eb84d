//! One repair run, which copies the blobs that this node should have but lacks. Each run works with one version (epoch)
//! of the hash ring.
//!
//! The run first checks for files that have disappeared, and counts the missing blobs. It then copies the missing blobs
//! in this order, with one scan of the blob records for each group:
//! 1. Blobs with only one copy left.
//! 2. Other blobs that must be kept permanently.
//! 3. All other blobs.
//!
//! Finished copies are kept, so an interrupted run only has to repeat the scans.

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use flotilla_oci::Digest;
use flotilla_runtime::panics;
use flotilla_state::{ClusterNode, Op};
use flotilla_transfer::TransferError;
use tokio::{task::JoinSet, time::Instant};

use crate::{
    CopyCounts, RepairPhase, RepairProgress,
    repair::{
        copy_check::are_neighbours,
        plan::{MissingBlob, RepairAction, Tier, plan},
        replicas::Replicas,
        walk::Walk,
    },
    run_error::RunError,
};

/// Maximum number of repair runs that try to copy cached blobs to this node after the hash ring has changed. The node
/// then reports that it has finished copying, even if some cached blobs are missing. That is safe, because they can be
/// fetched from the upstream again.
const MAX_RUNS_FOR_CACHED: u32 = 3;

/// Maximum number of lost blobs that one run logs.
const MAX_LOGGED_LOST_BLOBS: u64 = 10;

/// The reason why a run ended early without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopReason {
    /// The hash ring has changed. The next run works on the new ring.
    RingChanged,
    DiskFull,
    NoSpareRoom,
}

impl Replicas {
    /// Performs one repair run for version `epoch` of the hash ring, and returns whether work remains for a later run.
    /// `tries` is the number of earlier runs for this version that left work undone. Cancel safe.
    pub(crate) async fn run(&self, epoch: u64, tries: u32) -> Result<bool, RunError> {
        // The ring decides which durable blobs may be evicted.
        if self.progress().load().epoch != epoch {
            self.transfer.blobs().reconsider_unevictable();
        }
        // The counts stay until new ones replace them. A gap would look like good news, and restart the alerts' timers.
        self.update_progress(|progress| {
            let RepairProgress { placed, runs, repair, rebalance, lost_blobs, .. } = *progress;
            *progress = RepairProgress { epoch, placed, runs, repair, rebalance, lost_blobs, ..Default::default() };
        });
        self.transfer.blobs().check_files().await;
        if self.must_hand_over(epoch) {
            self.publish_counts(&RepairProgress::default());
            return self.hand_over(epoch).await;
        }
        if !self.has_work() {
            // There is nothing to copy, for example because this is the only node. Still check whether any blob that
            // must be kept permanently is missing, so that its loss is reported.
            let (mut walk, mut counted) = (Walk::new(), RepairProgress::default());
            while let Some(page) = self.next_durable(&mut walk).await? {
                page.iter().for_each(|missing| self.suspect_lost(missing));
                counted.lost_blobs += page.len() as u64;
            }
            self.publish_counts(&counted);
            return Ok(false);
        }
        let began = Instant::now();
        let outcome = self.work(epoch, tries).await;
        let phase = match outcome {
            Ok(Some(StopReason::DiskFull)) => RepairPhase::DiskFull,
            _ if self.lacks_room_for_throttled.load(Ordering::Relaxed) => RepairPhase::DiskFull,
            Ok(Some(StopReason::NoSpareRoom)) => RepairPhase::NoSpareRoom,
            _ => RepairPhase::Idle,
        };
        self.update_progress(|progress| {
            progress.phase = phase;
            progress.runs += 1;
        });
        outcome?;
        self.log_summary(began.elapsed());
        let progress = self.progress().load();
        let is_incomplete = progress.failed_blobs > 0 || progress.unreachable_blobs > 0 || progress.placed < epoch;
        if !is_incomplete && progress.repair.blobs_left() == 0 {
            self.filled_epoch.store(epoch, Ordering::Relaxed);
        }
        Ok(phase.lacks_room() || is_incomplete)
    }

    async fn work(&self, epoch: u64, tries: u32) -> Result<Option<StopReason>, RunError> {
        self.update_progress(|progress| progress.phase = RepairPhase::Counting);
        self.measure_spare_room().await?;
        let mut walk = Walk::new();
        let mut has_left_out = false;
        let tiers = self.count(&mut walk, &mut has_left_out).await?;
        let copying_since = self.host.clock.now();
        self.update_progress(|progress| {
            progress.phase = RepairPhase::Copying;
            progress.copying_since = copying_since;
        });
        for tier in &tiers {
            // A blob changes its tier when a neighbour copies it, so the last scan also takes the tiers that had none.
            let is_due = |it: &Tier| it == tier || Some(tier) == tiers.last() && !tiers.contains(it);
            walk.rewind();
            while let Some(missing) = self.next_missing(&mut walk).await? {
                let copies =
                    Tier::ALL.into_iter().filter(is_due).flat_map(|tier| plan(missing.clone(), tier)).collect();
                if let Some(stop) = self.execute(copies, epoch, &mut has_left_out).await? {
                    return Ok(Some(stop));
                }
            }
        }
        if self.epoch() != epoch {
            return Ok(Some(StopReason::RingChanged));
        }
        if let Some(error) = walk.unrecorded {
            return Err(error);
        }
        if !tiers.is_empty() {
            self.count_what_is_left(&mut walk).await?;
        }
        let shortage = has_left_out.then_some(StopReason::NoSpareRoom);
        let progress = self.progress().load();
        let is_incomplete = progress.failed_blobs > 0 || progress.unreachable_blobs > 0;
        if !self.is_awaited(epoch) {
            self.update_progress(|progress| progress.placed = epoch);
        } else if (!is_incomplete || tries + 1 >= MAX_RUNS_FOR_CACHED) && self.verify_before_drain(epoch).await? {
            return Ok(self.finish(epoch).await?.or(shortage));
        }
        Ok(shortage)
    }

    /// Ends a repair run in two steps:
    /// 1. Copies the permanently kept blobs that were pushed during the run.
    /// 2. Reports that this node has all of its blobs under version `epoch` of the hash ring, or all but spare copies
    ///    and blobs that it cannot get from other regions.
    ///
    /// Step 1 is not repeated for even later pushes, or a steady stream of pushes would keep the run from ending. Those
    /// pushes need no repair, because they are already stored on two nodes of the new ring.
    async fn finish(&self, epoch: u64) -> Result<Option<StopReason>, RunError> {
        let may_lack_spare_copies = self.view.load().meta.settles_without_spare_copies();
        let (mut walk, mut has_left_out, mut lacks_spare_copies) = (Walk::new(), false, false);
        while let Some(mut page) = self.next_durable(&mut walk).await? {
            self.find_holders(&mut page, false).await;
            // Ignore blobs that no node has. Waiting for them would keep the change of the hash ring from ever
            // completing.
            page.retain(|missing| missing.action() != RepairAction::Lost && self.is_required_by_drains(missing));
            let copies =
                page.iter().filter(|missing| matches!(missing.action(), RepairAction::Copy(_))).cloned().collect();
            if let Some(stop) = self.execute(copies, epoch, &mut has_left_out).await? {
                return Ok(Some(stop));
            }
            let out_of_reach = self.behind_other_regions(&page).await;
            for missing in &page {
                if self.transfer.holds(&missing.digest).await? {
                    continue;
                }
                if !((missing.is_spare() || out_of_reach.contains(&missing.digest)) && may_lack_spare_copies) {
                    return Ok(has_left_out.then_some(StopReason::NoSpareRoom));
                }
                lacks_spare_copies = true;
            }
        }
        if self.epoch() != epoch {
            return Ok(Some(StopReason::RingChanged));
        }
        let node = self.node;
        if lacks_spare_copies {
            self.proposer.propose(Op::PlacedWithoutSpareCopies { node, epoch }).await?;
        } else {
            self.proposer.propose(Op::Placed { node, epoch }).await?;
            self.update_progress(|progress| progress.placed = epoch);
        }
        Ok(has_left_out.then_some(StopReason::NoSpareRoom))
    }

    /// Returns the blobs that only silent nodes of other regions may have. No leaving neighbour takes them along, so
    /// they need not hold up this region's drains.
    async fn behind_other_regions(&self, lacked: &[MissingBlob]) -> BTreeSet<Digest> {
        let unreachable = lacked.iter().filter(|missing| missing.action() == RepairAction::HoldersUnreachable);
        let unreachable = Vec::from_iter(unreachable.map(|missing| (missing.digest, Some(missing.len))));
        let cluster = self.view.load().cluster.clone();
        let near = cluster.present().map(ClusterNode::id).filter(|node| are_neighbours(&cluster, self.node, *node));
        let near = BTreeSet::from_iter(near);
        let mut answering = near.clone();
        let holders = self.transfer.census(&mut answering, &unreachable).await;
        let absent =
            unreachable.into_iter().zip(holders).filter(|(_, holders)| answering == near && holders.is_empty());
        absent.map(|((digest, _), _)| digest).collect()
    }

    fn suspect_lost(&self, missing: &MissingBlob) {
        self.damage.suspect_lost(missing.digest);
        self.wake_immediate.notify_one();
    }

    /// Counts the blobs that this node lacks. Returns the urgency levels (tiers) that have blobs to copy. Sets
    /// `has_left_out` if a throttled spare copy will find no room.
    async fn count(&self, walk: &mut Walk, has_left_out: &mut bool) -> Result<Vec<Tier>, RunError> {
        let (mut tiers, mut progress) = (Vec::new(), RepairProgress::default());
        while let Some(page) = self.next_missing(walk).await? {
            for missing in page {
                match missing.action() {
                    RepairAction::Copy(tier) => {
                        counts_for(&mut progress, &missing).add(missing.len.0);
                        if !tiers.contains(&tier) {
                            tiers.push(tier);
                        }
                    }
                    // This blob must come from another region, and a separate task makes those slow copies. Here it is
                    // only counted as remaining work.
                    RepairAction::CopyThrottled => {
                        if self.may_be_left_out(&missing).await? {
                            continue;
                        }
                        *has_left_out |= self.lacks_room_for(&missing);
                        counts_for(&mut progress, &missing).add(missing.len.0);
                    }
                    RepairAction::HoldersUnreachable => progress.unreachable_blobs += 1,
                    RepairAction::Nowhere => progress.nowhere_blobs += 1,
                    RepairAction::Lost => {
                        self.suspect_lost(&missing);
                        progress.lost_blobs += 1;
                        if progress.lost_blobs <= MAX_LOGGED_LOST_BLOBS {
                            tracing::error!(digest = %missing.digest, "no node has a copy of a blob that must be kept");
                        }
                    }
                }
            }
        }
        self.publish_counts(&progress);
        tiers.sort_unstable();
        Ok(tiers)
    }

    /// Returns whether the blob finds no room here, and needs none.
    async fn may_be_left_out(&self, missing: &MissingBlob) -> Result<bool, RunError> {
        Ok(match missing.is_durable {
            true => self.is_third_copy(missing) && self.lacks_room_for(missing),
            false => !self.transfer.has_room_for_copy(missing.len).await?,
        })
    }

    /// Corrects the counts after the copying. A counted blob may have come another way, or have changed its tier.
    async fn count_what_is_left(&self, walk: &mut Walk) -> Result<(), RunError> {
        let RepairProgress { repair, rebalance, .. } = *self.progress().load();
        if repair.blobs_left() + rebalance.blobs_left() == 0 {
            return Ok(());
        }
        let mut left = RepairProgress::default();
        walk.rewind();
        while let Some(page) = self.next_missing(walk).await? {
            for missing in page {
                if matches!(missing.action(), RepairAction::HoldersUnreachable | RepairAction::Lost) {
                    // The silence or loss of its holders must not look like progress.
                    return Ok(());
                }
                let is_due = matches!(missing.action(), RepairAction::Copy(_) | RepairAction::CopyThrottled);
                if is_due && !self.may_be_left_out(&missing).await? {
                    counts_for(&mut left, &missing).add(missing.len.0);
                }
            }
        }
        self.update_progress(|progress| {
            progress.repair.set_left(left.repair);
            progress.rebalance.set_left(left.rebalance);
        });
        Ok(())
    }

    fn publish_counts(&self, counted: &RepairProgress) {
        let RepairProgress { repair, rebalance, lost_blobs, nowhere_blobs, unreachable_blobs, .. } = *counted;
        self.update_progress(|progress| {
            *progress = RepairProgress { repair, rebalance, lost_blobs, nowhere_blobs, unreachable_blobs, ..*progress };
        });
    }

    /// Copies the blobs in the given order, a few at a time. Sets `has_left_out` if a spare copy finds no room.
    async fn execute(
        &self,
        copies: Vec<MissingBlob>,
        epoch: u64,
        has_left_out: &mut bool,
    ) -> Result<Option<StopReason>, RunError> {
        let mut view = self.view.clone();
        let mut running = JoinSet::new();
        let mut copies = copies.into_iter();
        loop {
            while running.len() < self.config.concurrent.max(1) {
                let Some(copy) = copies.next() else { break };
                let Some(admission) = self.admit_copy(&copy).await else {
                    if self.is_third_copy(&copy) {
                        self.record_no_room(&copy);
                    } else {
                        *has_left_out = true;
                    }
                    continue;
                };
                let (transfer, throttle) = (self.transfer.clone(), self.throttle.clone());
                running.spawn(async move {
                    let _admission = admission;
                    let has_room =
                        async || Ok::<_, TransferError>(copy.is_durable || transfer.has_room_for_copy(copy.len).await?);
                    if !has_room().await? {
                        return Ok((copy, Err(None)));
                    }
                    throttle.acquire(copy.len.0).await;
                    // Check for room again, because the throttle may have waited for a long time.
                    if !has_room().await? {
                        return Ok((copy, Err(None)));
                    }
                    let take = async || match copy.stand_in {
                        // The region head may have no room for the blob.
                        Some(_) => transfer.replicate_directly(&copy.digest, copy.len, &copy.holders).await,
                        None => transfer.replicate(&copy.digest, copy.len, &copy.holders).await,
                    };
                    let (mut taken, began) = (take().await, Instant::now());
                    // Another region's copies give way once their keepers have verified theirs.
                    while copy.is_durable
                        && taken.as_ref().is_err_and(TransferError::is_disk_full)
                        && transfer.blobs().wait_for_room(began).await
                    {
                        taken = take().await;
                    }
                    Ok::<_, TransferError>((copy, taken.map_err(Some)))
                });
            }
            let ended = tokio::select! {
                ended = running.join_next() => ended,
                // End the run if the hash ring changes, because the ring decides which blobs this node needs. Transfers
                // that have started continue for a while. That wastes little, because the node still needs most of
                // those blobs.
                _ = view.wait_until(|view| view.cluster.map.epoch() != epoch) => return Ok(Some(StopReason::RingChanged)),
            };
            let Some(ended) = ended else { return Ok(None) };
            let Some(ended) = panics::propagate(ended) else { continue };
            let (copy, taken) = ended?;
            match taken {
                Ok(()) => self.record_copy(&copy),
                Err(Some(error)) if error.is_disk_full() && copy.is_durable => return Ok(Some(StopReason::DiskFull)),
                Err(Some(error)) if !error.is_disk_full() => {
                    self.metrics.failures.inc();
                    tracing::debug!(digest = %copy.digest, %error, "failed to copy a blob");
                    self.update_progress(|progress| progress.failed_blobs += 1);
                }
                Err(_) => self.record_no_room(&copy),
            }
        }
    }

    fn record_no_room(&self, copy: &MissingBlob) {
        self.update_progress(|progress| {
            progress.no_room_blobs += 1;
            counts_for(progress, copy).exclude(copy.len.0);
        });
    }

    fn record_copy(&self, copy: &MissingBlob) {
        self.metrics.copied_bytes.inc_by(copy.len.0);
        self.update_progress(|progress| counts_for(progress, copy).moved(copy.len.0));
    }

    fn log_summary(&self, took: Duration) {
        let RepairProgress { epoch, placed, repair, rebalance, failed_blobs, lost_blobs, no_room_blobs, .. } =
            *self.progress().load();
        if repair.moved_blobs + rebalance.moved_blobs + failed_blobs + lost_blobs + no_room_blobs > 0 {
            tracing::info!(
                epoch,
                placed,
                repaired = repair.moved_blobs,
                moved = rebalance.moved_blobs,
                bytes = repair.moved_bytes + rebalance.moved_bytes,
                failed = failed_blobs,
                no_room = no_room_blobs,
                lost = lost_blobs,
                ?took,
                "copied the blobs that the ring assigns to this node"
            );
        }
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.view.load().cluster.map.epoch()
    }

    /// Returns whether this node may have blobs to copy. Both of these must hold:
    /// - The hash ring assigns blobs to this node, that is, its weight is above 0.
    /// - There may be a source to copy from: another node has a weight above 0, the cluster waits for this node's
    ///   report, or it has a bucket.
    fn has_work(&self) -> bool {
        let view = self.view.load();
        let cluster = &view.cluster;
        let shares = |is_self: bool| {
            let mut nodes = cluster.map.nodes().iter().filter(|node| node.weight > 0);
            nodes.any(|node| (node.id == self.node) == is_self)
        };
        shares(true) && (shares(false) || self.is_awaited(cluster.map.epoch()) || view.bucket().is_some())
    }

    /// Returns whether the cluster is waiting for this node to report that it has all its blobs for version `epoch` of
    /// the hash ring.
    pub(crate) fn is_awaited(&self, epoch: u64) -> bool {
        let view = self.view.load();
        let cluster = &view.cluster;
        // A drain may wait for this node even though its region's ring has not changed.
        let is_needed = !cluster.map.is_settled() || view.meta.settles_by_region() && cluster.present().count() > 1;
        is_needed && cluster.get(self.node).map_or(0, ClusterNode::placed) < epoch
            || cluster.lacking_spare_copies.contains(&self.node)
    }
}

/// Returns the progress counters for copying this blob. It counts as repair if one failure could lose the blob, and
/// otherwise as rebalancing.
fn counts_for<'a>(progress: &'a mut RepairProgress, copy: &MissingBlob) -> &'a mut CopyCounts {
    if copy.is_endangered() || copy.is_missed_by_region { &mut progress.repair } else { &mut progress.rebalance }
}
