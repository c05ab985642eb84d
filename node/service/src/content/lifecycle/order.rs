//! Orders the work of a lifecycle run from the top down.
//!
//! An image may be spared after the evaluation, for example by a new tag or a restore. So its children and attachments
//! wait until it has really gone. They then come next, so that an interrupted run leaves few of them behind.
//!
//! This module notices the changes up to an image's proposal, and the state notices later ones by the proposed hash.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{image::ImageRecord, lifecycle::LifecycleAction};
use flotilla_runtime::Published;
use flotilla_state::{DueImage, Standing, View};
use tokio::task::coop::consume_budget;

use super::{AffectedImage, BATCH_SIZE, LifecycleCounts};
use crate::content::repositories::{MAX_BATCH_REFERENCES, references};

pub(super) struct Order<'a> {
    view: &'a Published<View>,
    name: &'a Name,
    actions: BTreeMap<Digest, LifecycleAction>,
    finished: BTreeSet<Digest>,
    /// The images to examine, the next one last.
    ready: Vec<&'a AffectedImage>,
    /// The other images, by the image that must go first.
    waiting: BTreeMap<Digest, Vec<&'a AffectedImage>>,
    pub counts: LifecycleCounts,
}

impl<'a> Order<'a> {
    pub(super) async fn of(
        view: &'a Published<View>,
        name: &'a Name,
        images: &'a [AffectedImage],
    ) -> Result<Self, StoreError> {
        let actions = images.iter().map(|image| (image.digest, image.decision.action)).collect();
        let (finished, ready, waiting, counts) = Default::default();
        let mut order = Self { view, name, actions, finished, ready, waiting, counts };
        for image in images.iter().rev() {
            consume_budget().await;
            if order.examine(&view.load(), image)?.is_some() {
                order.ready.push(image);
            }
        }
        Ok(order)
    }

    /// Returns the images of the next operation, or none if all that are left must stay.
    pub(super) async fn next_batch(&mut self) -> Result<Vec<DueImage>, StoreError> {
        let (mut batch, mut weight) = (Vec::new(), 0);
        while batch.len() < BATCH_SIZE
            && weight < MAX_BATCH_REFERENCES
            && let Some(image) = self.ready.pop()
        {
            consume_budget().await;
            let view = self.view.load();
            if let Some((record, standing)) = self.examine(&view, image)? {
                weight += references(&view, self.name, &record)?;
                let archive = image.decision.action == LifecycleAction::Archive;
                batch.push(DueImage { digest: image.digest, hash: standing.hash(&view.meta), archive });
            }
        }
        Ok(batch)
    }

    /// Counts an image as expired or archived, and lets those follow that have waited for it.
    pub(super) fn finish(&mut self, digest: &Digest) {
        match self.actions.get(digest).filter(|_| self.finished.insert(*digest)) {
            Some(LifecycleAction::Expire) => self.counts.expired += 1,
            Some(LifecycleAction::Archive) => self.counts.archived += 1,
            None => {}
        }
        self.ready.extend(self.waiting.remove(digest).unwrap_or_default());
    }

    /// Returns the image's record if the image may go now. Otherwise the image waits, is spared, or has gone.
    fn examine(
        &mut self,
        view: &View,
        image: &'a AffectedImage,
    ) -> Result<Option<(ImageRecord, Standing)>, StoreError> {
        let Some(record) = view.tables().image(self.name, &image.digest)? else {
            // An image takes some of its signatures along.
            self.finish(&image.digest);
            return Ok(None);
        };
        let standing = view.tables().standing(self.name, &record)?;
        let activated_at = view.tables().archive(self.name, &image.digest)?.and_then(|it| it.activated_at);
        let times = (standing.pushed_at, standing.archived_at, activated_at);
        if times != (image.pushed_at, image.archived_at, image.activated_at) || standing.tags != image.tags {
            return Ok(None);
        }
        let Some(keeper) = self.keeper(view, &record, &standing, image)? else {
            return Ok(Some((record, standing)));
        };
        self.waiting.entry(keeper).or_default().push(image);
        Ok(None)
    }

    /// Returns an index or a subject that still needs the image.
    fn keeper(
        &self,
        view: &View,
        image: &ImageRecord,
        standing: &Standing,
        due: &AffectedImage,
    ) -> Result<Option<Digest>, StoreError> {
        let (tables, name, action) = (view.tables(), self.name, due.decision.action);
        for &(other, is_archived) in &standing.above {
            let has_gone = is_archived && action == LifecycleAction::Archive;
            // An image that is attached to itself or to its own child would wait for ever.
            if has_gone || other == image.digest || tables.children(name, &image.digest)?.contains(&other) {
                continue;
            }
            // A rule may select an attachment's tag alone. So an image keeps such an attachment only if it was due too,
            // or has returned since the evaluation.
            let has_returned = !due.named.contains(&(other, false)) && !due.named.contains(&(other, is_archived));
            if has_returned
                || self.actions.get(&other) >= Some(&action)
                || image.subject == Some(other)
                || tables.parent_lists(name, &image.digest)?.contains(&other)
            {
                return Ok(Some(other));
            }
        }
        Ok(None)
    }
}
