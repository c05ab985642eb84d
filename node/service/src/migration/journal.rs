//! Keeps the progress of a run in a form from which another leader can continue without counting anything twice.
//!
//! The counts and notes of a repository are held apart until it is finished. A resumed run drops them and walks the
//! repository again. It keeps only the figures of what was copied, because that is not copied again.

use std::collections::BTreeMap;

use flotilla_base::Timestamp;
use flotilla_registry::document::{MigrationRun, RunCounts, RunMode, RunNote, RunNoteKind};
use flotilla_state::MAX_RUN_NOTES;

const MAX_SUBJECT_BYTES: usize = 400;
const MAX_REASON_BYTES: usize = 700;

pub(super) struct Journal {
    run: MigrationRun,
    unfinished: BTreeMap<String, Tally>,
    /// The last of the notes that `run.notes` counts. They are not saved yet.
    unsaved: Vec<RunNote>,
}

#[derive(Default)]
struct Tally {
    counts: RunCounts,
    notes: Vec<RunNote>,
}

impl Journal {
    pub(super) fn resume(mut run: MigrationRun, mode: RunMode) -> Self {
        let RunCounts { copied_images, copied_blobs, copied_bytes, copied_settings, .. } = run.unfinished_counts;
        match mode {
            RunMode::Copy => {
                let copied =
                    RunCounts { copied_images, copied_blobs, copied_bytes, copied_settings, ..RunCounts::default() };
                run.counts += copied;
            }
            // Only the former leader knew which blobs it had counted.
            RunMode::DryRun => run = MigrationRun { number: run.number, ..run.next(run.started_at, false) },
            RunMode::Compare => {}
        }
        let unfinished = run.unfinished.iter().map(|name| (name.clone(), Tally::default())).collect();
        Self { run, unfinished, unsaved: Vec::new() }
    }

    /// Removes the finished repositories from the sorted `names`, and records the number of all.
    pub(super) fn skip_finished(&mut self, names: &mut Vec<String>) {
        names.retain(|name| !self.run.has_finished(name));
        self.unfinished.retain(|name, _| names.binary_search(name).is_ok());
        self.run.counts.repositories = self.run.counts.finished_repositories + names.len() as u64;
    }

    /// Begins a repository. Repositories must be begun in name order.
    pub(super) fn begin(&mut self, repository: &str) {
        self.run.begun_through = self.run.begun_through.take().max(Some(repository.to_owned()));
        self.unfinished.entry(repository.to_owned()).or_default();
    }

    pub(super) fn finish(&mut self, repository: &str) {
        if let Some(tally) = self.unfinished.remove(repository) {
            self.settle(tally);
            self.run.counts.finished_repositories += 1;
        }
    }

    /// Returns the counts of an unfinished repository, or with `None` those of the run itself.
    pub(super) fn counts(&mut self, repository: Option<&str>) -> &mut RunCounts {
        match repository.and_then(|name| self.unfinished.get_mut(name)) {
            Some(tally) => &mut tally.counts,
            None => &mut self.run.counts,
        }
    }

    /// Counts a note, and keeps it unless the run has too many.
    pub(super) fn note(&mut self, repository: Option<&str>, note: RunNote) {
        let counts = self.counts(repository);
        match note.kind {
            RunNoteKind::Failure => counts.failures += 1,
            RunNoteKind::Difference => counts.differences += 1,
            RunNoteKind::NotBrought => counts.not_brought += 1,
        }
        let held: usize = self.unfinished.values().map(|tally| tally.notes.len()).sum();
        if self.run.notes as usize + held >= MAX_RUN_NOTES as usize {
            return;
        }
        let (subject, reason) = (plain(&note.subject, MAX_SUBJECT_BYTES), plain(&note.reason, MAX_REASON_BYTES));
        let note = RunNote { subject, reason, ..note };
        match repository.and_then(|name| self.unfinished.get_mut(name)) {
            Some(tally) => tally.notes.push(note),
            None => self.settle(Tally { notes: vec![note], ..Tally::default() }),
        }
    }

    /// Ends the run. With a `failure`, it may still have unfinished repositories.
    pub(super) fn end(&mut self, now: Timestamp, failure: Option<String>) {
        std::mem::take(&mut self.unfinished).into_values().for_each(|tally| self.settle(tally));
        self.run.ended_at = Some(now);
        self.run.reason = failure.map(|reason| plain(&reason, MAX_REASON_BYTES));
        if self.run.is_complete() {
            self.run.completed_at = Some(now);
        }
    }

    /// Returns the run as it must be saved, with the notes that the caller must save with it.
    pub(super) fn take(&mut self, waiting: Option<String>) -> (MigrationRun, Vec<RunNote>) {
        let mut run = self.run.clone();
        run.unfinished = self.unfinished.keys().cloned().collect();
        run.unfinished_counts = RunCounts::default();
        self.unfinished.values().for_each(|tally| run.unfinished_counts += tally.counts);
        if run.ended_at.is_none() {
            run.reason = waiting.map(|reason| plain(&reason, MAX_REASON_BYTES));
        }
        (run, std::mem::take(&mut self.unsaved))
    }

    fn settle(&mut self, tally: Tally) {
        self.run.counts += tally.counts;
        self.run.notes += tally.notes.len() as u32;
        self.unsaved.extend(tally.notes);
    }
}

/// Cuts a text that may come from the source, and replaces its control characters.
fn plain(text: &str, max_bytes: usize) -> String {
    text[..text.floor_char_boundary(max_bytes)].replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(subject: &str) -> RunNote {
        RunNote { kind: RunNoteKind::Failure, repository: None, subject: subject.into(), reason: "r".into() }
    }

    fn names(journal: &mut Journal) -> Vec<String> {
        let mut names = ["a", "b", "c", "d"].map(str::to_owned).to_vec();
        journal.skip_finished(&mut names);
        names
    }

    /// Walks a repository with two images, of which one fails. The other is copied unless it is here already.
    fn walk(journal: &mut Journal, name: &str, copies: u64) {
        journal.begin(name);
        *journal.counts(Some(name)) += RunCounts { images: 2, copied_images: copies, ..RunCounts::default() };
        journal.note(Some(name), failure(name));
    }

    /// Returns the saved form of a run in which `b` is finished, and `a` and `c` are not.
    fn interrupted() -> MigrationRun {
        let mut journal = Journal::resume(MigrationRun { number: 3, ..MigrationRun::default() }, RunMode::Copy);
        names(&mut journal).iter().take(3).for_each(|name| walk(&mut journal, name, 1));
        journal.finish("b");
        let (run, notes) = journal.take(None);
        assert_eq!((notes, run.counts.images, run.unfinished_counts.images), (vec![failure("b")], 2, 4));
        run
    }

    #[test]
    fn a_resumed_run_counts_and_notes_everything_once() {
        // A leader that stops before it has begun anything must not lose the unfinished repositories.
        let again = Journal::resume(interrupted(), RunMode::Copy).take(None).0;
        let mut journal = Journal::resume(again, RunMode::Copy);
        assert_eq!(names(&mut journal), ["a", "c", "d"]);
        for (name, copies) in [("a", 0), ("c", 0), ("d", 1)] {
            walk(&mut journal, name, copies);
            journal.finish(name);
        }
        journal.end(Timestamp(9), None);
        let (run, notes) = journal.take(None);
        let RunCounts { repositories, finished_repositories, images, copied_images, failures, .. } = run.counts;
        assert_eq!([repositories, finished_repositories, images, copied_images, failures], [4, 4, 8, 4, 4]);
        assert_eq!((run.notes, notes), (4, ["a", "c", "d"].map(failure).to_vec()));
        assert_eq!(run.completed_at, None, "a run with failures is not complete");
    }

    #[test]
    fn a_dry_run_begins_again() {
        let mut journal = Journal::resume(interrupted(), RunMode::DryRun);
        assert_eq!(names(&mut journal).len(), 4);
        let run = journal.take(None).0;
        assert_eq!((run.number, run.notes, run.counts.copied_images), (3, 0, 0));
    }

    #[test]
    fn notes_are_bounded_and_plain_and_their_count_is_exact() {
        let mut journal = Journal::resume(MigrationRun::default(), RunMode::Copy);
        journal.begin("a");
        journal.note(Some("a"), failure(&format!("\x1b[0m{}", "ä".repeat(1000))));
        (0..MAX_RUN_NOTES + 5).for_each(|_| journal.note(None, failure("s")));
        journal.end(Timestamp(9), Some("stopped".into()));
        let (run, notes) = journal.take(Some("waiting".into()));
        assert_eq!((run.counts.failures, run.notes, notes.len()), (10_006, 10_000, 10_000));
        assert_eq!(notes[9_999].subject, format!(" [0m{}", "ä".repeat(198)));
        assert_eq!(run.reason.as_deref(), Some("stopped"));
    }
}
