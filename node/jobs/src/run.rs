//! One full repair run for one ring epoch. It first checks for files that have disappeared. Then it walks the blob
//! records once to count the missing blobs, and once per tier to copy them: blobs with one copy left, durable blobs,
//! and the rest. Finished copies are kept, so an interrupted run only has to repeat the walk.

use std::time::Duration;

use flotilla_state::Op;
use flotilla_transfer::TransferError;
use tokio::{task::JoinSet, time::Instant};

use crate::{
    Moves, Phase, Progress,
    plan::{Fate, Missing, Tier, plan},
    replicas::Replicas,
    run_error::RunError,
    walk::Walk,
};

/// Number of runs for which failed copies of cached blobs delay the epoch. After that the ring settles without them,
/// because they can be fetched from the upstream again.
const CACHED_TRIES: u32 = 3;

/// Maximum number of lost blobs that one run logs.
const TOLD_MOST: u64 = 10;

/// The reason why a run ended early without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    /// The ring has changed. The next run handles the new epoch.
    Moved,
    DiskFull,
}

impl Replicas {
    /// Performs one run, and returns whether work remains for a later one. `tries` is the number of earlier runs for
    /// this epoch that left work undone. Cancel safe.
    pub(crate) async fn run(&self, epoch: u64, tries: u32) -> Result<bool, RunError> {
        self.tell(|progress| {
            let Progress { placed, runs, .. } = *progress;
            *progress = Progress { epoch, placed, runs, ..Progress::default() };
        });
        self.transfer.blobs().check_files().await;
        if !self.has_work() {
            // A single node has no peers to copy from, but it still has to report the durable blobs that it has lost.
            let mut walk = Walk::new();
            while let Some(page) = self.next_promised(&mut walk).await? {
                page.iter().for_each(|missing| self.suspect_lost(missing));
            }
            return Ok(false);
        }
        let began = Instant::now();
        let outcome = self.work(epoch, tries).await;
        let phase = if matches!(outcome, Ok(Some(Stop::DiskFull))) { Phase::DiskFull } else { Phase::Idle };
        self.tell(|progress| {
            progress.phase = phase;
            progress.runs += 1;
        });
        let stop = outcome?;
        self.report(began.elapsed());
        let progress = self.progress().load();
        Ok(stop == Some(Stop::DiskFull)
            || progress.failed_blobs > 0
            || progress.unheard_blobs > 0
            || progress.placed < epoch)
    }

    async fn work(&self, epoch: u64, tries: u32) -> Result<Option<Stop>, RunError> {
        self.tell(|progress| progress.phase = Phase::Counting);
        let tiers = self.count().await?;
        let copying_since = self.host.clock.now();
        self.tell(|progress| {
            progress.phase = Phase::Copying;
            progress.copying_since = copying_since;
        });
        for tier in tiers {
            let mut walk = Walk::new();
            while let Some(missing) = self.next_missing(&mut walk).await? {
                if let Some(stop) = self.execute(plan(missing, tier), epoch).await? {
                    return Ok(Some(stop));
                }
            }
        }
        if self.epoch() != epoch {
            return Ok(Some(Stop::Moved));
        }
        let progress = self.progress().load();
        let is_held_up = progress.failed_blobs > 0 || progress.unheard_blobs > 0;
        if !self.is_awaited(epoch) {
            self.tell(|progress| progress.placed = epoch);
        } else if (!is_held_up || tries + 1 >= CACHED_TRIES) && self.verify_succession(epoch).await? {
            return self.finish(epoch).await;
        }
        Ok(None)
    }

    /// Copies the durable blobs that arrived during the run, and then confirms the ring. It does not wait until nothing
    /// is missing, which would never happen under continuous pushes. Blobs pushed after this walk are already on two
    /// nodes of the new ring.
    async fn finish(&self, epoch: u64) -> Result<Option<Stop>, RunError> {
        let mut walk = Walk::new();
        while let Some(mut page) = self.next_promised(&mut walk).await? {
            self.find_holders(&mut page, false).await;
            // A blob that no node has must not keep the ring from settling.
            page.retain(|missing| missing.fate() != Fate::Lost);
            let copies = page.iter().filter(|missing| matches!(missing.fate(), Fate::Copied(_))).cloned().collect();
            if let Some(stop) = self.execute(copies, epoch).await? {
                return Ok(Some(stop));
            }
            for missing in &page {
                if !self.transfer.holds(&missing.digest).await? {
                    return Ok(None);
                }
            }
        }
        if self.epoch() != epoch {
            return Ok(Some(Stop::Moved));
        }
        self.proposer.propose(Op::Placed { node: self.node, epoch }).await?;
        self.tell(|progress| progress.placed = epoch);
        Ok(None)
    }

    fn suspect_lost(&self, missing: &Missing) {
        self.damage.suspect_lost(missing.digest);
        self.wake_prompt.notify_one();
    }

    /// Counts the missing blobs, and returns the tiers in which there is something to copy.
    async fn count(&self) -> Result<Vec<Tier>, RunError> {
        let (mut walk, mut tiers) = (Walk::new(), Vec::new());
        while let Some(page) = self.next_missing(&mut walk).await? {
            let mut progress = (*self.progress().load()).clone();
            for missing in page {
                match missing.fate() {
                    Fate::Copied(tier) => {
                        moves_of(&mut progress, &missing).add(missing.len.0);
                        if !tiers.contains(&tier) {
                            tiers.push(tier);
                        }
                    }
                    // Count the blob as outstanding, although the cross-region repair copies it rather than this run.
                    Fate::Slow => moves_of(&mut progress, &missing).add(missing.len.0),
                    Fate::Unheard => progress.unheard_blobs += 1,
                    Fate::Nowhere => progress.nowhere_blobs += 1,
                    Fate::Lost => {
                        self.suspect_lost(&missing);
                        progress.lost_blobs += 1;
                        if progress.lost_blobs <= TOLD_MOST {
                            tracing::error!(digest = %missing.digest, "no node has a copy of a blob that must be kept");
                        }
                    }
                }
            }
            self.tell(|current| *current = progress);
        }
        tiers.sort_unstable();
        Ok(tiers)
    }

    /// Copies the blobs in the given order, a few at a time.
    async fn execute(&self, copies: Vec<Missing>, epoch: u64) -> Result<Option<Stop>, RunError> {
        let mut view = self.view.clone();
        let mut running = JoinSet::new();
        let mut copies = copies.into_iter();
        loop {
            while running.len() < self.config.concurrent.max(1) {
                let Some(copy) = copies.next() else { break };
                let (transfer, throttle) = (self.transfer.clone(), self.throttle.clone());
                running.spawn(async move {
                    let has_room =
                        async || Ok::<_, TransferError>(copy.promised || transfer.has_room_for_copy(copy.len).await?);
                    if !has_room().await? {
                        return Ok((copy, Err(None)));
                    }
                    throttle.turn(copy.len.0).await;
                    // Check for room again, because the throttle may have waited for a long time.
                    if !has_room().await? {
                        return Ok((copy, Err(None)));
                    }
                    let taken = transfer.replicate(&copy.digest, copy.len, &copy.holders).await;
                    Ok::<_, TransferError>((copy, taken.map_err(Some)))
                });
            }
            let ended = tokio::select! {
                ended = running.join_next() => ended,
                // The ring has changed. Copies that have started continue for a while, and most are still needed under
                // the new ring.
                _ = view.wait_until(|view| view.cluster.map.epoch() != epoch) => return Ok(Some(Stop::Moved)),
            };
            let Some(ended) = ended else { return Ok(None) };
            // These tasks do not panic and are never aborted, so the join does not fail.
            let Ok(ended) = ended else { continue };
            let (copy, taken) = ended?;
            match taken {
                Ok(()) => self.took(&copy),
                Err(Some(error)) if error.is_disk_full() && copy.promised => return Ok(Some(Stop::DiskFull)),
                Err(Some(error)) if !error.is_disk_full() => {
                    self.metrics.failures.inc();
                    tracing::debug!(digest = %copy.digest, %error, "failed to copy a blob");
                    self.tell(|progress| progress.failed_blobs += 1);
                }
                Err(_) => self.tell(|progress| {
                    progress.no_room_blobs += 1;
                    moves_of(progress, &copy).left_out(copy.len.0);
                }),
            }
        }
    }

    fn took(&self, copy: &Missing) {
        self.metrics.copied_bytes.inc_by(copy.len.0);
        self.tell(|progress| moves_of(progress, copy).moved(copy.len.0));
    }

    fn report(&self, took: Duration) {
        let Progress { epoch, placed, repair, rebalance, failed_blobs, lost_blobs, no_room_blobs, .. } =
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

    /// Returns whether this node has a share of the ring, and either has peers to copy from or has to confirm an
    /// unsettled ring.
    fn has_work(&self) -> bool {
        let cluster = &self.view.load().cluster;
        let shares = |is_self: bool| {
            let mut nodes = cluster.map.nodes().iter().filter(|node| node.weight > 0);
            nodes.any(|node| (node.id == self.node) == is_self)
        };
        shares(true) && (shares(false) || !cluster.map.is_settled())
    }

    /// Returns whether the cluster waits for this node to confirm that it has what it owns at `epoch`.
    pub(crate) fn is_awaited(&self, epoch: u64) -> bool {
        let cluster = &self.view.load().cluster;
        let told = cluster.get(self.node).and_then(|node| node.member.as_ref()).map_or(0, |member| member.placed);
        told < epoch && !cluster.map.is_settled()
    }
}

/// Returns the counters that a copy belongs to: repair or rebalance.
fn moves_of<'a>(progress: &'a mut Progress, copy: &Missing) -> &'a mut Moves {
    match copy.fate() {
        Fate::Copied(Tier::Endangered) => &mut progress.repair,
        _ => &mut progress.rebalance,
    }
}
