//! Deletes the records of cached images that are untagged and have not been pulled for a long time. Also deletes empty
//! cached repositories. Garbage collection then deletes the images' blobs. A later pull fetches such an image again.
//!
//! Invariant: the following are never deleted.
//! - An image that was pushed or archived, or that an index references.
//! - A signature of a stored image. It goes with that image.
//! - An image that is in use, with its indexes and attachments.
//! - An index whose child is still pulled, because the child may pass a gate by the index's signature.
//! - An image whose repository has lost its upstream.
//! - A repository whose settings were customized.

use std::{sync::Arc, time::Duration};

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_consensus::ProposeError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Repository,
    document::ScanGate,
    image::{ImageId, ImageRecord, Provenance},
    template::Scenario,
};
use flotilla_runtime::{Host, Period, Periodic, Published};
use flotilla_state::{Op, Tables, View};

use crate::{Propose, RaftGroup, leader::spawn_leader_job, proposer::until_time_is_certain, run_error::RunError};

/// How often the job runs. The retention period is weeks, so hourly is enough.
const RUN_INTERVAL: Duration = Duration::from_secs(3600);
/// Number of repositories or images that are read at a time. It also limits how many images are deleted at a time.
const PAGE_SIZE: usize = 100;
/// The pause between two pages of repositories.
const PAGE_PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeletedCounts {
    pub(crate) images: usize,
    pub(crate) repositories: usize,
}

/// Starts the job, which runs until the node stops. It only does work on the leader.
pub fn spawn_retention_job(host: &Host, group: Arc<dyn RaftGroup>, view: Published<View>, retention: Duration) {
    let state = (host.clone(), group.clone(), view, retention);
    spawn_leader_job(host, group, "retention", state, |(host, group, view, retention)| async move {
        let mut job = Periodic::begin(&host, "retention", Period::of(RUN_INTERVAL));
        loop {
            job.due().await;
            until_time_is_certain(&*group).await;
            match job.run(delete_unused(&*group, &view, retention)).await {
                Ok(DeletedCounts { images: 0, repositories: 0 }) => {}
                Ok(DeletedCounts { images, repositories }) => {
                    tracing::info!(images, repositories, "deleted unused cached metadata");
                }
                Err(error) => {
                    tracing::warn!(error = &error as &dyn std::error::Error, "failed to delete unused cached metadata");
                }
            }
        }
    });
}

/// Runs one pass over all cached repositories. Cancel safe: the next run finds the remaining work.
pub(crate) async fn delete_unused<G: Propose + ?Sized>(
    group: &G,
    view: &Published<View>,
    retention: Duration,
) -> Result<DeletedCounts, RunError> {
    let (mut after, mut deleted): (Option<Name>, _) = (None, DeletedCounts::default());
    loop {
        let page = view.load().tables().repositories(after.as_ref(), PAGE_SIZE)?;
        let Some(last) = page.last() else { return Ok(deleted) };
        after = Some(last.name.clone());
        for repository in page.iter().filter(|repository| repository.cached_by.is_some()) {
            deleted.images += delete_unused_images(group, view, &repository.name, retention).await?;
            if is_disposable(&view.load(), repository, retention)? {
                let op = Op::DeleteRepository { name: repository.name.clone(), force: false };
                deleted.repositories += usize::from(was_applied(group.propose(op).await)?);
            }
        }
        tokio::time::sleep(PAGE_PAUSE).await;
    }
}

async fn delete_unused_images<G: Propose + ?Sized>(
    group: &G,
    view: &Published<View>,
    repository: &Name,
    retention: Duration,
) -> Result<usize, RunError> {
    let (mut after, mut deleted): (Option<Digest>, _) = (None, 0);
    let in_use = view.load().tables().images_in_use(repository)?;
    loop {
        tokio::task::yield_now().await;
        let now = view.load();
        if !now.can_refetch(repository)? {
            return Ok(deleted);
        }
        let page = now.tables().images(repository, after.as_ref(), PAGE_SIZE)?;
        let Some(last) = page.last() else { return Ok(deleted) };
        after = Some(last.digest);
        let mut images = Vec::new();
        for image in page.iter().filter(|image| !in_use.contains(&image.digest)) {
            if image.provenance == Provenance::Cached
                && is_old(image, now.meta.time, retention)
                && is_abandoned(now.tables(), repository, image)?
                && !has_used_child(&now, repository, image, retention)?
            {
                images.push(image.digest);
            }
        }
        let knows_uses = now.meta.knows_teams();
        drop(now);
        if !images.is_empty() {
            let (count, repository) = (images.len(), repository.clone());
            let op = if knows_uses {
                Op::ExpireImages { repository, images }
            } else {
                let images = images.into_iter().map(|digest| ImageId { digest: Some(digest), tag: None }).collect();
                Op::DeleteImages { repository, images }
            };
            deleted += if was_applied(group.propose(op).await)? { count } else { 0 };
        }
    }
}

/// Returns whether a deletion was applied. A refusal is not an error: the item was changed concurrently, and is kept.
fn was_applied(outcome: Result<(), ProposeError>) -> Result<bool, RunError> {
    match outcome {
        Ok(()) => Ok(true),
        Err(ProposeError::Refused(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether an image has been unused for `retention`.
///
/// Pass the time of the replicated state as `now`. It stops advancing while the nodes' clocks are unreliable, so a
/// wrong clock cannot make an image look old.
fn is_old(image: &ImageRecord, now: Timestamp, retention: Duration) -> bool {
    let used_at = image.last_pulled_at.map_or(image.pushed_at, |pulled_at| pulled_at.max(image.pushed_at));
    now.since(used_at) >= retention
}

fn has_used_child(
    view: &View,
    repository: &Name,
    index: &ImageRecord,
    retention: Duration,
) -> Result<bool, StoreError> {
    for (digest, is_attachment) in view.tables().dependents(repository, &index.digest)? {
        let child = view.tables().image(repository, &digest)?.filter(|_| !is_attachment);
        if child.is_some_and(|child| !is_old(&child, view.meta.time, retention)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_abandoned(tables: Tables<'_>, repository: &Name, image: &ImageRecord) -> Result<bool, StoreError> {
    let is_archived = tables.archive(repository, &image.digest)?.is_some_and(|record| record.archived);
    Ok(!is_archived
        && tables.tags_of(repository, &image.digest)?.is_empty()
        && !tables.is_child(repository, &image.digest)?
        && tables.followed_image(repository, image)?.is_none())
}

/// Returns whether the repository is old and empty, and a pull would recreate it with the same settings.
fn is_disposable(view: &View, repository: &Repository, retention: Duration) -> Result<bool, StoreError> {
    let name = &repository.name;
    if view.meta.time.since(repository.created_at) < retention
        || !view.can_refetch(name)?
        || !view.tables().images(name, None, 1)?.is_empty()
        || !view.tables().deleted_images(name, None, 1)?.is_empty()
        || view.documents.get::<ScanGate>(name.as_str()).is_some()
    {
        return Ok(false);
    }
    let default_settings =
        view.templates.settings_for(name, Scenario::PullThroughCache, view.settings.repository_creation);
    let current = view.tables().repository(name)?;
    Ok(current.is_some_and(|current| {
        current.incarnation == repository.incarnation && default_settings == Ok(current.settings)
    }))
}
