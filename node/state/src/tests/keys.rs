//! Tests which keys protect a blob, the deletion of keys, and the counting of pulls.

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, Timestamp};
use flotilla_registry::{
    Refusal, Settings,
    document::{Document, Family},
    image::ImageId,
    kms::{KeyAlias, KeyId, KeyManager, KeyState, KmsKey},
    repository::RepositorySettings,
};

use super::{
    recount,
    scans::{finish, result},
};
use crate::{HOUR_MS, MAX_PULL_COUNTS, Op, Protection, ScannerRecord, View, tests::support::*};

/// Returns a state with the cluster's key, and with keys 1 and 2 for the repositories below `hub/k1` and `hub/k2`.
fn world() -> World {
    let mut world = World::new();
    world.ok(put_new(key(0, KeyManager::Cluster)));
    for id in [1, 2] {
        world.ok(put_new(key(id, KeyManager::Customer)));
        let settings = RepositorySettings { encryption: encryption(id), scan_on_push: true, ..Default::default() };
        world.ok(Op::CreateTemplate(Box::new(template(&format!("hub/k{id}"), settings))));
    }
    world
}

pub(super) fn put_new(document: impl Into<Document>) -> Op {
    Op::PutDocument { expect_revision: 0, document: Box::new(document.into()) }
}

fn aes256(value: &str) -> Op {
    Op::PutAccountSetting { name: Settings::AES256.into(), value: value.into() }
}

fn run(world: &mut World, op: Op) {
    world.ok(op);
    recount::check(&world.replica);
}

fn link(world: &mut World, repository: &str, byte: u8) {
    run(world, Op::LinkBlob(world.link(repository, blob(byte), 1)));
}

fn delete(world: &mut World, repository: &str) {
    run(world, Op::DeleteRepository { name: name(repository), force: true });
}

/// Returns the ids of the keys that protect a blob, or `None` if it is erased.
fn keys(world: &World, byte: u8) -> Option<Vec<u128>> {
    match view(world).protection(&blob(byte)).unwrap() {
        Protection::Plain => Some(Vec::new()),
        Protection::Keys(keys) => Some(keys.iter().map(|key| key.id.0).collect()),
        Protection::Erased => None,
    }
}

fn view(world: &World) -> View {
    View::load(Arc::new(world.replica.store.clone())).unwrap()
}

fn set_state(world: &mut World, id: u128, state: KeyState) {
    let expect_revision = view(world).documents.all::<KmsKey>().find(|(_, key)| key.id.0 == id).unwrap().0.revision;
    let document = Box::new(KmsKey { state, ..key(id, KeyManager::Customer) }.into());
    world.ok(Op::PutDocument { expect_revision, document });
}

#[test]
fn a_blob_has_the_keys_of_all_its_repositories_and_is_plain_if_one_has_none() {
    let mut world = world();
    assert_eq!(keys(&world, 1), Some(vec![0]), "the repository of an unknown blob may be encrypted");
    link(&mut world, "hub/k1/a", 1);
    link(&mut world, "hub/k2/a", 1);
    assert_eq!(keys(&world, 1), Some(vec![1, 2]));
    set_state(&mut world, 1, KeyState::Disabled);
    assert_eq!(keys(&world, 1), Some(vec![2, 1]));
    link(&mut world, "hub/plain", 1);
    assert_eq!(keys(&world, 1), Some(vec![]));
    run(&mut world, aes256("ENABLED"));
    assert_eq!(keys(&world, 1), Some(vec![0, 2, 1]));
    delete(&mut world, "hub/plain");
    delete(&mut world, "hub/k1/a");
    assert_eq!(keys(&world, 1), Some(vec![2]));
}

fn delete_image(world: &mut World, repository: &str, image: &Image) {
    let images = vec![ImageId { digest: Some(image.digest), tag: None }];
    run(world, Op::DeleteImages { repository: name(repository), images });
}

/// Asks for the removal of the repository's links to the blobs 1 and 2, with a grace period of a minute.
fn unlink(world: &mut World, repository: &str) {
    let links = vec![(name(repository), blob(1)), (name(repository), blob(2))];
    run(world, Op::UnlinkBlobs { links, older_than: Duration::from_secs(60) });
}

#[test]
fn a_layer_loses_the_protection_of_the_repository_that_its_image_has_left() {
    for (old, before) in [("hub/plain", vec![]), ("hub/k2/a", vec![1, 2])] {
        let (mut world, moved, staying) = (world(), image(&[1, 2], None), image(&[2], None));
        for repository in [old, "hub/k1/a"] {
            world.pull(repository, Some("v1"), &moved);
            [1, 2].into_iter().for_each(|byte| link(&mut world, repository, byte));
        }
        world.pull(old, Some("v2"), &staying);
        world.now = Timestamp(START.0 + 5 * MINUTE);
        delete_image(&mut world, old, &moved);
        unlink(&mut world, old);
        assert_eq!(keys(&world, 1), Some(before.clone()), "a running push may need the layer");
        world.now = Timestamp(START.0 + 6 * MINUTE);
        unlink(&mut world, old);
        assert_eq!([1, 2].map(|byte| keys(&world, byte)), [Some(vec![1]), Some(before)]);
    }
}

#[test]
fn a_foreign_layer_stays_in_the_plain_repository_while_its_image_does() {
    let (mut world, plain) = (world(), image(&[1], None));
    let text = String::from_utf8(plain.bytes.to_vec()).unwrap();
    let foreign = Image::of(text.replace(r#""size":100"#, r#""size":100,"urls":["https://layers.example/1"]"#));
    assert_eq!(foreign.manifest().foreign_layers.len(), 1);
    for repository in ["hub/plain", "hub/k1/a"] {
        world.pull(repository, Some("v1"), &foreign);
        link(&mut world, repository, 1);
    }
    world.now = Timestamp(START.0 + 5 * MINUTE);
    unlink(&mut world, "hub/plain");
    assert_eq!(keys(&world, 1), Some(vec![]));
    delete_image(&mut world, "hub/plain", &foreign);
    world.now = Timestamp(START.0 + 6 * MINUTE);
    unlink(&mut world, "hub/plain");
    assert_eq!(keys(&world, 1), Some(vec![1]));
}

#[test]
fn a_restorable_image_keeps_a_moved_layer_under_the_key_of_the_cluster() {
    let (mut world, app) = (world(), image(&[1], None));
    world.ok(replicate(0, "own/", &["far"]));
    world.ok(Op::CreateRepository { name: name("own/app"), settings: Box::default() });
    for descriptor in &app.manifest().blobs {
        let push = world.push_blob("own/app", descriptor.digest, 1);
        world.ok(Op::PushBlob(Box::new(push)));
    }
    let push = world.push_image("own/app", Some("v1"), &app);
    world.ok(Op::PushImage(Box::new(push)));
    world.pull("hub/k1/a", Some("v1"), &app);
    link(&mut world, "hub/k1/a", 1);
    delete_image(&mut world, "own/app", &app);
    world.now = Timestamp(START.0 + MINUTE);
    unlink(&mut world, "own/app");
    assert_eq!(keys(&world, 1), Some(vec![0, 1]));
    run(&mut world, Op::RestoreImage { repository: name("own/app"), digest: app.digest, tag: None });
    assert_eq!(keys(&world, 1), Some(vec![]));
    delete_image(&mut world, "own/app", &app);
    delete(&mut world, "own/app");
    assert_eq!(keys(&world, 1), Some(vec![1]));
}

#[test]
fn a_manifest_that_only_names_a_blob_does_not_weaken_its_protection() {
    let (mut world, app) = (world(), image(&[1], None));
    world.pull("hub/k1/a", Some("v1"), &app);
    world.pull("hub/plain", Some("v1"), &app);
    assert_eq!(keys(&world, 1), Some(vec![1]));
    link(&mut world, "hub/k1/a", 1);
    world.pull("hub/k2/a", Some("v1"), &app);
    assert_eq!(keys(&world, 1), Some(vec![1]));
}

#[test]
fn scan_results_have_the_keys_of_the_repositories_that_hold_them() {
    let (mut world, app) = (world(), image(&[1], None));
    world.ok(Op::PutScanner { node: NodeId(1), scanner: Some(ScannerRecord::default()) });
    world.pull("hub/k1/a", Some("v1"), &app);
    world.pull("hub/k2/a", Some("v1"), &app);
    run(&mut world, finish(app.digest, 0, Some(result(101)), &["hub/k1/a"]));
    assert_eq!([100, 101].map(|byte| keys(&world, byte)), [Some(vec![1]), Some(vec![1])]);
    run(&mut world, finish(app.digest, 0, Some(result(102)), &["hub/k2/a"]));
    assert_eq!([100, 102].map(|byte| keys(&world, byte)), [Some(vec![1, 2]), Some(vec![1, 2])]);
    let images = vec![ImageId { digest: Some(app.digest), tag: None }];
    run(&mut world, Op::DeleteImages { repository: name("hub/k1/a"), images });
    assert_eq!(keys(&world, 102), Some(vec![2]));

    world.pull("hub/plain", Some("v1"), &app);
    run(&mut world, Op::StartScan { repository: name("hub/plain"), digest: app.digest });
    delete(&mut world, "hub/k2/a");
    assert_eq!(keys(&world, 102), Some(vec![2]), "the last repository has not proved that it has the image");
    delete(&mut world, "hub/plain");
}

#[test]
fn a_key_and_its_aliases_are_deleted_when_its_waiting_period_ends() {
    let mut world = world();
    for (repository, byte) in [("hub/k1/a", 1), ("hub/k1/a", 2), ("hub/k2/a", 2)] {
        link(&mut world, repository, byte);
    }
    for id in [1, 2] {
        world.ok(put_new(KeyAlias { name: format!("alias/{id}"), key: KeyId(id) }));
    }
    let at = Timestamp(START.0 + 5 * MINUTE);
    set_state(&mut world, 1, KeyState::PendingDeletion { at });
    world.now = Timestamp(at.0 - 1);
    run(&mut world, Op::Tick);
    assert_eq!(keys(&world, 1), Some(vec![1]));
    world.now = at;
    run(&mut world, Op::Tick);
    assert_eq!([1, 2].map(|byte| keys(&world, byte)), [None, Some(vec![2])]);
    assert_eq!(world.tables().all_documents(Family::KeyAlias).unwrap().len(), 1);
}

#[test]
fn aes256_cannot_be_turned_on_without_the_clusters_key() {
    assert!(matches!(World::new().run(aes256("ENABLED")), Err(Refusal::BadSetting(_))));
}

#[test]
fn pulls_are_summed_by_hour_for_repositories_that_exist() {
    let (mut world, hour) = (World::new(), START.0 / HOUR_MS);
    link(&mut world, "hub/a", 1);
    let count = |repository, hour, pulls| (name(repository), hour, pulls);
    run(&mut world, Op::CountPulls(vec![count("hub/a", hour - 1, 2), count("hub/a", hour, 3), count("b", hour, 1)]));
    run(&mut world, Op::CountPulls(vec![count("hub/a", u64::MAX, 4), count("hub/a", hour - 1, u64::MAX)]));
    let all = world.tables().pull_counts_page(None, 10).unwrap();
    assert_eq!((all.len(), all[0].1.by_hour(START)), (1, [(hour - 1, u64::MAX), (hour, 7)].into()));
    assert!(world.run(Op::CountPulls(vec![count("hub/a", hour, 1); MAX_PULL_COUNTS + 1])).is_err());
    delete(&mut world, "hub/a");
    assert_eq!(world.tables().pull_counts_page(None, 10).unwrap(), []);
}
