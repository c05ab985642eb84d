//! Tests the replication queue. A new image is queued at once for every region that a rule selects.

use std::time::Duration;

use flotilla_base::{ByteLen, NodeId, Timestamp};
use flotilla_registry::{
    Member, NodeRecord, NodeState, Refusal, ReplicationFailure,
    document::{DocumentId, Replication},
    event::EventKind,
    image::ImageId,
};

use super::recount;
use crate::{
    Backfill, BackfillPage, BackfillStatus, Join, ListedImages, MAX_REPLICATIONS, Op, Outcome, ReplicationOutcome,
    ReplicationRecord, ReplicationReport, ReplicationState, WaitingImage, tests::support::*,
};

const FAR: &str = "far";

/// Returns a state with the repository `own/app` and one node in each of two regions.
fn with_two_regions(dr: bool) -> World {
    add_far_region(World::with_join_token(), dr)
}

fn add_far_region(mut world: World, dr: bool) -> World {
    let (record, member) = (NodeRecord { region: FAR.into(), ..node(2) }, Member { dr, ..member(2) });
    world.ok(Op::Join(Box::new(Join { record, member, ..join(2, 1) })));
    world.set_node_state(2, NodeState::Active).unwrap();
    world.ok(Op::CreateRepository { name: name("own/app"), settings: Box::default() });
    for byte in 0..4 {
        let push = world.push_blob("own/app", blob(byte), 100);
        world.ok(Op::PushBlob(Box::new(push)));
    }
    world
}

fn push(world: &mut World, tag: Option<&str>, image: &Image) {
    let push = world.push_image("own/app", tag, image);
    world.ok(Op::PushImage(Box::new(push)));
}

fn record(world: &World, image: &Image) -> Option<ReplicationRecord> {
    world.tables().replication(&name("own/app"), &image.digest, FAR).unwrap()
}

fn report(world: &World, image: &Image, outcome: ReplicationOutcome) -> ReplicationReport {
    let repository = world.tables().repository(&name("own/app")).unwrap().unwrap();
    let wanted_at = record(world, image).map_or(START, |record| record.wanted_at);
    let image = WaitingImage { wanted_at, repository: repository.name, digest: image.digest };
    ReplicationReport { region: FAR.into(), image, incarnation: repository.incarnation, outcome }
}

fn apply_outcome(world: &mut World, image: &Image, outcome: ReplicationOutcome) {
    let report = report(world, image, outcome);
    world.ok(Op::RecordReplication(vec![report]));
    recount::check(&world.replica);
}

fn revision(world: &World) -> u64 {
    world.tables().document(&DocumentId::of::<Replication>("")).unwrap().unwrap().revision
}

fn waiting(world: &World) -> Vec<(flotilla_oci::Digest, ByteLen)> {
    let page = world.tables().waiting_page(FAR, None, 10).unwrap();
    page.into_iter().map(|(image, size)| (image.digest, size)).collect()
}

/// Returns the failure, if any, of each replication event, oldest first.
fn replication_events(world: &World) -> Vec<Option<ReplicationFailure>> {
    let events = world.tables().events(0, 100).unwrap().into_iter();
    let failure = |event: flotilla_registry::event::Event| match event.what {
        EventKind::Replication { region, failure, .. } if region == FAR => Some(failure),
        _ => None,
    };
    events.filter_map(|(_, event)| failure(event)).collect()
}

#[test]
fn images_added_after_a_rule_are_queued_and_pushed_blobs_get_a_new_home() {
    let mut world = with_two_regions(false);
    let (before, after) = (image(&[1], None), image(&[2], None));
    push(&mut world, Some("v1"), &before);
    world.ok(replicate(0, "own/", &[FAR]));
    push(&mut world, Some("v1"), &before);
    assert_eq!(record(&world, &before), None, "an image that is older than the rule must not be queued");
    push(&mut world, Some("v2"), &after);
    let stored = record(&world, &after).unwrap();
    assert_eq!((stored.state, stored.wanted_at, stored.retry_at), (ReplicationState::Waiting, START, START));
    assert_eq!(waiting(&world), [(after.digest, ByteLen(210))]);
    assert_eq!(world.tables().waiting_regions().unwrap(), [FAR]);
    let homes = |world: &World, byte| world.tables().blob(&blob(byte)).unwrap().unwrap().homes;
    assert_eq!((homes(&world, 1), homes(&world, 2)), (vec!["local".into()], vec!["local".into(), FAR.to_owned()]));
    // A cached image is replicated too, but its blobs do not become durable in any region.
    let revision = revision(&world);
    world.ok(replicate(revision, "hub/", &[FAR]));
    let cached = image(&[5], None);
    world.pull("hub/a", None, &cached);
    let stored = world.tables().replication(&name("hub/a"), &cached.digest, FAR).unwrap().unwrap();
    assert!(stored.retry_at > stored.wanted_at, "the replication of a cached image must wait for its layers");
    assert!(homes(&world, 5).is_empty());
    recount::check(&world.replica);
}

#[test]
fn a_recovery_region_gets_images_without_a_rule() {
    let mut world = with_two_regions(true);
    let app = image(&[1], None);
    push(&mut world, None, &app);
    assert!(record(&world, &app).is_some());
    assert_eq!(
        world.tables().replications(&name("own/app"), &app.digest).unwrap().len(),
        1,
        "an image must not be queued for the region to which it was pushed"
    );
}

#[test]
fn a_lost_recovery_region_gets_images_queued_until_it_is_removed() {
    for (level, state, is_queued) in
        [(36, NodeState::Lost, true), (36, NodeState::Removed, false), (35, NodeState::Lost, false)]
    {
        let (mut world, app) = (add_far_region(World::with_join_token_at(level), true), image(&[1], None));
        world.set_node_state(2, state).unwrap();
        push(&mut world, None, &app);
        assert_eq!(record(&world, &app).is_some(), is_queued, "{state:?} at level {level}");
    }
}

#[test]
fn a_cached_image_does_not_wait_for_a_lost_recovery_region() {
    let (mut world, cached) = (with_two_regions(true), image(&[1], None));
    world.set_node_state(2, NodeState::Lost).unwrap();
    world.pull("hub/app", Some("v1"), &cached);
    assert_eq!(waiting(&world), []);
}

#[test]
fn only_a_cached_image_that_no_rule_asks_for_is_left_out_of_a_recovery_regions_backlog() {
    let (mut world, app) = (with_two_regions(true), image(&[1], None));
    push(&mut world, None, &app);
    world.pull("hub/app", Some("v1"), &app);
    let left_out = |world: &World| {
        let queued = world.tables().waiting_page(FAR, None, 10).unwrap().into_iter().map(|(image, _)| image);
        let left_out = queued.filter(|image| world.tables().is_left_out(FAR, image).unwrap());
        Vec::from_iter(left_out.map(|image| image.repository))
    };
    assert_eq!(left_out(&world), []);
    for (image, _) in world.tables().waiting_page(FAR, None, 10).unwrap() {
        let incarnation = world.tables().repository(&image.repository).unwrap().unwrap().incarnation;
        let outcome = ReplicationOutcome::Failed(ReplicationFailure::LayersMissing);
        world.ok(Op::RecordReplication(vec![ReplicationReport { region: FAR.into(), image, incarnation, outcome }]));
    }
    assert_eq!(left_out(&world), [name("hub/app")]);
    world.ok(replicate(0, "hub/", &[FAR]));
    assert_eq!(left_out(&world), []);
}

#[test]
fn an_index_queues_its_children_even_if_they_predate_the_rule() {
    let mut world = with_two_regions(false);
    let (one, other) = (image(&[1], None), image(&[2], None));
    let (list, lists) = (index(&[&one]), index(&[&index(&[&one]), &other]));
    for image in [&one, &other, &list] {
        push(&mut world, None, image);
    }
    world.ok(replicate(0, "own/", &[FAR]));
    push(&mut world, Some("v1"), &lists);
    for image in [&one, &other, &list, &lists] {
        assert!(record(&world, image).is_some());
    }
    assert_eq!(
        waiting(&world).iter().map(|(_, size)| size.0).sum::<u64>(),
        110 + 210,
        "an index must add no bytes to the queue"
    );
    recount::check(&world.replica);
}

#[test]
fn a_large_index_queues_its_children_in_batches() {
    let mut world = with_two_regions(false);
    let layers = |n: u8| [n & 3, (n >> 2) & 3, (n >> 4) & 3, n >> 6];
    let images: Vec<Image> = (0..=u8::MAX).take(MAX_REPLICATIONS + 2).map(|n| image(&layers(n), None)).collect();
    images.iter().for_each(|image| push(&mut world, None, image));
    world.ok(replicate(0, "own/", &[FAR]));
    let list = index(&images.iter().collect::<Vec<_>>());
    push(&mut world, None, &list);
    let missing = |world: &World| {
        let missing = images.iter().filter(|image| record(world, image).is_none());
        missing.map(|image| image.digest).collect::<Vec<_>>()
    };
    let rest = missing(&world);
    assert_eq!(rest.len(), 2, "one operation must queue only a limited number of children");

    let ReplicationReport { region, image: stored, incarnation, .. } =
        report(&world, &list, ReplicationOutcome::Complete);
    let listed = |list: &WaitingImage, images: &[flotilla_oci::Digest]| {
        let (region, list, images) = (region.clone(), list.clone(), images.to_vec());
        Op::ReplicateListed(Box::new(ListedImages { region, list, incarnation, images }))
    };
    let earlier = WaitingImage { wanted_at: Timestamp(START.0 - 1), ..stored.clone() };
    world.ok(listed(&earlier, &rest));
    assert_eq!(missing(&world), rest, "children that were read for an earlier push of the index must not be queued");
    world.ok(listed(&stored, &rest));
    assert!(missing(&world).is_empty());
    let too_many = vec![list.digest; MAX_REPLICATIONS + 1];
    assert!(matches!(world.run(listed(&stored, &too_many)), Err(Refusal::Limit { .. })));
    recount::check(&world.replica);
}

#[test]
fn failures_emit_one_event_and_are_retried_with_backoff() {
    let mut world = with_two_regions(false);
    world.ok(replicate(0, "own/", &[FAR]));
    let app = image(&[1], None);
    push(&mut world, Some("v1"), &app);
    let full = ReplicationFailure::StorageFull;
    let mut waits = Vec::new();
    for outcome in [ReplicationOutcome::NotYet, ReplicationOutcome::Failed(full), ReplicationOutcome::Failed(full)] {
        apply_outcome(&mut world, &app, outcome);
        waits.push(record(&world, &app).unwrap().retry_at.since(START).as_secs());
    }
    assert_eq!(waits, [5, 10, 20]);
    assert_eq!(record(&world, &app).unwrap().state, ReplicationState::Failed(full));
    for _ in 0..20 {
        apply_outcome(&mut world, &app, ReplicationOutcome::Failed(full));
    }
    assert_eq!(record(&world, &app).unwrap().retry_at, START.plus(Duration::from_secs(600)));
    apply_outcome(&mut world, &app, ReplicationOutcome::NotYet);
    assert_eq!(record(&world, &app).unwrap().retry_at, START.plus(Duration::from_secs(60)));
    apply_outcome(&mut world, &app, ReplicationOutcome::Complete);
    assert_eq!(record(&world, &app).unwrap().state, ReplicationState::Complete);
    assert_eq!((replication_events(&world), waiting(&world)), (vec![Some(full), None], vec![]));
    apply_outcome(&mut world, &app, ReplicationOutcome::Failed(full));
    assert_eq!(
        record(&world, &app).unwrap().state,
        ReplicationState::Complete,
        "a late failure must not undo a complete replication"
    );
}

#[test]
fn a_report_about_an_earlier_push_is_ignored() {
    let mut world = with_two_regions(false);
    world.ok(replicate(0, "own/", &[FAR]));
    let app = image(&[1], None);
    push(&mut world, Some("v1"), &app);
    let early = report(&world, &app, ReplicationOutcome::Complete);
    let images = vec![ImageId { digest: Some(app.digest), tag: None }];
    world.ok(Op::DeleteImages { repository: name("own/app"), images });
    assert_eq!((record(&world, &app), waiting(&world)), (None, vec![]));
    world.ok(Op::RecordReplication(vec![early.clone()]));
    assert_eq!(record(&world, &app), None, "a late report must not bring back the record of a deleted image");
    world.now = START.plus(Duration::from_secs(1));
    for byte in 0..2 {
        let push = world.push_blob("own/app", blob(byte), 100);
        world.ok(Op::PushBlob(Box::new(push)));
    }
    push(&mut world, Some("v1"), &app);
    let other = ReplicationReport { incarnation: 0, ..report(&world, &app, ReplicationOutcome::Complete) };
    world.ok(Op::RecordReplication(vec![early, other]));
    assert_eq!(record(&world, &app).unwrap().state, ReplicationState::Waiting);
    let many = vec![report(&world, &app, ReplicationOutcome::Complete); MAX_REPLICATIONS + 1];
    assert!(matches!(world.run(Op::RecordReplication(many)), Err(Refusal::Limit { .. })));
    world.ok(Op::DeleteRepository { name: name("own/app"), force: true });
    recount::check(&world.replica);
}

#[test]
fn an_image_reported_as_unwanted_is_dequeued_only_if_no_rule_selects_it() {
    let mut world = with_two_regions(false);
    world.ok(replicate(0, "own/", &[FAR]));
    let app = image(&[1], None);
    push(&mut world, Some("v1"), &app);
    apply_outcome(&mut world, &app, ReplicationOutcome::Unwanted);
    assert!(record(&world, &app).is_some(), "an image that a rule selects must stay queued despite the report");
    let expect_revision = revision(&world);
    world.ok(Op::DeleteDocument { id: DocumentId::of::<Replication>(""), expect_revision });
    apply_outcome(&mut world, &app, ReplicationOutcome::Unwanted);
    assert_eq!((record(&world, &app), waiting(&world)), (None, vec![]));
}

#[test]
fn a_region_without_nodes_becomes_a_home_only_when_replication_completes() {
    let mut world = World::with_join_token();
    world.ok(Op::CreateRepository { name: name("own/app"), settings: Box::default() });
    for byte in 0..2 {
        let push = world.push_blob("own/app", blob(byte), 100);
        world.ok(Op::PushBlob(Box::new(push)));
    }
    world.ok(replicate(0, "own/", &[FAR]));
    let app = image(&[1], None);
    push(&mut world, None, &app);
    let homes = |world: &World| world.tables().blob(&blob(1)).unwrap().unwrap().homes;
    assert_eq!(homes(&world), ["local"], "a region without nodes must not become a home yet");
    apply_outcome(&mut world, &app, ReplicationOutcome::Complete);
    assert_eq!(homes(&world), ["local", FAR]);
}

fn backfill(outcome: Outcome) -> Backfill {
    let Outcome::Backfill(backfill) = outcome else { panic!("{outcome:?}") };
    *backfill
}

fn extend(number: u64, images: &[&Image]) -> Op {
    let images = images.iter().map(|image| (name("own/app"), image.digest)).collect();
    Op::ExtendBackfill(Box::new(BackfillPage { number, images, position: None }))
}

#[test]
fn a_backfill_completes_when_all_its_images_are_replicated_or_failed() {
    let mut world = with_two_regions(false);
    let (one, other, third) = (image(&[1], None), image(&[2], None), image(&[3], None));
    for image in [&one, &other] {
        push(&mut world, None, image);
    }
    world.ok(replicate(0, "own/", &[FAR]));
    push(&mut world, None, &third);
    let start = || Op::StartBackfill { region: FAR.into() };
    let started = backfill(world.ok(start()));
    assert_eq!(started.status, BackfillStatus::Preparing);
    assert_eq!(world.run(start()), Err(Refusal::BackfillRuns(FAR.into())));
    let stored = |world: &World| world.tables().backfill(started.number).unwrap().unwrap();
    // The third image is already queued, so the backfill does not count it.
    for _ in 0..2 {
        world.ok(extend(started.number, &[&one, &other, &third]));
    }
    assert_eq!((stored(&world).status, stored(&world).total), (BackfillStatus::InProgress, 2));
    apply_outcome(&mut world, &third, ReplicationOutcome::Complete);
    apply_outcome(&mut world, &one, ReplicationOutcome::Complete);
    for _ in 0..5 {
        assert!(!stored(&world).is_finished());
        apply_outcome(&mut world, &other, ReplicationOutcome::Failed(ReplicationFailure::CopyFailed));
    }
    let over = stored(&world);
    assert_eq!((over.status, over.completed, over.failed), (BackfillStatus::Complete, 1, 1));
    let results = world.tables().backfill_results(started.number, None, 10).unwrap();
    let mut expected = [(one.digest, None), (other.digest, Some(ReplicationFailure::CopyFailed))];
    expected.sort_unstable();
    assert_eq!(results.iter().map(|(_, digest, failure)| (*digest, *failure)).collect::<Vec<_>>(), expected);
    assert_eq!(world.run(Op::StopBackfill { number: started.number }), Err(Refusal::BackfillOver));
    assert_eq!(world.run(Op::StopBackfill { number: 0 }), Err(Refusal::NoBackfill));
    // A finished backfill and its results are deleted after the retention period.
    let to = START.plus(Duration::from_secs(90 * 24 * 3600));
    world.ok(Op::AdvanceTime { to, clocks: vec![(NodeId(1), to), (NodeId(2), to)] });
    world.ok(Op::Tick);
    assert!(world.tables().backfills().unwrap().is_empty());
    assert!(world.tables().backfill_results(started.number, None, 10).unwrap().is_empty());
}

#[test]
fn a_stopped_backfill_drops_its_remaining_images() {
    let mut world = with_two_regions(false);
    let (one, other) = (image(&[1], None), image(&[2], None));
    for image in [&one, &other] {
        push(&mut world, None, image);
    }
    world.ok(replicate(0, "own/", &[FAR]));
    let number = backfill(world.ok(Op::StartBackfill { region: FAR.into() })).number;
    world.ok(extend(number, &[&one, &other]));
    apply_outcome(&mut world, &one, ReplicationOutcome::Complete);
    apply_outcome(&mut world, &other, ReplicationOutcome::Unwanted);
    assert!(record(&world, &other).is_some(), "an image that a rule selects must stay queued");
    assert_eq!(backfill(world.ok(Op::StopBackfill { number })).status, BackfillStatus::Stopping);
    apply_outcome(&mut world, &other, ReplicationOutcome::Unwanted);
    assert_eq!(record(&world, &other), None);
    let over = world.tables().backfill(number).unwrap().unwrap();
    assert_eq!((over.status, over.total, over.completed), (BackfillStatus::Stopped, 1, 1));
    // A backfill does not wait for a deleted image, so it completes at once when its last image is deleted.
    let number = backfill(world.ok(Op::StartBackfill { region: FAR.into() })).number;
    world.ok(extend(number, &[&other]));
    let images = vec![ImageId { digest: Some(other.digest), tag: None }];
    world.ok(Op::DeleteImages { repository: name("own/app"), images });
    assert_eq!(world.tables().backfill(number).unwrap().unwrap().status, BackfillStatus::Complete);
}
