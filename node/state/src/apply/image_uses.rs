//! Records the marks of images in use, and forgets the clusters that no longer report.

use std::time::Duration;

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{Refusal, image::Provenance};

use super::{Applier, OpError, collection::check_batch_size, deletion::Reach};
use crate::{
    ImageMark, MAX_LIFECYCLE_IMAGES, MAX_MARKS, MAX_REPORTER_SILENCE, MAX_REPORTERS, MarkChange, MarkChanges, Outcome,
    Reporter,
    format::{IMAGE_MARKS, REPORTERS},
    image_uses::{cluster_prefix, mark_key},
};

/// Maximum number of marks that one operation removes with their reporter.
const MAX_FORGOTTEN_MARKS: usize = 1_000;
/// The most that one tick adds to a reporter's silence. A longer gap means that Flotilla was down or has been restored
/// from a backup, so that no report could arrive.
const MAX_SILENCE_PER_TICK: Duration = Duration::from_hours(1);

impl Applier<'_, '_> {
    pub(super) fn change_marks(&mut self, report: MarkChanges) -> Result<Outcome, OpError> {
        let MarkChanges { cluster, by, completes, changes } = report;
        let (now, before) = (self.meta.time, self.tables().reporter(&cluster)?);
        if before.is_none() && self.tables().reporters()?.len() >= MAX_REPORTERS {
            return Err(Refusal::Limit { what: "clusters that report".into(), limit: MAX_REPORTERS as u64 }.into());
        }
        let (mut marks, mut revision) = before.as_ref().map_or((0, 0), |before| (before.marks, before.revision));
        for (repository, digest, change) in changes {
            let (key, stored) =
                (mark_key(&cluster, &repository, &digest), self.tables().mark(&cluster, &repository, &digest)?);
            match (change, stored) {
                (MarkChange::Put(mark), Some(_)) => self.put(IMAGE_MARKS, key, &mark)?,
                // The proposer makes room first, so only concurrent reports can reach the limit.
                (MarkChange::Put(mark), None) if marks < MAX_MARKS as u64 => {
                    self.put(IMAGE_MARKS, key, &mark)?;
                    (marks, revision) = (marks + 1, revision + 1);
                }
                (MarkChange::End, Some(mark @ ImageMark { ended_at: None, .. })) => {
                    self.put(IMAGE_MARKS, key, &ImageMark { ended_at: Some(now), ..mark })?;
                }
                (MarkChange::Release, Some(ImageMark { ended_at: Some(_), .. })) => {
                    self.remove(IMAGE_MARKS, key)?;
                    (marks, revision) = (marks.saturating_sub(1), revision + 1);
                }
                _ => {}
            }
        }
        let complete_at = before.filter(|_| !completes).map_or(now, |before| before.complete_at);
        let silence = Duration::ZERO;
        self.put_reporter(&Reporter {
            cluster,
            by,
            reported_at: now,
            complete_at,
            silence,
            silence_counted_at: now,
            marks,
            revision,
        })?;
        Ok(Outcome::Done)
    }

    pub(super) fn forget_reporter(&mut self, cluster: &str) -> Result<Outcome, OpError> {
        if let Some(reporter) = self.tables().reporter(cluster)? {
            self.remove_marks(reporter)?;
        }
        Ok(Outcome::Done)
    }

    /// Counts each reporter's silence, and begins to remove the first one that has been silent for too long.
    pub(super) fn expire_reporters(&mut self) -> Result<(), StoreError> {
        let (now, mut expired) = (self.meta.time, None);
        for mut reporter in self.tables().reporters()? {
            reporter.silence += now.since(reporter.silence_counted_at).min(MAX_SILENCE_PER_TICK);
            reporter.silence_counted_at = now;
            self.put_reporter(&reporter)?;
            if reporter.silence >= MAX_REPORTER_SILENCE {
                expired.get_or_insert(reporter);
            }
        }
        expired.map_or(Ok(()), |reporter| self.remove_marks(reporter))
    }

    /// Deletes the images that some node found idle a moment ago, unless they are in use, follow another image or
    /// are no longer idle.
    pub(super) fn expire_images(&mut self, repository: &Name, images: &[Digest]) -> Result<Outcome, OpError> {
        check_batch_size("images", images.len(), MAX_LIFECYCLE_IMAGES)?;
        let in_use = self.tables().images_in_use(repository)?;
        for image in images.iter().filter(|image| !in_use.contains(image)) {
            if self.followed_image(repository, image)?.is_none() && self.is_idle(repository, image)? {
                self.delete_by_digest(repository, image, Reach::Here)?;
            }
        }
        Ok(Outcome::Done)
    }

    /// Returns whether an image is still merely cached, untagged and active. Levels below 29 do not check that.
    fn is_idle(&self, repository: &Name, image: &Digest) -> Result<bool, StoreError> {
        let tables = self.tables();
        Ok(!self.meta.spares_changed_images()
            || tables.image(repository, image)?.is_some_and(|image| image.provenance == Provenance::Cached)
                && tables.tags_of(repository, image)?.is_empty()
                && !tables.is_archived(repository, image)?)
    }

    /// Removes some of a reporter's marks, and the reporter itself with the last of them.
    fn remove_marks(&mut self, reporter: Reporter) -> Result<(), StoreError> {
        let prefix = cluster_prefix(&reporter.cluster);
        let rows = self.tables().scan_prefix(IMAGE_MARKS, &prefix, None, MAX_FORGOTTEN_MARKS)?;
        for (key, _) in &rows {
            self.remove(IMAGE_MARKS, [prefix.as_slice(), key].concat())?;
        }
        if rows.len() < MAX_FORGOTTEN_MARKS {
            return self.remove(REPORTERS, reporter.cluster.into_bytes());
        }
        let (marks, revision) = (reporter.marks.saturating_sub(rows.len() as u64), reporter.revision + 1);
        self.put_reporter(&Reporter { marks, revision, ..reporter })
    }

    fn put_reporter(&mut self, reporter: &Reporter) -> Result<(), StoreError> {
        self.put(REPORTERS, reporter.cluster.clone().into_bytes(), reporter)
    }
}
