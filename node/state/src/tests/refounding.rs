//! Tests founding a new cluster from a backup: all user data is kept, and everything about the former nodes is dropped.

use flotilla_base::{
    ClusterId, LogIndex, NodeId,
    store::{Batch, Store},
};
use flotilla_registry::{
    Encrypted,
    access::AccessKey,
    document::{Document, DocumentId, Family, HttpAuthority},
    kms::{KeyManager, KeyState, KmsKey},
    secret::Secret,
};

use super::{keys::put_new, recount};
use crate::{BackupRow, BlobRecord, Op, Placement, Refounding, format::*, tests::support::*};

const SECRET: &str = "ecr-pullthroughcache/hub";

/// Returns a state with two nodes, a pushed image that waits for replication, a cached image, a secret and a robot.
fn cluster() -> World {
    let mut world = World::with_join_token();
    world.activate(2);
    world.ok(Op::PutSecret { expect_revision: 0, secret: Box::new(secret(SECRET)) });
    let key = AccessKey { id: "FLOTILLA0002".into(), ..access_key() };
    world.ok(Op::CreateRobot { robot: Box::new(robot("ci")), key: Box::new(key) });
    let authority = HttpAuthority { certificate: vec![1], key: Encrypted { key_id: 1, bytes: vec![2] } };
    world.ok(Op::PutDocument { expect_revision: 0, document: Box::new(authority.into()) });
    world.ok(Op::CreateRepository { name: name("own/app"), settings: Box::default() });
    let app = image(&[1, 2], None);
    for byte in 0..3 {
        let push = world.push_blob("own/app", blob(byte), 100);
        world.ok(Op::PushBlob(Box::new(push)));
    }
    world.ok(replicate(0, "own/", &["far"]));
    let push = world.push_image("own/app", Some("v1"), &app);
    world.ok(Op::PushImage(Box::new(push)));
    world.ok(Op::PlaceBlobs(vec![blob(1)]));
    world.pull("hub/a", Some("latest"), &image(&[3], None));
    recount::check(&world.replica);
    world
}

fn refounding(root_key: Option<AccessKey>) -> Refounding {
    let mut node = node(9);
    node.region = "eu-west-1".into();
    let new_keys = root_key.as_ref().map(|_| Vec::new());
    Refounding {
        cluster: ClusterId(8),
        node,
        root_key,
        new_keys,
        locked_objects: [].into(),
        bucket: None,
        missing_objects: [].into(),
        taken_at: Default::default(),
    }
}

/// Copies the state table by table and applies the refounding, as the `consensus` crate does.
fn refounded(from: &Replica, refounding: &Refounding) -> Replica {
    let to = Replica { applied: from.applied, ..Replica::default() };
    for table in TABLES {
        let mut batch = Batch::default();
        for (key, row) in from.rows(table) {
            if let Some(row) = refounding.row(table, &key, row).unwrap() {
                batch.put(table, key, row);
            }
        }
        to.store.write(batch).unwrap();
    }
    refounding.finish(&to.store, LogIndex(from.applied), b"record").unwrap();
    to
}

#[test]
fn a_restore_deletes_no_key_and_without_the_keyring_renews_the_built_in_ones() {
    let mut world = cluster();
    let doomed = KmsKey { state: KeyState::PendingDeletion { at: START }, ..key(1, KeyManager::Customer) };
    for key in [key(0, KeyManager::Cluster), doomed, key(2, KeyManager::External)] {
        world.ok(put_new(key));
    }
    let keys = |refounding: Refounding| -> Vec<Document> {
        let all = refounded(&world.replica, &refounding).tables().all_documents(Family::KmsKey).unwrap();
        all.into_iter().map(|record| record.document).collect()
    };
    let disabled = KmsKey { state: KeyState::Disabled, ..key(1, KeyManager::Customer) };
    assert_eq!(keys(refounding(None))[1], disabled.clone().into());
    let mut new = key(1, KeyManager::Customer);
    new.versions[0].public_key = [2; 32];
    let renewed = KmsKey { versions: new.versions.clone(), ..disabled };
    let keyless = Refounding { new_keys: Some(vec![new]), ..refounding(Some(access_key())) };
    assert_eq!(keys(keyless)[1..], [renewed.into(), key(2, KeyManager::External).into()]);
}

#[test]
fn a_restore_keeps_the_traffic_and_drops_the_used_tokens() {
    let mut world = cluster();
    world.ok(Op::UseToken { id: 1, expires_at: world.now, owner: "a".into() });
    world.ok(Op::CountTraffic(vec![(u64::MAX, crate::Traffic { pulls: 1, ..Default::default() })]));
    let restored = refounded(&world.replica, &refounding(None));
    assert_eq!([USED_TOKENS, USED_TOKEN_COUNTS, TRAFFIC].map(|table| restored.rows(table).len()), [0, 0, 1]);
}

#[test]
fn everything_but_the_nodes_is_restored_with_correct_counts() {
    let before = cluster().replica;
    let after = refounded(&before, &refounding(None));
    recount::check(&after);
    let changed = [
        BOOKKEEPING,
        META,
        SETTINGS,
        BLOBS,
        NODES,
        MEMBERS,
        RINGS,
        VOTERS,
        AUTHORITIES,
        JOIN_TOKENS,
        JOIN_REQUESTS,
        PROCESSES,
        REPLIES,
        REPLICATIONS,
        REPLICATION_QUEUE,
    ];
    for table in TABLES.into_iter().filter(|table| !changed.contains(table)) {
        assert_eq!(after.rows(table), before.rows(table), "{table:?}");
    }

    let (old, new) = (before.tables(), after.tables());
    let (was, is) = (old.meta().unwrap(), new.meta().unwrap());
    assert_eq!((is.cluster, is.time, is.last_tag_version), (Some(ClusterId(8)), was.time, was.last_tag_version));
    assert_eq!(new.settings().unwrap().home_region, "eu-west-1");
    assert_eq!(new.settings().unwrap().account_id, old.settings().unwrap().account_id);
    assert_eq!(new.nodes().unwrap(), [refounding(None).node]);
    assert!(new.authorities().unwrap().is_empty() && new.join_tokens().unwrap().is_empty());
    assert_eq!(&new.consensus_record().unwrap().unwrap()[..], b"record");
    assert_eq!((old.waiting_regions().unwrap().len(), new.waiting_regions().unwrap().len()), (1, 0));
}

#[test]
fn durable_blobs_are_assigned_to_the_new_node_and_its_region() {
    let before = cluster().replica;
    let after = refounded(&before, &refounding(None));
    let record = |replica: &Replica, byte| replica.tables().blob(&blob(byte)).unwrap().unwrap();
    assert_eq!(record(&before, 2).placement, Placement::Copies(vec![NodeId(1)]));
    let homes = vec!["eu-west-1".to_owned()];
    let moved =
        BlobRecord { homes: homes.clone(), placement: Placement::Copies(vec![NodeId(9)]), ..record(&before, 2) };
    assert_eq!(record(&after, 2), moved);
    assert_eq!(record(&after, 1), BlobRecord { homes, ..record(&before, 1) }, "a placed blob must stay placed");
    assert_eq!(record(&after, 3), record(&before, 3), "the record of a cached blob must not change");
}

#[test]
fn values_encrypted_with_lost_keys_are_dropped() {
    let secret_of = Encrypted { key_id: 1, bytes: vec![9] };
    let root = AccessKey { id: "FLOTILLA0009".into(), secret: secret_of, ..access_key() };
    let before = cluster().replica;
    let after = refounded(&before, &refounding(Some(root.clone())));
    recount::check(&after);
    let tables = after.tables();
    assert_eq!(tables.access_keys(None, 10).unwrap(), [root]);
    assert_eq!(tables.robots(None, 10).unwrap(), before.tables().robots(None, 10).unwrap());
    let stored = before.tables().secret(SECRET).unwrap().unwrap();
    assert_eq!(tables.secret(SECRET).unwrap(), Some(Secret { versions: vec![], ..stored }));
    let authority = DocumentId::of::<HttpAuthority>("");
    assert!(before.tables().document(&authority).unwrap().is_some());
    assert_eq!(tables.document(&authority).unwrap(), None, "an authority whose private key is lost must be dropped");
}

#[test]
fn a_backup_reads_rows_without_a_store() {
    let replica = cluster().replica;
    let app = image(&[1, 2], None);
    let read = |table| {
        let rows = replica.rows(table).into_iter();
        rows.map(|(key, row)| BackupRow::read(table, &key, &row).unwrap()).collect::<Vec<_>>()
    };
    assert!(read(META).contains(&BackupRow::Meta(replica.tables().meta().unwrap())));
    assert_eq!(read(SETTINGS), [BackupRow::Settings(replica.tables().settings().unwrap())]);
    assert_eq!(read(IMAGES).len(), 2);
    assert!(read(MANIFEST_BYTES).contains(&BackupRow::Manifest(app.digest, app.bytes)));
    let record = replica.tables().blob(&blob(2)).unwrap().unwrap();
    assert!(read(BLOBS).contains(&BackupRow::Blob(blob(2), record)));
    assert!(read(LINKS).contains(&BackupRow::Link(name("own/app"), blob(2))));
    assert_eq!(read(TAGS), [BackupRow::Other, BackupRow::Other]);
}
