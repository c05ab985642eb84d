//! Samples of the records and operations about images in use.

use std::time::Duration;

use super::Fixtures;
use crate::{ImageMark, MarkChange, MarkChanges, Op, Reporter, Workload, tests::support::*};

pub(super) fn mark_ops() -> Vec<Op> {
    let workload = Workload { namespace: "n".into(), kind: "k".into(), name: "w".into(), is_running: true };
    let mark = ImageMark { workloads: vec![workload], more_workloads: 2, ended_at: Some(START) };
    let changes = [MarkChange::Put(mark), MarkChange::End, MarkChange::Release].map(|it| (name("a"), blob(1), it));
    let report = MarkChanges { cluster: "c".into(), by: "b".into(), completes: true, changes: changes.into() };
    vec![
        Op::ChangeMarks(Box::new(report)),
        Op::ForgetReporter { cluster: "c".into() },
        Op::ExpireImages { repository: name("a"), images: vec![blob(1)] },
    ]
}

pub(super) fn mark_records(fixtures: &mut Fixtures) {
    let reporter = Reporter {
        cluster: "c".into(),
        by: "b".into(),
        reported_at: START,
        complete_at: START,
        silence: Duration::from_secs(300),
        silence_counted_at: START,
        marks: 1,
        revision: 2,
    };
    fixtures.record("reporter", &reporter);
    mark_ops().iter().for_each(|op| fixtures.operation(op));
}
