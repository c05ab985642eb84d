//! Migrations: jobs that copy another registry into this one.

use std::{ops::AddAssign, time::Duration};

use flotilla_base::Timestamp;
use flotilla_oci::Name;
use serde::{Deserialize, Serialize};

use super::{Login, Requester};
use crate::Glob;

/// A job that copies a source inward, with the progress of its latest run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    pub id: String,
    pub by: Requester,
    pub settings: MigrationSettings,
    pub run: Box<MigrationRun>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationSettings {
    /// The source's canonical host, as in a cache rule.
    pub host: String,
    /// The prefix of the repositories here, without a trailing slash.
    pub prefix: Option<String>,
    pub mode: RunMode,
    pub login: Login,
    /// The source's repositories, sorted. If there are none, the source is asked for them.
    pub repositories: Vec<String>,
    pub names: GlobFilter,
    pub tags: GlobFilter,
    /// Whether anonymous callers may read content that was fetched with a credential.
    pub anonymous_allowed: bool,
    /// The time from the end of one run to the start of the next.
    pub interval: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunMode {
    Copy,
    DryRun,
    Compare,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GlobFilter {
    /// An empty list includes everything.
    pub include: Vec<Glob>,
    pub exclude: Vec<Glob>,
}

/// The progress of one run. A resumed run skips the finished repositories, and walks the others from their start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationRun {
    /// The number of the run, beginning with 1.
    pub number: u64,
    /// The number of saves since a caller started the migration. It keeps a former leader from saving.
    pub saves: u64,
    /// Whether the interval started the run, and not a caller.
    pub is_scheduled: bool,
    pub started_at: Timestamp,
    /// The last of the source's repositories that the run has begun, in name order.
    pub begun_through: Option<String>,
    /// The repositories that the run has begun and not finished.
    pub unfinished: Vec<String>,
    /// The figures without those of the unfinished repositories.
    pub counts: RunCounts,
    pub unfinished_counts: RunCounts,
    /// The number of stored notes. The counts include the notes that were not stored.
    pub notes: u32,
    /// The reason why the run is waiting or, once it has ended, why it has failed.
    pub reason: Option<String>,
    pub ended_at: Option<Timestamp>,
    /// The end of the latest complete run, which may be this one.
    pub completed_at: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunCounts {
    pub repositories: u64,
    pub finished_repositories: u64,
    pub images: u64,
    pub copied_images: u64,
    pub copied_blobs: u64,
    pub copied_bytes: u64,
    pub copied_settings: u64,
    pub failures: u64,
    pub differences: u64,
    pub not_brought: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunNote {
    pub kind: RunNoteKind,
    /// The repository here that the note concerns. A reader who is denied it does not get the note.
    pub repository: Option<Name>,
    pub subject: String,
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunNoteKind {
    Failure,
    Difference,
    NotBrought,
}

impl Migration {
    /// Returns whether a run is in progress, or will follow.
    pub fn is_at_work(&self) -> bool {
        self.run.ended_at.is_none() || self.settings.interval.is_some()
    }

    /// Returns whether the migration repeats, and its last run has left something behind.
    pub fn is_failing(&self) -> bool {
        self.settings.interval.is_some_and(|interval| self.run.is_behind(interval))
    }

    /// Returns when the interval starts the next run, once the latest one has ended.
    pub fn next_run_at(&self) -> Option<Timestamp> {
        Some(self.run.ended_at?.plus(self.settings.interval?))
    }
}

impl MigrationSettings {
    /// Returns whether the list and the patterns let a name of the source through.
    pub fn selects(&self, name: &str) -> bool {
        let is_listed = self.repositories.binary_search_by(|listed| listed.as_str().cmp(name)).is_ok();
        (is_listed || self.repositories.is_empty()) && self.names.selects(name)
    }
}

impl GlobFilter {
    pub fn selects(&self, text: &str) -> bool {
        let is_in = |globs: &[Glob]| globs.iter().any(|glob| glob.matches(text));
        (self.include.is_empty() || is_in(&self.include)) && !is_in(&self.exclude)
    }

    pub fn is_empty(&self) -> bool {
        self.include.is_empty() && self.exclude.is_empty()
    }
}

impl MigrationRun {
    /// Returns the run that follows this one.
    #[must_use]
    pub fn next(&self, started_at: Timestamp, is_scheduled: bool) -> Self {
        let Self { number, saves, completed_at, .. } = *self;
        Self { number: number + 1, saves, is_scheduled, started_at, completed_at, ..Self::default() }
    }

    /// Returns whether the run has ended after reading everything, without a failure or a difference.
    pub fn is_complete(&self) -> bool {
        self.ended_at.is_some() && self.reason.is_none() && self.counts.failures == 0 && self.counts.differences == 0
    }

    fn is_behind(&self, interval: Duration) -> bool {
        // A run keeps no result of the one before. If that has failed, two intervals have passed since a complete one.
        let follows_failure =
            self.is_scheduled && self.completed_at.is_none_or(|at| self.started_at.since(at) / 2 >= interval);
        self.reason.is_some() || if self.ended_at.is_some() { !self.is_complete() } else { follows_failure }
    }

    pub fn has_finished(&self, repository: &str) -> bool {
        self.begun_through.as_deref().is_some_and(|last| repository <= last)
            && !self.unfinished.iter().any(|name| name == repository)
    }
}

impl AddAssign for RunCounts {
    fn add_assign(&mut self, other: Self) {
        for (sum, added) in [
            (&mut self.repositories, other.repositories),
            (&mut self.finished_repositories, other.finished_repositories),
            (&mut self.images, other.images),
            (&mut self.copied_images, other.copied_images),
            (&mut self.copied_blobs, other.copied_blobs),
            (&mut self.copied_bytes, other.copied_bytes),
            (&mut self.copied_settings, other.copied_settings),
            (&mut self.failures, other.failures),
            (&mut self.differences, other.differences),
            (&mut self.not_brought, other.not_brought),
        ] {
            *sum = sum.saturating_add(added);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_counts_until_a_later_run_is_complete() {
        let (interval, first) = (Duration::from_secs(1), MigrationRun::default());
        let complete = MigrationRun { completed_at: Some(Timestamp(0)), ..first.clone() };
        let (second, third) = (complete.next(Timestamp(1_100), true), complete.next(Timestamp(2_200), true));
        let repaired = MigrationRun { ended_at: Some(Timestamp(2_300)), ..third.clone() };
        let runs = [first.next(Timestamp(1_100), true), first, second, third, repaired];
        assert_eq!(runs.map(|run| run.is_behind(interval)), [true, false, false, true, false]);
    }
}
