//! Tests adding and removing tags of stored images, where levels 5 and 6 behave differently.

use flotilla_base::Timestamp;
use flotilla_registry::{NodeRecord, Refusal, event::EventKind, image::ImageId};

use super::recount;
use crate::{
    Founding, ImageDeletion, Op, Outcome, ReplicationOutcome, ReplicationRecord, ReplicationReport, ReplicationState,
    WaitingImage, tests::support::*,
};

const APP: &str = "own/app";
const FAR: &str = "far";

fn at_level(level: u16) -> World {
    let mut world = World::unfounded();
    world.ok(Op::Found(Box::new(Founding { node: NodeRecord { max_level: level, ..node(1) }, ..founding() })));
    world.ok(Op::CreateCacheRule(Box::new(rule("hub"))));
    world.ok(Op::CreateRepository { name: name(APP), settings: Box::default() });
    let config = world.push_blob(APP, blob(0), 100);
    world.ok(Op::PushBlob(Box::new(config)));
    world
}

/// Pushes the image, and returns whether the push changed nothing.
fn push(world: &mut World, tag: Option<&str>, image: &Image) -> bool {
    let push = world.push_image(APP, tag, image);
    matches!(world.ok(Op::PushImage(Box::new(push))), Outcome::Pushed { known: true, .. })
}

fn record(world: &World, repository: &str, image: &Image) -> Option<ReplicationRecord> {
    world.tables().replication(&name(repository), &image.digest, FAR).unwrap()
}

/// Completes the replication, and returns the tag that its event names.
fn complete(world: &mut World, image: &Image) -> String {
    let incarnation = world.tables().repository(&name(APP)).unwrap().unwrap().incarnation;
    let wanted_at = record(world, APP, image).unwrap().wanted_at;
    let image = WaitingImage { wanted_at, repository: name(APP), digest: image.digest };
    let outcome = ReplicationOutcome::Complete;
    world.ok(Op::RecordReplication(vec![ReplicationReport { region: FAR.into(), image, incarnation, outcome }]));
    match world.tables().events(0, 100).unwrap().pop().unwrap().1.what {
        EventKind::Replication { tag, .. } => tag.unwrap().to_string(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_new_tag_replicates_an_image_that_is_older_than_the_rule() {
    for (level, replicates) in [(5, false), (6, true)] {
        let mut world = at_level(level);
        let (child, cached) = (image(&[], None), image(&[5], None));
        let list = index(&[&child]);
        push(&mut world, None, &child);
        push(&mut world, Some("v1"), &list);
        world.pull("hub/a", Some("v1"), &cached);
        world.ok(replicate(0, "", &[FAR]));
        push(&mut world, Some("v1"), &list);
        push(&mut world, None, &list);
        world.pull("hub/a", Some("v1"), &cached);
        assert_eq!(
            (record(&world, APP, &list), record(&world, "hub/a", &cached)),
            (None, None),
            "nothing must be queued while no tag is new"
        );

        push(&mut world, Some("v2"), &list);
        world.pull("hub/a", Some("v2"), &cached);
        for (repository, image) in [(APP, &list), (APP, &child), ("hub/a", &cached)] {
            assert_eq!(record(&world, repository, image).is_some(), replicates, "level {level}, {repository}");
        }
        recount::check(&world.replica);
    }
}

#[test]
fn a_queued_image_keeps_its_place_and_a_replicated_one_is_reported_with_its_new_tag() {
    for (level, named, state) in [(5, "a", ReplicationState::Complete), (6, "b", ReplicationState::Waiting)] {
        let mut world = at_level(level);
        let app = image(&[], None);
        world.ok(replicate(0, "", &[FAR]));
        push(&mut world, Some("a"), &app);
        let queued = record(&world, APP, &app);
        world.now = Timestamp(world.now.0 + MINUTE);
        push(&mut world, Some("b"), &app);
        assert_eq!(record(&world, APP, &app), queued);
        assert_eq!(complete(&mut world, &app), named);
        push(&mut world, Some("c"), &app);
        assert_eq!(record(&world, APP, &app).unwrap().state, state);
        recount::check(&world.replica);
    }
}

#[test]
fn pushing_an_archived_image_again_is_a_new_push() {
    for (level, is_known) in [(5, true), (6, false)] {
        let mut world = at_level(level);
        let app = image(&[], None);
        push(&mut world, Some("v1"), &app);
        world.ok(Op::ArchiveImage { repository: name(APP), digest: app.digest, archived: true });
        assert_eq!(push(&mut world, Some("v1"), &app), is_known, "level {level}");
        assert!(push(&mut world, Some("v1"), &app));
    }
}

#[test]
fn the_child_of_an_index_outlives_its_last_tag_and_another_image_does_not() {
    let mut world = at_level(6);
    let child = image(&[], None);
    let list = index(&[&child]);
    push(&mut world, Some("amd64"), &child);
    push(&mut world, Some("v1"), &list);
    let images = vec![ImageId { digest: None, tag: Some(tag("amd64")) }];
    let refused = world.ok(Op::DeleteImages { repository: name(APP), images });
    assert_eq!(refused, Outcome::ImagesDeleted(vec![ImageDeletion::ReferencedByList]));

    for (text, image, stays) in [("amd64", &child, true), ("v1", &list, false)] {
        let delete = || Op::DeleteTag { repository: name(APP), tag: tag(text) };
        let deleted = ImageDeletion::Deleted { digest: image.digest, tags: vec![tag(text)] };
        assert_eq!(world.ok(delete()), Outcome::ImagesDeleted(vec![deleted]));
        assert_eq!(world.ok(delete()), Outcome::ImagesDeleted(vec![ImageDeletion::NotFound]));
        assert_eq!(world.tables().image(&name(APP), &image.digest).unwrap().is_some(), stays);
        recount::check(&world.replica);
    }
    let elsewhere = world.run(Op::DeleteTag { repository: name("none"), tag: tag("v1") });
    assert_eq!(elsewhere, Err(Refusal::NoRepository(name("none"))));
}
