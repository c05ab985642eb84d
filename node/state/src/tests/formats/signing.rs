//! Samples of the records and operations of managed signing.

use bytes::Bytes;

use super::{Fixtures, receive_image};
use crate::{
    FinishSigning, Op, SigningCounts, SigningFailure, SigningPermission, SigningRecord, SigningRequest, SigningState,
    tests::support::*,
};

pub(super) fn signing_ops() -> Vec<Op> {
    let Op::ReceiveImage { push, .. } = receive_image() else { panic!("the sample is another operation") };
    let permission = SigningPermission { profile: "p".into(), version: "v".into(), is_allowed: true };
    let finish = FinishSigning {
        repository: name("a"),
        incarnation: 1,
        digest: blob(1),
        profile: "p".into(),
        version: "v".into(),
        result: Ok(vec![(blob(2), Bytes::from_static(b"{}"))]),
    };
    vec![
        Op::PushImageToSign { push, request: SigningRequest::Judged(vec![permission]) },
        Op::FinishSigning(Box::new(finish)),
    ]
}

pub(super) fn renew_signatures() -> Op {
    let Op::ReceiveImage { push, .. } = receive_image() else { panic!("the sample is another operation") };
    Op::PushImageToSign {
        push,
        request: SigningRequest::Renewing { permissions: Vec::new(), unreadable: vec![blob(2)] },
    }
}

pub(super) fn replace_signatures() -> Op {
    let (profile, version, result) = ("p".into(), "v".into(), Ok(Vec::new()));
    let finish = FinishSigning { repository: name("a"), incarnation: 1, digest: blob(1), profile, version, result };
    Op::ReplaceSignatures { finish: Box::new(finish), unreadable: vec![blob(2)] }
}

pub(super) fn signing_records(fixtures: &mut Fixtures) {
    signing_ops().iter().for_each(|op| fixtures.operation(op));
    let record = SigningRecord {
        profile_arn: "a".into(),
        profile: "p".into(),
        version: "v".into(),
        state: SigningState::Complete,
        signatures: vec![blob(1)],
        superseded: vec![blob(2)],
    };
    fixtures.record("signings", &vec![record]);
    let failures = [
        SigningFailure::Denied { principal: "m".into() },
        SigningFailure::NoProfile,
        SigningFailure::Canceled,
        SigningFailure::Revoked,
        SigningFailure::Expired,
        SigningFailure::BadKey,
        SigningFailure::ImageQuota,
        SigningFailure::ByteLimit,
        SigningFailure::ImageDeleted,
    ];
    fixtures.record("signing-failures", &failures.map(SigningState::Failed));
    fixtures.record("signing-counts", &SigningCounts { waiting: 1, signed: 2, failed: 3 });
}
