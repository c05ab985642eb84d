//! Applies the result of a lifecycle policy, which some node evaluated a moment ago. Images that have changed since are
//! skipped.

use flotilla_oci::Name;
use flotilla_registry::Refusal;

use super::{Applier, Halt};
use crate::{
    DueImage, ImageDeletion, LIFECYCLE_MAX, LifecycleRun, Outcome, format::LIFECYCLE_RUNS, tags_mark, text_mark,
};

impl Applier<'_, '_> {
    pub(super) fn run_lifecycle(&mut self, run: LifecycleRun) -> Result<Outcome, Halt> {
        let LifecycleRun { repository: name, incarnation, policy, images } = run;
        let repository = self.check_incarnation(&name, incarnation)?;
        if repository.settings.lifecycle.as_deref().map(text_mark) != Some(policy) {
            return Err(Refusal::Moved.into());
        }
        if images.len() > LIFECYCLE_MAX {
            return Err(Refusal::Limit { what: "images at once".into(), limit: LIFECYCLE_MAX as u64 }.into());
        }
        let mut done = Vec::new();
        for image in images {
            if self.is_as_judged(&name, &image)? && self.retire(&name, &image)? {
                done.push(image.digest);
            }
        }
        let now = self.meta.time;
        self.put(LIFECYCLE_RUNS, name.as_str().as_bytes().to_vec(), &now)?;
        Ok(Outcome::Blobs(done))
    }

    fn is_as_judged(&self, name: &Name, image: &DueImage) -> Result<bool, Halt> {
        let is_here = self.tables().image(name, &image.digest)?.is_some();
        Ok(is_here && tags_mark(&self.tables().tags_of(name, &image.digest)?) == image.tags)
    }

    /// Archives or deletes an image. Returns `false` if it cannot be deleted because a manifest list refers to it.
    fn retire(&mut self, name: &Name, image: &DueImage) -> Result<bool, Halt> {
        if image.archive {
            self.archive_image(name, &image.digest, true)?;
            return Ok(true);
        }
        Ok(matches!(self.delete_by_digest(name, &image.digest)?, ImageDeletion::Deleted { .. }))
    }
}
