//! The end of cached metadata that nobody uses any more: images without a tag that were not pulled for long, and repositories
//! that have nothing left. The next pull brings them back as the first one did. Their blobs follow by collection.
//!
//! Invariant: nothing goes that was pushed or archived, that a list names, or whose upstream is not asked any more (4); and no
//! repository to which somebody gave settings of its own.

use std::{sync::Arc, time::Duration};

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_consensus::ProposeError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Repository,
    image::{ImageId, ImageRecord, Provenance},
    template::Scenario,
};
use flotilla_runtime::{Host, Published};
use flotilla_state::{Op, Tables, View};

use crate::{Govern, Propose, rounds::Rounds, run_error::RunError};

/// What is forgotten after weeks is not looked for more often.
const EVERY: Duration = Duration::from_secs(3600);
/// Rows that are read at once, and images that go at once.
const PAGE: usize = 100;
/// Between two repositories' pages.
const PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Forgotten {
    pub(crate) images: usize,
    pub(crate) repositories: usize,
}

/// Starts the job, which the leader does; it ends with the node.
pub fn forget_abandoned(host: &Host, group: Arc<dyn Govern>, view: Published<View>, retention: Duration) {
    let rounds = Rounds::new(host, group.clone(), EVERY);
    host.tasks.spawn("retention", async move {
        while rounds.next().await {
            let outcome = tokio::select! {
                () = rounds.ended() => return,
                outcome = forget(&*group, &view, retention) => outcome,
            };
            match outcome {
                Ok(Forgotten { images: 0, repositories: 0 }) => {}
                Ok(Forgotten { images, repositories }) => {
                    tracing::info!(images, repositories, "removed cached metadata that nobody used any more");
                }
                Err(error) => {
                    tracing::warn!(error = &error as &dyn std::error::Error, "abandoned metadata was not looked for");
                }
            }
        }
    });
}

/// Cancel safe: the next run finds what is left.
pub(crate) async fn forget<G: Propose + ?Sized>(
    group: &G,
    view: &Published<View>,
    retention: Duration,
) -> Result<Forgotten, RunError> {
    let (mut after, mut forgotten): (Option<Name>, _) = (None, Forgotten::default());
    loop {
        let page = view.load().tables().repositories(after.as_ref(), PAGE)?;
        let Some(last) = page.last() else { return Ok(forgotten) };
        after = Some(last.name.clone());
        for repository in page.iter().filter(|repository| repository.cached_by.is_some()) {
            if !comes_back(&view.load(), &repository.name) {
                continue;
            }
            forgotten.images += forget_images(group, view, &repository.name, retention).await?;
            if is_left(&view.load(), repository, retention)? {
                let op = Op::DeleteRepository { name: repository.name.clone(), force: false };
                forgotten.repositories += usize::from(done(group.propose(op).await)?);
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn forget_images<G: Propose + ?Sized>(
    group: &G,
    view: &Published<View>,
    repository: &Name,
    retention: Duration,
) -> Result<usize, RunError> {
    let (mut after, mut forgotten): (Option<Digest>, _) = (None, 0);
    loop {
        let now = view.load();
        let page = now.tables().images(repository, after.as_ref(), PAGE)?;
        let Some(last) = page.last() else { return Ok(forgotten) };
        after = Some(last.digest);
        let mut images = Vec::new();
        for image in &page {
            if is_old(image, now.meta.time, retention) && is_abandoned(now.tables(), repository, image)? {
                images.push(ImageId { digest: Some(image.digest), tag: None });
            }
        }
        drop(now);
        if !images.is_empty() {
            let count = images.len();
            let op = Op::DeleteImages { repository: repository.clone(), images };
            forgotten += if done(group.propose(op).await)? { count } else { 0 };
        }
    }
}

/// Somebody may have changed what was to go: then it stays.
fn done(outcome: Result<(), ProposeError>) -> Result<bool, RunError> {
    match outcome {
        Ok(()) => Ok(true),
        Err(ProposeError::Refused(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// By the state's time, which stands still while it is suspect.
fn is_old(image: &ImageRecord, now: Timestamp, retention: Duration) -> bool {
    let used_at = image.last_pulled_at.map_or(image.pushed_at, |pulled_at| pulled_at.max(image.pushed_at));
    image.provenance == Provenance::Cached && now.since(used_at) >= retention
}

fn is_abandoned(tables: Tables<'_>, repository: &Name, image: &ImageRecord) -> Result<bool, StoreError> {
    let is_archived = tables.archive(repository, &image.digest)?.is_some_and(|record| record.archived);
    Ok(!is_archived
        && tables.tags_of(repository, &image.digest)?.is_empty()
        && !tables.is_child(repository, &image.digest)?)
}

/// Its rule still leads to an upstream that is asked.
fn comes_back(view: &View, repository: &Name) -> bool {
    view.rules.resolve(repository).origin.is_some_and(|origin| !view.is_offline(&origin.rule))
}

/// Nothing is in it, and a pull would make it anew as it is.
fn is_left(view: &View, repository: &Repository, retention: Duration) -> Result<bool, StoreError> {
    let name = &repository.name;
    if view.meta.time.since(repository.created_at) < retention
        || !view.tables().images(name, None, 1)?.is_empty()
        || !view.tables().deleted_images(name, None, 1)?.is_empty()
    {
        return Ok(false);
    }
    let anew = view.templates.settings_for(name, Scenario::PullThroughCache, view.settings.repository_creation);
    let held = view.tables().repository(name)?;
    Ok(held.is_some_and(|held| held.incarnation == repository.incarnation && anew == Ok(held.settings)))
}
