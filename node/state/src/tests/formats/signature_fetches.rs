//! Samples of the record and the operation about the signatures of cached images.

use flotilla_base::{NodeId, Timestamp};

use super::Fixtures;
use crate::{FetchedSignatures, KeepSignatures, Op, tests::support::*};

pub(super) fn keep_signatures() -> Op {
    let (repository, home, blobs) = (name("a"), "r".into(), vec![(blob(2), vec![NodeId(3)])]);
    let keep = KeepSignatures { repository, image: blob(1), is_complete: false, is_partial: true, home, blobs };
    Op::KeepSignatures(Box::new(keep))
}

pub(super) fn signature_fetch_records(fixtures: &mut Fixtures) {
    fixtures.operation(&keep_signatures());
    fixtures.record("signature-fetch", &FetchedSignatures { at: Timestamp(4), is_partial: true });
}
