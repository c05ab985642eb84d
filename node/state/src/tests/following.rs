//! Tests that signatures follow their image through deletion, restoration, lifecycle policies and the archive.

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_registry::{Refusal, image::ImageId};

use super::{foreign_layers::world_at, recount};
use crate::{
    ImageDeletion, KeepSignatures, LifecycleRun, MAX_LEVEL, Op, Outcome, SigningState, format::SIGNATURE_FETCHES,
    policy_hash, tests::support::*,
};

const OWN: &str = "own/app";
const CACHED: &str = "hub/app";

fn app() -> Image {
    image(&[1], None)
}

/// Returns a manifest whose only layer, blob `byte`, is one of cosign's signatures.
pub(super) fn signature(byte: u8, subject: Option<&Image>) -> Image {
    let text = String::from_utf8(image(&[byte], subject).bytes.to_vec()).unwrap();
    Image::of(text.replace("vnd.oci.image.layer.v1.tar", "vnd.dev.cosign.simplesigning.v1+json"))
}

/// Returns a state with a signed image, and its two managed signatures followed by one that a user pushed.
fn signed() -> (World, [Digest; 3]) {
    let mut world = world_at(MAX_LEVEL);
    let own = signature(2, Some(&app()));
    world.ok(Op::PushBlob(Box::new(world.push_blob(OWN, blob(2), 100))));
    world.ok(Op::PushImage(Box::new(world.push_image(OWN, None, &own))));
    world.signing_profile();
    world.push_to_sign(OWN, Some("v1"), &app());
    let [first, second] = world.finish_signing(OWN, &app());
    (world, [first.digest, second.digest, own.digest])
}

/// Returns a state with a cached image, and its signature as a referrer, its signature under a tag, and its SBOM.
fn cached(level: u16) -> (World, [Digest; 3]) {
    let mut world = world_at(level);
    world.ok(Op::CreateCacheRule(Box::new(rule("hub"))));
    let attached = [signature(2, Some(&app())), signature(3, None), image(&[4], Some(&app()))];
    let tag = format!("{}.sig", app().digest.to_string().replace(':', "-"));
    world.pull(CACHED, Some("v1"), &app());
    for (image, tag) in attached.iter().zip([None, Some(tag.as_str()), None]) {
        world.pull(CACHED, tag, image);
    }
    (world, attached.map(|image| image.digest))
}

fn stored(world: &World, repository: &str, digests: [Digest; 3]) -> [bool; 3] {
    recount::check(&world.replica);
    digests.map(|digest| world.tables().image(&name(repository), &digest).unwrap().is_some())
}

fn delete(world: &mut World, repository: &str, digests: &[Digest]) -> Outcome {
    let images = digests.iter().map(|digest| ImageId { digest: Some(*digest), tag: None }).collect();
    world.ok(Op::DeleteImages { repository: name(repository), images })
}

fn restore(world: &mut World) {
    world.ok(Op::RestoreImage { repository: name(OWN), digest: app().digest, tag: None });
}

pub(super) fn run_lifecycle(world: &mut World, digests: &[Digest], archive: bool) {
    let incarnation = world.tables().repository(&name(OWN)).unwrap().unwrap().incarnation;
    world.ok(Op::PutLifecyclePolicy { name: name(OWN), policy: Some("p".into()) });
    let images = digests.iter().map(|digest| world.due(OWN, *digest, archive)).collect();
    let run = LifecycleRun { repository: name(OWN), incarnation, policy: policy_hash("p"), images };
    world.ok(Op::RunLifecycle(Box::new(run)));
}

#[test]
fn managed_signatures_are_deleted_and_restored_with_their_image() {
    let (mut world, signatures) = signed();
    world.ok(Op::DeleteTag { repository: name(OWN), tag: tag("v1") });
    assert_eq!(stored(&world, OWN, signatures), [false, false, true]);
    restore(&mut world);
    assert_eq!(stored(&world, OWN, signatures), [true; 3]);
    assert_eq!(world.tables().signing_statuses(&name(OWN), &app().digest).unwrap()[0].state, SigningState::Complete);

    delete(&mut world, OWN, &signatures[..1]);
    world.now.0 += 1;
    let Outcome::ImagesDeleted(results) = delete(&mut world, OWN, &[app().digest, signatures[1]]) else { panic!() };
    assert!(results.iter().all(|result| matches!(result, ImageDeletion::Deleted { .. })), "{results:?}");
    restore(&mut world);
    assert_eq!(stored(&world, OWN, signatures), [false, true, true], "one that was deleted on purpose must stay away");
}

#[test]
fn an_image_that_cannot_be_deleted_keeps_its_signatures() {
    let (mut world, signatures) = signed();
    world.push_to_sign(OWN, Some("all"), &index(&[&app()]));
    delete(&mut world, OWN, &[app().digest]);
    run_lifecycle(&mut world, &[signatures[0], app().digest, signatures[1]], false);
    assert_eq!(stored(&world, OWN, signatures), [true; 3]);
    delete(&mut world, OWN, &[index(&[&app()]).digest]);
    run_lifecycle(&mut world, &[signatures[0], app().digest], false);
    assert_eq!(stored(&world, OWN, signatures), [false, false, true]);
}

#[test]
fn signatures_enter_the_archive_after_their_image_and_leave_it_with_that_image() {
    let (mut world, signatures) = signed();
    let archived = |world: &World| {
        signatures.map(|it| world.tables().archive(&name(OWN), &it).unwrap().is_some_and(|record| record.archived))
    };
    world.ok(Op::ArchiveImage { repository: name(OWN), digest: signatures[0], archived: true });
    world.now.0 += 1;
    run_lifecycle(&mut world, &[signatures[1], signatures[2], app().digest], true);
    assert_eq!(archived(&world), [true, false, false]);
    run_lifecycle(&mut world, &signatures[1..], true);
    assert_eq!(archived(&world), [true; 3]);
    world.ok(Op::ArchiveImage { repository: name(OWN), digest: app().digest, archived: false });
    assert_eq!(archived(&world), [true, false, false], "one that was archived on purpose must stay there");
}

#[test]
fn cached_signatures_expire_only_with_their_image_from_level_16() {
    let expire = |images: &[Digest]| Op::ExpireImages { repository: name(CACHED), images: images.into() };
    let (mut world, attached) = cached(MAX_LEVEL);
    // A user's tag makes the image a pushed one, which changes nothing for its signatures.
    for byte in [0, 1] {
        world.ok(Op::PushBlob(Box::new(world.push_blob(CACHED, blob(byte), 100))));
    }
    world.ok(Op::PushImage(Box::new(world.push_image(CACHED, Some("prod"), &app()))));
    world.ok(expire(&attached[..2]));
    assert_eq!(stored(&world, CACHED, attached), [true; 3]);
    delete(&mut world, CACHED, &[app().digest]);
    assert_eq!(stored(&world, CACHED, attached), [false, false, true]);

    let (mut world, attached) = cached(15);
    world.ok(expire(&attached[..1]));
    delete(&mut world, CACHED, &[app().digest]);
    assert_eq!(stored(&world, CACHED, attached), [false, true, true]);
}

#[test]
fn a_fetch_keeps_only_linked_blobs_and_is_forgotten_with_its_image() {
    let (mut world, _) = cached(MAX_LEVEL);
    let keep = |is_complete| {
        let (repository, image, blobs) = (name(CACHED), app().digest, vec![(blob(2), vec![NodeId(1)])]);
        let keep = KeepSignatures { repository, image, is_complete, is_partial: false, home: "local".into(), blobs };
        Op::KeepSignatures(Box::new(keep))
    };
    assert!(matches!(world.run(keep(true)), Err(Refusal::Unlinked { .. })));
    world.ok(Op::LinkBlob(world.link(CACHED, blob(2), 200)));
    for (is_complete, rows) in [(false, 0), (true, 1)] {
        world.ok(keep(is_complete));
        assert!(world.tables().blob(&blob(2)).unwrap().unwrap().is_durable());
        assert_eq!(world.replica.rows(SIGNATURE_FETCHES).len(), rows);
    }
    delete(&mut world, CACHED, &[app().digest]);
    assert_eq!(world.run(keep(true)), Err(Refusal::Moved));
    assert_eq!(world.replica.rows(SIGNATURE_FETCHES).len(), 0);
    recount::check(&world.replica);
}
