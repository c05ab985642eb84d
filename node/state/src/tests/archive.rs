//! Tests that an image which is not archived can be pulled whole.

use flotilla_oci::Digest;
use flotilla_registry::{Refusal, image::ImageId};

use super::{
    following::{run_lifecycle, signature},
    foreign_layers::world_at,
    recount,
    undelete::advance_by,
};
use crate::{LifecycleRun, MAX_LEVEL, Op, Outcome, UNDELETE_WINDOW, policy_hash, tests::support::*};

const OWN: &str = "own/app";
const CACHED: &str = "hub/app";

/// Returns an index, the index that it lists, the platform in that one, and the platform's SBOM.
fn parts() -> [Image; 4] {
    let platform = image(&[1], None);
    let (inner, sbom) = (index(&[&platform]), image(&[2], Some(&platform)));
    [index(&[&inner]), inner, platform, sbom]
}

fn push(world: &mut World, tag: Option<&str>, image: &Image) {
    for layer in image.manifest().blobs.iter().skip(1) {
        world.ok(Op::PushBlob(Box::new(world.push_blob(OWN, layer.digest, layer.size.0))));
    }
    world.ok(Op::PushImage(Box::new(world.push_image(OWN, tag, image))));
}

fn set_archived(repository: &str, digest: Digest, archived: bool) -> Op {
    Op::ArchiveImage { repository: name(repository), digest, archived }
}

/// Returns a state in which both repositories have all parts in the archive.
fn all_archived(level: u16) -> World {
    let mut world = world_at(level);
    world.ok(Op::CreateCacheRule(Box::new(rule("hub"))));
    for part in parts().iter().rev() {
        push(&mut world, None, part);
        world.pull(CACHED, None, part);
    }
    for part in parts() {
        world.now.0 += 1;
        world.ok(set_archived(OWN, part.digest, true));
        world.ok(set_archived(CACHED, part.digest, true));
    }
    world
}

fn archived(world: &World, repository: &str) -> [bool; 4] {
    recount::check(&world.replica);
    parts().map(|part| world.tables().archive(&name(repository), &part.digest).unwrap().is_some_and(|it| it.archived))
}

fn delete_and_restore(world: &mut World) {
    let (repository, digest) = (name(OWN), parts()[0].digest);
    world.ok(Op::DeleteImages { repository: name(OWN), images: vec![ImageId { digest: Some(digest), tag: None }] });
    world.ok(Op::RestoreImage { repository, digest, tag: None });
}

#[test]
fn an_active_index_takes_its_parts_out_of_the_archive() {
    type Way = (&'static str, &'static str, fn(&mut World), bool);
    fn other() -> Image {
        index(&[&parts()[1], &parts()[1]])
    }
    let ways: [Way; 5] = [
        ("a restore", OWN, |world| _ = world.ok(set_archived(OWN, parts()[0].digest, false)), false),
        ("a new tag", OWN, |world| push(world, Some("v1"), &parts()[0]), false),
        ("a restored deletion", OWN, delete_and_restore, false),
        ("a push of another index", OWN, |world| push(world, Some("v2"), &other()), true),
        ("an import of another index", CACHED, |world| _ = world.pull(CACHED, Some("v2"), &other()), true),
    ];
    let mut found = Vec::new();
    for (way, repository, take, keeps_top) in ways {
        for (level, keeps_parts) in [(MAX_LEVEL, false), (27, true)] {
            let mut world = all_archived(level);
            take(&mut world);
            let [top, parts @ ..] = archived(&world, repository);
            found.extend((top != keeps_top || parts != [keeps_parts; 3]).then_some((way, level, top, parts)));
        }
    }
    assert_eq!(found, []);
}

#[test]
fn an_attachment_that_was_archived_before_its_image_stays_there() {
    let (mut world, [top, inner, platform, sbom]) = (all_archived(MAX_LEVEL), parts());
    world.ok(set_archived(OWN, top.digest, false));
    for part in [&sbom, &top, &inner, &platform] {
        world.now.0 += 1;
        world.ok(set_archived(OWN, part.digest, true));
    }
    world.ok(set_archived(OWN, top.digest, false));
    assert_eq!(archived(&world, OWN), [false, false, false, true]);
}

/// The index may have been pushed or restored since a node decided to archive its child.
#[test]
fn the_child_of_an_active_index_stays_out_of_the_archive() {
    let (mut world, [top, inner, ..]) = (all_archived(MAX_LEVEL), parts());
    parts().iter().for_each(|part| _ = world.ok(set_archived(OWN, part.digest, false)));
    run_lifecycle(&mut world, &[inner.digest], true);
    assert_eq!(archived(&world, OWN), [false; 4]);
    assert_eq!(world.run(set_archived(OWN, inner.digest, true)), Err(Refusal::Moved));
    run_lifecycle(&mut world, &[top.digest, inner.digest], true);
    assert_eq!(archived(&world, OWN), [true, true, false, false]);
}

#[test]
fn level_28_completes_an_index_that_was_restored_without_its_parts() {
    let mut world = all_archived(27);
    world.ok(set_archived(OWN, parts()[0].digest, false));
    world.ok(Op::PutNode(Box::new(node(1))));
    world.ok(Op::RaiseClusterVersion { to: MAX_LEVEL });
    assert_eq!([archived(&world, OWN), archived(&world, CACHED)], [[false; 4], [true; 4]]);
}

#[test]
fn level_29_returns_the_attachments_that_a_restore_has_left_behind() {
    for (is_archived_first, is_archived_last) in [(false, false), (true, false), (false, true)] {
        let (mut world, [.., platform, sbom]) = (all_archived(27), parts());
        let mut changes = vec![(&platform, false)];
        if is_archived_first {
            changes.extend([(&platform, true), (&platform, false)]);
        }
        if is_archived_last {
            changes.extend([(&sbom, false), (&sbom, true)]);
        }
        for (part, archived) in changes {
            world.now.0 += 1;
            world.ok(set_archived(OWN, part.digest, archived));
        }
        world.ok(Op::PutNode(Box::new(node(1))));
        world.ok(Op::RaiseClusterVersion { to: MAX_LEVEL });
        assert_eq!(archived(&world, OWN), [true, true, false, is_archived_first || is_archived_last]);
    }
}

/// A node proposes a batch by its own view, so the change may come first in the log.
#[test]
fn a_lifecycle_run_spares_what_was_restored_since_its_proposal() {
    for (level, is_spared) in [(MAX_LEVEL, true), (28, false)] {
        let (mut world, [top, ..], signature) = (all_archived(level), parts(), signature(3, None));
        push(&mut world, Some(&top.digest.attachment_tag(".sig").to_string()), &signature);
        world.ok(Op::PutLifecyclePolicy { name: name(OWN), policy: Some("p".into()) });
        let incarnation = world.tables().repository(&name(OWN)).unwrap().unwrap().incarnation;
        let images = vec![world.due(OWN, signature.digest, true), world.due(OWN, top.digest, false)];
        world.ok(set_archived(OWN, top.digest, false));
        let run = LifecycleRun { repository: name(OWN), incarnation, policy: policy_hash("p"), images };
        let retired = if is_spared { Vec::new() } else { vec![signature.digest, top.digest] };
        assert_eq!(world.ok(Op::RunLifecycle(Box::new(run))), Outcome::Blobs(retired), "level {level}");
    }
}

/// Any reader can make a node cache an index, and an archived signature must not open a gate again for that.
#[test]
fn a_cached_index_restores_no_signature() {
    let platform = image(&[1], None);
    let (referrer, tagged) = (signature(3, Some(&platform)), signature(4, None));
    for listed in [&[&referrer][..], &[&tagged], &[&platform, &referrer], &[&platform, &platform]] {
        let mut world = all_archived(MAX_LEVEL);
        for signature in [&referrer, &tagged] {
            world.pull(CACHED, None, signature);
            world.ok(set_archived(CACHED, signature.digest, true));
        }
        world.pull(CACHED, None, &index(listed));
        let is_archived = |it: &Image| world.tables().archive(&name(CACHED), &it.digest).unwrap().unwrap().archived;
        assert_eq!([&referrer, &tagged].map(is_archived), [true; 2]);
        assert_eq!(archived(&world, CACHED)[2], listed[0].digest != platform.digest);
        // The index does not keep its owner from archiving a signature either.
        world.ok(set_archived(CACHED, referrer.digest, false));
        world.ok(set_archived(CACHED, referrer.digest, true));
    }
}

#[test]
fn an_index_needs_a_child_whose_subject_is_elsewhere() {
    let (mut world, [.., referrer]) = (all_archived(MAX_LEVEL), parts());
    push(&mut world, None, &index(&[&referrer]));
    assert_eq!(archived(&world, OWN), [true, true, true, false]);
}

#[test]
fn an_image_that_was_deleted_from_the_archive_returns_with_its_attachments() {
    let (mut world, [top, inner, platform, sbom]) = (all_archived(MAX_LEVEL), parts());
    let delete = |world: &mut World, image: &Image| {
        let images = vec![ImageId { digest: Some(image.digest), tag: None }];
        world.ok(Op::DeleteImages { repository: name(OWN), images });
        recount::check(&world.replica);
    };
    let restore = || Op::RestoreImage { repository: name(OWN), digest: platform.digest, tag: None };
    [&top, &inner, &platform].into_iter().for_each(|image| delete(&mut world, image));
    world.ok(restore());
    assert_eq!(archived(&world, OWN), [false; 4]);

    world.ok(set_archived(OWN, sbom.digest, true));
    delete(&mut world, &platform);
    world.ok(restore());
    assert_eq!(archived(&world, OWN), [false, false, false, true]);
    advance_by(&mut world, UNDELETE_WINDOW);
    assert_eq!(world.tables().archive(&name(OWN), &top.digest).unwrap(), None);
}

/// A platform may have a tag, and would then push a newer release out of a policy that keeps the newest ones.
#[test]
fn only_the_image_that_was_restored_counts_as_new() {
    let mut world = all_archived(MAX_LEVEL);
    world.ok(set_archived(OWN, parts()[0].digest, false));
    let activated = |part: Image| world.tables().archive(&name(OWN), &part.digest).unwrap().unwrap().activated_at;
    assert_eq!(parts().map(activated), [Some(world.now), None, None, None]);
}
