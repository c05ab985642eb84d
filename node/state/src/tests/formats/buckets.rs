//! Samples of the records and operations that level 13 added.

use std::time::Duration;

use flotilla_base::{ClusterId, Epoch, NodeId};
use flotilla_registry::document::{
    BackupHistory, BackupSchedule, BackupTurn, BucketUse, Document, FailedBackup, GoodBackup, HttpAuthority,
    NextHttpAuthority,
};

use super::Fixtures;
use crate::{BucketObject, ObjectChange, ObjectId, Op, Placement, tests::support::*};

const ID: ObjectId = ObjectId { cluster: ClusterId(7), epoch: Epoch(2), began_at: START, nonce: 300 };
const OBJECT: BucketObject = BucketObject { id: ID, keys: Some(9), is_damaged: true };

pub(super) fn change_object() -> Op {
    Op::ChangeObject(Box::new(ObjectChange { digest: blob(1), expected: Some(ID), object: Some(OBJECT) }))
}

pub(super) fn bucket_records(fixtures: &mut Fixtures) {
    fixtures.record("placement-bucket", &Placement::Bucket(OBJECT));
    fixtures.record("object-name", &ID.name(&blob(1)));
    let (node, destination, interval) = (NodeId(1), "s3://a/b".to_owned(), Duration::from_secs(300));
    let history = BackupHistory {
        last_good: Some(GoodBackup { taken_at: START, destination: destination.clone() }),
        last_failure: Some(FailedBackup { at: START, reason: "r".into() }),
        schedule: Some(BackupSchedule { destination, interval, since: START, node, next_at: START }),
        turn: Some(BackupTurn { id: 300, node, until: START }),
        lineage: vec![ClusterId(7)],
    };
    let documents: Vec<Document> = vec![
        BucketUse { url: "s3://a".into(), nodes: [node].into(), cutoff: START }.into(),
        history.into(),
        NextHttpAuthority { authority: HttpAuthority { certificate: vec![1], key: access_key().secret } }.into(),
    ];
    fixtures.record("bucket-documents", &documents);
    for document in documents {
        assert_eq!(Op::PutDocument { expect_revision: 0, document: Box::new(document) }.properties().level, 13);
    }
    fixtures.operation(&change_object());
}
