//! Samples of the records and operations that level 9 added.

use flotilla_registry::{
    document::Document,
    kms::{KeyAlias, KeyId, KeyManager, KeyState, KmsKey, PrivateKeys, Rotation},
    repository::RepositorySettings,
    template::{Scenario, Template},
};

use super::Fixtures;
use crate::{HOUR_MS, KeyShare, Op, PullCounts, tests::support::*};

pub(super) fn count_pulls() -> Op {
    Op::CountPulls(vec![(name("a"), 490_000, 300)])
}

pub(super) fn key_records(fixtures: &mut Fixtures) {
    let private_keys = PrivateKeys::External { arn: "a".into(), ciphertext: vec![1, 2] };
    let customer = KmsKey {
        state: KeyState::PendingDeletion { at: START },
        description: "d".into(),
        policy: "{}".into(),
        tags: [("k".into(), "v".into())].into(),
        rotation: Some(Rotation { period_days: 300, next_at: START }),
        ..key(1, KeyManager::Customer)
    };
    let documents: Vec<Document> = vec![
        key(0, KeyManager::Cluster).into(),
        customer.into(),
        KmsKey { state: KeyState::Disabled, ..key(2, KeyManager::Registry) }.into(),
        KmsKey { private_keys, ..key(u128::MAX, KeyManager::External) }.into(),
        KeyAlias { name: "alias/a".into(), key: KeyId(1) }.into(),
    ];
    fixtures.record("key-documents", &documents);
    fixtures.record("key-shares", &vec![KeyShare { key: KeyId(1), links: 2, references: 300 }]);
    fixtures.record("scan-keys", &vec![None, Some(KeyId(1))]);
    let hour = START.0 / HOUR_MS;
    fixtures.record("pull-counts", &PullCounts::default().with(hour - 2, 300, START).with(hour, 1, START));
    let settings = RepositorySettings { encryption: encryption(1), ..RepositorySettings::default() };
    let by_hand = Template { applied_for: vec![Scenario::CreateRepository], ..template("a", Default::default()) };
    let ops = [
        Op::CreateRepository { name: name("a"), settings: Box::new(settings.clone()) },
        Op::CreateTemplate(Box::new(template("a", settings))),
        Op::CreateTemplate(Box::new(by_hand)),
        count_pulls(),
    ];
    ops.iter().for_each(|op| fixtures.operation(op));
    let puts = documents.into_iter().map(|document| Op::PutDocument { expect_revision: 0, document: document.into() });
    for op in puts.chain(ops) {
        assert_eq!(op.properties().level, 9, "{op:?}");
    }
}
