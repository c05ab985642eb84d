//! Applies the result of a lifecycle policy, which some node evaluated a moment ago. Images that have changed since, or
//! have come into use, are skipped.

use std::collections::BTreeSet;

use flotilla_oci::Name;
use flotilla_registry::Refusal;

use super::{Applier, OpError, deletion::Reach};
use crate::{
    DeletionCause, DueImage, ImageDeletion, LifecycleRun, MAX_LIFECYCLE_IMAGES, Outcome, format::LIFECYCLE_RUNS,
    policy_hash,
};

impl Applier<'_, '_> {
    pub(super) fn run_lifecycle(&mut self, run: LifecycleRun) -> Result<Outcome, OpError> {
        let LifecycleRun { repository: name, incarnation, policy, images } = run;
        let repository = self.check_incarnation(&name, incarnation)?;
        if repository.settings.lifecycle.as_deref().map(policy_hash) != Some(policy) {
            return Err(Refusal::Moved.into());
        }
        if images.len() > MAX_LIFECYCLE_IMAGES {
            return Err(Refusal::Limit { what: "images at once".into(), limit: MAX_LIFECYCLE_IMAGES as u64 }.into());
        }
        let in_use = if images.is_empty() { BTreeSet::new() } else { self.tables().images_in_use(&name)? };
        let (mut images, mut done) = (images, Vec::new());
        // Retiring an image changes the hashes of those that belong to it, so all are compared first.
        let compares_first = self.meta.spares_changed_images();
        if compares_first {
            let unchanged = images.into_iter().map(|image| Ok(self.is_unchanged(&name, &image)?.then_some(image)));
            images = unchanged.filter_map(Result::transpose).collect::<Result<_, OpError>>()?;
        }
        for image in images.into_iter().filter(|image| !in_use.contains(&image.digest)) {
            let is_due = match compares_first {
                true => self.tables().image(&name, &image.digest)?.is_some(),
                false => self.is_unchanged(&name, &image)?,
            };
            if is_due && self.retire(&name, &image)? {
                done.push(image.digest);
            }
        }
        let now = self.meta.time;
        self.put(LIFECYCLE_RUNS, name.as_str().as_bytes().to_vec(), &now)?;
        Ok(Outcome::Blobs(done))
    }

    fn is_unchanged(&self, name: &Name, image: &DueImage) -> Result<bool, OpError> {
        let Some(record) = self.tables().image(name, &image.digest)? else { return Ok(false) };
        Ok(self.tables().standing(name, &record)?.hash(&self.meta) == image.hash)
    }

    /// Archives or deletes an image. Returns `false` if it must stay because a manifest list refers to it, or because
    /// it is a signature whose image has not gone first.
    fn retire(&mut self, name: &Name, image: &DueImage) -> Result<bool, OpError> {
        if self.waits_for_image(name, image)? {
            return Ok(false);
        }
        if image.archive {
            if self.has_active_index(name, &image.digest)? {
                return Ok(false);
            }
            self.archive_image(name, &image.digest, true)?;
            return Ok(true);
        }
        let deletion = self.delete_by_digest(name, &image.digest, Reach::Remotes(DeletionCause::Expiry))?;
        Ok(matches!(deletion, ImageDeletion::Deleted { .. }))
    }
}
