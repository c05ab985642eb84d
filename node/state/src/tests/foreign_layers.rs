//! Tests that a layer with `urls` belongs to its image exactly while it is linked.

use std::time::Duration;

use flotilla_registry::image::ImageId;

use super::recount;
use crate::{MAX_LEVEL, Op, Outcome, ReplicationState, tests::support::*};

const APP: &str = "own/app";
const LAYER: u8 = 1;

/// Returns a state at `level` whose repository is replicated, and has the config of [`foreign_image`].
pub(super) fn world_at(level: u16) -> World {
    let (mut world, mut founding) = (World::unfounded(), founding());
    founding.node.max_level = level;
    world.ok(Op::Found(Box::new(founding)));
    world.ok(replicate(0, "own/", &["far"]));
    world.ok(Op::CreateRepository { name: name(APP), settings: Box::default() });
    upload(&mut world, APP, 0);
    world
}

pub(super) fn raise_level(world: &mut World) {
    world.ok(Op::PutNode(Box::new(node(1))));
    world.ok(Op::RaiseClusterVersion { to: MAX_LEVEL });
    recount::check(&world.replica);
}

fn upload(world: &mut World, repository: &str, byte: u8) {
    let push = world.push_blob(repository, blob(byte), 100);
    world.ok(Op::PushBlob(Box::new(push)));
}

fn push(world: &mut World, image: &Image) {
    let push = world.push_image(APP, None, image);
    world.ok(Op::PushImage(Box::new(push)));
}

fn delete(world: &mut World, image: &Image) {
    world.ok(Op::DeleteImages {
        repository: name(APP),
        images: vec![ImageId { digest: Some(image.digest), tag: None }],
    });
}

/// Tries to unlink the layer, as garbage collection does. Returns whether that succeeded.
fn collect(world: &mut World, repository: &str) -> bool {
    let links = vec![(name(repository), blob(LAYER))];
    let outcome = world.ok(Op::UnlinkBlobs { links, older_than: Duration::ZERO });
    recount::check(&world.replica);
    outcome == Outcome::Blobs(vec![blob(LAYER)])
}

#[test]
fn an_uploaded_layer_stays_as_long_as_its_image_whichever_came_first() {
    for is_layer_first in [true, false] {
        let (mut world, image) = (world_at(MAX_LEVEL), foreign_image(&[LAYER]));
        if is_layer_first {
            upload(&mut world, APP, LAYER);
        }
        push(&mut world, &image);
        upload(&mut world, APP, LAYER);
        assert!(!collect(&mut world, APP), "the layer of an image was collected");
        delete(&mut world, &image);
        assert!(collect(&mut world, APP), "the layer of a deleted image was not collected");
    }
}

#[test]
fn an_image_has_no_hold_on_a_layer_that_its_repository_lacks() {
    let mut world = world_at(MAX_LEVEL);
    push(&mut world, &foreign_image(&[LAYER]));
    assert_eq!(world.tables().blob(&blob(LAYER)).unwrap(), None, "backups and repairs would miss the layer");
    world.ok(Op::CreateRepository { name: name("other"), settings: Box::default() });
    upload(&mut world, "other", LAYER);
    assert!(collect(&mut world, "other"));
}

#[test]
fn a_late_layer_voids_a_running_replication() {
    let (mut world, image) = (world_at(MAX_LEVEL), foreign_image(&[LAYER]));
    push(&mut world, &image);
    let record = |world: &World| world.tables().replication(&name(APP), &image.digest, "far").unwrap().unwrap();
    let before = record(&world);
    upload(&mut world, APP, LAYER);
    assert!(record(&world).wanted_at > before.wanted_at && record(&world).state == ReplicationState::Waiting);
    recount::check(&world.replica);
}

#[test]
fn a_deleted_image_is_restored_with_its_layer_even_if_it_was_deleted_below_level_11() {
    for level in [10, MAX_LEVEL] {
        let (mut world, image) = (world_at(level), foreign_image(&[LAYER]));
        upload(&mut world, APP, LAYER);
        push(&mut world, &image);
        delete(&mut world, &image);
        raise_level(&mut world);
        assert!(collect(&mut world, APP));
        assert!(world.tables().blob(&blob(LAYER)).unwrap().unwrap().is_referenced(), "level {level}");
        world.ok(Op::RestoreImage { repository: name(APP), digest: image.digest, tag: None });
        assert!(world.tables().link(&name(APP), &blob(LAYER)).unwrap().is_some(), "level {level}");
        assert!(!collect(&mut world, APP), "level {level}");
    }
}

#[test]
fn the_rise_to_level_11_counts_the_layers_of_existing_images_once() {
    let mut world = world_at(10);
    upload(&mut world, APP, LAYER);
    push(&mut world, &foreign_image(&[LAYER]));
    push(&mut world, &foreign_image(&[2]));
    let references = |world: &World, byte| world.tables().blob(&blob(byte)).unwrap().unwrap().pushed_references;
    assert_eq!(references(&world, LAYER), 0, "the state differs from that of a node at level 10");
    raise_level(&mut world);
    raise_level(&mut world);
    upload(&mut world, APP, 2);
    assert_eq!((references(&world, LAYER), references(&world, 2)), (1, 1));
    assert!(!collect(&mut world, APP));
}
