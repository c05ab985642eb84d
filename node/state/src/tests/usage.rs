//! Tests the usage of repositories and prefixes, and its limits.

use flotilla_base::ByteLen;
use flotilla_registry::{
    ByteLimit, OverLimit, Refusal,
    document::{DocumentId, ScanType},
    image::ImageId,
    scan::{Coverage, Severity, SeverityCounts},
};
use proptest::prelude::*;

use super::{
    actions::{Action, REPOSITORIES, first_ops, images, ops},
    foreign_layers::raise_level,
    recount,
    scans::{finish, result},
};
use crate::{MAX_LEVEL, Op, Reply, ScanResult, WorstFinding, tests::support::*};

/// Every blob has this size, whatever a manifest says.
const SIZE: u64 = 100;

fn run(world: &mut World, op: Op) -> Reply {
    let reply = world.run(op);
    recount::check(&world.replica);
    reply
}

fn set_limit(world: &mut World, prefix: &str, blobs: u64) {
    let expect_revision = world.tables().document(&DocumentId::of::<ByteLimit>(prefix)).unwrap();
    let document = Box::new(ByteLimit { prefix: self::prefix(prefix), limit: ByteLen(blobs * SIZE) }.into());
    world.ok(Op::PutDocument { expect_revision: expect_revision.map_or(0, |stored| stored.revision), document });
}

fn upload(world: &mut World, repository: &str, byte: u8) -> Reply {
    let _ = world.run(Op::CreateRepository { name: name(repository), settings: Box::default() });
    let push = world.push_blob(repository, blob(byte), SIZE);
    run(world, Op::PushBlob(Box::new(push)))
}

/// Uploads the blobs that the image requires, and pushes it.
fn push(world: &mut World, repository: &str, tag: &str, image: &Image) -> Reply {
    for required in image.manifest().blobs {
        upload(world, repository, required.digest.hash()[0]).unwrap();
    }
    let push = world.push_image(repository, Some(tag), image);
    run(world, Op::PushImage(Box::new(push)))
}

fn delete(world: &mut World, repository: &str, image: &Image) {
    let images = vec![ImageId { digest: Some(image.digest), tag: None }];
    run(world, Op::DeleteImages { repository: name(repository), images }).unwrap();
}

/// Returns the number of all blobs below the prefix, and of the pushed ones.
fn used(world: &World, text: &str) -> (u64, u64) {
    let usage = world.tables().prefix_usage(&prefix(text)).unwrap();
    (usage.size.0 / SIZE, usage.pushed.0 / SIZE)
}

fn over(text: &str, [used, added, limit]: [u64; 3]) -> Reply {
    let [used, added, limit] = [used, added, limit].map(|blobs| ByteLen(blobs * SIZE));
    Err(Refusal::OverLimit(Box::new(OverLimit { prefix: prefix(text), used, added, limit })))
}

#[test]
fn a_blob_leads_to_its_latest_image_from_level_26_on() {
    let (mut world, [a, b, c]) = (World::with_join_token_at(25), [2, 3, 4].map(|own| image(&[1, own], None)));
    let latest = |world: &World, byte| {
        Vec::from_iter(
            world.tables().latest_images_using(&name("app"), &blob(byte)).unwrap().iter().map(|it| it.digest),
        )
    };
    push(&mut world, "app", "a", &a).unwrap();
    raise_level(&mut world);
    assert_eq!(latest(&world, 1), []);
    push(&mut world, "app", "b", &b).unwrap();
    push(&mut world, "app", "c", &c).unwrap();
    push(&mut world, "other", "a", &a).unwrap();
    delete(&mut world, "app", &a);
    assert_eq!([1, 3].map(|byte| latest(&world, byte)), [[c.digest], [b.digest]]);
    delete(&mut world, "app", &c);
    assert_eq!((latest(&world, 1), world.tables().images_using(&name("app"), &blob(1)).unwrap()), (vec![], 1));
}

#[test]
fn a_shared_layer_counts_once_until_its_last_image_is_deleted() {
    let (mut world, a, b) = (World::new(), image(&[1, 2], None), image(&[2, 3], None));
    for (repository, image) in [("team/x/a", &a), ("team/b", &b), ("team", &a), ("teams/a", &a)] {
        push(&mut world, repository, "v1", image).unwrap();
    }
    upload(&mut world, "team/b", 9).unwrap();
    assert_eq!(["ROOT", "team", "team/x", "teams"].map(|text| used(&world, text).0), [4, 4, 3, 3]);
    let below = |parent, after| world.tables().used_prefixes(&prefix(parent), after, 9).unwrap();
    assert_eq!(below("ROOT", None), ["team", "teams"].map(prefix));
    assert_eq!(below("ROOT", Some("team/x/")), [prefix("teams")]);
    assert_eq!((below("team", Some("")), below("team", Some("u/"))), (vec![prefix("team/x")], vec![]));
    delete(&mut world, "team/x/a", &a);
    assert_eq!(["ROOT", "team", "team/x"].map(|text| used(&world, text).0), [4, 3, 0]);
    run(&mut world, Op::DeleteRepository { name: name("team/b"), force: true }).unwrap();
    assert_eq!(["ROOT", "team"].map(|text| used(&world, text).0), [3, 0]);
}

#[test]
fn all_limits_above_a_repository_apply_and_a_full_prefix_takes_what_it_has() {
    let (mut world, a, b) = (World::new(), image(&[1, 2], None), image(&[3], None));
    set_limit(&mut world, "team", 3);
    set_limit(&mut world, "team/x", 2);
    assert_eq!(push(&mut world, "team/x/a", "v1", &a), over("team/x", [0, 3, 2]));
    push(&mut world, "team/a", "v1", &a).unwrap();
    assert_eq!(push(&mut world, "team/x/a", "v1", &b), over("team", [3, 1, 3]));
    set_limit(&mut world, "team", 1);
    for (repository, image) in [("team/a", &a), ("team/b", &image(&[2], None)), ("team/a", &index(&[&a]))] {
        push(&mut world, repository, "v2", image).unwrap();
    }
    set_limit(&mut world, "team", 3);
    run(&mut world, Op::DeleteRepository { name: name("team/a"), force: true }).unwrap();
    push(&mut world, "team/x/a", "v1", &b).unwrap();
}

#[test]
fn neither_a_late_foreign_layer_nor_a_restore_gets_past_a_limit() {
    let (mut world, deleted, foreign) = (World::new(), image(&[1], None), foreign_image(&[5, 2]));
    world.ok(replicate(0, "team/", &["far"]));
    set_limit(&mut world, "team", 2);
    push(&mut world, "team/a", "v1", &deleted).unwrap();
    delete(&mut world, "team/a", &deleted);
    push(&mut world, "team/a", "v1", &foreign).unwrap();
    assert_eq!(upload(&mut world, "team/a", 5), over("team", [2, 1, 2]));
    let restore = || Op::RestoreImage { repository: name("team/a"), digest: deleted.digest, tag: None };
    assert_eq!(run(&mut world, restore()), over("team", [2, 1, 2]));
    upload(&mut world, "team/b", 5).unwrap();
    assert_eq!(push(&mut world, "team/b", "v1", &foreign), over("team", [2, 1, 2]));
    set_limit(&mut world, "team", 4);
    upload(&mut world, "team/a", 5).unwrap();
    run(&mut world, restore()).unwrap();
    assert_eq!(used(&world, "team"), (4, 4));
}

#[test]
fn a_cached_layer_counts_from_its_link_on_but_not_against_a_limit() {
    let (mut world, app) = (World::new(), image(&[1], None));
    set_limit(&mut world, "hub", 1);
    world.pull("hub/a", Some("v1"), &app);
    assert_eq!(used(&world, "hub"), (0, 0));
    for byte in [0, 1] {
        let link = world.link("hub/a", blob(byte), SIZE);
        run(&mut world, Op::LinkBlob(link)).unwrap();
    }
    assert_eq!(used(&world, "hub"), (2, 0));
    assert_eq!(push(&mut world, "hub/a", "kept", &app), over("hub", [0, 2, 1]));
}

#[test]
fn a_repository_has_no_findings_only_if_all_its_images_were_checked() {
    let (mut world, [a, b, c]) = (World::new(), [1, 2, 3].map(|layer| image(&[layer], None)));
    let worst = |world: &World| world.tables().repository_usage(&name("app")).unwrap().worst_finding(ScanType::Basic);
    let scan = |world: &mut World, image: &Image, counts, coverage| {
        let (os_counts, all_counts) = (SeverityCounts(counts), SeverityCounts(counts));
        let found = ScanResult { os_counts, all_counts, coverage, ..result(101) };
        world.ok(Op::RescanImages(vec![(name("app"), image.digest)]));
        run(world, finish(image.digest, 0, Some(found), &["app"])).unwrap();
        worst(world)
    };
    for image in [&a, &b, &c, &index(&[&a])] {
        push(&mut world, "app", "v1", image).unwrap();
    }
    assert_eq!(worst(&world), WorstFinding::NotScanned);
    assert_eq!(scan(&mut world, &a, [0; 5], Coverage::Full), WorstFinding::PartlyScanned);
    assert_eq!(scan(&mut world, &b, [0, 2, 0, 1, 0], Coverage::Full), WorstFinding::Found(Severity::High));
    assert_eq!(scan(&mut world, &c, [0; 5], Coverage::Unsupported("x".into())), WorstFinding::Found(Severity::High));
    assert_eq!(scan(&mut world, &b, [0, 2, 0, 0, 0], Coverage::Full), WorstFinding::Found(Severity::Low));
    delete(&mut world, "app", &b);
    assert_eq!(worst(&world), WorstFinding::PartlyScanned);
    delete(&mut world, "app", &c);
    assert_eq!(worst(&world), WorstFinding::None);
}

fn content_action() -> impl Strategy<Value = Action> {
    let (repository, image) = (|| 0..REPOSITORIES.len(), || 0..images().len());
    prop_oneof![
        2 => (repository(), image(), any::<bool>()).prop_map(|(repository, image, staged)| {
            Action::Import { repository, tag: None, image, staged, stale: false }
        }),
        2 => (repository(), 0u8..6).prop_map(|(repository, blob)| Action::PushBlob { repository, blob, from: None }),
        4 => (repository(), image()).prop_map(|(repository, image)| Action::PushImage { repository, tag: None, image }),
        3 => (repository(), image())
            .prop_map(|(repository, image)| Action::DeleteImages { repository, ids: vec![(Some(image), None)] }),
        2 => (repository(), image()).prop_map(|(repository, image)| Action::Restore { repository, image, tag: None }),
        1 => (repository(), image())
            .prop_map(|(repository, image)| Action::Use { repository, tag: 0, image, version: 0 }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    /// The first actions run at level 13, so the totals come partly from the migration.
    #[test]
    fn totals_equal_a_recount_and_no_operation_exceeds_a_limit(
        actions in prop::collection::vec(content_action(), 40),
        upgrade_at in 0usize..25,
        limit in 2u64..6,
    ) {
        let (mut world, mut founding) = (World::unfounded(), founding());
        founding.node.max_level = 13;
        world.ok(Op::Found(Box::new(founding)));
        first_ops().into_iter().skip(1).for_each(|op| drop(world.ok(op)));
        for (repository, blobs) in REPOSITORIES.into_iter().zip([0..4, 0..2, 0..5]) {
            blobs.for_each(|byte| drop(upload(&mut world, repository, byte).unwrap()));
        }
        for (at, action) in actions.iter().enumerate() {
            if at == upgrade_at {
                recount::check(&world.replica);
                raise_level(&mut world);
                set_limit(&mut world, "hub", limit);
            }
            for op in ops(&world, action) {
                let before = used(&world, "hub").1;
                let _ = world.run(op);
                super::usage_recount::check(&world.replica);
                prop_assert!(used(&world, "hub").1 <= before.max(limit), "{action:?}");
            }
        }
        prop_assert_eq!(world.tables().meta().unwrap().level, MAX_LEVEL);
    }
}
