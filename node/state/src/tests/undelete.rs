//! Tests restoring deleted images. A deleted image disappears at once, but can be restored for a week.

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_oci::{Digest, Tag};
use flotilla_registry::{
    Refusal,
    document::{DocumentId, Replication},
    image::ImageId,
    repository::Mutability,
};

use super::recount;
use crate::{Op, Outcome, Reply, UNDELETE_WINDOW, tests::support::*};

const APP: &str = "own/app";

/// Returns a state whose repository has the blobs 0 to 3 and is covered by a replication rule.
fn world() -> World {
    let mut world = World::new();
    set_replicated_prefix(&mut world, "own/");
    world.ok(Op::CreateRepository { name: name(APP), settings: Box::default() });
    for byte in 0..4 {
        let push = world.push_blob(APP, blob(byte), 100);
        world.ok(Op::PushBlob(Box::new(push)));
    }
    world
}

/// Replaces the replication rule with one for the repositories starting with `prefix`.
fn set_replicated_prefix(world: &mut World, prefix: &str) {
    let stored = world.tables().document(&DocumentId::of::<Replication>("")).unwrap();
    world.ok(replicate(stored.map_or(0, |stored| stored.revision), prefix, &["far"]));
}

fn push(world: &mut World, tag: Option<&str>, image: &Image) {
    let push = world.push_image(APP, tag, image);
    world.ok(Op::PushImage(Box::new(push)));
}

fn delete(world: &mut World, image: &Image) {
    let images = vec![ImageId { digest: Some(image.digest), tag: None }];
    world.ok(Op::DeleteImages { repository: name(APP), images });
    assert!(!has_image(world, image));
    recount::check(&world.replica);
}

fn restore(world: &mut World, image: &Image, tag: Option<&str>) -> Reply {
    let reply = world.run(Op::RestoreImage { repository: name(APP), digest: image.digest, tag: tag.map(self::tag) });
    recount::check(&world.replica);
    reply
}

fn has_image(world: &World, image: &Image) -> bool {
    world.tables().image(&name(APP), &image.digest).unwrap().is_some()
}

fn tags(world: &World, image: &Image) -> Vec<Tag> {
    world.tables().tags_of(&name(APP), &image.digest).unwrap()
}

fn deleted(world: &World) -> Vec<Digest> {
    let images = world.tables().deleted_images(&name(APP), None, 10).unwrap();
    images.into_iter().map(|deleted| deleted.image.digest).collect()
}

fn no_image(image: &Image) -> Reply {
    Err(Refusal::NoImage { repository: name(APP), digest: Some(image.digest), tag: None })
}

/// Advances the state time by `time`, and applies a tick.
pub(super) fn advance_by(world: &mut World, time: Duration) {
    let to = world.tables().meta().unwrap().time.plus(time);
    world.ok(Op::AdvanceTime { to, clocks: vec![(NodeId(1), to)] });
    world.ok(Op::Tick);
    recount::check(&world.replica);
}

#[test]
fn a_deleted_image_is_hidden_and_can_be_restored_unchanged() {
    let mut world = world();
    let app = image(&[1, 2], None);
    let signature = image(&[3], Some(&app));
    for tag in ["v1", "latest"] {
        push(&mut world, Some(tag), &app);
    }
    push(&mut world, None, &signature);
    delete(&mut world, &signature);
    delete(&mut world, &app);
    let tables = world.tables();
    assert_eq!(tables.pushed_images(&name(APP)).unwrap(), 0);
    assert!(tables.referrers(&name(APP), &app.digest, None, 10).unwrap().is_empty());
    assert!(tables.tags(&name(APP), None, 10).unwrap().is_empty());

    // Run the collection steps. They unlink the blobs, but must not condemn them while the image can be restored.
    let links = (0..4).map(|byte| (name(APP), blob(byte))).collect();
    let all: Vec<Digest> = (0..4).map(blob).collect();
    assert_eq!(world.ok(Op::UnlinkBlobs { links, older_than: Duration::ZERO }), Outcome::Blobs(all.clone()));
    advance_by(&mut world, Duration::from_secs(3600));
    assert_eq!(world.ok(Op::Condemn(all)), Outcome::Blobs(vec![]));

    for image in [&app, &signature] {
        assert_eq!(restore(&mut world, image, None), Ok(Outcome::Blobs(vec![image.digest])));
    }
    assert_eq!(tags(&world, &app), [tag("latest"), tag("v1")]);
    assert_eq!(world.tables().manifest_bytes(&app.digest).unwrap(), Some(app.bytes.clone()));
    assert_eq!(world.tables().referrers(&name(APP), &app.digest, None, 10).unwrap().len(), 1);
    assert!(world.tables().link(&name(APP), &blob(1)).unwrap().is_some());
    assert_eq!((deleted(&world), restore(&mut world, &app, None)), (vec![], no_image(&app)));
}

#[test]
fn after_the_window_an_image_is_purged_and_its_blobs_become_unreferenced() {
    let mut world = world();
    let app = image(&[1], None);
    push(&mut world, Some("v1"), &app);
    delete(&mut world, &app);
    let links = vec![(name(APP), blob(1))];
    world.ok(Op::UnlinkBlobs { links, older_than: Duration::ZERO });
    advance_by(&mut world, UNDELETE_WINDOW - Duration::from_secs(1));
    assert_eq!(deleted(&world), [app.digest]);
    advance_by(&mut world, Duration::from_secs(1));
    assert!(deleted(&world).is_empty() && world.tables().manifest(&app.digest).unwrap().is_none());
    let now = world.tables().meta().unwrap().time;
    assert_eq!(world.tables().blob(&blob(1)).unwrap().unwrap().unreferenced_since, Some(now));
    assert_eq!(restore(&mut world, &app, None), no_image(&app));
}

#[test]
fn restoring_an_index_restores_its_children() {
    let mut world = world();
    let (one, other) = (image(&[1], None), image(&[2], None));
    push(&mut world, Some("amd64"), &one);
    push(&mut world, None, &other);
    let list = index(&[&one, &other]);
    push(&mut world, Some("v1"), &list);
    let size = |world: &World| world.tables().image(&name(APP), &list.digest).unwrap().unwrap().size;
    let before = size(&world);
    delete(&mut world, &list);
    delete(&mut world, &one);
    assert_eq!(restore(&mut world, &list, None), Ok(Outcome::Blobs(vec![list.digest, one.digest])));
    assert_eq!((tags(&world, &list), tags(&world, &one)), (vec![tag("v1")], vec![tag("amd64")]));
    assert_eq!(size(&world), before);

    // An index cannot be restored if one of its children was deleted permanently.
    delete(&mut world, &list);
    let expect_revision = world.tables().document(&DocumentId::of::<Replication>("")).unwrap().unwrap().revision;
    world.ok(Op::DeleteDocument { id: DocumentId::of::<Replication>(""), expect_revision });
    delete(&mut world, &other);
    let missing = Refusal::Unlinked { repository: name(APP), digests: vec![other.digest] };
    assert_eq!(restore(&mut world, &list, None), Err(missing));
}

#[test]
fn a_restore_moves_a_reused_tag_only_on_request() {
    let mut world = world();
    let (app, next) = (image(&[1], None), image(&[2], None));
    for tag in ["v1", "latest"] {
        push(&mut world, Some(tag), &app);
    }
    delete(&mut world, &app);
    push(&mut world, Some("latest"), &next);
    restore(&mut world, &app, None).unwrap();
    assert_eq!((tags(&world, &app), tags(&world, &next)), (vec![tag("v1")], vec![tag("latest")]));
    delete(&mut world, &app);
    restore(&mut world, &app, Some("latest")).unwrap();
    assert_eq!(
        (tags(&world, &app), tags(&world, &next)),
        (vec![tag("latest")], vec![]),
        "a restore must move the tag that it names"
    );
    delete(&mut world, &app);
    push(&mut world, Some("latest"), &next);
    world.ok(Op::PutMutability { name: name(APP), mutability: Mutability::Immutable });
    let frozen = Refusal::FrozenTag(name(APP), tag("latest"));
    assert_eq!(restore(&mut world, &app, Some("latest")), Err(frozen));
    restore(&mut world, &app, Some("old")).unwrap();
    assert_eq!(tags(&world, &app), [tag("old")]);
}

#[test]
fn an_image_that_is_pushed_again_needs_no_restoring() {
    let mut world = world();
    let app = image(&[1], None);
    push(&mut world, Some("v1"), &app);
    delete(&mut world, &app);
    push(&mut world, Some("v2"), &app);
    recount::check(&world.replica);
    assert_eq!((deleted(&world), tags(&world, &app)), (vec![], vec![tag("v2")]));
}

#[test]
fn uncovered_cached_and_repositoryless_images_cannot_be_restored() {
    let app = image(&[1], None);
    // Case 1: no replication rule covers the repository.
    let mut world = world();
    push(&mut world, Some("v1"), &app);
    set_replicated_prefix(&mut world, "other/");
    delete(&mut world, &app);
    assert!(deleted(&world).is_empty() && world.tables().manifest(&app.digest).unwrap().is_none());
    // Case 2: the repository is deleted as well.
    push(&mut world, Some("v1"), &app);
    set_replicated_prefix(&mut world, "own/");
    delete(&mut world, &app);
    assert_eq!(deleted(&world), [app.digest]);
    world.ok(Op::DeleteRepository { name: name(APP), force: false });
    recount::check(&world.replica);
    assert!(world.tables().manifest(&app.digest).unwrap().is_none());
    // Case 3: the image is only cached from an upstream.
    set_replicated_prefix(&mut world, "hub/");
    world.pull("hub/a", Some("v1"), &app);
    let images = vec![ImageId { digest: Some(app.digest), tag: None }];
    world.ok(Op::DeleteImages { repository: name("hub/a"), images });
    assert!(world.tables().deleted_images(&name("hub/a"), None, 10).unwrap().is_empty());
}
