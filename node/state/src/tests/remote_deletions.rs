//! Tests which deletions follow to a remote.

use flotilla_base::{
    Timestamp,
    store::{Batch, Store},
};
use flotilla_oci::{Digest, Tag};
use flotilla_registry::{
    Refusal,
    access::PrincipalArn,
    document::{Destination, Replication, ReplicationRule},
    replica::Removal,
};

use super::{recount, remotes::*};
use crate::{
    DeletionCause, DeletionCounts, LifecycleRun, MAX_REMOTE_DELETIONS, Op,
    format::{REMOTE_DELETION_COUNTS, encode_row},
    policy_hash,
    tests::support::*,
};

fn deleting_all() -> World {
    World::with_remote(vec![rule_for_remote(&[], true)])
}

fn untagging(text: &str) -> Op {
    Op::DeleteTag { repository: name(APP), tag: tag(text) }
}

/// Asserts that exactly these deletions wait, in this order, and reports them as done.
#[track_caller]
fn deletes(world: &mut World, expected: &[(&Image, Option<&str>)]) {
    recount::check(&world.replica);
    let waiting = world.tables().remote_deletions(&to(), None, 100).unwrap();
    let found: Vec<(Digest, Option<Tag>)> = waiting.iter().map(|one| (one.digest, one.tag.clone())).collect();
    assert_eq!(found, Vec::from_iter(expected.iter().map(|(image, text)| (image.digest, text.map(tag)))));
    let done = waiting.iter().map(|one| one.number).collect();
    world.ok(Op::FinishRemoteDeletions { destination: to(), done, given_up: Vec::new() });
    assert_eq!(counts(world).waiting, 0);
}

fn counts(world: &World) -> DeletionCounts {
    world.tables().remote_deletion_counts(&to()).unwrap()
}

#[test]
fn deletions_follow_in_order_and_only_under_a_rule_that_asks_for_them() {
    let child = image(&[1], None);
    let list = index(&[&child]);
    let elsewhere = Destination { region: "far".into(), ..to() };
    for (rule, follows) in [
        (rule_for_remote(&["own/"], true), true),
        (rule_for_remote(&["team/"], true), false),
        (ReplicationRule { destinations: vec![elsewhere], ..rule_for_remote(&[], true) }, false),
    ] {
        let mut world = World::with_remote(vec![rule_for_remote(&[], false), rule]);
        world.push_app(None, &child);
        world.push_app(Some("a"), &list);
        world.push_app(Some("b"), &list);
        for op in [untagging("a"), deleting(&child), untagging("b"), deleting(&child)] {
            world.ok(op);
        }
        let all = [(&list, Some("a")), (&list, None), (&list, Some("b")), (&child, None)];
        deletes(&mut world, if follows { &all[..] } else { &[] });
    }
}

#[test]
fn a_lifecycle_policy_deletes_at_the_remote_but_housekeeping_does_not() {
    let (mut world, a) = (deleting_all(), image(&[1], None));
    world.push_app(None, &a);
    world.ok(Op::PutLifecyclePolicy { name: name(APP), policy: Some("{}".into()) });
    let incarnation = world.tables().repository(&name(APP)).unwrap().unwrap().incarnation;
    let images = vec![world.due(APP, a.digest, false)];
    let run = LifecycleRun { repository: name(APP), incarnation, policy: policy_hash("{}"), images };
    world.run_as(PrincipalArn::system(), Op::RunLifecycle(Box::new(run)));
    deletes(&mut world, &[(&a, None)]);
    let cached = name("hub/app");
    world.pull(cached.as_str(), None, &a);
    assert!(world.remote_queue().iter().any(|image| image.repository == cached));
    world.run_as(PrincipalArn::system(), Op::ExpireImages { repository: cached.clone(), images: vec![a.digest] });
    assert_eq!(world.tables().image(&cached, &a.digest).unwrap(), None);
    deletes(&mut world, &[]);
    for (by, op) in [
        (PrincipalArn::system(), deleting(&a)),
        (PrincipalArn::root(OTHER_ACCOUNT), deleting(&a)),
        (PrincipalArn::root("000000000000"), Op::DeleteRepository { name: name(APP), force: true }),
    ] {
        world.push_app(Some("a"), &a);
        world.run_as(by, op);
        assert_eq!(world.tables().image(&name(APP), &a.digest).unwrap(), None);
        deletes(&mut world, &[]);
    }
}

#[test]
fn deleting_a_replica_leaves_its_source_alone() {
    let (mut world, a) = (deleting_all(), image(&[1], None));
    world.receive_app(Some("a"), &a, replica());
    world.ok(deleting(&a));
    deletes(&mut world, &[]);
}

#[test]
fn deleting_an_image_that_was_never_queued_leaves_the_remote_alone() {
    let (mut world, a) = (World::with_remote(Vec::new()), image(&[1], None));
    world.push_app(Some("a"), &a);
    world.ok(world.storing(Replication { rules: vec![rule_for_remote(&[], true)] }.into()));
    world.ok(deleting(&a));
    deletes(&mut world, &[]);
}

#[test]
fn a_push_cancels_the_deletion_of_its_image_and_tag_but_of_no_other_tag() {
    let (mut world, a) = (deleting_all(), image(&[1], None));
    world.push_app(Some("a"), &a);
    world.push_app(Some("b"), &a);
    world.ok(deleting(&a));
    let running = world.tables().remote_deletions(&to(), None, 1).unwrap()[0].number;
    world.push_app(Some("a"), &a);
    deletes(&mut world, &[(&a, Some("b"))]);
    for _ in 0..3 {
        world.push_app(Some("a"), &a);
        world.ok(deleting(&a));
    }
    world.ok(Op::FinishRemoteDeletions { destination: to(), done: vec![running], given_up: Vec::new() });
    assert_eq!(counts(&world).waiting, 2, "repeated deletions must coalesce, and outlive a late report");
    world.ok(restoring(&a));
    deletes(&mut world, &[]);
}

#[test]
fn a_tag_filter_limits_the_deletions_too() {
    let (a, b, child) = (image(&[1], None), image(&[2], None), image(&[3], None));
    let mut world = World::with_remote(vec![rule_for_remote(&["tag:v*"], false), rule_for_remote(&["tag:rc*"], true)]);
    for (text, image) in [("v1", &a), ("rc1", &a), ("rc2", &b), ("dev", &b), ("old", &child)] {
        world.push_app(Some(text), image);
    }
    for image in [&a, &b, &child] {
        world.ok(deleting(image));
    }
    deletes(&mut world, &[(&a, Some("rc1")), (&b, None), (&b, Some("rc2"))]);

    let (mut world, list) = (World::with_remote(vec![rule_for_remote(&["tag:v*"], true)]), index(&[&child]));
    let signed = signature_tag(&list);
    for (text, image) in [(None, &child), (Some("v1"), &list), (Some(signed.as_str()), &a), (None, &b)] {
        world.push_app(text, image);
    }
    for image in [&list, &child, &a, &b] {
        world.ok(deleting(image));
    }
    deletes(&mut world, &[(&list, None), (&list, Some("v1")), (&child, None), (&a, None), (&a, Some(&signed))]);
}

#[test]
fn removing_the_remote_or_its_rule_forgets_its_deletions() {
    let changes: [fn(&World) -> Op; 3] = [
        World::removing_remote,
        |world| world.storing(Replication { rules: vec![rule_for_remote(&[], false)] }.into()),
        |world| world.storing(Replication { rules: vec![rule_for_remote(&["team/"], true)] }.into()),
    ];
    for change in changes {
        let (mut world, a) = (deleting_all(), image(&[1], None));
        world.push_app(None, &a);
        world.ok(deleting(&a));
        world.ok(world.storing(remote(HOST).into()));
        assert_eq!(counts(&world).waiting, 1, "a new login must keep the deletions");
        world.ok(change(&world));
        deletes(&mut world, &[]);
    }
}

#[test]
fn deletions_that_overflow_or_are_given_up_are_counted() {
    let (mut world, a) = (deleting_all(), image(&[1], None));
    let mut batch = Batch::default();
    let almost_full = DeletionCounts { waiting: MAX_REMOTE_DELETIONS - 1, dropped: 0 };
    batch.put(REMOTE_DELETION_COUNTS, to().queue_name().into_bytes(), encode_row(&almost_full));
    world.replica.store.write(batch).unwrap();
    world.push_app(Some("a"), &a);
    world.ok(deleting(&a));
    assert_eq!(counts(&world), DeletionCounts { waiting: MAX_REMOTE_DELETIONS, dropped: 1 });
    let given_up = vec![world.tables().remote_deletions(&to(), None, 9).unwrap()[0].number; 2];
    world.ok(Op::FinishRemoteDeletions { destination: to(), done: Vec::new(), given_up });
    assert_eq!(counts(&world), DeletionCounts { dropped: 2, ..almost_full });
}

#[test]
fn only_a_rule_for_a_region_makes_a_deletion_final() {
    let region = Destination { region: "far".into(), account_id: "000000000000".into() };
    for (destinations, is_restorable) in [(vec![to()], true), (vec![to(), region], false)] {
        let mut world = World::with_remote(vec![ReplicationRule { destinations, ..rule_for_remote(&[], true) }]);
        let a = image(&[1], None);
        world.push_app(None, &a);
        world.ok(deleting(&a));
        assert_eq!(world.run(restoring(&a)).is_ok(), is_restorable);
    }
}

#[test]
fn the_deletion_of_a_last_tag_has_its_own_cause_from_level_24_on() {
    for (level, cause) in [(23, DeletionCause::Request), (24, DeletionCause::LastTag)] {
        let mut world = World::add_remote(World::with_join_token_at(level), vec![rule_for_remote(&[], true)]);
        world.push_app(Some("a"), &image(&[1], None));
        world.ok(untagging("a"));
        let number = world.tables().remote_deletions(&to(), None, 1).unwrap()[0].number;
        assert_eq!(world.tables().deletion_terms(&to(), number).unwrap().cause, cause);
    }
}

#[test]
fn a_push_that_overtakes_the_deletion_of_another_cluster_stays() {
    let (mut world, a, account) = (deleting_all(), image(&[1], None), || "333333333333".to_owned());
    let removal = Removal { deleted_at: Timestamp(1), is_expiry: false, is_by_last_tag: false };
    for op in [
        Op::FollowImageDeletion { repository: name(APP), digest: a.digest, account: account(), removal },
        Op::FollowTagDeletion { repository: name(APP), tag: tag("a"), account: account(), removal },
    ] {
        world.receive_app(Some("a"), &a, replica());
        world.ok(op.clone());
        assert_eq!(world.tables().tag(&name(APP), &tag("a")).unwrap(), None);
        world.push_app(Some("a"), &a);
        assert_eq!(world.run(op), Err(Refusal::Moved));
        world.ok(deleting(&a));
    }
}
