use flotilla_base::{ByteLen, NodeId, Timestamp};
use flotilla_oci::Digest;
use flotilla_registry::{Refusal, image::ImageId};

use super::recount;
use crate::{LinkBlob, MAX_BLOBS, MAX_ROOTS, Op, Outcome, Placement, tests::support::*};

/// Returns a state in which an image refers to blobs 0 to 2, and nothing refers to blob 3 any more.
fn world() -> World {
    let mut world = World::new();
    world.pull("hub/a", Some("latest"), &image(&[1, 2], None));
    world.pull("hub/b", None, &image(&[3], None));
    let link = world.link("hub/b", blob(3), 300);
    world.ok(Op::LinkBlob(LinkBlob { copies: vec![NodeId(1)], ..link }));
    world.ok(Op::DeleteRepository { name: name("hub/b"), force: true });
    world
}

fn advance_to_second(world: &mut World, elapsed_s: u64) {
    world.now = Timestamp(START.0 + elapsed_s * 1_000);
    world.ok(Op::Tick);
}

fn numbered(n: u64) -> Digest {
    let mut hash = [0; 32];
    hash[..8].copy_from_slice(&n.to_le_bytes());
    Digest::Sha256(hash)
}

#[test]
fn a_recorded_root_cannot_be_changed() {
    let mut world = world();
    world.ok(Op::RecordRoots(vec![(blob(1), [1; 32]), (blob(2), [2; 32]), (blob(1), [1; 32])]));
    world.ok(Op::RecordRoots(vec![(blob(1), [1; 32])]));
    assert_eq!(world.tables().blob_root(&blob(1)).unwrap(), Some([1; 32]));
    let refused = Err(Refusal::RootDiffers(blob(2)));
    assert_eq!(world.run(Op::RecordRoots(vec![(blob(3), [3; 32]), (blob(2), [9; 32])])), refused);
    assert_eq!(
        world.run(Op::RecordRoots(vec![(blob(4), [3; 32]), (blob(4), [4; 32])])),
        Err(Refusal::RootDiffers(blob(4)))
    );
    assert_eq!(world.tables().blob_root(&blob(3)).unwrap(), None, "a refused operation must record none of its roots");
    let many = (0..=MAX_ROOTS as u64).map(|n| (numbered(n), [0; 32])).collect();
    assert!(matches!(world.run(Op::RecordRoots(many)), Err(Refusal::Limit { limit: 256, .. })));
    recount::check(&world.replica);
}

#[test]
fn a_root_may_precede_the_link_and_is_deleted_with_the_blob_record() {
    let mut world = world();
    world.ok(Op::RecordRoots(vec![(blob(7), [7; 32])]));
    let record = world.tables().blob(&blob(7)).unwrap().unwrap();
    assert_eq!((record.size, record.unreferenced_since), (None, Some(START)));
    recount::check(&world.replica);
    advance_to_second(&mut world, 10);
    assert_eq!(world.ok(Op::ForgetCached(vec![blob(7)])), Outcome::Blobs(vec![blob(7)]));
    assert_eq!((world.tables().blob(&blob(7)).unwrap(), world.tables().blob_root(&blob(7)).unwrap()), (None, None));
}

#[test]
fn copies_are_needed_until_a_blob_is_placed() {
    let mut world = world();
    let placement = |world: &World, n| world.tables().blob(&blob(n)).unwrap().unwrap().placement;
    assert_eq!(placement(&world, 3), Placement::Copies(vec![NodeId(1)]));
    world.ok(Op::PlaceBlobs(vec![blob(1), blob(3), blob(9)]));
    assert_eq!((placement(&world, 3), placement(&world, 1)), (Placement::Placed, Placement::Cached));
    assert_eq!(world.tables().blob(&blob(9)).unwrap(), None);
    let many = (0..=MAX_BLOBS as u64).map(numbered).collect::<Vec<_>>();
    for op in [Op::PlaceBlobs(many.clone()), Op::Condemn(many.clone()), Op::ForgetCached(many)] {
        assert!(matches!(world.run(op), Err(Refusal::Limit { .. })));
    }
}

#[test]
fn only_blobs_unreferenced_for_the_grace_period_are_condemned() {
    let mut world = world();
    let all: Vec<Digest> = (0..5).map(blob).collect();
    advance_to_second(&mut world, 9);
    assert_eq!(
        world.ok(Op::Condemn(all.clone())),
        Outcome::Blobs(vec![]),
        "a blob within its grace period must not be condemned"
    );
    advance_to_second(&mut world, 10);
    // Blob 3 is durable, so its record cannot be deleted before it has been condemned.
    assert_eq!(world.ok(Op::ForgetCached(all.clone())), Outcome::Blobs(vec![]));
    assert_eq!(world.ok(Op::Condemn(all.clone())), Outcome::Blobs(vec![blob(3)]));
    assert_eq!(
        world.ok(Op::Condemn(all.clone())),
        Outcome::Blobs(vec![blob(3)]),
        "a condemned blob must stay condemned"
    );
    let link = world.link("hub/a", blob(3), 300);
    assert_eq!(world.run(Op::LinkBlob(link)), Err(Refusal::Condemned(blob(3))));
    assert_eq!(world.ok(Op::ForgetCached(all)), Outcome::Blobs(vec![blob(3)]));
    assert_eq!(world.tables().blob(&blob(3)).unwrap(), None);
    let link = world.link("hub/a", blob(3), 300);
    world.ok(Op::LinkBlob(link));
    recount::check(&world.replica);
}

#[test]
fn deleting_an_image_unlinks_blobs_that_no_other_image_refers_to() {
    let mut world = World::new();
    world.pull("hub/a", Some("latest"), &image(&[1, 2], None));
    world.pull("hub/b", None, &image(&[2, 3], None));
    for (repository, n) in [("hub/a", 1), ("hub/a", 2), ("hub/b", 2), ("hub/b", 3)] {
        let link = world.link(repository, blob(n), 100 * u64::from(n));
        world.ok(Op::LinkBlob(link));
    }
    let latest = ImageId { digest: None, tag: Some("latest".parse().unwrap()) };
    world.ok(Op::DeleteImages { repository: name("hub/a"), images: vec![latest] });
    let links =
        |world: &World, repository: &str, n| world.tables().link(&name(repository), &blob(n)).unwrap().is_some();
    assert!(!links(&world, "hub/a", 1));
    assert!(links(&world, "hub/a", 2), "a link must stay while an image of any repository refers to its blob");
    assert!(links(&world, "hub/b", 2) && links(&world, "hub/b", 3));
    recount::check(&world.replica);
    advance_to_second(&mut world, 10);
    assert_eq!(world.ok(Op::Condemn((1..4).map(blob).collect())), Outcome::Blobs(vec![blob(1)]));
}

#[test]
fn a_new_reference_clears_the_condemned_flag() {
    let mut world = world();
    advance_to_second(&mut world, 10);
    assert_eq!(world.ok(Op::Condemn(vec![blob(3)])), Outcome::Blobs(vec![blob(3)]));
    world.pull("hub/c", None, &image(&[3], None));
    let record = world.tables().blob(&blob(3)).unwrap().unwrap();
    assert!(!record.condemned && record.unreferenced_since.is_none());
    let link = world.link("hub/c", blob(3), 300);
    world.ok(Op::LinkBlob(link));
    // The grace period starts again when the last reference is removed.
    world.ok(Op::DeleteRepository { name: name("hub/c"), force: true });
    assert_eq!(world.ok(Op::Condemn(vec![blob(3)])), Outcome::Blobs(vec![]));
    recount::check(&world.replica);
}

#[test]
fn paging_returns_each_blob_once() {
    let mut world = World::new();
    for chunk in (0..600u64).collect::<Vec<_>>().chunks(200) {
        world.ok(Op::RecordRoots(chunk.iter().map(|n| (numbered(*n), [1; 32])).collect()));
    }
    let mut seen = Vec::new();
    loop {
        let page = world.tables().blobs_page(seen.last(), 77).unwrap();
        assert!(page.len() <= 77);
        let ends = page.len() < 77;
        seen.extend(page.into_iter().map(|(digest, record)| {
            assert_eq!(record.size, None::<ByteLen>);
            digest
        }));
        if ends {
            break;
        }
    }
    let mut sorted = seen.clone();
    sorted.sort();
    sorted.dedup();
    assert_eq!((seen.len(), sorted), (600, seen));
}
