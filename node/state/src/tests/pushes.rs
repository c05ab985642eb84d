//! Tests pushes. A pushed manifest may refer only to content of its own repository.

use std::time::Duration;

use flotilla_base::ByteLen;
use flotilla_registry::{
    Refusal,
    image::{ImageId, Provenance},
    repository::{Mutability, RepositorySettings},
    template::{Scenario, Template},
};

use super::recount;
use crate::{Op, Outcome, Placement, PushBlob, PushImage, Reply, tests::support::*};

fn with_repository(mutability: Mutability) -> World {
    let mut world = World::new();
    let settings = RepositorySettings { mutability, ..Default::default() };
    world.ok(Op::CreateRepository { name: name("own/app"), settings: Box::new(settings) });
    world
}

fn push_blob(world: &mut World, repository: &str, byte: u8) -> Reply {
    let push = world.push_blob(repository, blob(byte), 100);
    world.run(Op::PushBlob(Box::new(push)))
}

fn push(world: &mut World, tag: Option<&str>, image: &Image) -> Reply {
    let push = world.push_image("own/app", tag, image);
    world.run(Op::PushImage(Box::new(push)))
}

#[test]
fn a_manifest_needs_all_its_references_in_its_repository() {
    let mut world = with_repository(Mutability::Mutable);
    let app = image(&[1, 2], None);
    world.pull("hub/a", Some("latest"), &app);
    let missing = |digests| Err(Refusal::Unlinked { repository: name("own/app"), digests });
    assert_eq!(
        push(&mut world, Some("v1"), &app),
        missing(vec![blob(0), blob(1), blob(2)]),
        "blobs that only another repository refers to must count as missing"
    );
    for byte in [0, 1] {
        push_blob(&mut world, "own/app", byte).unwrap();
    }
    assert_eq!(push(&mut world, Some("v1"), &app), missing(vec![blob(2)]));
    assert_eq!(push(&mut world, None, &index(&[&app])), missing(vec![app.digest]));
    push_blob(&mut world, "own/app", 2).unwrap();
    let pushed = push(&mut world, Some("v1"), &app).unwrap();
    assert!(matches!(pushed, Outcome::Pushed { known: false, .. }));
    assert!(matches!(push(&mut world, Some("v1"), &app), Ok(Outcome::Pushed { known: true, .. })));
    assert!(matches!(push(&mut world, Some("v2"), &app), Ok(Outcome::Pushed { known: false, .. })));
    push(&mut world, None, &index(&[&app])).unwrap();
    let record = world.tables().blob(&blob(1)).unwrap().unwrap();
    assert_eq!((record.cached_references, record.pushed_references), (1, 1));
    assert!(record.homes == ["local"] && matches!(record.placement, Placement::Copies(_)));
    recount::check(&world.replica);
}

#[test]
fn an_immutable_tag_does_not_move_and_the_image_is_not_recorded() {
    let mut world = with_repository(Mutability::Immutable);
    let (first, second) = (image(&[1], None), image(&[2], None));
    for byte in 0..3 {
        push_blob(&mut world, "own/app", byte).unwrap();
    }
    push(&mut world, Some("v1"), &first).unwrap();
    assert_eq!(push(&mut world, Some("v1"), &second), Err(Refusal::FrozenTag(name("own/app"), tag("v1"))));
    assert!(world.tables().image(&name("own/app"), &second.digest).unwrap().is_none());
    push(&mut world, Some("v1"), &first).unwrap();
}

#[test]
fn a_mount_needs_a_link_in_the_source_repository() {
    let mut world = with_repository(Mutability::Mutable);
    world.ok(Op::CreateRepository { name: name("own/base"), settings: Box::default() });
    let mount = |world: &World| {
        let push = world.push_blob("own/app", blob(1), 100);
        Op::PushBlob(Box::new(PushBlob { from: Some(name("own/base")), ..push }))
    };
    let op = mount(&world);
    assert!(matches!(world.run(op), Err(Refusal::Unlinked { .. })));
    push_blob(&mut world, "own/base", 1).unwrap();
    let op = mount(&world);
    world.ok(op);
    assert!(world.tables().link(&name("own/app"), &blob(1)).unwrap().is_some());
}

#[test]
fn a_push_is_refused_if_its_repository_was_deleted_or_recreated() {
    let mut world = with_repository(Mutability::Mutable);
    let before = world.push_blob("own/app", blob(0), 10);
    let manifest = world.push_image("own/app", None, &image(&[], None));
    world.ok(Op::DeleteRepository { name: name("own/app"), force: true });
    assert_eq!(world.run(Op::PushBlob(Box::new(before.clone()))), Err(Refusal::NoRepository(name("own/app"))));
    world.ok(Op::CreateRepository { name: name("own/app"), settings: Box::default() });
    assert_eq!(world.run(Op::PushBlob(Box::new(before))), Err(Refusal::Moved));
    assert_eq!(world.run(Op::PushImage(Box::new(manifest))), Err(Refusal::Moved));
}

#[test]
fn a_manifest_that_does_not_match_its_digest_is_refused() {
    let mut world = with_repository(Mutability::Mutable);
    push_blob(&mut world, "own/app", 0).unwrap();
    let good = world.push_image("own/app", None, &image(&[], None));
    let bytes = image(&[1], None).bytes;
    let forged = PushImage { len: ByteLen(bytes.len() as u64), bytes: Some(bytes), ..good.clone() };
    assert_eq!(world.run(Op::PushImage(Box::new(forged))), Err(Refusal::BadManifest(good.digest)));
}

#[test]
fn a_repository_is_created_on_push_only_from_a_template() {
    let mut world = World::new();
    let create = || Op::CreateRepositoryOnPush { name: name("ci/app") };
    assert_eq!(world.run(create()), Err(Refusal::NoTemplate(name("ci/app"))));
    let settings = RepositorySettings { mutability: Mutability::Immutable, ..Default::default() };
    let template = Template { applied_for: vec![Scenario::CreateOnPush], ..template("ci", settings) };
    world.ok(Op::CreateTemplate(Box::new(template)));
    let Outcome::Repository(made) = world.ok(create()) else { panic!() };
    assert_eq!((made.settings.mutability.clone(), &made.cached_by), (Mutability::Immutable, &None));
    assert_eq!(world.ok(create()), Outcome::Repository(made));
}

#[test]
fn pushing_a_cached_image_changes_its_provenance_to_pushed() {
    let mut world = World::new();
    let app = image(&[1], None);
    world.pull("hub/a", Some("latest"), &app);
    for byte in 0..2 {
        push_blob(&mut world, "hub/a", byte).unwrap();
    }
    let push = world.push_image("hub/a", None, &app);
    world.ok(Op::PushImage(Box::new(push)));
    assert_eq!(world.tables().image(&name("hub/a"), &app.digest).unwrap().unwrap().provenance, Provenance::Pushed);
    recount::check(&world.replica);
    world.ok(Op::DeleteImages {
        repository: name("hub/a"),
        images: vec![ImageId { digest: Some(app.digest), tag: None }],
    });
    recount::check(&world.replica);
}

#[test]
fn an_archived_image_is_restored_when_it_is_pushed_again() {
    let mut world = with_repository(Mutability::Mutable);
    push_blob(&mut world, "own/app", 0).unwrap();
    let app = image(&[], None);
    let archive = || Op::ArchiveImage { repository: name("own/app"), digest: app.digest, archived: true };
    assert!(matches!(world.run(archive()), Err(Refusal::NoImage { .. })));
    push(&mut world, Some("v1"), &app).unwrap();
    world.ok(archive());
    let state = |world: &World| world.tables().archive(&name("own/app"), &app.digest).unwrap().unwrap();
    assert!(state(&world).archived);
    push(&mut world, Some("v1"), &app).unwrap();
    assert!(!state(&world).archived && state(&world).activated_at.is_some());
}

#[test]
fn a_pushed_blob_without_a_manifest_is_collected_and_can_be_pushed_again() {
    let mut world = with_repository(Mutability::Mutable);
    for byte in 0..3 {
        push_blob(&mut world, "own/app", byte).unwrap();
    }
    push(&mut world, None, &image(&[1], None)).unwrap();
    let links = |world: &World| {
        let page = world.tables().links_page(None, 10).unwrap();
        page.into_iter().map(|(link, _)| link).collect::<Vec<_>>()
    };
    let all = links(&world);
    assert_eq!(all, [0, 1, 2].map(|byte| (name("own/app"), blob(byte))));
    assert_eq!(world.tables().links_page(Some(&all[1]), 10).unwrap().len(), 1);
    let unlink = |older_than| Op::UnlinkBlobs { links: all.clone(), older_than };
    assert_eq!(
        world.ok(unlink(Duration::from_secs(60))),
        Outcome::Blobs(vec![]),
        "links within their grace period must stay"
    );
    assert_eq!(
        world.ok(unlink(Duration::ZERO)),
        Outcome::Blobs(vec![blob(2)]),
        "only the blob that no image refers to must be unlinked"
    );
    recount::check(&world.replica);
    world.now = START.plus(Duration::from_secs(3600));
    world.ok(Op::Tick);
    assert_eq!(world.ok(Op::Condemn(vec![blob(2)])), Outcome::Blobs(vec![blob(2)]));
    push_blob(&mut world, "own/app", 2).unwrap();
    let back = world.tables().blob(&blob(2)).unwrap().unwrap();
    assert!(!back.condemned && matches!(back.placement, Placement::Copies(_)));
    recount::check(&world.replica);
}

#[test]
fn blobs_of_a_deleted_image_stay_linked_for_a_push_in_progress() {
    let mut world = with_repository(Mutability::Mutable);
    for byte in 0..2 {
        push_blob(&mut world, "own/app", byte).unwrap();
    }
    let (old, new) = (image(&[1], None), image(&[1, 1], None));
    push(&mut world, Some("v1"), &old).unwrap();
    let later = |world: &mut World, hours: u64| {
        world.now = START.plus(Duration::from_secs(hours * 3_600));
        world.ok(Op::Tick);
    };
    let delete = |world: &mut World, image: &Image| {
        let images = vec![ImageId { digest: Some(image.digest), tag: None }];
        world.ok(Op::DeleteImages { repository: name("own/app"), images });
    };
    let unlink = |world: &mut World| {
        let links = vec![(name("own/app"), blob(0)), (name("own/app"), blob(1))];
        world.ok(Op::UnlinkBlobs { links, older_than: Duration::from_secs(60) })
    };
    later(&mut world, 1);
    // A client pushing the new image has just been told that both blobs exist, so deleting the old image must not
    // unlink them.
    delete(&mut world, &old);
    assert_eq!(unlink(&mut world), Outcome::Blobs(vec![]), "deleting an image must renew the links of its blobs");
    push(&mut world, Some("v2"), &new).unwrap();
    delete(&mut world, &new);
    recount::check(&world.replica);
    later(&mut world, 2);
    assert_eq!(
        unlink(&mut world),
        Outcome::Blobs(vec![blob(0), blob(1)]),
        "links that no new image uses must go after their grace period"
    );
    recount::check(&world.replica);
}

#[test]
fn pushed_referrers_are_listed_in_digest_order() {
    let mut world = with_repository(Mutability::Mutable);
    for byte in 0..4 {
        push_blob(&mut world, "own/app", byte).unwrap();
    }
    let subject = image(&[1], None);
    let (one, other) = (image(&[2], Some(&subject)), image(&[3], Some(&subject)));
    for image in [&one, &other] {
        push(&mut world, None, image).unwrap();
    }
    let digests = |after| {
        let page = world.tables().referrers(&name("own/app"), &subject.digest, after, 10).unwrap();
        page.into_iter().map(|image| image.digest).collect::<Vec<_>>()
    };
    let mut expected = vec![one.digest, other.digest];
    expected.sort_unstable();
    assert_eq!(digests(None), expected);
    assert_eq!(digests(Some(&expected[0])), expected[1..]);
}
