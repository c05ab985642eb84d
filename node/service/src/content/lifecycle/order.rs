//! Orders the work of a lifecycle run from the top down.
//!
//! An image may be spared after the evaluation, for example by a new tag. So its children and attachments wait until it
//! has really gone. They then come next, so that an interrupted run leaves few of them behind.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{image::ImageRecord, lifecycle::LifecycleAction};
use flotilla_runtime::Published;
use flotilla_state::View;
use tokio::task::coop::consume_budget;

use super::{AffectedImage, BATCH_SIZE, LifecycleCounts};
use crate::content::repositories::{MAX_BATCH_REFERENCES, references};

pub(super) struct Order<'a> {
    view: &'a Published<View>,
    name: &'a Name,
    actions: BTreeMap<Digest, LifecycleAction>,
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
        let counts = LifecycleCounts::default();
        let mut order = Self { view, name, actions, ready: Vec::new(), waiting: BTreeMap::new(), counts };
        for image in images.iter().rev() {
            consume_budget().await;
            if order.examine(image)?.is_some() {
                order.ready.push(image);
            }
        }
        Ok(order)
    }

    /// Returns the images of the next operation, or none if all that are left must stay.
    pub(super) async fn next_batch(&mut self) -> Result<Vec<AffectedImage>, StoreError> {
        let (mut batch, mut weight) = (Vec::new(), 0);
        while batch.len() < BATCH_SIZE
            && weight < MAX_BATCH_REFERENCES
            && let Some(image) = self.ready.pop()
        {
            consume_budget().await;
            if let Some(record) = self.examine(image)? {
                weight += references(&self.view.load(), &record)?;
                batch.push(image.clone());
            }
        }
        Ok(batch)
    }

    /// Counts an image as expired or archived, and lets those follow that have waited for it.
    pub(super) fn finish(&mut self, digest: &Digest) {
        match self.actions.remove(digest) {
            Some(LifecycleAction::Expire) => self.counts.expired += 1,
            Some(LifecycleAction::Archive) => self.counts.archived += 1,
            None => {}
        }
        self.ready.extend(self.waiting.remove(digest).unwrap_or_default());
    }

    /// Returns the image's record if the image may go now. Otherwise the image waits, or has gone already.
    fn examine(&mut self, image: &'a AffectedImage) -> Result<Option<ImageRecord>, StoreError> {
        let view = self.view.load();
        let Some(record) = view.tables().image(self.name, &image.digest)? else {
            // An image takes some of its signatures along.
            self.finish(&image.digest);
            return Ok(None);
        };
        let Some(keeper) = self.keeper(&view, &record, image.decision.action)? else { return Ok(Some(record)) };
        self.waiting.entry(keeper).or_default().push(image);
        Ok(None)
    }

    /// Returns an index or a subject that still needs the image.
    fn keeper(&self, view: &View, image: &ImageRecord, action: LifecycleAction) -> Result<Option<Digest>, StoreError> {
        let (tables, name) = (view.tables(), self.name);
        for other in tables.above(name, image)? {
            let has_gone = tables.image(name, &other)?.is_none()
                || action == LifecycleAction::Archive && tables.archive(name, &other)?.is_some_and(|it| it.archived);
            // An image that is attached to itself or to its own child would wait for ever.
            if has_gone || other == image.digest || tables.children(name, &image.digest)?.contains(&other) {
                continue;
            }
            // A rule may select an attachment's tag alone. So only an image that is due too keeps such an attachment.
            if self.actions.get(&other) >= Some(&action)
                || image.subject == Some(other)
                || tables.parent_lists(name, &image.digest)?.contains(&other)
            {
                return Ok(Some(other));
            }
        }
        Ok(None)
    }
}
