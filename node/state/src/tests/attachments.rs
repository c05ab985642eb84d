//! Tests that an image's replication includes its signatures.

use flotilla_oci::Digest;
use flotilla_registry::{
    ReplicationFailure,
    document::{DocumentId, Replication},
};

use super::foreign_layers::{raise_level, world_at};
use crate::{MAX_LEVEL, Op, ReplicationOutcome, ReplicationReport, ReplicationState, WaitingImage, tests::support::*};

const APP: &str = "own/app";
const FAR: &str = "far";

fn push(world: &mut World, tag: Option<&str>, image: &Image) {
    for blob in image.manifest().blobs {
        let push = world.push_blob(APP, blob.digest, 100);
        world.ok(Op::PushBlob(Box::new(push)));
    }
    let push = world.push_image(APP, tag, image);
    world.ok(Op::PushImage(Box::new(push)));
}

fn tag_for(image: &Image, suffix: &str) -> String {
    format!("{}{suffix}", image.digest.to_string().replace(':', "-"))
}

fn set_replicated_prefix(world: &mut World, prefix: &str) {
    let stored = world.tables().document(&DocumentId::of::<Replication>("")).unwrap().unwrap();
    world.ok(replicate(stored.revision, prefix, &[FAR]));
}

fn report(world: &mut World, image: &Image, outcome: ReplicationOutcome) {
    let repository = world.tables().repository(&name(APP)).unwrap().unwrap();
    let wanted_at = world.tables().replication(&name(APP), &image.digest, FAR).unwrap().unwrap().wanted_at;
    let image = WaitingImage { wanted_at, repository: repository.name, digest: image.digest };
    let report = ReplicationReport { region: FAR.into(), image, incarnation: repository.incarnation, outcome };
    world.ok(Op::RecordReplication(vec![report]));
}

fn state(world: &World, image: &Image) -> ReplicationState {
    world.tables().replication_state(&name(APP), &image.digest, FAR).unwrap().unwrap()
}

fn unqueued(world: &World, image: &Image) -> Vec<Digest> {
    world.tables().unqueued_attachments(&name(APP), &image.digest, FAR).unwrap()
}

#[test]
fn an_index_is_complete_only_with_the_signatures_of_its_children() {
    let (mut world, child) = (world_at(MAX_LEVEL), image(&[1], None));
    let list = index(&[&child]);
    for image in [&child, &list] {
        push(&mut world, None, image);
        report(&mut world, image, ReplicationOutcome::Complete);
    }
    let referrer = image(&[2], Some(&child));
    for (tag, signature) in [
        (None, referrer.clone()),
        (None, image(&[3], Some(&referrer))),
        (Some(tag_for(&child, ".sig")), image(&[4], None)),
        (Some(tag_for(&list, "")), index(&[&referrer])),
    ] {
        assert_eq!(state(&world, &list), ReplicationState::Complete);
        push(&mut world, tag.as_deref(), &signature);
        assert_eq!(state(&world, &list), ReplicationState::Waiting, "{tag:?}");
        report(&mut world, &signature, ReplicationOutcome::Failed(ReplicationFailure::StorageFull));
        assert_eq!(state(&world, &list), ReplicationState::Failed(ReplicationFailure::StorageFull), "{tag:?}");
        report(&mut world, &signature, ReplicationOutcome::Complete);
    }
    push(&mut world, Some(&tag_for(&list, "-release")), &image(&[5], None));
    assert_eq!(
        state(&world, &list),
        ReplicationState::Complete,
        "a tag that attaches nothing must leave the index complete"
    );
}

#[test]
fn tags_that_form_a_cycle_end_the_search() {
    let (mut world, a, b) = (world_at(MAX_LEVEL), image(&[1], None), image(&[2], None));
    set_replicated_prefix(&mut world, "other/");
    push(&mut world, Some(&tag_for(&b, ".sig")), &a);
    push(&mut world, Some(&tag_for(&a, ".sig")), &b);
    assert_eq!(unqueued(&world, &a), [b.digest]);
}

#[test]
fn the_rise_to_level_11_queues_the_signatures_of_replicated_images() {
    let (mut world, app, other) = (world_at(10), image(&[1], None), image(&[2], None));
    let signatures = [image(&[3], Some(&app)), image(&[4], Some(&other))];
    set_replicated_prefix(&mut world, "other/");
    [&app, &other].into_iter().chain(&signatures).for_each(|image| push(&mut world, None, image));
    set_replicated_prefix(&mut world, "own/");
    push(&mut world, Some("prod"), &app);
    report(&mut world, &app, ReplicationOutcome::Complete);
    assert_eq!((state(&world, &app), unqueued(&world, &app)), (ReplicationState::Waiting, vec![signatures[0].digest]));
    raise_level(&mut world);
    assert_eq!((unqueued(&world, &app), unqueued(&world, &other)), (vec![], vec![signatures[1].digest]));
    report(&mut world, &signatures[0], ReplicationOutcome::Complete);
    assert_eq!(state(&world, &app), ReplicationState::Complete);
}
