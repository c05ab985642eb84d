//! The images that Kubernetes clusters use. Each cluster has a [`Reporter`], and a *mark* for each of its images.
//!
//! A mark protects its image for as long as its row exists, whatever the time is. Rows go only after a complete report
//! or after a long silence, so a state that is restored from an old backup releases nothing.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{
    Timestamp,
    store::{PAGE_ROWS, StoreError},
};
use flotilla_oci::{Digest, Name, Walk};
use serde::{Deserialize, Serialize};

use crate::{
    Tables,
    format::{IMAGE_MARKS, REPORTERS, decode_row, digest_key, read_digest, read_digest_key, repository_prefix},
};

/// Maximum number of clusters that report.
pub const MAX_REPORTERS: usize = 100;
/// Maximum number of marks of one cluster, including the ended ones.
pub const MAX_MARKS: usize = 100_000;
/// How long the marks of a silent reporter stay.
pub const MAX_REPORTER_SILENCE: Duration = Duration::from_hours(30 * 24);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reporter {
    pub cluster: String,
    /// The ARN of the principal that sent the last recorded report.
    pub by: String,
    pub reported_at: Timestamp,
    /// The time of the last complete report, or else of the first report.
    pub complete_at: Timestamp,
    /// The time without a report, up to `silence_counted_at`. It leaves out the time in which Flotilla was down.
    pub silence: Duration,
    pub silence_counted_at: Timestamp,
    pub marks: u64,
    /// A number that rises whenever a mark is added or removed.
    pub revision: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageMark {
    pub workloads: Vec<Workload>,
    /// The number of further workloads.
    pub more_workloads: u32,
    /// The time of the first complete report that lacked the image.
    pub ended_at: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Workload {
    pub namespace: String,
    pub kind: String,
    pub name: String,
    pub is_running: bool,
}

/// The differences between a report and the stored marks, or as many of them as fit into one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarkChanges {
    pub cluster: String,
    pub by: String,
    /// Whether these are the last changes of a complete report.
    pub completes: bool,
    pub changes: Vec<(Name, Digest, MarkChange)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MarkChange {
    Put(ImageMark),
    End,
    /// Removes the mark, if it has ended.
    Release,
}

/// Returns the key prefix of a cluster's marks.
pub(crate) fn cluster_prefix(cluster: &str) -> Vec<u8> {
    [cluster.as_bytes(), &[0]].concat()
}

pub(crate) fn mark_key(cluster: &str, repository: &Name, digest: &Digest) -> Vec<u8> {
    [cluster_prefix(cluster), digest_key(repository, digest)].concat()
}

impl Tables<'_> {
    /// Returns all reporters, sorted by cluster.
    pub fn reporters(&self) -> Result<Vec<Reporter>, StoreError> {
        self.all(REPORTERS)
    }

    pub fn reporter(&self, cluster: &str) -> Result<Option<Reporter>, StoreError> {
        self.row(REPORTERS, cluster.as_bytes())
    }

    pub fn mark(&self, cluster: &str, repository: &Name, digest: &Digest) -> Result<Option<ImageMark>, StoreError> {
        self.row(IMAGE_MARKS, &mark_key(cluster, repository, digest))
    }

    /// Calls `each` for every mark of a cluster. The mark's image may have been deleted.
    pub fn visit_marks(&self, cluster: &str, mut each: impl FnMut(Name, Digest, ImageMark)) -> Result<(), StoreError> {
        let mut after = None;
        loop {
            let page = self.scan_prefix(IMAGE_MARKS, &cluster_prefix(cluster), after.as_deref(), PAGE_ROWS)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(last.clone());
            for (key, row) in &page {
                let (repository, digest) = read_digest_key(IMAGE_MARKS, key)?;
                each(repository, digest, decode_row(IMAGE_MARKS, row)?);
            }
        }
    }

    /// Returns the images of a repository that a cluster has marked. Some may have been deleted.
    pub fn marked_images(&self, cluster: &str, repository: &Name) -> Result<Vec<Digest>, StoreError> {
        let mut marked = Vec::new();
        self.walk(IMAGE_MARKS, &[cluster_prefix(cluster), repository_prefix(repository)].concat(), |key| {
            marked.push(read_digest(IMAGE_MARKS, key)?);
            Ok(())
        })?;
        Ok(marked)
    }

    /// Returns the images of a repository that retention must spare: the marked ones, the indexes that list them, and
    /// the children and attachments of all these.
    pub fn images_in_use(&self, repository: &Name) -> Result<BTreeSet<Digest>, StoreError> {
        let mut marked = Vec::new();
        for reporter in self.reporters()? {
            marked.extend(self.marked_images(&reporter.cluster, repository)?);
        }
        self.kept_with(repository, marked)
    }

    /// Returns `images` with everything that [`Tables::images_in_use`] keeps for them.
    pub fn kept_with(&self, repository: &Name, images: Vec<Digest>) -> Result<BTreeSet<Digest>, StoreError> {
        let indexes = Walk::reach(images, |image| self.parent_lists(repository, image))?;
        Walk::reach(indexes, |image| self.below(repository, image))
    }

    /// Returns the images whose marks show where `image` runs: itself, the indexes that list it, and its children.
    pub fn run_as(&self, repository: &Name, image: &Digest) -> Result<BTreeSet<Digest>, StoreError> {
        let mut relatives = Walk::reach([*image], |image| self.parent_lists(repository, image))?;
        relatives.extend(Walk::reach([*image], |image| self.children(repository, image))?);
        Ok(relatives)
    }
}
