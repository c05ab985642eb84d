//! The replication work that only the leader does:
//! - It queues the images for *backfills*. A backfill replicates the images that existed before a replication rule was
//!   created.
//! - It cleans up the queue of a remote, or of a region that has no nodes, by removing images that are no longer needed
//!   there. A region with nodes cleans up its own queue.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Repository,
    document::{Destination, DocumentId, Remote, Replication as Rules},
};
use flotilla_runtime::{Period, Periodic};
use flotilla_state::{
    Backfill, BackfillPage, BackfillStatus, MAX_REPLICATIONS, Op, ReplicationOutcome, ReplicationReport, View,
    WaitingImage,
};

use super::{MAX_SCAN_INTERVAL, MIN_SCAN_INTERVAL, Replication, is_wanted, status_of_backfill};
use crate::run_error::RunError;

/// Number of repositories examined at a time.
const PAGE_SIZE: usize = 100;
/// The pause between two pages.
const PAGE_PAUSE: Duration = Duration::from_millis(10);

/// How far a scan for existing images has got: a repository, and optionally an image in it. See [`Backfill::position`].
type Position = (Name, Option<Digest>);
/// The revisions of the remotes and the rules, and the wanted regions, which also change when a recovery region goes.
type Destinations = (Vec<u64>, BTreeSet<String>);
/// A list of images, as in [`BackfillPage::images`].
type Images = Vec<(Name, Digest)>;

impl Replication {
    pub(super) async fn lead(self: Arc<Self>) {
        let (mut view, mut swept) = (self.view.clone(), None);
        let mut job = Periodic::begin(&self.host, "backfill", Period::of(MAX_SCAN_INTERVAL));
        loop {
            let now = self.view.load();
            let seen = now.replication_since;
            if let Err(error) = job.run(self.leader_step(&now, &mut swept)).await {
                tracing::warn!(error = &error as &dyn std::error::Error, "failed to find the images for a backfill");
            }
            drop(now);
            tokio::time::sleep(MIN_SCAN_INTERVAL).await;
            tokio::select! {
                () = tokio::time::sleep(MAX_SCAN_INTERVAL) => {}
                changed = view.wait_until(|view| view.replication_since != seen) => if changed.is_none() { return },
            }
        }
    }

    /// Does one round of the leader's replication work:
    /// 1. It queues more images for each unfinished backfill. A backfill is a job that replicates existing images.
    /// 2. It removes images that are no longer wanted from the queues of remotes and of regions without nodes. This is
    ///    needed only if a backfill is stopping, or the destinations have changed since it last ran with `swept`.
    async fn leader_step(&self, view: &View, swept: &mut Option<Destinations>) -> Result<(), RunError> {
        let mut is_stopping = false;
        for backfill in view.tables().backfills()? {
            match backfill.status {
                BackfillStatus::Preparing => self.extend(backfill).await?,
                BackfillStatus::Stopping => is_stopping = true,
                _ => {}
            }
        }
        let rules = view.documents.record(&DocumentId::of::<Rules>("")).map_or(0, |record| record.revision);
        let revisions = view.documents.all::<Remote>().map(|(record, _)| record.revision).chain([rules]).collect();
        let destinations = Some((revisions, view.wanted_regions(None)));
        if is_stopping || *swept != destinations {
            self.sweep(view).await?;
            *swept = destinations;
        }
        Ok(())
    }

    /// Queues the existing images that `backfill` has to replicate, continuing from its recorded position. Cancel safe.
    async fn extend(&self, backfill: Backfill) -> Result<(), RunError> {
        let Backfill { number, region, mut position, .. } = backfill;
        let mut images = Vec::new();
        loop {
            let view = self.view.load();
            let stored = view.tables().backfill(number)?;
            if stored.is_none_or(|stored| stored.status != BackfillStatus::Preparing) {
                return Ok(());
            }
            let (found, next) = images_after(&view, &region, position.as_ref())?;
            drop(view);
            if next.is_none() || images.len() + found.len() > MAX_REPLICATIONS {
                let position = position.clone().filter(|_| next.is_some());
                let page = BackfillPage { number, images: std::mem::take(&mut images), position };
                self.group.propose(Op::ExtendBackfill(Box::new(page))).await?;
            }
            if next.is_none() {
                return Ok(());
            }
            images.extend(found);
            position = next;
            tokio::time::sleep(PAGE_PAUSE).await;
        }
    }

    async fn sweep(&self, view: &View) -> Result<(), RunError> {
        let has_nodes = |region: &String| view.cluster.map.regions().any(|known| known == region);
        for region in view.tables().waiting_queues()?.into_iter().filter(|region| !has_nodes(region)) {
            let mut after: Option<WaitingImage> = None;
            loop {
                let (reports, last) = unwanted(&self.view.load(), &region, after.as_ref())?;
                if last.is_none() {
                    break;
                }
                after = last;
                if !reports.is_empty() {
                    self.group.propose(Op::RecordReplication(reports)).await?;
                }
                tokio::time::sleep(PAGE_PAUSE).await;
            }
        }
        Ok(())
    }
}

/// Returns the next batch of images to replicate to `region`, starting after `position`. The second result is the
/// `position` for the next call, or `None` if no images remain.
fn images_after(
    view: &View,
    region: &str,
    position: Option<&Position>,
) -> Result<(Images, Option<Position>), StoreError> {
    let tables = view.tables();
    let (name, after) = match position {
        Some((name, Some(after))) => (name.clone(), Some(*after)),
        behind => {
            let page = tables.repositories(behind.map(|(name, _)| name), PAGE_SIZE)?;
            let is_wanted = |repository: &&Repository| is_destination(view, region, &repository.name);
            match (page.iter().find(is_wanted), page.last()) {
                (Some(repository), _) => (repository.name.clone(), None),
                (None, last) => return Ok((Vec::new(), last.map(|last| (last.name.clone(), None)))),
            }
        }
    };
    let page = tables.images(&name, after.as_ref(), MAX_REPLICATIONS)?;
    let last = page.last().filter(|_| page.len() == MAX_REPLICATIONS).map(|image| image.digest);
    let mut images = Vec::new();
    for image in &page {
        if !tables.archive(&name, &image.digest)?.is_some_and(|record| record.archived) {
            images.push((name.clone(), image.digest));
        }
    }
    Ok((images, Some((name, last))))
}

/// Returns whether the repository is replicated to the region or remote that has this queue.
fn is_destination(view: &View, queue: &str, repository: &Name) -> bool {
    match Destination::from_queue_name(queue) {
        Some(to) => view.wanted_remotes(Some(repository)).iter().any(|remote| remote.destination == to),
        None => view.wanted_regions(Some(repository)).contains(queue),
    }
}

/// Reads one page of a replication queue, and finds the images that no longer have to be replicated.
///
/// Returns an `Unwanted` report for each of them. Also returns the last image on the page, which is the `after` for the
/// next page.
fn unwanted(
    view: &View,
    region: &str,
    after: Option<&WaitingImage>,
) -> Result<(Vec<ReplicationReport>, Option<WaitingImage>), StoreError> {
    let tables = view.tables();
    let page = tables.waiting_page(region, after, MAX_REPLICATIONS)?;
    let last = page.last().map(|(image, _)| image.clone());
    let (remote, mut reports) = (Destination::from_queue_name(region), Vec::new());
    for (image, _) in page {
        let record = tables.replication(&image.repository, &image.digest, region)?;
        let (Some(record), Some(repository)) = (record, tables.repository(&image.repository)?) else { continue };
        let stays = match &remote {
            Some(to) => {
                status_of_backfill(view, &record)? != Some(BackfillStatus::Stopping)
                    && tables.is_wanted_by(to, &image.repository, &image.digest)?
            }
            None => is_wanted(view, region, &image, &record)?,
        };
        if !stays {
            let (region, incarnation) = (region.to_owned(), repository.incarnation);
            reports.push(ReplicationReport { region, image, incarnation, outcome: ReplicationOutcome::Unwanted });
        }
    }
    Ok((reports, last))
}
