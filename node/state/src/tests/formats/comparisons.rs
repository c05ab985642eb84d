//! Samples of the records and the operations of level 20.

use std::collections::BTreeSet;

use flotilla_base::{Epoch, Timestamp};
use flotilla_oci::Reference;
use flotilla_registry::{
    ReplicationFailure,
    replica::{History, ImageTimes},
};

use super::{Fixtures, arrivals::receive_image, remote_deletions::destination};
use crate::{Comparison, ComparisonStep, Comparisons, DeletionCause, DeletionTerms, Op, tests::support::*};

pub(super) fn comparison_ops() -> Vec<Op> {
    let Op::ReceiveImage { push, arrival } = receive_image() else { unreachable!() };
    let [pushed_at, activated_at, pulled_at, tagged_at] = [1, 2, 3, 4].map(|at| Some(Timestamp(at)));
    let history = History {
        times: ImageTimes { pushed_at, activated_at, pulled_at },
        tagged_at,
        image_returns: true,
        tag_returns: false,
    };
    vec![
        Op::ReceiveImageWithHistory { push, arrival, history: Box::new(history) },
        Op::CompareRemote { destination: destination(), step: ComparisonStep::Request },
    ]
}

pub(super) fn comparison_records(fixtures: &mut Fixtures) {
    use crate::Difference::*;
    comparison_ops().iter().for_each(|op| fixtures.operation(op));
    let mut last = Comparison {
        requests: 1,
        epoch: Epoch(2),
        started_at: Timestamp(3),
        ended_at: Timestamp(4),
        images: 5,
        left_out: 6,
        failure: Some("f".into()),
        ..Comparison::default()
    };
    for kind in [Missing, Tag, Unchecked, Unsent, Unreturned, Undeleted, Waiting, Repairing, Surplus] {
        last.note(kind, &name("a"), Some(Reference::Tag(tag("v"))));
    }
    fixtures.record("comparisons", &Comparisons { requests: 7, last: Some(last) });
    fixtures.record(
        "comparison-steps",
        &[
            ComparisonStep::Correct(vec![]),
            ComparisonStep::Forget(vec![]),
            ComparisonStep::Finish(Box::default()),
            ComparisonStep::Deliver(name("a"), vec![(tag("v"), Timestamp(1))]),
        ],
    );
    fixtures.record("deletion-terms", &DeletionTerms { cause: DeletionCause::Expiry, was_unsent: false });
    fixtures.record("unsent-tags", &BTreeSet::from([tag("v")]));
    fixtures.record("final-failures", &[ReplicationFailure::TagDiffers, ReplicationFailure::Missing]);
}
