//! Copies a single blob to this node without waiting for the next full repair run. This happens when the blob was just
//! pushed, or when this node's copy is found damaged. The full run (`run`) checks all blobs, and so catches anything
//! that is missed here.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{NodeId, causes};
use flotilla_oci::Digest;
use flotilla_registry::event::CopyState;
use flotilla_runtime::{Backoff, panics};
use flotilla_state::{Placement, View};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use crate::{
    Replicas,
    repair::plan::{MissingBlob, RepairAction},
    run_error::RunError,
};

/// Maximum number of blobs that are repaired at once. It is more than one so that a large blob does not hold up the
/// others.
const MAX_CONCURRENT_REPAIRS: usize = 8;
/// Maximum number of blobs that wait for an attempt.
const MAX_WAITING: usize = 32_768;
/// The pause after the first failed attempt. It doubles each time, up to the interval of the full repair run.
const FIRST_RETRY: Duration = Duration::from_secs(1);
/// Number of failed attempts after which `flotilla scrub --wait` stops waiting for a repair.
const ATTEMPTS_UNTIL_STUCK: u32 = 3;

/// The blobs that are waiting to be repaired. Each has the time of its next attempt and its number of failed attempts.
#[derive(Default)]
struct Schedule {
    by_digest: BTreeMap<Digest, (Instant, u32)>,
    by_time: BTreeSet<(Instant, Digest)>,
}

impl Schedule {
    /// Schedules an attempt, keeping the earlier time if the blob is already scheduled. Returns `false` if the schedule
    /// is full.
    fn add(&mut self, digest: Digest, at: Instant, failures: u32) -> bool {
        match self.by_digest.get(&digest) {
            Some((earlier, _)) if *earlier <= at => return true,
            Some((later, _)) => drop(self.by_time.remove(&(*later, digest))),
            None if self.by_digest.len() >= MAX_WAITING => return false,
            None => {}
        }
        self.by_digest.insert(digest, (at, failures));
        self.by_time.insert((at, digest))
    }

    fn next_at(&self) -> Option<Instant> {
        self.by_time.first().map(|(at, _)| *at)
    }

    fn pop_due(&mut self, now: Instant) -> Option<(Digest, u32)> {
        self.next_at().filter(|at| *at <= now)?;
        let (_, digest) = self.by_time.pop_first()?;
        self.by_digest.remove(&digest).map(|(_, failures)| (digest, failures))
    }

    fn make_all_due(&mut self, now: Instant) {
        self.by_digest.values_mut().for_each(|(at, _)| *at = now);
        self.by_time = self.by_digest.keys().map(|digest| (now, *digest)).collect();
    }
}

impl Replicas {
    pub(crate) async fn run_immediate_repair(self: Arc<Self>) {
        let (mut schedule, mut running) = (Schedule::default(), JoinSet::new());
        let mut view = self.view.clone();
        let (mut seen, mut epoch) = (view.load().applied, self.epoch());
        let mut node_returns = Box::pin(self.transfer.wait_for_node_recovery());
        let longest_wait = Duration::from_secs(self.config.every_seconds.max(1));
        loop {
            let (now, current) = (Instant::now(), view.load());
            let changed = current.recent_blobs.after(std::mem::replace(&mut seen, current.applied));
            // A lost node that resumes was no suspect, and shows only in the ring.
            if std::mem::replace(&mut epoch, current.cluster.map.epoch()) != epoch {
                schedule.make_all_due(now);
            }
            drop(current);
            let mut has_missed = changed.is_none() | self.damage.collect(self.transfer.blobs());
            for digest in changed.into_iter().flatten().chain(self.damage.take_unscheduled()) {
                has_missed |= !schedule.add(digest, now, 0);
            }
            if has_missed {
                self.run_now();
            }
            while running.len() < MAX_CONCURRENT_REPAIRS
                && let Some((digest, failures)) = schedule.pop_due(now)
            {
                let job = self.clone();
                running.spawn(async move { (digest, failures, job.attempt(digest, failures).await) });
            }
            let next_at = schedule.next_at().filter(|_| running.len() < MAX_CONCURRENT_REPAIRS);
            let has_news =
                move |view: &View| view.recent_blobs.has_any_after(seen) || view.cluster.map.epoch() != epoch;
            tokio::select! {
                changed = view.wait_until(has_news) => if changed.is_none() {
                    return;
                },
                () = self.transfer.blobs().damage_found() => {}
                () = self.wake_immediate.notified() => {}
                () = sleep_until(next_at.unwrap_or(now)), if next_at.is_some() => {}
                () = &mut node_returns => {
                    node_returns = Box::pin(self.transfer.wait_for_node_recovery());
                    schedule.make_all_due(Instant::now());
                }
                Some(ended) = running.join_next() => if let Some((digest, failures, false)) = panics::propagate(ended) {
                    let wait = Backoff { first: FIRST_RETRY, max: longest_wait }.delay(failures.min(16));
                    schedule.add(digest, Instant::now() + wait, failures + 1);
                    if failures + 1 >= ATTEMPTS_UNTIL_STUCK {
                        self.damage.mark_stuck(&digest);
                    }
                },
            }
        }
    }

    /// Makes one repair attempt. Returns whether the blob needs no further attempts.
    async fn attempt(&self, digest: Digest, failures: u32) -> bool {
        match self.repair(digest, failures).await {
            Ok(Some(outcome)) => {
                if self.damage.record_outcome(digest, outcome) {
                    // Only a run counts the lost blobs, of which `flotilla status` warns.
                    self.run_now();
                }
                // Keep retrying an unrecoverable blob: a push or a returning node may bring it back.
                outcome != CopyState::Unrecoverable
            }
            Ok(None) => false,
            Err(error) => {
                self.metrics.failures.inc();
                // The first attempt may only have come before an eviction.
                if failures > 0 && matches!(&error, RunError::Transfer(error) if error.is_disk_full()) {
                    self.found_no_room.notify_one();
                }
                tracing::debug!(%digest, error = causes(&error), "failed to copy a blob");
                false
            }
        }
    }

    /// Tries to fetch the blob and returns the new state of this node's copy, or `None` if another attempt is needed.
    async fn repair(&self, digest: Digest, failures: u32) -> Result<Option<CopyState>, RunError> {
        if self.transfer.holds(&digest).await? {
            return Ok(Some(CopyState::Repaired));
        }
        let is_damaged = self.damage.is_open(&digest);
        let Some(mut missing) = self.wanted_now(digest, is_damaged)? else { return Ok(Some(CopyState::Discarded)) };
        // Find out which nodes have the blob. The first attempt for a newly pushed blob skips this, because the blob's
        // record already lists those nodes. A spare copy is the exception, because it depends on the other regions too.
        if is_damaged || failures > 0 || missing.holders.is_empty() || missing.stand_in.is_some() {
            self.find_holders(std::slice::from_mut(&mut missing), is_damaged).await;
        }
        // A blob that this node has missed in place of another region may be one of very many. The run decides whether
        // it still needs a copy, and keeps within the room for those.
        let is_own = missing.is_durable && missing.stand_in.is_none();
        if !is_own && !missing.holders.is_empty() && self.damage.is_unrecoverable(&digest) {
            return Ok(Some(CopyState::Discarded));
        }
        // If only other regions have the blob, leave the copying to the replication job and try again later. Copying it
        // here too would send it between regions twice, and would bypass that job's metrics.
        if !is_damaged
            && !missing.holders.is_empty()
            && !missing.holders.iter().any(|node| self.is_regional_peer(*node))
            && self.may_replication_bring(&digest)?
        {
            return Ok(None);
        }
        Ok(match missing.action() {
            RepairAction::Copy(_) if !missing.is_durable && !self.transfer.has_room_for_copy(missing.len).await? => {
                Some(CopyState::Discarded)
            }
            RepairAction::Copy(_) => {
                // Throttle only repairs of damage. Copies of newly pushed blobs must keep up with the pushes, which are
                // not throttled.
                let _admission = if is_damaged {
                    self.throttle.acquire(missing.len.0).await;
                    None
                } else {
                    // The next run reports the lack of room.
                    let Some(admission) = self.admit_copy(&missing).await else {
                        return Ok(Some(CopyState::Discarded));
                    };
                    Some(admission)
                };
                self.transfer.replicate(&digest, missing.len, &missing.holders).await?;
                self.metrics.copied_bytes.inc_by(missing.len.0);
                Some(CopyState::Repaired)
            }
            RepairAction::CopyThrottled if missing.is_shared => Some(CopyState::Discarded),
            RepairAction::CopyThrottled => {
                self.wake_cross_region.notify_one();
                None
            }
            // The scrub of an object may run in a region that need not keep its blob.
            RepairAction::Nowhere if is_damaged && self.needs_damaged_object(&digest)? => {
                (failures > 0).then_some(CopyState::Unrecoverable)
            }
            RepairAction::Nowhere => Some(CopyState::Discarded),
            // Declare a blob unrecoverable only on a retry. The first attempt may have missed a copy that was in
            // transit or briefly unavailable.
            RepairAction::Lost if failures > 0 => Some(CopyState::Unrecoverable),
            RepairAction::Lost | RepairAction::HoldersUnreachable => None,
        })
    }

    fn needs_damaged_object(&self, digest: &Digest) -> Result<bool, RunError> {
        let record = self.view.load().tables().blob(digest)?.filter(|it| it.is_durable() && it.is_referenced());
        Ok(record.is_some_and(|record| record.object().is_some_and(|object| object.is_damaged)))
    }

    /// Returns whether the replication job may yet copy the blob to this region. A region can also become a blob's home
    /// without a queued image, as for a signature that a node elsewhere has made.
    fn may_replication_bring(&self, digest: &Digest) -> Result<bool, RunError> {
        let view = self.view.load();
        let Some(region) = view.cluster.map.region_of(self.node) else { return Ok(true) };
        let is_home = view.tables().blob(digest)?.is_some_and(|blob| blob.homes.iter().any(|home| home == region));
        Ok(!is_home || !view.tables().waiting_page(region, None, 1)?.is_empty())
    }

    /// Returns the blob's details if this node should copy it immediately. That is so in three cases:
    /// - This node's copy is damaged, whether or not the hash ring assigns the blob to this node.
    /// - The ring assigns the blob to this node, and this region must keep the blob permanently.
    /// - The ring assigns the blob to this node, and this is a disaster recovery region.
    ///
    /// Other cached blobs need no immediate copy. The node that fetches them from the upstream passes them on to the
    /// assigned nodes.
    ///
    /// `holders` in the result lists the other nodes of this region that are recorded as having the blob.
    fn wanted_now(&self, digest: Digest, is_damaged: bool) -> Result<Option<MissingBlob>, RunError> {
        let view = self.view.load();
        let map = &view.cluster.map;
        let Some(record) = view.tables().blob(&digest)? else { return Ok(None) };
        let Some((mut missing, is_owner)) = self.describe(map, digest, &record) else { return Ok(None) };
        if let Placement::Copies(copies) = record.placement {
            missing.holders = copies.into_iter().filter(|node| self.is_regional_peer(*node)).collect();
        }
        Ok((is_damaged || is_owner && !missing.is_shared).then_some(missing))
    }

    /// Returns whether `node` is another node of this region.
    pub(super) fn is_regional_peer(&self, node: NodeId) -> bool {
        let map = &self.view.load().cluster.map;
        node != self.node && map.region_of(node) == map.region_of(self.node)
    }
}
