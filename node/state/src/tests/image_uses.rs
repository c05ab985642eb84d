//! Tests the marks of images in use: which images they keep, and when they go.

use std::collections::BTreeSet;

use flotilla_base::{NodeId, Timestamp};
use flotilla_oci::Digest;
use flotilla_registry::Refusal;

use crate::{format::IMAGE_MARKS, tests::support::*, *};

const APP: &str = "hub/app";
const HOUR: u64 = 60 * MINUTE;

fn change(cluster: &str, images: impl IntoIterator<Item = Digest>, change: &MarkChange) -> Op {
    let changes = images.into_iter().map(|digest| (name(APP), digest, change.clone())).collect();
    Op::ChangeMarks(Box::new(MarkChanges { cluster: cluster.into(), by: "b".into(), completes: true, changes }))
}

fn mark(cluster: &str, image: &Image) -> Op {
    change(cluster, [image.digest], &MarkChange::Put(ImageMark::default()))
}

fn in_use(world: &World) -> BTreeSet<Digest> {
    world.tables().images_in_use(&name(APP)).unwrap()
}

fn tick_for_hours(world: &mut World, hours: u64) {
    for _ in 0..hours {
        world.now = Timestamp(world.now.0 + HOUR);
        let command = world.command(Op::Tick);
        world.send(Command { acked_below: command.id.seq, ..command }).unwrap();
    }
}

#[test]
fn a_mark_on_an_index_or_a_child_keeps_the_whole_family_and_nothing_else() {
    let (amd, arm, other) = (image(&[1], None), image(&[2], None), image(&[3], None));
    let (list, older_list) = (index(&[&amd, &arm]), index(&[&arm, &other]));
    let (sbom, signature) = (image(&[4], Some(&arm)), image(&[5], None));
    let of_signature = image(&[6], Some(&signature));
    for marked in [&list, &amd] {
        let mut world = World::new();
        for image in [&amd, &arm, &other, &list, &older_list, &sbom, &of_signature] {
            world.pull(APP, None, image);
        }
        world.pull(APP, Some(&format!("{}.sig", list.digest).replace(':', "-")), &signature);
        world.pull("hub/app2", None, &amd);
        world.ok(mark("prod", marked));
        assert_eq!(in_use(&world), [&amd, &arm, &list, &sbom, &signature, &of_signature].map(|it| it.digest).into());
        assert!(world.tables().images_in_use(&name("hub/app2")).unwrap().is_empty());
        assert_eq!(world.tables().run_as(&name(APP), &amd.digest).unwrap(), [amd.digest, list.digest].into());
    }
}

#[test]
fn a_mark_that_arrives_after_the_selection_stops_expiry_archiving_and_idle_retention() {
    let (mut world, images) = (World::new(), [1, 2, 3].map(|layer| image(&[layer], None)));
    for image in &images {
        world.pull(APP, None, image);
    }
    world.ok(Op::PutLifecyclePolicy { name: name(APP), policy: Some("{}".into()) });
    let incarnation = world.tables().repository(&name(APP)).unwrap().unwrap().incarnation;
    world.ok(mark("prod", &images[0]));
    for archive in [true, false] {
        let due = images[..2].iter().map(|it| world.due(APP, it.digest, archive)).collect();
        let run = LifecycleRun { repository: name(APP), incarnation, policy: policy_hash("{}"), images: due };
        assert_eq!(world.ok(Op::RunLifecycle(Box::new(run))), Outcome::Blobs(vec![images[1].digest]));
    }
    world.ok(Op::ExpireImages { repository: name(APP), images: vec![images[0].digest, images[2].digest] });
    let left = world.tables().images(&name(APP), None, 10).unwrap();
    assert_eq!(Vec::from_iter(left.iter().map(|image| image.digest)), [images[0].digest]);
}

/// The change may come between a node's choice of an idle image and its proposal.
#[test]
fn an_image_that_was_pushed_tagged_or_archived_does_not_expire() {
    let changes: [fn(&mut World, &Image); 4] = [
        |_, _| {},
        |world, image| _ = world.ok(Op::PushImage(Box::new(world.push_image(APP, None, image)))),
        |world, image| _ = world.pull(APP, Some("v1"), image),
        |world, image| _ = world.ok(Op::ArchiveImage { repository: name(APP), digest: image.digest, archived: true }),
    ];
    let stays = changes.map(|change| {
        let (mut world, app) = (World::new(), index(&[]));
        world.pull(APP, None, &app);
        change(&mut world, &app);
        world.ok(Op::ExpireImages { repository: name(APP), images: vec![app.digest] });
        world.tables().image(&name(APP), &app.digest).unwrap().is_some()
    });
    assert_eq!(stays, [false, true, true, true]);
}

#[test]
fn only_an_ended_mark_is_released_and_each_cluster_has_its_own() {
    let (mut world, app) = (World::new(), image(&[1], None));
    for cluster in ["prod", "prod2"] {
        world.ok(mark(cluster, &app));
    }
    for cluster in ["prod", "prod2"] {
        for step in [MarkChange::Release, MarkChange::End, MarkChange::Release] {
            assert_eq!(in_use(&world), [app.digest].into(), "{cluster} {step:?}");
            world.ok(change(cluster, [app.digest], &step));
        }
        assert_eq!(world.tables().reporter(cluster).unwrap().unwrap().marks, 0);
    }
    assert!(in_use(&world).is_empty());
}

#[test]
fn silence_releases_images_after_thirty_days_but_downtime_does_not_count() {
    let (mut world, app) = (World::new(), image(&[1], None));
    world.ok(mark("prod", &app));
    // A state that is restored from a year-old backup makes this jump.
    world.now = Timestamp(world.now.0 + 365 * 24 * HOUR);
    world.ok(Op::AdvanceTime { to: world.now, clocks: vec![(NodeId(1), world.now)] });
    tick_for_hours(&mut world, 30 * 24 - 1);
    assert_eq!(in_use(&world), [app.digest].into());
    tick_for_hours(&mut world, 1);
    assert!(world.tables().reporters().unwrap().is_empty() && world.replica.rows(IMAGE_MARKS).is_empty());
}

#[test]
fn reporters_are_limited_and_a_large_one_is_forgotten_in_steps() {
    let (mut world, put) = (World::new(), MarkChange::Put(ImageMark::default()));
    let numbered = |a: u8, b: u8| Digest::Sha256(std::array::from_fn(|at| if at == 0 { a } else { b }));
    for a in 0..6 {
        world.ok(change("0", (0..200).map(|b| numbered(a, b)), &put));
    }
    for cluster in 1..MAX_REPORTERS {
        world.ok(change(&cluster.to_string(), [], &put));
    }
    assert!(matches!(world.run(change("more", [], &put)), Err(Refusal::Limit { .. })));
    world.ok(Op::ForgetReporter { cluster: "0".into() });
    assert_eq!(world.tables().reporter("0").unwrap().unwrap().marks, 200);
    world.ok(Op::ForgetReporter { cluster: "0".into() });
    assert!(world.replica.rows(IMAGE_MARKS).is_empty());
    world.ok(change("more", [], &put));
}
