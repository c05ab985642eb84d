//! Compares a report with the stored marks, so that only the differences go through the log.

use std::{collections::BTreeMap, time::Duration};

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name};
use flotilla_state::{ImageMark, MAX_MARKS, MarkChange};

/// How long an image stays marked after its last use. That covers a rollback, and a workload that is recreated.
const HOLD: Duration = Duration::from_hours(7 * 24);
/// The size at which a batch ends. With one more change of the largest size it still fits into a log entry.
const BATCH_BYTES: usize = 20 << 10;

pub(super) type Marks = BTreeMap<(Name, Digest), ImageMark>;
type Change = (Name, Digest, MarkChange);

/// Returns the changes from `stored` to `reported`, in the order in which they must be applied. The changes of a report
/// that is not complete only add marks, or revive ended ones.
pub(super) fn between(mut stored: Marks, reported: Marks, is_complete: bool, now: Timestamp) -> Vec<Change> {
    let (mut total, mut puts) = (stored.len(), Vec::new());
    for (image, mark) in reported {
        let before = stored.remove(&image);
        total += usize::from(before.is_none());
        if before.is_none_or(|before| before.ended_at.is_some() || is_complete && before != mark) {
            puts.push((image.0, image.1, MarkChange::Put(mark)));
        }
    }
    if !is_complete {
        return puts;
    }
    let mut absent: Vec<_> = stored.into_iter().map(|(image, mark)| (mark.ended_at, image)).collect();
    absent.sort_unstable();
    let (mut releases, mut ends) = (Vec::new(), Vec::new());
    for (ended_at, (repository, digest)) in absent {
        match ended_at {
            None => ends.push((repository, digest, MarkChange::End)),
            // At the limit, the marks that ended first make room for the images that run.
            Some(at) if now.since(at) >= HOLD || total - releases.len() > MAX_MARKS => {
                releases.push((repository, digest, MarkChange::Release));
            }
            Some(_) => {}
        }
    }
    [releases, puts, ends].concat()
}

/// Splits changes into batches that each fit into a log entry. There is always at least one batch.
pub(super) fn batches(changes: Vec<Change>) -> Vec<Vec<Change>> {
    let (mut batches, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0);
    for change in changes {
        if bytes > BATCH_BYTES {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
        // The constants cover the digest, the numbers and the lengths of the texts.
        bytes += change.0.as_str().len() + 80;
        if let MarkChange::Put(mark) = &change.2 {
            bytes +=
                mark.workloads.iter().map(|it| it.namespace.len() + it.kind.len() + it.name.len() + 10).sum::<usize>();
        }
        batch.push(change);
    }
    batches.push(batch);
    batches
}

#[cfg(test)]
mod tests {
    use flotilla_aws::flotilla::{MAX_NAMED_WORKLOADS, MAX_WORKLOAD_CHARS};
    use flotilla_base::codec;
    use flotilla_state::{COMMAND_LIMIT, Workload};

    use super::*;

    const DAY_MS: u64 = 24 * 3_600_000;

    fn image(number: u32) -> (Name, Digest) {
        let bytes = number.to_be_bytes();
        ("app".parse().unwrap(), Digest::Sha256(std::array::from_fn(|at| bytes[at % 4])))
    }

    fn mark(more_workloads: u32, ended_day: Option<u64>) -> ImageMark {
        ImageMark { workloads: Vec::new(), more_workloads, ended_at: ended_day.map(|day| Timestamp(day * DAY_MS)) }
    }

    fn change(number: u32, change: MarkChange) -> Change {
        (image(number).0, image(number).1, change)
    }

    #[test]
    fn only_differences_are_written_and_a_partial_report_releases_nothing() {
        let marks = |marks: Vec<ImageMark>| -> Marks { (0..).map(image).zip(marks).collect() };
        let stored = marks(vec![
            mark(0, None),
            mark(1, None),
            mark(0, Some(1)),
            mark(0, None),
            mark(0, Some(3)),
            mark(0, Some(4)),
        ]);
        let mut reported = marks(vec![mark(0, None); 3]);
        reported.insert(image(9), mark(0, None));
        let of = |is_complete| between(stored.clone(), reported.clone(), is_complete, Timestamp(10 * DAY_MS));
        let put = |number| change(number, MarkChange::Put(mark(0, None)));
        assert_eq!(of(true), [change(4, MarkChange::Release), put(1), put(2), put(9), change(3, MarkChange::End)]);
        assert_eq!(of(false), [put(2), put(9)]);
        assert_eq!(between(reported.clone(), reported, true, Timestamp(400 * DAY_MS)), []);
    }

    #[test]
    fn at_the_limit_the_oldest_ended_mark_makes_room() {
        let ended = |number| (image(number), mark(0, Some(if number == 7 { 1 } else { 2 })));
        let stored = (0..MAX_MARKS as u32).map(ended).collect();
        let changes = between(stored, [(image(u32::MAX), mark(0, None))].into(), true, Timestamp(3 * DAY_MS));
        assert_eq!(changes, [change(7, MarkChange::Release), change(u32::MAX, MarkChange::Put(mark(0, None)))]);
    }

    #[test]
    fn every_batch_fits_into_a_log_entry() {
        let text = "x".repeat(MAX_WORKLOAD_CHARS);
        let workload = Workload { namespace: text.clone(), kind: text.clone(), name: text, is_running: true };
        let of_size =
            |size| change(0, MarkChange::Put(ImageMark { workloads: vec![workload.clone(); size], ..mark(0, None) }));
        let changes: Vec<Change> =
            (0..MAX_NAMED_WORKLOADS).flat_map(|size| [size, MAX_NAMED_WORKLOADS]).map(of_size).collect();
        let batches = batches(changes.clone());
        assert_eq!(batches.concat(), changes);
        assert!(batches.iter().all(|batch| codec::encode(1, batch).unwrap().len() as u64 + 4_096 < COMMAND_LIMIT.0));
    }
}
